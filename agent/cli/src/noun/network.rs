//! `landfall network`: configures the IP addresses that VMs get after a failover.

use std::net::IpAddr;

use clap::Subcommand;
use hyper::Method;
use landfall_proto::Refusal;
use landfall_proto::id::Fqdn;
use landfall_proto::model::{Addresses, Family, HostAddress, NetworkRule, Subnet};

use crate::peer_name::{PeerFilter, PeerName, resolve_peer};
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::Summary;
use crate::table::{Facts, Table, ToText, joined, json_name};
use landfall_api::client::route;
use landfall_api::shapes::network::{
    FamilyPreview, NetworkClear, NetworkMapCreate, NetworkMapRemove, NetworkMapStatus, NetworkSet, NetworkStatus,
};
use landfall_api::shapes::vm::VmSelector;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show the addresses that each of a VM's adapters would get in a failover to this site, and where they come from.
    Show {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
    },
    /// Set the addresses that an adapter gets in a failover to this site. Does not apply to legacy (emulated) adapters.
    /// New settings replace all existing settings of the same family (IPv4 or IPv6).
    Set {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// Adapter's MAC address, or its name from `network show`. Example: --adapter net0
        #[arg(long, value_name = "ADAPTER")]
        adapter: String,
        /// IPv4 address with prefix length. Can be repeated. Example: --ipv4 10.9.0.5/24
        #[arg(long, value_name = "ADDRESS/BITS", value_parser = parse_ipv4, required_unless_present = "ipv6")]
        ipv4: Vec<HostAddress>,
        /// IPv6 address with prefix length. Can be repeated. Example: --ipv6 fd00:9::5/64
        #[arg(long, value_name = "ADDRESS/BITS", value_parser = parse_ipv6)]
        ipv6: Vec<HostAddress>,
        /// Default gateway; must be in the subnet of one of the addresses. Up to five each for IPv4 and IPv6. Example:
        /// --gateway 10.9.0.1
        #[arg(long, value_name = "ADDRESS", value_parser = parse_ip)]
        gateway: Vec<IpAddr>,
        /// DNS server. Up to three each for IPv4 and IPv6. Example: --dns 10.9.0.53
        #[arg(long, value_name = "ADDRESS", value_parser = parse_ip)]
        dns: Vec<IpAddr>,
    },
    /// Clear an adapter's failover addresses. The adapter then gets its addresses from a mapping rule or from the
    /// primary.
    Clear {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// Adapter's MAC address, or its name from `network show`. Example: --adapter net0
        #[arg(long, value_name = "ADAPTER")]
        adapter: String,
        /// Clear only the IPv4 addresses. Default: both families.
        #[arg(long)]
        ipv4: bool,
        /// Clear only the IPv6 addresses. Default: both families.
        #[arg(long)]
        ipv6: bool,
    },
    /// Manage rules that map a peer's subnets to this site's subnets.
    Map {
        #[command(subcommand)]
        verb: MapVerb,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum MapVerb {
    /// List the mapping rules for all peers.
    List(PeerFilter),
    /// Add a rule that maps addresses in the peer's subnet FROM to the subnet TO, keeping the host bits.
    Add {
        /// Subnet at the peer site. Example: 10.1.0.0/16
        from: Subnet,
        /// Subnet at this site, with the same prefix length. Example: 10.9.0.0/16
        to: Subnet,
        /// Gateway for guests in the same subnet as this address. Repeat for other subnets. Default: each guest's own
        /// gateway, mapped with the same host bits. Example: --gateway 10.9.0.1
        #[arg(long, value_name = "ADDRESS", value_parser = parse_ip)]
        gateway: Vec<IpAddr>,
        /// DNS server for the guests, of the same IP version as TO. Repeat for up to three. Default: each guest's own
        /// servers, mapped if a rule covers them. Example: --dns 10.9.0.53
        #[arg(long, value_name = "ADDRESS", value_parser = parse_ip)]
        dns: Vec<IpAddr>,
        /// Name or CAP of the paired site. Default: the only peer. Example: --peer Home
        #[arg(long, value_name = "CAP")]
        peer: Option<PeerName>,
    },
    /// Remove a mapping rule.
    Remove {
        /// Subnet at the peer site, from `network map list`.
        from: Subnet,
        /// Name or CAP of the paired site. Default: the only peer with this rule. Example: --peer Home
        #[arg(long, value_name = "CAP")]
        peer: Option<PeerName>,
    },
}

fn parse_host_address(family: Family, text: &str) -> Result<HostAddress, Refusal> {
    let address: HostAddress = text.parse()?;
    if address.family() == family {
        return Ok(address);
    }
    Err(Refusal::invalid(&family.to_string(), text, &format!("pass this address with --{}", address.family())))
}

fn parse_ipv4(text: &str) -> Result<HostAddress, Refusal> {
    parse_host_address(Family::Ipv4, text)
}

fn parse_ipv6(text: &str) -> Result<HostAddress, Refusal> {
    parse_host_address(Family::Ipv6, text)
}

fn parse_ip(text: &str) -> Result<IpAddr, Refusal> {
    text.parse().map_err(|_| {
        Refusal::invalid("address", text, "use an address such as 10.9.0.1 or fd00:9::1, without a prefix length")
    })
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let answer = match verb {
        Verb::Show { vm } => {
            return session.fetch_and_print::<NetworkStatus>(&route(&["vms", &vm.to_string(), "network"])).await;
        }
        Verb::Map { verb } => return run_map(verb, session).await,
        Verb::Set { vm, adapter, ipv4, ipv6, gateway, dns } => {
            let addresses = ipv4.into_iter().chain(ipv6).collect();
            let request = NetworkSet { adapter, addresses, gateways: gateway, dns };
            let path = route(&["vms", &vm.to_string(), "network"]);
            session.request(Method::PUT, &path, Some(&request), None, "setting").await?
        }
        Verb::Clear { vm, adapter, ipv4, ipv6 } => {
            let family_flags = [(ipv4, Family::Ipv4), (ipv6, Family::Ipv6)];
            let families =
                family_flags.into_iter().filter_map(|(selected, family)| selected.then_some(family)).collect();
            let request = NetworkClear { adapter, families };
            let path = route(&["vms", &vm.to_string(), "network", "clear"]);
            session.request(Method::POST, &path, Some(&request), None, "clearing").await?
        }
    };
    session.report(&answer, address_summary)
}

fn address_summary(NetworkStatus { name, adapters, warnings, .. }: NetworkStatus) -> Summary {
    let lines = adapters.iter().map(|adapter| {
        let families = [&adapter.ipv4, &adapter.ipv6].into_iter().filter(|family| !family.addresses.is_empty());
        let families = families.map(|FamilyPreview { addresses, gateways, dns, .. }| {
            let labelled_list =
                |name, all: &[IpAddr]| if all.is_empty() { String::new() } else { format!(", {name} {}", joined(all)) };
            joined(addresses) + &labelled_list("gateway", gateways) + &labelled_list("DNS", dns)
        });
        let all = families.collect::<Vec<_>>().join("; ");
        format!("{}: {}", adapter.adapter, if all.is_empty() { &adapter.ipv4.reason } else { &all })
    });
    Summary::new(format!("After a failover to this site, {name} will have these addresses:"))
        .each("  ", lines)
        .each("Warning: ", warnings)
}

async fn run_map(verb: MapVerb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let (answer, effect) = match verb {
        MapVerb::List(filter) => {
            let retain = |rules: &mut Vec<NetworkMapStatus>, peer: &Fqdn| rules.retain(|row| row.rule.peer == *peer);
            return filter.print::<Vec<NetworkMapStatus>>("/v1/network/map", session, retain).await;
        }
        MapVerb::Add { from, to, gateway, dns, peer } => {
            let request =
                NetworkMapCreate { peer: resolve_peer(peer, "peer", session).await?, from, to, gateways: gateway, dns };
            (session.request(Method::POST, "/v1/network/map", Some(&request), None, "adding").await?, "become")
        }
        MapVerb::Remove { from, peer } => {
            let request = NetworkMapRemove { peer: resolve_peer(peer, "peer", session).await?, from };
            (
                session.request(Method::POST, "/v1/network/map/remove", Some(&request), None, "removing").await?,
                "no longer become",
            )
        }
    };
    session.report(&answer, |NetworkMapStatus { rule: NetworkRule { peer, from, to }, .. }| {
        Summary::new(format!("In a failover from {peer}, addresses in {from} {effect} addresses in {to}."))
    })
}

impl ToText for NetworkMapStatus {
    fn text(&self, style: &Style) -> String {
        vec![self.clone()].text(style)
    }
}

impl ToText for Vec<NetworkMapStatus> {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["PEER", "SUBNET THERE", "SUBNET HERE", "GATEWAYS", "DNS"]);
        for NetworkMapStatus { rule, gateways, dns } in self {
            table.row([
                rule.peer.to_string(),
                rule.from.to_string(),
                rule.to.to_string(),
                joined(gateways),
                joined(dns),
            ]);
        }
        table.text(style)
    }
}

impl ToText for NetworkStatus {
    fn text(&self, style: &Style) -> String {
        let mut text = Facts::default()
            .fact("uuid", self.uuid)
            .fact("name", &self.name)
            .fact("role", json_name(&self.role))
            .fact("peer", &self.peer)
            .each("warning", &self.warnings)
            .text(style);
        let mut table = Table::new(["ADAPTER", "MAC", "FAMILY", "NOW", "ADDRESSES", "GATEWAYS", "DNS", "WHY"]);
        for adapter in &self.adapters {
            for (family, preview) in [(Family::Ipv4, &adapter.ipv4), (Family::Ipv6, &adapter.ipv6)] {
                let Addresses { addresses: current_addresses, .. } = adapter.now.of(family);
                let FamilyPreview { addresses, gateways, dns, reason, source: _ } = preview;
                table.row([
                    adapter.adapter.clone(),
                    adapter.mac.clone(),
                    family.to_string(),
                    joined(&current_addresses),
                    joined(addresses),
                    joined(gateways),
                    joined(dns),
                    reason.clone(),
                ]);
            }
        }
        text.push('\n');
        text + &table.text(style)
    }
}
