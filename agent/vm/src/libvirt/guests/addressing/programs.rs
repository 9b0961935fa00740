//! Builds the commands that read or set IP addresses inside a guest, and parses their output.

use std::net::IpAddr;

use landfall_proto::model::{Adapter, Addresses, Family, GuestAdapter, HostAddress};

use crate::libvirt::guests::guest_agent::GuestAgent;

/// The shell functions for Linux guests. Only IP and MAC addresses are interpolated into their calls.
const LINUX_SCRIPT: &str = include_str!("network.sh");
/// The PowerShell script that sets the DNS servers of a Windows guest.
const WINDOWS_DNS_SCRIPT: &str = include_str!("name_servers.ps1");
/// The script's exit code while the guest is still configuring its network.
pub(super) const EXIT_NOT_READY: i64 = 75;

/// A command to run inside a guest.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct GuestCommand {
    pub path: &'static str,
    pub arguments: Vec<String>,
    pub input: String,
}

/// A row of `virsh domifaddr --full`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Interface {
    pub mac: String,
    pub address: Option<HostAddress>,
}

/// Parses the output of `virsh domifaddr --full`. Interface names can contain spaces.
pub(super) fn parse_interfaces(table: &str) -> Vec<Interface> {
    let row = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [.., mac, _, address] = &words[..] else { return None };
        Some(Interface { mac: mac.to_ascii_lowercase(), address: address.parse().ok() })
    };
    table.lines().filter_map(row).collect()
}

/// Returns true if `system`, the output of `virsh guestinfo --os`, identifies Windows.
pub(super) fn is_windows(system: &str) -> bool {
    system.lines().any(|line| line.starts_with("os.id") && line.trim_end().ends_with("mswindows"))
}

fn quote_list<T: ToString>(values: impl IntoIterator<Item = T>) -> String {
    format!("'{}'", values.into_iter().map(|value| value.to_string()).collect::<Vec<_>>().join(" "))
}

fn quoted_mac(adapter: &Adapter) -> String {
    quote_list([adapter.mac.replace(|letter: char| !letter.is_ascii_hexdigit() && letter != ':', "")])
}

pub(super) fn report_script(adapters: &[Adapter]) -> String {
    format!("{LINUX_SCRIPT}\nreport {} </dev/null\n", adapters.iter().map(quoted_mac).collect::<Vec<_>>().join(" "))
}

/// Builds the script that sets a Linux guest's addresses. Unless `is_grace_over`, it defers to the guest's own setup.
pub(super) fn assign_script(adapters: &[Adapter], is_grace_over: bool) -> String {
    let planned = || adapters.iter().filter(|adapter| !adapter.network.is_empty());
    let give = |adapter: &Adapter| {
        let Addresses { addresses, gateways, dns } = &adapter.network;
        format!(
            "give {} {} {} {} || failed=1\n",
            quoted_mac(adapter),
            quote_list(addresses),
            quote_list(gateways),
            quote_list(dns)
        )
    };
    let wait = if is_grace_over { String::new() } else { format!("! is_starting || exit {EXIT_NOT_READY}\n") };
    let servers = quote_list(planned().flat_map(|adapter| &adapter.network.dns));
    let assignments: String = planned().map(give).collect();
    // The braces make the shell read the whole block before any command can consume the script from stdin.
    format!("{LINUX_SCRIPT}\n{{\n{wait}failed=0\nask_servers {servers}\n{assignments}exit $failed\n}} </dev/null\n")
}

fn powershell(command: &str) -> GuestCommand {
    let arguments = ["-NoProfile", "-NonInteractive", "-Command", command].map(str::to_owned).into();
    GuestCommand { path: "powershell.exe", arguments, input: String::new() }
}

