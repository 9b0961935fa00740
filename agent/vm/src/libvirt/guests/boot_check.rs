//! Checks that a guest has booted, by its agent or an open port. libvirt reports even a hung VM as running.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use procfs_core::FromRead;
use procfs_core::net::{ArpEntries, RouteEntries};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::guest_agent::GuestAgent;
use crate::libvirt::daemon::virsh::{ASK, Virsh, sanitize_text};
use crate::libvirt::domain::Domain;
use crate::site::{Guest, GuestQuestion};

/// The connect timeout for a guest on a directly attached network.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of addresses accepted from one source, and the maximum number probed.
const MAX_ADDRESSES: usize = 16;

/// Collects the requested facts about a guest. A failed command leaves its fact empty.
pub(in crate::libvirt) async fn probe_guest(virsh: &Virsh, domain: &Domain, request: &GuestQuestion) -> Guest {
    let id = domain.id.to_string();
    let run_virsh = async |words: &[&str]| {
        let answers = virsh.each_undiagnosed(ASK, &[words]).await.ok();
        answers.filter(|(_, failure)| failure.is_none()).map(|(answers, _)| answers.concat())
    };
    let mut guest = Guest { has_agent: domain.has_agent, ..Guest::default() };
    let agent = GuestAgent { virsh, vm: domain.id };
    if domain.has_agent {
        guest.system = agent.os_info().await.map(|text| parse_os_name(&text));
    }
    if request.addresses || request.port.is_some() {
        for source in ["lease", "arp"].into_iter().chain(guest.system.as_ref().map(|_| "agent")) {
            let listed = match source {
                "agent" => agent.interfaces().await,
                _ => run_virsh(&["domifaddr", &id, "--full", "--source", source]).await,
            };
            let listed = listed.unwrap_or_default();
            guest
                .addresses
                .extend(parse_addresses(&listed).filter(|(mac, _)| has_mac(domain, mac)).take(MAX_ADDRESSES));
        }
        guest.addresses.sort();
        guest.addresses.dedup();
    }
    if let Some(port) = request.port {
        let candidates = request.expected.iter().chain(guest.addresses.iter().map(|(_, address)| address));
        guest.is_open = is_port_open(domain, candidates.copied().take(MAX_ADDRESSES).collect(), port).await;
    }
    if let Some(file) = &request.screenshot {
        let temp_file = file.with_extension("new");
        run_virsh(&["screenshot", &id, "--file", &temp_file.to_string_lossy()]).await;
        save_as_png(&temp_file, file).await;
    }
    guest
}

/// Moves the screenshot `temp_file` to `file` as PNG. Before 9.0, libvirt writes PPM, which browsers cannot show.
async fn save_as_png(temp_file: &Path, file: &Path) {
    let (temp_file, file) = (temp_file.to_owned(), file.to_owned());
    _ = crate::aside::aside(move || {
        let bytes = std::fs::read(&temp_file)?;
        if !bytes.starts_with(b"\x89PNG") {
            let Some(png) = ppm_to_png(&bytes) else { return std::fs::remove_file(&temp_file) };
            std::fs::write(&temp_file, png)?;
        }
        std::fs::rename(&temp_file, file)
    })
    .await;
}

/// Converts a PPM image as QEMU writes it (three header lines, then three bytes per pixel) to PNG.
fn ppm_to_png(ppm: &[u8]) -> Option<Vec<u8>> {
    let [b"P6", size, b"255", pixels] = ppm.splitn(4, |byte| *byte == b'\n').collect::<Vec<_>>()[..] else {
        return None;
    };
    let (width, height) = std::str::from_utf8(size).ok()?.split_once(' ')?;
    let mut bytes = Vec::new();
    let mut encoder = png::Encoder::new(&mut bytes, width.parse().ok()?, height.parse().ok()?);
    encoder.set_color(png::ColorType::Rgb);
    let mut writer = encoder.write_header().ok()?;
    writer.write_image_data(pixels).and_then(|()| writer.finish()).ok()?;
    Some(bytes)
}

fn has_mac(domain: &Domain, mac: &str) -> bool {
    domain.adapters.iter().any(|adapter| adapter.mac == mac)
}

/// Extracts the OS name from the output of `virsh guestinfo --os`. Returns an empty string if there is none.
fn parse_os_name(text: &str) -> String {
    let field = |name: &str| {
        text.lines().find_map(|line| Some(line.strip_prefix(name)?.trim_start().strip_prefix(':')?.trim()))
    };
    let os_name = field("os.pretty-name").map(str::to_owned);
    let os_name = os_name.or_else(|| Some(format!("kernel {}", field("os.kernel-release")?))).unwrap_or_default();
    sanitize_text(&os_name, 80)
}

