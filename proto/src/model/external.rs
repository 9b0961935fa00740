//! External addresses, at which other sites reach a node that is behind NAT or a firewall.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::refusal::Refusal;

/// The maximum length of a host name, chosen so that the largest member list fits a control frame.
pub const HOST_MAX: usize = 64;

/// An IP address or a DNS name, with a port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct HostPort {
    host: String,
    port: u16,
}

impl HostPort {
    /// Returns the DNS name, or the IP address as text.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Returns the same host with a different port.
    #[must_use]
    pub fn at(&self, port: u16) -> Self {
        Self { host: self.host.clone(), port }
    }

    /// Returns the socket address, or `None` if the host is a DNS name.
    pub fn address(&self) -> Option<SocketAddr> {
        self.host.parse::<IpAddr>().ok().map(|ip| SocketAddr::new(ip, self.port))
    }
}

impl From<SocketAddr> for HostPort {
    fn from(address: SocketAddr) -> Self {
        Self { host: address.ip().to_string(), port: address.port() }
    }
}

impl FromStr for HostPort {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let invalid = |remedy: &str| Refusal::invalid("address", text, remedy);
        let format_hint = "use a name or an IP address and a port, such as hub.example.net:7443 or [2001:db8::1]:7443";
        let parsed = match text.trim().parse::<SocketAddr>() {
            Ok(address) if address.ip().is_unspecified() || address.ip().is_multicast() => {
                return Err(invalid(format_hint));
            }
            Ok(address) => address.into(),
            Err(_) => {
                let (host, port) = text.trim().rsplit_once(':').ok_or_else(|| invalid(format_hint))?;
                let host = Some(host.to_ascii_lowercase())
                    .filter(|host| is_valid_hostname(host))
                    .ok_or_else(|| invalid(format_hint))?;
                Self { host, port: port.parse().map_err(|_| invalid(format_hint))? }
            }
        };
        match parsed {
            Self { port: 0, .. } => Err(invalid("use a port from 1 to 65535")),
            Self { host, .. } if host.len() > HOST_MAX => {
                Err(invalid(&format!("use a name of {HOST_MAX} characters at most")))
            }
            parsed => Ok(parsed),
        }
    }
}

/// Returns true for a valid RFC 1123 host name. A numeric last label is rejected as a mistyped IP address.
fn is_valid_hostname(host: &str) -> bool {
    let is_label = |label: &str| {
        let is_plain = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        is_plain && !label.is_empty() && !label.starts_with('-') && !label.ends_with('-')
    };
    let labels = || host.strip_suffix('.').unwrap_or(host).split('.');
    labels().all(is_label) && labels().next_back().is_some_and(|last| !last.bytes().all(|byte| byte.is_ascii_digit()))
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.address() {
            Some(address) => address.fmt(f),
            None => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

impl TryFrom<String> for HostPort {
    type Error = Refusal;

    fn try_from(text: String) -> Result<Self, Refusal> {
        text.parse()
    }
}

impl From<HostPort> for String {
    fn from(address: HostPort) -> Self {
        address.to_string()
    }
}

/// Additional addresses at which other sites dial a node. Members of its own cluster never use them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct External {
    /// The public address of the control endpoint. The data endpoint is at the next port.
    pub address: Option<HostPort>,
    /// The TCP fallback port for both endpoints, on the same host.
    pub tcp_port: Option<u16>,
    /// Whether the address was set by an operator of the dialling site instead of announced by the node.
    pub is_given: bool,
}

impl External {
    /// Returns true if no external address is set.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_and_port_are_normalized_and_invalid_forms_rejected() {
        for (text, shown) in [
            (" Hub.Example.NET:7443 ", "hub.example.net:7443"),
            ("hub.example.net.:1", "hub.example.net.:1"),
            ("198.51.100.7:443", "198.51.100.7:443"),
            ("[2001:DB8::1]:7443", "[2001:db8::1]:7443"),
        ] {
            assert_eq!(text.parse::<HostPort>().unwrap().to_string(), shown);
        }
        let long = format!("{}.net:1", "a".repeat(HOST_MAX - 3));
        for text in [
            "hub",
            "hub:0",
            "hub:65536",
            ":1",
            "-s:1",
            "a b:1",
            "a..b:1",
            "10.0.0.300:1",
            "0.0.0.0:1",
            "::1:7443",
            "https://hub:443",
            &long,
        ] {
            assert!(text.parse::<HostPort>().unwrap_err().remedy.is_some(), "{text}");
        }
    }
}
