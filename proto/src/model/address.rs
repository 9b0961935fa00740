//! IP addresses and subnets of a VM's adapters. Each value is validated on creation. [`super::Addresses::check`] checks
//! that values are consistent with each other, such as a gateway with its subnet.

use std::fmt;
pub use std::net::IpAddr;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::adapter_addresses::{AddressFault, AddressList};
use crate::refusal::Refusal;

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
}
