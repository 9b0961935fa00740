//! Sends and receives Ethernet frames through a tap device, for an agent that has CAP_NET_ADMIN but cannot open packet
//! sockets. Traffic control filters redirect the device's frames to the real interface, and mirror incoming ARP packets
//! and neighbour advertisements to the device.
//!
//! The device disappears when the process exits. A killed agent leaves stale filters on the interface, which are
//! replaced the next time this host acquires the address.

use std::io;
use std::net::IpAddr;

use tun_rs::{DeviceBuilder, Layer, SyncDevice};

use super::announcer::{FRAME_BYTES_MAX, FrameTransport};
use super::frame::{ETHER_ARP, ETHER_IPV6};
use super::kernel::Rtnetlink;
use super::redirection::FrameFilter;

/// Name template of the tap device. The kernel replaces `%d` with a number.
const DEVICE_NAME: &str = "landfall%d";

/// A `u32` filter key that matches every frame.
const MATCH_ANY: (i32, u32, u32) = (0, 0, 0);

/// Matches every frame written to the tap device (`ETH_P_ALL`).
const OUTGOING_FILTER: FrameFilter = FrameFilter { priority: 1, protocol: 3, keys: &[MATCH_ANY] };

/// Matches all ARP packets and IPv6 neighbour advertisements (next header 58, ICMPv6 type 136). The priorities are
/// Landfall's port numbers, which other software is unlikely to use.
const INCOMING_FILTERS: [FrameFilter; 2] = [
    FrameFilter { priority: 7443, protocol: ETHER_ARP, keys: &[MATCH_ANY] },
    FrameFilter { priority: 7444, protocol: ETHER_IPV6, keys: &[(4, 0xff00, 58 << 8), (40, 0xff00_0000, 136 << 24)] },
];

/// A tap device and its traffic filters, used in place of packet sockets.
pub struct TapTransport {
    device: SyncDevice,
    kernel: Rtnetlink,
    interface: u32,
    /// Whether an agent added the interface's ingress qdisc, which must then be removed on drop.
    owns_ingress: bool,
}

impl TapTransport {
    /// Creates a tap device and connects it to the interface with the given index.
    pub fn open(interface: u32) -> io::Result<Self> {
        let device = DeviceBuilder::new().name(DEVICE_NAME).layer(Layer::L2).enable(true).build_sync();
        let device = device.map_err(|error| with_context("cannot create a tap device with /dev/net/tun", &error))?;
        device.set_nonblocking(true)?;
        let mut tap = Self { device, kernel: Rtnetlink::open()?, interface, owns_ingress: false };
        tap.install_filters()
            .map_err(|error| with_context("the kernel does not forward frames (tc: ingress, u32, mirred)", &error))?;
        Ok(tap)
    }

    fn install_filters(&mut self) -> io::Result<()> {
        let (device, interface) = (self.device.if_index()?, self.interface);
        self.kernel.add_ingress(device)?;
        self.kernel.add_redirect(&OUTGOING_FILTER, device, interface)?;
        self.owns_ingress = self.kernel.add_ingress(interface)?;
        for filter in &INCOMING_FILTERS {
            // If a killed agent left filters, it also added the ingress hook.
            self.owns_ingress |= self.kernel.remove_mirror(filter, interface)?;
            self.kernel.add_mirror(filter, interface, device)?;
        }
        Ok(())
    }

    fn remove_filters(&mut self) -> io::Result<()> {
        for filter in &INCOMING_FILTERS {
            self.kernel.remove_mirror(filter, self.interface)?;
        }
        if self.owns_ingress { self.kernel.remove_ingress(self.interface) } else { Ok(()) }
    }
}

impl FrameTransport for TapTransport {
    fn send(&self, _: IpAddr, frame: &[u8]) -> io::Result<()> {
        self.device.send(frame).map(drop)
    }

    fn receive(&self, _: IpAddr, bytes: &mut [u8; FRAME_BYTES_MAX]) -> Option<usize> {
        self.device.recv(bytes).ok()
    }
}

impl Drop for TapTransport {
    fn drop(&mut self) {
        // The interface may have been deleted, along with its filters.
        if let Err(error) = self.remove_filters() {
            tracing::debug!(%error, "failed to remove an unused traffic filter from the interface of the CAP's address");
        }
    }
}

fn with_context(why: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{why}: {error}"))
}
