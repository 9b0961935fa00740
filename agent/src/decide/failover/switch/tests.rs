use proptest::prelude::*;
use smoltcp::iface::{Config, Interface, SocketSet};
use smoltcp::phy::{self, DeviceCapabilities};
use smoltcp::socket::dhcpv4;
use smoltcp::time::Instant;

use super::*;

fn vm(number: u8) -> VmId {
    VmId(uuid::Uuid::from_u128(number.into()))
}

/// VMs 0 and 1 share a segment, 2 has its own, and 3 is on another node.
fn switch() -> Switch {
    let adapter = |(number, segment): (u8, &str)| {
        let addresses = Vec::from_iter((number != 1).then_some(Ipv4Addr::new(192, 168, 7, 10 + number)));
        Adapter {
            vm: Some(vm(number)),
            mac: format!("52:54:00:00:00:0{number}"),
            segment: segment.to_owned(),
            addresses,
        }
    };
    let mut switch = Switch::new([(0, "lan"), (1, "lan"), (2, "dmz"), (3, "lan")].map(adapter).into());
    (0..3).for_each(|number| drop(switch.plug(vm(number))));
    switch
}

fn frame(from: u8, to: [u8; 6]) -> Vec<u8> {
    [&to[..], &[0x52, 0x54, 0, 0, 0, from], &[0x88, 0xb5, 1, 2]].concat()
}

#[test]
fn frames_stay_in_their_segment_and_never_go_back_to_the_other_nodes() {
    let (mut switch, all) = (switch(), frame(0, [0xff; 6]));
    assert_eq!(switch.take(0, &all), [Out::Port(1, all.clone()), Out::Nodes("lan".to_owned(), all.clone())]);
    let (answer, remote) = (frame(1, [0x52, 0x54, 0, 0, 0, 0]), frame(3, [0xff; 6]));
    assert_eq!(switch.take(1, &answer), [Out::Port(0, answer.clone())]);
    assert_eq!(switch.take(2, &answer), [Out::Nodes("dmz".to_owned(), answer)]);
    assert_eq!(switch.take_from_node("lan", &remote), [Out::Port(0, remote.clone()), Out::Port(1, remote.clone())]);
    assert_eq!(switch.take_from_node("other", &remote), []);
}

/// The adapter of a guest that is smoltcp.
#[derive(Default)]
struct Cable {
    incoming: Vec<Vec<u8>>,
    outgoing: Vec<Vec<u8>>,
}

struct Received(Vec<u8>);
struct Sending<'a>(&'a mut Vec<Vec<u8>>);

impl phy::RxToken for Received {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(&self.0)
    }
}

impl phy::TxToken for Sending<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, fill: F) -> R {
        self.0.push(vec![0; length]);
        fill(self.0.last_mut().unwrap())
    }
}

impl phy::Device for Cable {
    type RxToken<'a> = Received;
    type TxToken<'a> = Sending<'a>;

    fn receive(&mut self, _: Instant) -> Option<(Received, Sending<'_>)> {
        Some((Received(self.incoming.pop()?), Sending(&mut self.outgoing)))
    }

    fn transmit(&mut self, _: Instant) -> Option<Sending<'_>> {
        Some(Sending(&mut self.outgoing))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.max_transmission_unit = 1514;
        capabilities
    }
}

fn leased(switch: &mut Switch, number: u8) -> Option<Ipv4Addr> {
    let (mut cable, mut sockets) = (Cable::default(), SocketSet::new(Vec::new()));
    let mut guest =
        Interface::new(Config::new(EthernetAddress([0x52, 0x54, 0, 0, 0, number]).into()), &mut cable, Instant::ZERO);
    let client = sockets.add(dhcpv4::Socket::new());
    (0..60).find_map(|second| {
        guest.poll(Instant::from_secs(second), &mut cable, &mut sockets);
        for out in cable.outgoing.drain(..).flat_map(|frame| switch.take(number.into(), &frame)) {
            cable.incoming.extend(if let Out::Port(to, frame) = out {
                (to == usize::from(number)).then_some(frame)
            } else {
                None
            });
        }
        let dhcpv4::Event::Configured(lease) = sockets.get_mut::<dhcpv4::Socket<'_>>(client).poll()? else {
            return None;
        };
        Some(lease.address.address())
    })
}

#[test]
fn a_guest_gets_the_address_of_its_own_site_or_a_free_one_unless_a_vm_leases() {
    let mut switch = switch();
    assert_eq!(
        [0, 1].map(|number| leased(&mut switch, number)),
        [10, 101].map(|host| Some(Ipv4Addr::new(192, 168, 7, host)))
    );
    assert_eq!(switch.probe(vm(1), &[22, 80]).len(), 2, "it is probed at its lease");
    let (address, kind) = (Ipv4Addr::new(192, 168, 7, 9), DhcpMessageType::Offer);
    let offer =
        packets::lease(&Lease { kind, mac: EthernetAddress::BROADCAST, transaction: 0, address, server: address });
    switch.take_from_node("dmz", &offer.unwrap());
    assert_eq!(leased(&mut switch, 2), None);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn no_frame_of_a_guest_breaks_the_switch(kind in 0..3_usize, changes in prop::collection::vec(any::<(u16, u8)>(), 0..6), length in 0..400_usize) {
        let (mac, address) = (EthernetAddress([0x52, 0x54, 0, 0, 0, 0]), Ipv4Addr::new(192, 168, 7, 10));
        let request = Lease { kind: DhcpMessageType::Discover, mac, transaction: 0, address, server: address };
        let whole = [packets::arp_reply(address, mac, address), packets::syn(address, mac, (address, 22)), packets::lease(&request).unwrap()];
        let (mut frame, mut switch) = (whole[kind].clone(), switch());
        for (at, byte) in changes {
            let at = usize::from(at) % frame.len();
            frame[at] = byte;
        }
        for frame in [&frame[..], &frame[..], &frame[..length.min(frame.len())]] {
            prop_assert!(switch.take(0, frame).iter().all(|out| !matches!(out, Out::Port(2 | 3, _))));
        }
    }
}
