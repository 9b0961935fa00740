//! Sends and receives Ethernet frames through a tap device, for an agent that has CAP_NET_ADMIN but cannot open packet
//! sockets. Traffic control filters redirect the device's frames to the real interface, and mirror incoming ARP packets
//! and neighbour advertisements to the device.
//!
//! The device disappears when the process exits. A killed agent leaves stale filters on the interface, which are
//! replaced the next time this host acquires the address.

use std::io;
use std::net::IpAddr;

use tun_rs::{DeviceBuilder, Layer, SyncDevice};

use super::frame::{ETHER_ARP, ETHER_IPV6};
use super::kernel::Rtnetlink;
use super::traffic::Frames;
use super::wire::{FRAME_MAX, Line};

/// Name template of the tap device. The kernel replaces `%d` with a number.
const DEVICE: &str = "landfall%d";

/// A `u32` filter key that matches every frame.
const ANY: (i32, u32, u32) = (0, 0, 0);

/// Matches every frame written to the tap device (`ETH_P_ALL`).
const WRITTEN: Frames = Frames { turn: 1, protocol: 3, words: &[ANY] };

/// Matches all ARP packets and IPv6 neighbour advertisements (next header 58, ICMPv6 type 136). The priorities are
/// Landfall's port numbers, which other software is unlikely to use.
const HEARD: [Frames; 2] = [
    Frames { turn: 7443, protocol: ETHER_ARP, words: &[ANY] },
    Frames { turn: 7444, protocol: ETHER_IPV6, words: &[(4, 0xff00, 58 << 8), (40, 0xff00_0000, 136 << 24)] },
];

/// A tap device and its traffic filters, used in place of packet sockets.
pub struct Detour {
    device: SyncDevice,
    kernel: Rtnetlink,
    interface: u32,
    /// Whether an agent added the interface's ingress qdisc, which must then be removed on drop.
    looks: bool,
}

impl Detour {
    /// Creates a tap device and connects it to the interface with the given index.
    pub fn open(interface: u32) -> io::Result<Self> {
        let device = DeviceBuilder::new().name(DEVICE).layer(Layer::L2).enable(true).build_sync();
        let device = device.map_err(|error| because("cannot create a tap device with /dev/net/tun", &error))?;
        device.set_nonblocking(true)?;
        let mut detour = Self { device, kernel: Rtnetlink::open()?, interface, looks: false };
        detour
            .lead()
            .map_err(|error| because("the kernel does not forward frames (tc: ingress, u32, mirred)", &error))?;
        Ok(detour)
    }

    fn lead(&mut self) -> io::Result<()> {
        let (device, interface) = (self.device.if_index()?, self.interface);
        self.kernel.add_ingress(device)?;
        self.kernel.redirect(&WRITTEN, device, interface)?;
        self.looks = self.kernel.add_ingress(interface)?;
        for frames in &HEARD {
            // If a killed agent left filters, it also added the ingress hook.
            self.looks |= self.kernel.copy_no_more(frames, interface)?;
            self.kernel.copy(frames, interface, device)?;
        }
        Ok(())
    }

    fn leave(&mut self) -> io::Result<()> {
        for frames in &HEARD {
            self.kernel.copy_no_more(frames, self.interface)?;
        }
        if self.looks { self.kernel.remove_ingress(self.interface) } else { Ok(()) }
    }
}

impl Line for Detour {
    fn send(&self, _: IpAddr, frame: &[u8]) -> io::Result<()> {
        self.device.send(frame).map(drop)
    }

    fn receive(&self, _: IpAddr, bytes: &mut [u8; FRAME_MAX]) -> Option<usize> {
        self.device.recv(bytes).ok()
    }
}

impl Drop for Detour {
    fn drop(&mut self) {
        // The interface may have been deleted, along with its filters.
        if let Err(error) = self.leave() {
            tracing::debug!(%error, "failed to remove an unused traffic filter from the interface of the CAP's address");
        }
    }
}

fn because(why: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{why}: {error}"))
}
