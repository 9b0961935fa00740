//! IP addresses and subnets of a VM's adapters, and an adapter's IP configuration. Each value is validated on creation.
//! [`Addresses::check`] checks that values are consistent with each other, such as a gateway with its subnet.

use std::fmt;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::refusal::Refusal;

pub use std::net::IpAddr;

/// IPv4 or IPv6.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum Family {
    /// IPv4.
    Ipv4,
    /// IPv6.
    Ipv6,
}

impl Family {
    /// Both families.
    pub const BOTH: [Self; 2] = [Self::Ipv4, Self::Ipv6];

    /// Returns the family of `address`.
    pub fn of(address: &IpAddr) -> Self {
        if address.is_ipv4() { Self::Ipv4 } else { Self::Ipv6 }
    }

    /// Returns the address length in bits.
    pub fn bits(self) -> u8 {
        match self {
            Self::Ipv4 => 32,
            Self::Ipv6 => 128,
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ipv4 => "ipv4",
            Self::Ipv6 => "ipv6",
        })
    }
}

/// Converts an address to an integer. IPv4 uses the low 32 bits.
fn ip_to_bits(address: &IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(address.to_bits()),
        IpAddr::V6(address) => address.to_bits(),
    }
}

fn ip_from_bits(family: Family, number: u128) -> IpAddr {
    match family {
        // The cast is lossless: an IPv4 value has only 32 bits.
        Family::Ipv4 => IpAddr::V4(Ipv4Addr::from_bits(number as u32)),
        Family::Ipv6 => IpAddr::V6(Ipv6Addr::from_bits(number)),
    }
}

/// Returns the mask of the host bits for a prefix of `length` bits.
fn host_mask(family: Family, length: u8) -> u128 {
    match family.bits().saturating_sub(length) {
        128 => u128::MAX,
        bits => (1 << bits) - 1,
    }
}

/// Returns why `address` cannot be assigned to an adapter, or `None` if it can.
pub fn unusable(address: &IpAddr) -> Option<&'static str> {
    match address {
        address if address.is_unspecified() => Some("it is the unspecified address"),
        address if address.is_loopback() => Some("it is a loopback address"),
        address if address.is_multicast() => Some("it is a multicast address"),
        IpAddr::V4(v4) if v4.octets()[0] == 0 => Some("it is in 0.0.0.0/8, which no host has"),
        IpAddr::V4(v4) if v4.octets()[0] >= 240 => Some("it is a broadcast or reserved address"),
        IpAddr::V6(v6) if v6.to_ipv4_mapped().is_some() => Some("it is an IPv4 address written as IPv6"),
        _ => None,
    }
}

/// An address of an adapter together with its mask: `10.9.0.5/24`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(with = "String"))]
pub struct HostAddress {
    ip: IpAddr,
    length: u8,
}

impl HostAddress {
    /// Creates a host address. Fails if `ip` is not a valid host address for the prefix `length`.
    pub fn new(ip: IpAddr, length: u8) -> Result<Self, Refusal> {
        let text = format!("{ip}/{length}");
        let family = Family::of(&ip);
        let refuse = |why: &str, remedy: &str| {
            let (value, why, remedy) = (text.clone(), why.to_owned(), remedy.to_owned());
            Err(AddressFault { list: AddressList::Addresses, family, value, why, remedy }.refusal("address"))
        };
        if !(1..=family.bits()).contains(&length) {
            return refuse("there is no such mask", &format!("use a mask of 1 to {} bits", family.bits()));
        }
        if let Some(why) = unusable(&ip) {
            return refuse(why, "specify a valid unicast host address");
        }
        let (host, mask) = (ip_to_bits(&ip) & host_mask(family, length), host_mask(family, length));
        // Point-to-point subnets (/31, /127) have no network or broadcast address (RFC 3021, RFC 6164).
        if mask > 1 && host == 0 {
            return refuse("it is the subnet's own address", "give the address of a host in that subnet");
        }
        if mask > 1 && host == mask && family == Family::Ipv4 {
            return refuse("it is the subnet's broadcast address", "give the address of a host in that subnet");
        }
        Ok(Self { ip, length })
    }

    /// Returns the IP address.
    pub fn ip(&self) -> IpAddr {
        self.ip
    }

    /// Returns the prefix length.
    pub fn length(&self) -> u8 {
        self.length
    }

    /// Returns the address family.
    pub fn family(&self) -> Family {
        Family::of(&self.ip)
    }

    /// Returns the subnet that contains this address.
    pub fn subnet(&self) -> Subnet {
        let family = self.family();
        let network = ip_to_bits(&self.ip) & !host_mask(family, self.length);
        Subnet { network: ip_from_bits(family, network), length: self.length }
    }
}

