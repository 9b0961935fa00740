use proptest::prelude::*;
use smoltcp::iface::{Config, Interface, SocketSet};
use smoltcp::phy::{self, DeviceCapabilities};
use smoltcp::socket::dhcpv4;
use smoltcp::time::Instant;
use smoltcp::wire::{DhcpMessageType, EthernetProtocol, Ipv4Cidr, Ipv4Packet, TcpPacket};

use super::packets::Lease;
use super::*;

fn vm(number: u8) -> VmId {
    VmId(uuid::Uuid::from_u128(number.into()))
}

fn mac(number: u8) -> EthernetAddress {
    EthernetAddress([0x52, 0x54, 0, 0, 0, number])
}

fn adapter(number: u8, segment: &str, addresses: &[Ipv4Addr]) -> Adapter {
    let (mac, segment) = (format!("52:54:00:00:00:0{number}"), segment.to_owned());
    Adapter { vm: Some(vm(number)), mac, segment, addresses: addresses.to_vec(), ..Adapter::default() }
}

const FIRST: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 10);
const GATEWAY: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 1);
const SERVER: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 13);
const IN_DMZ: Ipv4Addr = Ipv4Addr::new(10, 2, 0, 12);

/// VMs 0 and 1 share a segment, 2 has its own, and 3 is on another node.
fn switch() -> Switch {
    let first =
        Adapter { prefix_length: Some(27), gateways: vec![GATEWAY], dns: vec![SERVER], ..adapter(0, "lan", &[FIRST]) };
    let mut switch =
        Switch::new(vec![first, adapter(1, "lan", &[]), adapter(2, "dmz", &[IN_DMZ]), adapter(3, "lan", &[SERVER])]);
    (0..3).for_each(|number| drop(switch.plug(vm(number))));
    switch
}

fn frame(from: u8, to: [u8; 6]) -> Vec<u8> {
    [&to[..], mac(from).as_bytes(), &[0x88, 0xb5], &[1; 46]].concat()
}

/// One of the switch's own frames, as if the guest `number` had sent it.
fn sent_by(number: u8, mut frame: Vec<u8>) -> Vec<u8> {
    frame[6..12].copy_from_slice(mac(number).as_bytes());
    frame
}

fn who_has(number: u8, from: Ipv4Addr, wanted: Ipv4Addr) -> Vec<u8> {
    let mut frame = sent_by(number, packets::arp_reply(from, EthernetAddress::BROADCAST, wanted));
    frame[21] = 1;
    frame
}

fn is_answered(switch: &mut Switch, frame: &[u8]) -> bool {
    switch.receive(0, frame).iter().any(|out| matches!(out, SwitchOutput::Port(0, reply) if reply.len() == FRAME_MIN))
}

#[test]
fn virtual_switch_answers_arp_only_for_a_gateway_ip_that_no_vm_uses() {
    let mut switch = switch();
    let mut answers = |from, wanted| [(); 3].map(|()| is_answered(&mut switch, &who_has(0, from, wanted)));
    assert_eq!(answers(Ipv4Addr::UNSPECIFIED, GATEWAY), [false; 3], "a guest checks whether an address is free");
    assert_eq!(answers(FIRST, SERVER), [false; 3]);
    assert_eq!(answers(FIRST, GATEWAY), [false, true, true]);
    switch.receive_from_node("lan", &who_has(3, GATEWAY, GATEWAY));
    assert!(!is_answered(&mut switch, &who_has(0, FIRST, GATEWAY)), "a router has booted");
}

#[test]
fn virtual_switch_routes_between_its_networks_but_not_to_outside_addresses() {
    let mut switch = switch();
    let mut routed = |number, from, to| {
        switch.receive(number, &sent_by(number as u8, packets::tcp_syn(from, SWITCH_MAC, SocketAddrV4::new(to, 22))))
    };
    let [SwitchOutput::Port(2, arrived), SwitchOutput::Nodes(..)] = &routed(0, FIRST, IN_DMZ)[..] else {
        panic!("it does not arrive")
    };
    let packet = Ipv4Packet::new_checked(packets::payload(arrived)).unwrap();
    assert!(arrived.starts_with(mac(2).as_bytes()) && packet.verify_checksum() && packet.hop_limit() == 63);
    assert!(matches!(&routed(2, IN_DMZ, FIRST)[..], [SwitchOutput::Port(0, _)]));
    assert!(
        routed(2, IN_DMZ, SERVER).iter().any(|out| matches!(out, SwitchOutput::Nodes(segment, _) if segment == "lan"))
    );
    assert_eq!(routed(0, FIRST, Ipv4Addr::new(192, 0, 2, 1)), []);
}

