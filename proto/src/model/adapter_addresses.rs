//! The IP configuration of a network adapter, and its validation.

use serde::{Deserialize, Serialize};

use super::address::{Family, HostAddress, IpAddr, unusable};
use crate::refusal::Refusal;

/// The IPv4 and IPv6 configuration of one adapter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Addresses {
    /// The IP addresses.
    #[serde(default)]
    pub addresses: Vec<HostAddress>,
    /// The default gateways.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// The DNS servers.
    #[serde(default)]
    pub dns: Vec<IpAddr>,
}

/// Which list of [`Addresses`] is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressList {
    /// The addresses.
    Addresses,
    /// The gateways.
    Gateways,
    /// The name servers.
    Dns,
}

/// A validation error in [`Addresses`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressFault {
    /// The list that contains the invalid value.
    pub list: AddressList,
    /// The affected address family.
    pub family: Family,
    /// The invalid value.
    pub value: String,
    /// Why the value is invalid.
    pub why: String,
    /// The suggested fix.
    pub remedy: String,
}

impl AddressFault {
    /// Converts this error into a `Refusal`. `field` is the list's name in the user's input.
    pub fn refusal(&self, field: &str) -> Refusal {
        let Self { value, why, remedy, .. } = self;
        let refusal = Refusal::invalid(field, value, remedy);
        Refusal { message: format!("{}: {why}", refusal.message), ..refusal }
    }
}

impl Addresses {
    /// The maximum number of addresses per adapter and family. Hyper-V (through WMI) documents no limit.
    pub const ADDRESSES_MAX: usize = 8;
    /// The maximum number of gateways per adapter and family, the same as in Hyper-V.
    pub const GATEWAYS_MAX: usize = 5;
    /// The maximum number of DNS servers per adapter and family. Resolvers use at most three.
    pub const DNS_MAX: usize = 3;