/// Parses the output of `virsh domifaddr --full` into pairs of MAC and IPv4 address.
fn parse_addresses(table: &str) -> impl Iterator<Item = (String, Ipv4Addr)> {
    table.lines().filter_map(|line| {
        let mut words = line.split_whitespace().rev();
        let address: Ipv4Addr = words.next()?.split('/').next()?.parse().ok()?;
        let mac = words.nth(1)?.to_ascii_lowercase();
        (!address.is_loopback() && !address.is_link_local()).then_some((mac, address))
    })
}

/// Returns whether the VM accepts a connection on `port`, or `None` if it has no on-link address. Behind a router,
/// another machine could answer, such as the production VM.
async fn is_port_open(domain: &Domain, addresses: Vec<Ipv4Addr>, port: u16) -> Option<bool> {
    let routes = RouteEntries::from_file("/proc/net/route").ok()?;
    let mut is_open = None;
    for address in addresses.into_iter().filter(|address| is_on_link(&routes, *address)) {
        let is_connected = matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect((address, port))).await, Ok(Ok(_)));
        if is_connected && arp_macs(address).any(|mac| has_mac(domain, &mac)) {
            return Some(true);
        }
        is_open = Some(false);
    }
    is_open
}

/// Returns true if `routes` reach `address` without a gateway.
fn is_on_link(routes: &RouteEntries, address: Ipv4Addr) -> bool {
    let mut direct = routes.0.iter().filter(|route| route.gateway.is_unspecified() && !route.mask.is_unspecified());
    direct.any(|route| address & route.mask == route.destination)
}

/// Returns the MAC addresses that the kernel knows for `address`.
fn arp_macs(address: Ipv4Addr) -> impl Iterator<Item = String> {
    let entries = ArpEntries::from_file("/proc/net/arp").into_iter().flat_map(|entries| entries.0);
    let macs = entries.filter(move |entry| entry.ip_address == address).filter_map(|entry| entry.hw_address);
    macs.map(|mac| mac.map(|byte| format!("{byte:02x}")).join(":"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ppm_screenshot_from_old_libvirt_is_converted_to_png() {
        let png = ppm_to_png(b"P6\n2 1\n255\n\n\x01\x02\xff\n\x00").unwrap();
        let mut pixels = [0; 6];
        png::Decoder::new(std::io::Cursor::new(png)).read_info().unwrap().next_frame(&mut pixels).unwrap();
        assert_eq!(&pixels, b"\n\x01\x02\xff\n\x00");
        for wrong in [&b"P6\n2 2\n255\nabcdef"[..], b"P6\n0 0\n255\n", b"P6\n99999 99999\n255\nabc", b"P5\n1 1\n255\na"]
        {
            assert_eq!(ppm_to_png(wrong), None);
        }
    }

    #[test]
    fn virsh_and_kernel_address_and_route_tables_are_parsed() {
        let guest = Ipv4Addr::new(10, 77, 0, 50);
        let listed = " lo 00:00:00:00:00:00 ipv4 127.0.0.1/8\n Ethernet 2 52:54:00:AA:bb:01 ipv4 10.77.0.50/24\n \
                      eth0 52:54:00:aa:bb:01 ipv6 fe80::1/64";
        assert_eq!(parse_addresses(listed).collect::<Vec<_>>(), [("52:54:00:aa:bb:01".to_owned(), guest)]);
        assert_eq!(parse_os_name("os.id : debian\nos.pretty-name      : Debian 12\u{1b}\n"), "Debian 12");
        assert_eq!(parse_os_name("os.kernel-release   : 6.1.0"), "kernel 6.1.0");
        let hex = |address: [u8; 4]| format!("{:08X}", u32::from_ne_bytes(address));
        let route = |to, via, mask| format!("br0\t{}\t{}\t0001\t0\t0\t0\t{}\t0\t0\t0\n", hex(to), hex(via), hex(mask));
        let routes = route([0; 4], [10, 0, 0, 1], [0; 4]) + &route([10, 77, 0, 0], [0; 4], [255, 255, 255, 0]);
        let routes = RouteEntries::from_read(format!("header\n{routes}").as_bytes()).unwrap();
        assert!(is_on_link(&routes, guest) && !is_on_link(&routes, Ipv4Addr::new(10, 78, 0, 50)));
    }
}