#[test]
fn virtual_switch_keeps_frames_in_their_network_and_does_not_echo_them_to_other_hosts() {
    let (mut switch, all) = (switch(), frame(0, [0xff; 6]));
    assert_eq!(
        switch.receive(0, &all),
        [SwitchOutput::Port(1, all.clone()), SwitchOutput::Nodes("lan".to_owned(), all.clone())]
    );
    let (answer, remote) = (frame(1, [0x52, 0x54, 0, 0, 0, 0]), frame(3, [0xff; 6]));
    assert_eq!(switch.receive(1, &answer), [SwitchOutput::Port(0, answer.clone())]);
    assert_eq!(switch.receive(2, &answer), [SwitchOutput::Nodes("dmz".to_owned(), answer)]);
    assert_eq!(
        switch.receive_from_node("lan", &remote),
        [SwitchOutput::Port(0, remote.clone()), SwitchOutput::Port(1, remote.clone())]
    );
    assert_eq!(switch.receive_from_node("other", &remote), []);
}

/// The network device of a guest that is simulated with smoltcp.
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

/// Runs a DHCP client with the hardware address of VM `client` behind the adapter `number`, for ten minutes. Gives its
/// leases, and the frames for other nodes.
fn leases(switch: &mut Switch, number: usize, client: u8) -> (Vec<dhcpv4::Config<'static>>, Vec<Vec<u8>>) {
    let (mut cable, mut sockets) = (Cable::default(), SocketSet::new(Vec::new()));
    let mut guest = Interface::new(Config::new(mac(client).into()), &mut cable, Instant::ZERO);
    let client = sockets.add(dhcpv4::Socket::new());
    let (mut leases, mut elsewhere) = (Vec::new(), Vec::new());
    for second in 0..600 {
        guest.poll(Instant::from_secs(second), &mut cable, &mut sockets);
        for out in cable.outgoing.drain(..).flat_map(|frame| switch.receive(number, &frame)) {
            match out {
                SwitchOutput::Port(to, frame) if to == number => cable.incoming.push(frame),
                SwitchOutput::Nodes(_, frame) => elsewhere.push(frame),
                _ => {}
            }
        }
        if let Some(dhcpv4::Event::Configured(lease)) = sockets.get_mut::<dhcpv4::Socket<'_>>(client).poll() {
            guest.update_ip_addrs(|all| _ = all.push(lease.address.into()));
            let dhcpv4::Config { server, address, router, dns_servers, .. } = lease;
            leases.push(dhcpv4::Config { server, address, router, dns_servers, packet: None });
        }
    }
    (leases, elsewhere)
}

fn offer() -> Vec<u8> {
    let (kind, mac, mask) = (DhcpMessageType::Offer, EthernetAddress::BROADCAST, Ipv4Addr::BROADCAST);
    let lease = Lease {
        kind,
        mac,
        transaction: 0,
        address: FIRST,
        is_renewal: false,
        mask,
        gateway: None,
        dns: vec![],
        server: SERVER,
    };
    packets::dhcp_reply(&lease).unwrap()
}

#[test]
fn dhcp_leases_guest_its_original_address_unless_a_vm_serves_dhcp() {
    let mut switch = switch();
    let (own, elsewhere) = leases(&mut switch, 0, 0);
    let [own] = &own[..] else { panic!("it is renewed, and never lost: {own:?}") };
    assert_eq!(
        (own.address, own.router, &own.dns_servers[..]),
        (Ipv4Cidr::new(FIRST, 27), Some(GATEWAY), &[SERVER][..])
    );
    let asks_for_a_server = |frame: &&Vec<u8>| matches!(packets::parse_frame(frame), Some(ParsedFrame::Asks(asking)) if asking.mac == SWITCH_MAC);
    assert!(elsewhere.iter().filter(asks_for_a_server).count() >= 5, "a lease is short");

    assert_eq!(leases(&mut switch, 1, 9).0, [], "another client behind the adapter");
    let spare = leases(&mut switch, 1, 1).0[0].address;
    assert!(
        spare.network() == own.address.network() && ![FIRST, GATEWAY, SERVER].contains(&spare.address()),
        "{spare}"
    );
    assert!(!switch.probe(vm(1), &[22]).is_empty(), "it is probed at its lease");
    switch.receive_from_node("dmz", &offer());
    assert_eq!(leases(&mut switch, 2, 2).0, []);
}

/// A guest with port 22 open. It answers as Linux does: to a host of its subnet directly, to others through its gateway.
struct Guest {
    own: Ipv4Cidr,
    gateway: Option<Ipv4Addr>,
    neighbours: BTreeMap<Ipv4Addr, EthernetAddress>,
}