impl fmt::Display for HostAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.length)
    }
}

/// Parses `address/bits`, or `address/255.255.255.0` for IPv4.
fn parse_cidr(field: &str, text: &str, example: &str) -> Result<(IpAddr, u8), Refusal> {
    let refuse = |remedy: &str| Refusal::invalid(field, text, remedy);
    let Some((address, mask)) = text.split_once('/') else {
        return Err(refuse(&format!("give it with its mask, such as {example}")));
    };
    let address: IpAddr = address.parse().map_err(|_| refuse(&format!("write it as {example}")))?;
    let is_numeric = mask.bytes().all(|byte| byte.is_ascii_digit()) && mask.len() <= 3;
    if is_numeric && let Ok(length) = mask.parse() {
        return Ok((address, length));
    }
    let dotted = mask.parse::<Ipv4Addr>().ok().filter(|_| address.is_ipv4());
    match dotted.map(|mask| (mask.to_bits().leading_ones(), mask.to_bits().count_ones())) {
        Some((leading, total_ones)) if leading == total_ones => Ok((address, leading as u8)),
        _ => Err(refuse(&format!("give a contiguous mask, such as {example}"))),
    }
}

impl FromStr for HostAddress {
    type Err = Refusal;
    fn from_str(text: &str) -> Result<Self, Refusal> {
        let (ip, length) = parse_cidr("address", text, "10.9.0.5/24 or fd00:9::5/64")?;
        Self::new(ip, length)
    }
}

/// A subnet: `10.1.0.0/16`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(with = "String"))]
pub struct Subnet {
    network: IpAddr,
    length: u8,
}

impl Subnet {
    /// Creates a subnet. Fails if `network` has host bits set, or the range is not usable for hosts.
    pub fn new(network: IpAddr, length: u8) -> Result<Self, Refusal> {
        let family = Family::of(&network);
        let text = format!("{network}/{length}");
        if !(1..=family.bits()).contains(&length) {
            let remedy = format!("use a mask of 1 to {} bits", family.bits());
            return Err(Refusal::invalid("subnet", &text, &remedy));
        }
        let host_bits = ip_to_bits(&network) & host_mask(family, length);
        if host_bits != 0 {
            let masked = ip_from_bits(family, ip_to_bits(&network) & !host_mask(family, length));
            return Err(Refusal::invalid(
                "subnet",
                &text,
                &format!("use {masked}/{length}, the subnet of that address"),
            ));
        }
        let subnet = Self { network, length };
        match unusable(&subnet.last_address()).or_else(|| unusable(&network)) {
            None => Ok(subnet),
            Some(_) => Err(Refusal::invalid("subnet", &text, "give a subnet of addresses that hosts can have")),
        }
    }

    /// Returns the network address.
    pub fn network(&self) -> IpAddr {
        self.network
    }

    /// Returns the prefix length.
    pub fn length(&self) -> u8 {
        self.length
    }

    /// Returns the address family.
    pub fn family(&self) -> Family {
        Family::of(&self.network)
    }

    fn last_address(&self) -> IpAddr {
        let family = self.family();
        ip_from_bits(family, ip_to_bits(&self.network) | host_mask(family, self.length))
    }

    /// Returns true if `address` is in this subnet.
    pub fn contains(&self, address: &IpAddr) -> bool {
        let family = self.family();
        Family::of(address) == family
            && ip_to_bits(address) & !host_mask(family, self.length) == ip_to_bits(&self.network)
    }

    /// Returns true if the subnets overlap, which means that one contains the other.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.contains(&other.network) || other.contains(&self.network)
    }

    /// Returns the address in this subnet that has the host bits of `from`.
    pub fn with_host_of(&self, from: &IpAddr) -> IpAddr {
        let family = self.family();
        ip_from_bits(family, ip_to_bits(&self.network) | (ip_to_bits(from) & host_mask(family, self.length)))
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.network, self.length)
    }
}

impl FromStr for Subnet {
    type Err = Refusal;
    fn from_str(text: &str) -> Result<Self, Refusal> {
        let (network, length) = parse_cidr("subnet", text, "10.1.0.0/16 or fd00:1::/48")?;
        Self::new(network, length)
    }
}

