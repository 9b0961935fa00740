//! Frames without packet sockets, for an agent that has only CAP_NET_ADMIN. It uses its own tap device: the kernel
//! sends the device's frames out at the interface, and copies to it those that may claim an address.
//!
//! The device ends with the process. A killed agent leaves dangling filters at the interface; this node's next agent
//! that has the address replaces them.

use std::io;
use std::net::IpAddr;

use tun_rs::{DeviceBuilder, Layer, SyncDevice};

use super::frame::{ETHER_ARP, ETHER_IPV6};
use super::kernel::Rtnetlink;
use super::traffic::Frames;
use super::wire::{FRAME_MAX, Line};

/// The device's name; the kernel puts a number in.
const DEVICE: &str = "landfall%d";

/// What matches every frame.
const ANY: (i32, u32, u32) = (0, 0, 0);

/// All that is written to the device: `ETH_P_ALL`.
const WRITTEN: Frames = Frames { turn: 1, protocol: 3, words: &[ANY] };

/// All of ARP, and the neighbour advertisements of IPv6: its next header is ICMPv6 (58), whose type is 136. The turns
/// are the port's number and the next, which nobody else is likely to have taken.
const HEARD: [Frames; 2] = [
    Frames { turn: 7443, protocol: ETHER_ARP, words: &[ANY] },
    Frames { turn: 7444, protocol: ETHER_IPV6, words: &[(4, 0xff00, 58 << 8), (40, 0xff00_0000, 136 << 24)] },
];

/// A way around packet sockets.
pub struct Detour {
    device: SyncDevice,
    kernel: Rtnetlink,
    interface: u32,
    /// Whether the interface's ingress hook exists only for agents.
    looks: bool,
}

impl Detour {
    /// Makes one for the interface of that number.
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
        // The interface may be gone, and all of it with it.
        if let Err(error) = self.leave() {
            tracing::debug!(%error, "failed to remove an unused traffic filter from the interface of the CAP's address");
        }
    }
}

fn because(why: &str, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{why}: {error}"))
}