/// Returns the commands that set a Windows guest's addresses and DNS servers until its next boot. `names` pairs MAC
/// addresses with interface names.
pub(super) fn windows_commands(adapters: &[Adapter], names: &[(String, String)]) -> Vec<GuestCommand> {
    let servers = adapters.iter().flat_map(|adapter| &adapter.network.dns).map(ToString::to_string);
    let servers = servers.collect::<Vec<_>>().join(";");
    let dns_command =
        (!servers.is_empty()).then(|| powershell(&format!("$servers = '{servers}'\n{WINDOWS_DNS_SCRIPT}")));
    let addresses = netsh_arguments(adapters, names).into_iter();
    dns_command
        .into_iter()
        .chain(addresses.map(|arguments| GuestCommand { path: "netsh.exe", arguments, input: String::new() }))
        .collect()
}

/// Returns the MAC addresses of a Windows guest's DHCP adapters. Avoids `netsh`, whose output is localized.
pub(super) async fn query_dhcp_macs(agent: GuestAgent<'_>) -> Result<Vec<String>, String> {
    let command = "Get-CimInstance Win32_NetworkAdapterConfiguration -Filter DHCPEnabled=True -ErrorAction Stop \
                   | ForEach-Object MACAddress";
    let call = powershell(command);
    let result = agent.run(call.path, &call.arguments, &call.input).await?;
    match result.code {
        0 => Ok(result.output.split_whitespace().map(str::to_ascii_lowercase).collect()),
        code => Err(format!("powershell.exe exited with code {code}: {}", result.last_line)),
    }
}

/// Returns the arguments of each `netsh` call. DNS servers are omitted, as `netsh` can only set them permanently.
fn netsh_arguments(adapters: &[Adapter], names: &[(String, String)]) -> Vec<Vec<String>> {
    let mut calls = Vec::new();
    for adapter in adapters {
        let Some((_, name)) = names.iter().find(|(mac, _)| *mac == adapter.mac) else {
            continue;
        };
        let mut call = |verb: &str, more: String| {
            let words = ["interface"].into_iter().chain(verb.split(' ')).chain([name.as_str()]);
            calls.push(words.chain(more.split(' ')).chain(["store=active"]).map(str::to_owned).collect());
        };
        let (v4, v6) = (adapter.network.of(Family::Ipv4), adapter.network.of(Family::Ipv6));
        let gateway = v4.gateways.first().map_or("none".to_owned(), ToString::to_string);
        for (number, address) in v4.addresses.iter().enumerate() {
            match number {
                0 => call("ipv4 set address", format!("source=static address={address} gateway={gateway}")),
                _ => call("ipv4 add address", format!("address={address}")),
            }
        }
        v6.addresses.iter().for_each(|address| call("ipv6 add address", format!("address={address}")));
        v6.gateways.iter().for_each(|gateway| call("ipv6 add route ::/0", format!("nexthop={gateway}")));
    }
    calls
}

/// Returns true if the address is not link-local.
pub(super) fn is_global(address: &HostAddress) -> bool {
    match address.ip() {
        IpAddr::V4(address) => !address.is_link_local(),
        IpAddr::V6(address) => !address.is_unicast_link_local(),
    }
}

/// Parses the output of the shell function `report`.
pub(super) fn parse_report(output: &str) -> Vec<GuestAdapter> {
    let (mut adapters, mut servers) = (Vec::<GuestAdapter>::new(), Vec::<IpAddr>::new());
    for line in output.lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let after = |keys: &[&str]| words.windows(2).find(|pair| keys.contains(&pair[0])).map_or("", |pair| pair[1]);
        match (&words[..], adapters.last_mut()) {
            (["adapter", mac], _) => adapters.push(GuestAdapter { mac: (*mac).to_owned(), ..GuestAdapter::default() }),
            (["nameserver", server, ..], _) => servers.extend(server.parse::<IpAddr>()),
            (["default", ..], Some(adapter)) => {
                let gateway = after(&["via"]).parse::<IpAddr>().ok();
                [&mut adapter.fixed, &mut adapter.leased]
                    .into_iter()
                    .for_each(|settings| settings.gateways.extend(gateway));
            }
            (_, Some(adapter)) => match after(&["inet", "inet6"]).parse::<HostAddress>().ok().filter(is_global) {
                Some(address) if !words.contains(&"dynamic") => adapter.fixed.addresses.push(address),
                Some(address) if address.family() == Family::Ipv4 => adapter.leased.addresses.push(address),
                _ => {}
            },
            _ => {}
        }
    }
    servers.truncate(16);
    adapters.truncate(16);
    for settings in adapters.iter_mut().flat_map(|adapter| [&mut adapter.fixed, &mut adapter.leased]) {
        settings.dns.clone_from(&servers);
    }
    adapters
}