/// Implements serde as CIDR text for human-readable formats, and as address and prefix length otherwise.
macro_rules! serialized {
    ($($kind:ident { $address:ident }),*) => {$(
        impl Serialize for $kind {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                match serializer.is_human_readable() {
                    true => serializer.collect_str(self),
                    false => (self.$address, self.length).serialize(serializer),
                }
            }
        }

        impl<'de> Deserialize<'de> for $kind {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                if deserializer.is_human_readable() {
                    return String::deserialize(deserializer)?.parse().map_err(D::Error::custom);
                }
                let (address, length) = <(IpAddr, u8)>::deserialize(deserializer)?;
                Self::new(address, length).map_err(D::Error::custom)
            }
        }
    )*};
}

serialized! { HostAddress { ip }, Subnet { network } }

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

    fn subnet(text: &str) -> Subnet {
        text.parse().unwrap()
    }

    fn assert_rejected<T: FromStr<Err = Refusal> + fmt::Debug>(text: &str, word: &str) {
        let refusal = text.parse::<T>().unwrap_err();
        let told = refusal.to_string();
        assert!(told.contains(text) && told.contains(word) && refusal.remedy.is_some(), "{text}: {told}");
    }

    #[test]
    fn host_address_requires_netmask_and_assignable_unicast_ip() {
        for (text, shown) in [
            ("10.9.0.5/24", "10.9.0.5/24"),
            ("10.9.0.5/255.255.255.0", "10.9.0.5/24"),
            ("10.9.0.4/31", "10.9.0.4/31"),
            ("10.9.0.4/32", "10.9.0.4/32"),
            ("fd00:9::5/64", "fd00:9::5/64"),
            ("fd00:9:0:0:ffff:ffff:ffff:ffff/64", "fd00:9::ffff:ffff:ffff:ffff/64"),
            ("fd00::/127", "fd00::/127"),
        ] {
            assert_eq!(host(text).to_string(), shown);
        }
        for (text, word) in [
            ("10.9.0.5", "mask"),
            ("10.9.0.5/", "mask"),
            ("10.9.0.5/0", "1 to 32"),
            ("10.9.0.5/33", "1 to 32"),
            ("10.9.0.5/+24", "mask"),
            ("10.9.0.5/255.0.255.0", "contiguous"),
            ("fd00::5/255.255.255.0", "contiguous"),
            ("fd00::5/129", "1 to 128"),
            ("10.9.0/24", "write it as"),
            ("10.9.0.0/24", "subnet's own"),
            ("10.9.0.255/24", "broadcast"),
            ("fd00:9::/64", "subnet's own"),
            ("127.0.0.1/8", "loopback"),
            ("::1/128", "loopback"),
            ("224.0.0.1/24", "multicast"),
            ("ff02::1/64", "multicast"),
            ("255.255.255.255/32", "broadcast"),
            ("0.0.0.0/8", "unspecified"),
            ("0.1.2.3/8", "0.0.0.0/8"),
            ("::ffff:10.0.0.1/120", "written as IPv6"),
        ] {
            assert_rejected::<HostAddress>(text, word);
        }
    }

    #[test]
    fn subnet_with_host_bits_or_reserved_range_is_rejected() {
        assert_eq!(subnet("10.1.0.0/16").to_string(), "10.1.0.0/16");
        assert_eq!(subnet("fd00:1::/48").to_string(), "fd00:1::/48");
        for (text, word) in [
            ("10.1.0.5/16", "10.1.0.0/16"),
            ("10.1.0.0", "mask"),
            ("0.0.0.0/0", "1 to 32"),
            ("224.0.0.0/4", "hosts can have"),
            ("127.0.0.0/8", "hosts can have"),
            ("128.0.0.0/1", "hosts can have"),
            ("ff00::/8", "hosts can have"),
            ("fd00:1::1/48", "fd00:1::/48"),
        ] {
            assert_rejected::<Subnet>(text, word);
        }
        assert!(subnet("10.1.0.0/16").overlaps(&subnet("10.1.5.0/24")));
        assert!(!subnet("10.1.0.0/16").overlaps(&subnet("10.2.0.0/16")));
        assert!(!subnet("10.1.0.0/16").contains(&"fd00::1".parse().unwrap()));
    }

    #[test]
    fn mapping_address_to_another_subnet_keeps_host_bits() {
        let moved = |to: &str, from: &str| subnet(to).with_host_of(&from.parse().unwrap()).to_string();
        assert_eq!(moved("10.9.0.0/16", "10.1.7.5"), "10.9.7.5");
        assert_eq!(moved("10.9.0.128/25", "10.1.7.5"), "10.9.0.133");
        assert_eq!(moved("fd00:9::/48", "fd00:1:0:7::5"), "fd00:9:0:7::5");
        assert_eq!(moved("192.0.2.7/32", "10.1.7.5"), "192.0.2.7");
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
