//! The floating IP address of a client access point (CAP), which moves with the cluster's owner (leader).

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::address::{Family, HostAddress, IpAddr};
use crate::id::InterfaceName;
use crate::refusal::Refusal;

/// The CAP's addresses, interface and port, fixed at `cluster init`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "UncheckedCapAddress", into = "UncheckedCapAddress")]
pub struct CapAddress {
    addresses: Vec<HostAddress>,
    interface: InterfaceName,
    port: u16,
}

#[derive(Serialize, Deserialize)]
struct UncheckedCapAddress {
    addresses: Vec<HostAddress>,
    interface: InterfaceName,
    port: u16,
}

/// The field name used in errors.
const ERROR_FIELD: &str = "cap_address";

impl CapAddress {
    /// The maximum number of addresses per CAP: one per family.
    pub const MAX: usize = 2;

    /// Fails if there is no address, a family has several, an address is link-local, or the port is 0.
    pub fn new(addresses: Vec<HostAddress>, interface: InterfaceName, port: u16) -> Result<Self, Refusal> {
        let format_addresses = || addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
        if addresses.is_empty() {
            return Err(Refusal::invalid(ERROR_FIELD, "", "give an address with its mask, such as 10.0.0.50/24"));
        }
        for family in Family::BOTH {
            if addresses.iter().filter(|address| address.family() == family).count() > 1 {
                let remedy = format!("give at most one {family} address, such as 10.0.0.50/24,fd00::50/64");
                return Err(Refusal::invalid(ERROR_FIELD, &format_addresses(), &remedy));
            }
        }
        if let Some(address) = addresses.iter().find(|address| is_link_local(&address.ip())) {
            let remedy = "give an address that is not link-local: primaries cannot reach this one";
            return Err(Refusal::invalid(ERROR_FIELD, &address.to_string(), remedy));
        }
        if port == 0 {
            return Err(Refusal::invalid(
                "listen",
                "0",
                "specify a fixed port, which primary sites use to connect to the CAP's address",
            ));
        }
        Ok(Self { addresses, interface, port })
    }

    /// Returns the addresses, at most one per family.
    pub fn addresses(&self) -> &[HostAddress] {
        &self.addresses
    }

    /// Returns the interface for the addresses. A node's configuration file can override it.
    pub fn interface(&self) -> &InterfaceName {
        &self.interface
    }

    /// Returns the control port that the owner serves at these addresses.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the socket addresses that clients dial.
    pub fn sockets(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.addresses.iter().map(|address| SocketAddr::new(address.ip(), self.port))
    }

    /// Returns true if `ip` is an address of the CAP. Accepts the IPv4-mapped form that dual-stack sockets report.
    pub fn has(&self, ip: &IpAddr) -> bool {
        let ip = ip.to_canonical();
        self.addresses.iter().any(|address| address.ip() == ip)
    }
}

fn is_link_local(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    }
}

impl TryFrom<UncheckedCapAddress> for CapAddress {
    type Error = Refusal;
    fn try_from(UncheckedCapAddress { addresses, interface, port }: UncheckedCapAddress) -> Result<Self, Refusal> {
        Self::new(addresses, interface, port)
    }
}

impl From<CapAddress> for UncheckedCapAddress {
    fn from(CapAddress { addresses, interface, port }: CapAddress) -> Self {
        Self { addresses, interface, port }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(addresses: &[&str]) -> Result<CapAddress, Refusal> {
        let addresses = addresses.iter().map(|text| text.parse()).collect::<Result<_, _>>()?;
        CapAddress::new(addresses, "eth0".parse()?, 7443)
    }

    #[test]
    fn cluster_floating_ip_accepts_at_most_one_routable_address_per_ip_family() {
        let both = of(&["10.0.0.50/24", "fd00::50/64"]).unwrap();
        let dialled: Vec<String> = both.sockets().map(|socket| socket.to_string()).collect();
        assert_eq!(dialled, ["10.0.0.50:7443", "[fd00::50]:7443"]);
        assert!(both.has(&"::ffff:10.0.0.50".parse().unwrap()) && !both.has(&"10.0.0.51".parse().unwrap()));
        for (bad, value) in [
            (&[][..], ""),
            (&["10.0.0.50/24", "10.0.1.50/24"], "10.0.0.50/24,10.0.1.50/24"),
            (&["fd00::50/64", "10.0.0.5/24", "fd01::50/64"], "fd01::50/64"),
            (&["fe80::50/64"], "fe80::50/64"),
            (&["169.254.0.5/16"], "169.254.0.5/16"),
        ] {
            let refusal = of(bad).unwrap_err();
            assert_eq!(refusal.field.as_deref(), Some("cap_address"), "{refusal}");
            assert!(refusal.message.contains(value) && refusal.remedy.is_some(), "{refusal}");
        }
        for bad in ["224.0.0.1/24", "127.0.0.1/8", "0.0.0.0/8", "10.0.0.0/24", "10.0.0.255/24", "::1/128", "10.0.0.5"] {
            assert!(of(&[bad]).is_err(), "{bad}");
        }
    }

    #[test]
    fn decoding_rejects_cluster_floating_ip_with_two_ipv4_addresses() {
        let twice = UncheckedCapAddress {
            addresses: vec!["10.0.0.5/24".parse().unwrap(), "10.0.0.6/24".parse().unwrap()],
            interface: "eth0".parse().unwrap(),
            port: 7443,
        };
        let bytes = crate::codec::encode(&twice).unwrap();
        assert!(crate::codec::decode::<CapAddress>(&bytes).is_err());
        let good = of(&["10.0.0.50/24"]).unwrap();
        assert_eq!(crate::codec::decode::<CapAddress>(&crate::codec::encode(&good).unwrap()).unwrap(), good);
    }
}
