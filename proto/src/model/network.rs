//! The committed IP addresses that VMs get when they fail over to this cluster, and the network configuration that a
//! guest reports at its home site. That report is untrusted, and only used as input to a site's subnet mapping rules.

use serde::{Deserialize, Serialize};

use super::plan::truncate_text;
use crate::id::{Fqdn, VmId};
use crate::model::{Addresses, Family, IpAddr, Subnet};

/// A subnet mapping rule for a peer's VMs: an address in `from` maps to the address with the same host bits in `to`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkRule {
    /// The peer's CAP.
    pub peer: Fqdn,
    /// The subnet at the peer's site.
    pub from: Subnet,
    /// The subnet at this site, with the same prefix length.
    pub to: Subnet,
}

/// The gateways and DNS servers that a subnet mapping rule substitutes for the guests' own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleServers {
    /// The gateways. Each applies to the guests in its subnet.
    pub gateways: Vec<IpAddr>,
    /// The name servers.
    pub dns: Vec<IpAddr>,
}

/// A change of failover addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkChange {
    /// Sets an adapter's failover addresses. Families without a new address are unchanged.
    Set {
        /// The VM.
        vm: VmId,
        /// The adapter, by name or hardware address.
        adapter: String,
        /// The adapter's IP configuration after a failover.
        addresses: Addresses,
    },
    /// Removes an adapter's failover addresses of the given families.
    Clear {
        /// The VM.
        vm: VmId,
        /// The adapter, by name or hardware address.
        adapter: String,
        /// The families.
        families: Vec<Family>,
    },
    /// Adds a subnet mapping rule.
    AddRule(NetworkRule),
    /// Removes a subnet mapping rule.
    RemoveRule {
        /// The name of the peer's client access point (CAP).
        peer: Fqdn,
        /// The subnet at the peer's site.
        from: Subnet,
    },
}

/// How a guest can be given other addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readdressing {
    /// The guest agent can run programs, or is not known to refuse.
    ByAgent,
    /// The guest agent cannot be used, but the VM has a cloud-init seed.
    BySeed,
    /// The guest agent refuses to run programs.
    NoExec,
    /// No guest agent responds.
    NoAgent,
}

/// A guest's IP configuration on one adapter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestAdapter {
    /// The MAC address, in lower case.
    pub mac: String,
    /// The static configuration.
    pub fixed: Addresses,
    /// The configuration obtained by DHCP.
    pub leased: Addresses,
}

/// A guest's network configuration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestNetwork {
    /// How the guest's addresses can be changed.
    pub readdressing: Readdressing,
    /// The adapters that have addresses.
    pub adapters: Vec<GuestAdapter>,
}

impl GuestNetwork {
    /// Returns the adapter with the given MAC address.
    pub fn adapter(&self, mac: &str) -> Option<&GuestAdapter> {
        self.adapters.iter().find(|adapter| adapter.mac.eq_ignore_ascii_case(mac))
    }

    /// Truncates the report to the limits of the committed state, and drops inconsistent entries.
    #[must_use]
    pub fn bounded(mut self) -> Self {
        self.adapters.truncate(16);
        for adapter in &mut self.adapters {
            truncate_text(&mut adapter.mac, 17);
            adapter.fixed = valid_entries(&adapter.fixed);
            adapter.leased = valid_entries(&adapter.leased);
        }
        self
    }
}

/// Returns the entries of `reported` that together pass [`Addresses::check`].
fn valid_entries(reported: &Addresses) -> Addresses {
    fn push_valid<T: Copy>(kept: &mut Addresses, values: &[T], list: fn(&mut Addresses) -> &mut Vec<T>) {
        for value in values.iter().take(2 * Addresses::ADDRESSES_MAX) {
            list(kept).push(*value);
            if kept.check().is_err() {
                list(kept).pop();
            }
        }
    }
    let mut kept = Addresses::default();
    for given in Family::BOTH.map(|family| reported.of(family)) {
        push_valid(&mut kept, &given.addresses, |kept| &mut kept.addresses);
        push_valid(&mut kept, &given.gateways, |kept| &mut kept.gateways);
        push_valid(&mut kept, &given.dns, |kept| &mut kept.dns);
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn guest_reported_network_is_truncated_and_invalid_entries_dropped() {
        let addresses = (1..200).flat_map(|host| [host, host]).map(|host| format!("10.1.0.{host}/24").parse().unwrap());
        let ips = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
        let fixed = Addresses {
            addresses: addresses.collect(),
            gateways: ips(&["10.2.0.1", "10.1.0.254", "fe80::1"]),
            dns: ips(&["127.0.0.53", "9.9.9.9"]),
        };
        let adapters = vec![GuestAdapter { fixed, ..GuestAdapter::default() }; 99];
        let kept = GuestNetwork { readdressing: Readdressing::ByAgent, adapters }.bounded().adapters;
        let Addresses { addresses, gateways, dns } = kept[0].fixed.clone();
        assert_eq!((kept.len(), addresses.len(), gateways, dns), (16, 8, ips(&["10.1.0.254"]), ips(&["9.9.9.9"])));
    }
}