impl Guest {
    fn take(&mut self, frame: &[u8]) -> Option<Vec<u8>> {
        let from = match packets::parse_frame(frame)? {
            ParsedFrame::Arp { mac, from, wants: None } => return self.neighbours.insert(from, mac).and(None),
            ParsedFrame::Tcp { from, .. } if TcpPacket::new_checked(&packets::payload(frame)[20..]).ok()?.syn() => from,
            _ => return None,
        };
        let (own, to) = (self.own.address(), *from.ip());
        let is_no_host = self.own.prefix_len() < 31
            && [self.own.broadcast(), Some(self.own.network().address())].contains(&Some(to));
        let hop = if self.own.contains_addr(&to) { (!is_no_host).then_some(to) } else { self.gateway }?;
        let Some(mac) = self.neighbours.get(&hop) else { return Some(who_has(0, own, hop)) };
        let mut answer = EthernetFrame::new_unchecked(sent_by(0, packets::tcp_syn(own, *mac, from)));
        assert_eq!(answer.ethertype(), EthernetProtocol::Ipv4);
        let mut segment = TcpPacket::new_unchecked(&mut answer.payload_mut()[20..]);
        segment.set_src_port(22);
        segment.set_ack(true);
        Some(answer.into_inner())
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2_000, rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]

    /// Its neighbours and its gateway may be other copies, and the switch may know neither its mask nor its gateway.
    #[test]
    fn port_probe_reaches_guest_with_any_address_and_netmask(
        host in any::<u16>(),
        length in prop_oneof![8..=32_u8, 24..=32_u8],
        (has_gateway, knows_gateway, is_crowded) in any::<(bool, bool, bool)>(),
    ) {
        let address = Ipv4Addr::from_bits(0x0a01_0000 + u32::from(host));
        prop_assume!(landfall_proto::model::HostAddress::new(address.into(), length).is_ok());
        let own = Ipv4Cidr::new(address, length);
        let gateway = if length == 32 { GATEWAY } else { Ipv4Addr::from_bits(own.network().address().to_bits() + 1) };
        let gateway = Some(gateway).filter(|gateway| length == 32 || (has_gateway && *gateway != address));
        let others = [1, 2, 3].map(|bits| Ipv4Addr::from_bits(address.to_bits() ^ bits));
        let first = Adapter { gateways: Vec::from_iter(gateway.filter(|_| knows_gateway)), ..adapter(0, "lan", &[address]) };
        let mut switch = Switch::new(vec![first, adapter(1, "lan", &others)]);
        let mut guest = Guest { own, gateway, neighbours: BTreeMap::new() };
        for other in others.into_iter().chain(gateway).filter(|_| is_crowded) {
            switch.receive_from_node("lan", &who_has(1, other, other));
            guest.neighbours.insert(other, mac(1));
        }
        for _ in 0..5 {
            let mut frames = switch.probe(vm(0), &[22]);
            while let Some(out) = frames.pop() {
                let SwitchOutput::Port(0, frame) = out else { continue };
                prop_assert!(frame.len() >= FRAME_MIN);
                frames.extend(guest.take(&frame).into_iter().flat_map(|answer| switch.receive(0, &answer)));
            }
        }
        prop_assert_eq!(switch.first_open_port(vm(0), &[80, 22]), Some(22));
    }

    #[test]
    fn malformed_guest_frames_neither_crash_virtual_switch_nor_leave_their_network(kind in 0..5_usize, changes in prop::collection::vec(any::<(u16, u8)>(), 0..6), length in 0..400_usize) {
        let mut ping = packets::tcp_syn(FIRST, SWITCH_MAC, SocketAddrV4::new(GATEWAY, 22));
        (ping[23], ping[34]) = (1, 8);
        let mut discover = packets::dhcp_discover(1).unwrap();
        discover[70..76].copy_from_slice(mac(0).as_bytes());
        let whole = [who_has(0, FIRST, GATEWAY), packets::tcp_syn(FIRST, SWITCH_MAC, SocketAddrV4::new(SERVER, 22)), offer(), ping, discover];
        let (mut frame, mut switch) = (whole[kind].clone(), switch());
        for (at, byte) in changes {
            let at = usize::from(at) % frame.len();
            frame[at] = byte;
        }
        for frame in [&frame[..], &frame[..], &frame[..length.min(frame.len())]] {
            prop_assert!(switch.receive(0, frame).iter().all(|out| !matches!(out, SwitchOutput::Port(2 | 3, _))));
        }
    }
}