    /// Returns true if all three lists are empty.
    pub fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.gateways.is_empty() && self.dns.is_empty()
    }

    /// Returns true if the adapter has an address of `family`.
    pub fn has(&self, family: Family) -> bool {
        self.addresses.iter().any(|address| address.family() == family)
    }

    /// Returns only the entries of `family`.
    #[must_use]
    pub fn of(&self, family: Family) -> Self {
        let is_in_family = |address: &&IpAddr| Family::of(address) == family;
        Self {
            addresses: self.addresses.iter().filter(|address| address.family() == family).copied().collect(),
            gateways: self.gateways.iter().filter(is_in_family).copied().collect(),
            dns: self.dns.iter().filter(is_in_family).copied().collect(),
        }
    }

    /// Appends the entries of `other`.
    pub fn extend(&mut self, other: Self) {
        self.addresses.extend(other.addresses);
        self.gateways.extend(other.gateways);
        self.dns.extend(other.dns);
    }

    /// Checks that the addresses, gateways and DNS servers are consistent. Returns the first error.
    pub fn check(&self) -> Result<(), AddressFault> {
        Family::BOTH.into_iter().try_for_each(|family| self.of(family).check_family(family))
    }

    fn check_family(&self, family: Family) -> Result<(), AddressFault> {
        let fail = |list, value: String, why: &str, remedy: &str| {
            Err(AddressFault { list, family, value, why: why.to_owned(), remedy: remedy.to_owned() })
        };
        for (list, count, max) in [
            (AddressList::Addresses, self.addresses.len(), Self::ADDRESSES_MAX),
            (AddressList::Gateways, self.gateways.len(), Self::GATEWAYS_MAX),
            (AddressList::Dns, self.dns.len(), Self::DNS_MAX),
        ] {
            if count > max {
                let remedy = format!("specify at most {max} each for IPv4 and IPv6");
                return fail(list, format!("{count} values"), "there are too many", &remedy);
            }
        }
        for (index, address) in self.addresses.iter().enumerate() {
            if self.addresses[..index].iter().any(|other| other.ip() == address.ip()) {
                return fail(
                    AddressList::Addresses,
                    address.to_string(),
                    "it is given twice",
                    "list each address only once",
                );
            }
        }
        for (list, values) in [(AddressList::Gateways, &self.gateways), (AddressList::Dns, &self.dns)] {
            for (index, value) in values.iter().enumerate() {
                if values[..index].contains(value) {
                    return fail(list, value.to_string(), "it is given twice", "list each address only once");
                }
                if let Some(why) = unusable(value) {
                    return fail(list, value.to_string(), why, "specify a valid unicast host address");
                }
                if self.addresses.is_empty() {
                    let remedy = format!("give an {family} address with its mask as well");
                    return fail(list, value.to_string(), "the adapter has no address of its family", &remedy);
                }
            }
        }
        for gateway in &self.gateways {
            if self.addresses.iter().any(|address| address.ip() == *gateway) {
                return fail(
                    AddressList::Gateways,
                    gateway.to_string(),
                    "it is the adapter's own address",
                    "give the address of the router in its subnet",
                );
            }
            if !self.is_on_link(gateway) {
                let subnets: Vec<String> = self.addresses.iter().map(|address| address.subnet().to_string()).collect();
                let remedy = format!("give the address of a router in {}", subnets.join(" or "));
                return fail(
                    AddressList::Gateways,
                    gateway.to_string(),
                    "it is in none of the adapter's subnets",
                    &remedy,
                );
            }
        }
        Ok(())
    }

    /// Returns true if `gateway` is link-local, or a valid host address in one of the adapter's subnets.
    fn is_on_link(&self, gateway: &IpAddr) -> bool {
        let is_link_local = matches!(gateway, IpAddr::V6(v6) if v6.is_unicast_link_local());
        let in_subnet = |address: &HostAddress| {
            address.subnet().contains(gateway) && HostAddress::new(*gateway, address.length()).is_ok()
        };
        is_link_local || self.addresses.iter().any(in_subnet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(text: &str) -> HostAddress {
        text.parse().unwrap()
    }

    fn given(addresses: &[&str], gateways: &[&str], dns: &[&str]) -> Addresses {
        let ips = |texts: &[&str]| texts.iter().map(|text| text.parse().unwrap()).collect();
        Addresses {
            addresses: addresses.iter().map(|text| host(text)).collect(),
            gateways: ips(gateways),
            dns: ips(dns),
        }
    }

    #[test]
    fn inconsistent_addresses_gateways_and_dns_servers_are_rejected() {
        let good = given(
            &["10.9.0.5/24", "10.9.1.5/24", "fd00:9::5/64"],
            &["10.9.0.1", "fe80::1"],
            &["10.9.0.53", "192.0.2.53", "fd00::53"],
        );
        assert_eq!(good.check(), Ok(()));
        let six: Vec<String> = (1..=6).map(|last| format!("10.9.0.{last}")).collect();
        let six: Vec<&str> = six.iter().map(String::as_str).collect();
        let nine: Vec<String> = (1..=9).map(|last| format!("10.9.0.{last}/24")).collect();
        let nine: Vec<&str> = nine.iter().map(String::as_str).collect();
        for (bad, list, word) in [
            (given(&["10.9.0.55/24"], &six, &[]), AddressList::Gateways, "too many"),
            (given(&nine, &[], &[]), AddressList::Addresses, "too many"),
            (given(&["10.9.0.55/24"], &[], &six[..4]), AddressList::Dns, "too many"),
            (given(&["10.9.0.5/24", "10.9.0.5/16"], &[], &[]), AddressList::Addresses, "twice"),
            (given(&["10.9.0.5/24"], &["10.9.0.1", "10.9.0.1"], &[]), AddressList::Gateways, "twice"),
            (given(&["10.9.0.5/24"], &["10.8.0.1"], &[]), AddressList::Gateways, "none of the adapter's subnets"),
            (given(&["10.9.0.5/24"], &["10.9.0.255"], &[]), AddressList::Gateways, "none of the adapter's subnets"),
            (given(&["10.9.0.5/24"], &["10.9.0.5"], &[]), AddressList::Gateways, "own address"),
            (given(&["10.9.0.5/24"], &["fd00:9::1"], &[]), AddressList::Gateways, "no address of its family"),
            (given(&["fd00:9::5/64"], &[], &["10.9.0.53"]), AddressList::Dns, "no address of its family"),
            (given(&["10.9.0.5/24"], &[], &["127.0.0.1"]), AddressList::Dns, "loopback"),
            (given(&["10.9.0.5/24"], &["224.0.0.1"], &[]), AddressList::Gateways, "multicast"),
        ] {
            let fault = bad.check().unwrap_err();
            assert!(fault.list == list && fault.why.contains(word) && !fault.remedy.is_empty(), "{fault:?}");
        }
        assert_eq!(good.of(Family::Ipv6), given(&["fd00:9::5/64"], &["fe80::1"], &["fd00::53"]));
    }
}
