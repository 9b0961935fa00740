//! Announces the site's floating IP address on an Ethernet interface, and detects other hosts that claim it.

use std::io;
use std::net::IpAddr;

use landfall_proto::id::InterfaceName;
use landfall_proto::model::CapAddress;
use nix::ifaddrs::getifaddrs;
use nix::libc;
use nix::sys::socket::LinkAddr;

use super::frame::{self, Mac};
use super::sockets::PacketSockets;
use super::tap::TapTransport;

/// Maximum number of frames read per address in one check, so that with packet sockets an ARP flood cannot hide an IPv6
/// conflict. Further frames wait for the next check, or are dropped when the kernel's buffer is full.
const FRAMES_PER_CHECK: usize = 64;

/// Number of bytes read of each frame. An address claim is within the first hundred.
pub(super) const FRAME_BYTES_MAX: usize = 256;

/// Sends and receives raw Ethernet frames. Must support at least ARP and neighbour discovery.
pub(super) trait FrameTransport: Send {
    /// Sends an announcement or probe for `ip`.
    fn send(&self, ip: IpAddr, frame: &[u8]) -> io::Result<()>;
    /// Copies the start of the next queued frame that may concern `ip` into `bytes`, and returns the length read.
    fn receive(&self, ip: IpAddr, bytes: &mut [u8; FRAME_BYTES_MAX]) -> Option<usize>;
}

/// Sends announcements and probes on one interface, and receives other hosts' claims.
pub struct Announcer {
    interface: u32,
    mac: Mac,
    ips: Vec<IpAddr>,
    transport: Box<dyn FrameTransport>,
}

impl Announcer {
    /// Opens `interface` for the addresses of `cap`. Returns `None` if the interface is missing or not Ethernet.
    pub fn open(interface: &InterfaceName, cap: &CapAddress) -> io::Result<Option<Self>> {
        let Some(link) = link_address(interface)? else { return Ok(None) };
        let Some(mac) = link.addr().filter(|_| link.hatype() == libc::ARPHRD_ETHER).map(Mac) else { return Ok(None) };
        let interface = u32::try_from(link.ifindex()).map_err(io::Error::other)?;
        let ips: Vec<IpAddr> = cap.addresses().iter().map(|address| address.ip()).collect();
        let transport: Box<dyn FrameTransport> = match PacketSockets::open(&ips, &link) {
            Ok(sockets) => Box::new(sockets),
            Err(denied) if is_denied(&denied) => {
                Box::new(TapTransport::open(interface).map_err(|error| no_transport_error(&denied, &error))?)
            }
            Err(error) => return Err(error),
        };
        let announcer = Self { interface, mac, ips, transport };
        // Discard frames that a socket received from other interfaces before it was bound.
        announcer.claimants();
        Ok(Some(announcer))
    }

    /// Returns the interface index.
    pub fn interface(&self) -> u32 {
        self.interface
    }

    /// Announces on the segment that this interface has the addresses.
    pub fn announce(&self) -> io::Result<()> {
        self.send_frames(frame::announcement)
    }

    /// Probes for the addresses. Only a host with a conflicting address replies.
    pub fn probe(&self) -> io::Result<()> {
        self.send_frames(frame::probe)
    }

    fn send_frames(&self, build_frame: fn(Mac, IpAddr) -> Vec<u8>) -> io::Result<()> {
        self.ips.iter().try_for_each(|ip| self.transport.send(*ip, &build_frame(self.mac, *ip)))
    }

    /// Returns the other hosts that have claimed one of the addresses since the last call.
    pub fn claimants(&self) -> Vec<Mac> {
        let mut bytes = [0; FRAME_BYTES_MAX];
        let mut claimant_macs = Vec::new();
        for ip in &self.ips {
            for _ in 0..FRAMES_PER_CHECK {
                let Some(length) = self.transport.receive(*ip, &mut bytes) else { break };
                let frame = &bytes[..length.min(FRAME_BYTES_MAX)];
                // A transport may deliver both address families through one queue.
                claimant_macs.extend(self.ips.iter().filter_map(|ip| frame::parse_claim(frame, *ip)));
            }
        }
        claimant_macs.retain(|mac| *mac != self.mac);
        claimant_macs.sort();
        claimant_macs.dedup();
        claimant_macs
    }
}

/// Returns true if packet sockets are forbidden: EPERM without CAP_NET_RAW, or EAFNOSUPPORT under systemd's
/// `RestrictAddressFamilies=`.
fn is_denied(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::PermissionDenied || error.raw_os_error() == Some(libc::EAFNOSUPPORT)
}

fn no_transport_error(denied: &io::Error, error: &io::Error) -> io::Error {
    let why = format!(
        "the agent may not open packet sockets (CAP_NET_RAW): {denied}; the alternative, a tap device, fails too: \
         {error}"
    );
    io::Error::new(error.kind(), why)
}

/// Returns the link-layer socket address of `interface`, for binding a packet socket.
fn link_address(interface: &InterfaceName) -> io::Result<Option<LinkAddr>> {
    let matching_address = |entry: nix::ifaddrs::InterfaceAddress| {
        (entry.interface_name == interface.as_str()).then_some(entry.address).flatten()?.as_link_addr().copied()
    };
    Ok(getifaddrs()?.find_map(matching_address))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_family_filter_error_counts_as_permission_denied() {
        for (code, denied) in
            [(libc::EPERM, true), (libc::EACCES, true), (libc::EAFNOSUPPORT, true), (libc::ENODEV, false)]
        {
            assert_eq!(is_denied(&io::Error::from_raw_os_error(code)), denied, "{code}");
        }
    }
}