#[cfg(test)]
mod tests {
    use landfall_proto::model::{AdapterKind, GuestNetwork, Readdressing};

    use super::*;

    const REPORT: &str = "adapter 52:54:00:aa:bb:01
2: eth0    inet 10.1.0.5/24 brd 10.1.0.255 scope global eth0\\       valid_lft forever preferred_lft forever
2: eth0    inet6 fd00:1::5/64 scope global \\       valid_lft forever preferred_lft forever
2: eth0    inet6 2001:db8::5054:ff:feaa:bb01/64 scope global dynamic mngtmpaddr \\       valid_lft 86000sec
2: eth0    inet6 fe80::5054:ff:feaa:bb01/64 scope link \\       valid_lft forever preferred_lft forever
default via 10.1.0.1 onlink
default via fe80::1 metric 1024 pref medium
adapter 52:54:00:aa:bb:02
3: eth1    inet 10.2.0.77/23 brd 10.2.1.255 scope global dynamic eth1\\       valid_lft 3000sec
nameserver 127.0.0.53
nameserver 10.1.0.53
";

    fn read(output: &str) -> Vec<GuestAdapter> {
        GuestNetwork { readdressing: Readdressing::ByAgent, adapters: parse_report(output) }.bounded().adapters
    }

    #[test]
    fn static_addresses_are_distinguished_from_dhcp_leases() {
        let all = |one: &Addresses| {
            [quote_list(&one.addresses), quote_list(&one.gateways), quote_list(&one.dns)].join("|").replace('\'', "")
        };
        let found: Vec<_> = read(REPORT).iter().map(|one| [all(&one.fixed), all(&one.leased)]).collect();
        let fixed = "10.1.0.5/24 fd00:1::5/64|10.1.0.1 fe80::1|10.1.0.53";
        assert_eq!(found, [[fixed, "||"], ["||", "10.2.0.77/23||10.1.0.53"]]);
    }

    #[test]
    fn corrupted_guest_report_never_yields_invalid_addresses() {
        let random = landfall_kit::sim::SeededRandom::new(landfall_kit::seed());
        for _ in 0..landfall_kit::rounds(2_000, 200_000) {
            let mut bytes = REPORT.as_bytes().to_vec();
            for [from, to] in [(); 8].map(|()| [(); 2].map(|()| usize::from(u16::from_le_bytes(random.bytes())))) {
                bytes[to % REPORT.len()] = bytes[from % REPORT.len()];
            }
            let text = String::from_utf8_lossy(&bytes);
            assert!(read(&text).iter().all(|one| one.fixed.check().is_ok() && one.leased.check().is_ok()), "{text}");
            assert!(parse_interfaces(&text).len() <= text.lines().count());
        }
    }

    #[test]
    fn netsh_sets_non_persistent_addresses_using_windows_adapter_name() {
        let network = read(REPORT)[0].fixed.clone();
        let mac = "52:54:00:aa:bb:01".to_owned();
        let adapter = Adapter { name: "net0".to_owned(), kind: AdapterKind::Synthetic, mac, network };
        let calls = netsh_arguments(&[adapter], &[("52:54:00:aa:bb:01".to_owned(), "Ethernet 2".to_owned())]);
        let expected = [
            "interface|ipv4|set|address|Ethernet 2|source=static|address=10.1.0.5/24|gateway=10.1.0.1|store=active",
            "interface|ipv6|add|address|Ethernet 2|address=fd00:1::5/64|store=active",
            "interface|ipv6|add|route|::/0|Ethernet 2|nexthop=fe80::1|store=active",
        ];
        assert_eq!(calls.iter().map(|call| call.join("|")).collect::<Vec<_>>(), expected);
        assert!(is_windows("os.id               : mswindows\n") && !is_windows("os.id : debian"));
    }
}
