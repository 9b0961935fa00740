//! Newtypes for names and numeric identifiers, so that they cannot be mixed up.
//!
//! Every number that orders a cluster's events is a [`Position`]: the index of the log entry that caused the event,
//! within an incarnation of the cluster. Names are validated when parsed, so a value of these types is always valid.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::refusal::Refusal;

/// A position in a cluster's consensus log: the incarnation and the log index, packed into one ordered integer.
///
/// In the first incarnation the integer equals the log index. Later incarnations sort after earlier incarnations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub struct Position(u64);

/// Bits of a [`Position`] that hold the log index: 2^48 entries at 10,000 a second last nine hundred years.
const INDEX_BITS: u32 = 48;

impl Position {
    /// Returns the position of log entry `index` in `incarnation`, which counts from 0.
    pub const fn new(incarnation: u16, index: u64) -> Self {
        Self(((incarnation as u64) << INDEX_BITS) | (index & ((1 << INDEX_BITS) - 1)))
    }

    /// Creates a position from its packed integer.
    pub const fn from_number(number: u64) -> Self {
        Self(number)
    }

    /// Returns the packed integer, as shown in JSON.
    pub const fn number(self) -> u64 {
        self.0
    }

    /// Returns the incarnation (generation) of the cluster. `cluster recover` starts a new incarnation.
    pub const fn incarnation(self) -> u16 {
        (self.0 >> INDEX_BITS) as u16
    }

    /// Returns the log index within the incarnation.
    pub const fn index(self) -> u64 {
        self.0 & ((1 << INDEX_BITS) - 1)
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.incarnation() {
            0 => write!(f, "{}", self.index()),
            incarnation => write!(f, "{incarnation}.{}", self.index()),
        }
    }
}

macro_rules! positions {
    ($($(#[$doc:meta])* $name:ident;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[serde(transparent)]
        pub struct $name(pub Position);

        impl $name {
            /// Returns the packed integer, as shown in JSON.
            pub const fn number(self) -> u64 { self.0.number() }
            /// Creates the value from its packed integer.
            pub const fn from_number(number: u64) -> Self { Self(Position::from_number(number)) }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result { self.0.fmt(f) }
        }
    )*};
}

positions! {
    /// Identifies a cluster member by the position of the log entry that added it. Never reused.
    MemberId;
    /// The log position at which an owner (leader) claimed the cluster's client access point (CAP). Serves as the
    /// fencing token for its actions.
    Term;
    /// The position of the entry that last changed the settings.
    Revision;
    /// The log position, in the replica's cluster, at which the replica's current host was assigned.
    Epoch;
    /// The position, in the primary's cluster, at which the sending node claimed the VM.
    SenderEpoch;
}

/// The UUID of a virtual machine. A VM's name does not identify it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub struct VmId(pub Uuid);

impl fmt::Display for VmId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for VmId {
    type Err = Refusal;
    fn from_str(text: &str) -> Result<Self, Refusal> {
        Uuid::parse_str(text)
            .map(Self)
            .map_err(|_| Refusal::invalid("uuid", text, "give a UUID such as 6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c001"))
    }
}

/// The BLAKE3 hash of a node's public key (SubjectPublicKeyInfo), or of a CA's certificate.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Fingerprint(pub [u8; 32]);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&data_encoding::HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Fingerprint({}..)", data_encoding::HEXLOWER.encode(&self.0[..4]))
    }
}

/// The BLAKE3 root hash of a disk, or of the ordered disks of a recovery point.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Root(pub [u8; 32]);

impl fmt::Display for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&data_encoding::HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Root({}..)", data_encoding::HEXLOWER.encode(&self.0[..4]))
    }
}

/// Identifies a client's request, so that a retry is applied only once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RequestId {
    /// A random ID of the client's session, which ends with its process.
    pub session: u128,
    /// The request's number within the session, increasing from 1.
    pub sequence: u64,
}

/// Milliseconds since the Unix epoch. Used as the timestamp of commands and for display, never to order events.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct UnixMillis(pub u64);

macro_rules! names {
    ($($(#[$doc:meta])* $name:ident, $field:literal, $check:expr, $remedy:literal;)*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
        #[serde(try_from = "String", into = "String")]
        pub struct $name(String);

        impl $name {
            /// Returns the name as it was given, except that host names are in lower case.
            pub fn as_str(&self) -> &str { &self.0 }
        }

        impl FromStr for $name {
            type Err = Refusal;
            fn from_str(text: &str) -> Result<Self, Refusal> {
                let check: fn(&str) -> Option<String> = $check;
                check(text).map(Self).ok_or_else(|| Refusal::invalid($field, text, $remedy))
            }
        }

        impl TryFrom<String> for $name {
            type Error = Refusal;
            fn try_from(text: String) -> Result<Self, Refusal> { text.parse() }
        }

        impl From<$name> for String {
            fn from(name: $name) -> Self { name.0 }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result { f.write_str(&self.0) }
        }
    )*};
}

names! {
    /// A node's short name, unique in its cluster: one DNS label.
    NodeName, "node", parse_dns_label,
    "use 1 to 63 letters, digits and hyphens, beginning and ending with a letter or digit";
    /// A fully qualified domain name: of a node, or of a cluster's client access point (RFC 1123, at least two labels).
    Fqdn, "name", parse_fqdn,
    "use a fully qualified name such as r-broker-cap.contoso.com";
    /// An allowed primary: a name, or `*` as the whole first label (`*.contoso.com`), or `*` alone for any server.
    PrimaryPattern, "primary", parse_pattern,
    "use a fully qualified name, or * as the whole first label (*.contoso.com)";
    /// The name of a storage location: a `[[storage]]` section of the configuration file, never a path.
    StorageName, "storage", parse_identifier,
    "use the name of a [[storage]] section in the configuration file (1 to 64 letters, digits, dots, hyphens and \
     underscores, no leading dot)";
    /// A trust group. A replica only accepts data from primaries that are authorized with the same group.
    TrustGroup, "trust_group", parse_identifier,
    "use 1 to 64 letters, digits, dots, hyphens and underscores, no leading dot";
    /// A cluster's display name.
    ClusterName, "name", parse_identifier,
    "use 1 to 64 letters, digits, dots, hyphens and underscores, no leading dot";
    /// A disk within its VM, such as `vda`.
    DiskTarget, "disk.target", parse_identifier,
    "use 1 to 64 letters, digits, dots, hyphens and underscores, no leading dot";
    /// The format of a disk's image, as `vm.toml` and qemu-img name it: `raw`, `qcow2`.
    DiskFormat, "disk.format", parse_identifier, "use raw or qcow2";
    /// The name of a Linux network interface.
    InterfaceName, "cap_interface", parse_interface_name,
    "use the name of a network interface as `ip link` shows it: 1 to 15 characters without spaces, slashes and colons";
    /// A VM's display name. It is never used in a path.
    VmName, "name", parse_vm_name,
    "use 1 to 100 characters without control characters or slashes, other than '.' and '..'";
}

/// The maximum length of a VM name in characters, the same as in Hyper-V.
pub const VM_NAME_MAX: usize = 100;

fn parse_dns_label(text: &str) -> Option<String> {
    let bytes = text.as_bytes();
    let is_inner_byte = |b: &u8| b.is_ascii_alphanumeric() || *b == b'-';
    let is_edge_byte = |b: &u8| b.is_ascii_alphanumeric();
    let is_valid = (1..=63).contains(&bytes.len())
        && bytes.iter().all(is_inner_byte)
        && is_edge_byte(&bytes[0])
        && is_edge_byte(&bytes[bytes.len() - 1]);
    is_valid.then(|| text.to_ascii_lowercase())
}

fn parse_fqdn(text: &str) -> Option<String> {
    let is_valid = text.len() <= 253
        && text.split('.').count() >= 2
        && text.split('.').all(|part| parse_dns_label(part).is_some());
    is_valid.then(|| text.to_ascii_lowercase())
}

fn parse_pattern(text: &str) -> Option<String> {
    if text == "*" {
        return Some(text.to_owned());
    }
    match text.strip_prefix("*.") {
        Some(rest) => (rest.split('.').all(|part| parse_dns_label(part).is_some()) && rest.len() <= 251)
            .then(|| text.to_ascii_lowercase()),
        None => parse_fqdn(text),
    }
}

fn parse_identifier(text: &str) -> Option<String> {
    let is_valid = (1..=64).contains(&text.len())
        && !text.starts_with('.')
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b));
    is_valid.then(|| text.to_owned())
}

/// Validates an interface name like the kernel's `dev_valid_name`: at most 15 bytes, and a valid sysfs directory name.
fn parse_interface_name(text: &str) -> Option<String> {
    let is_valid = (1..=15).contains(&text.len())
        && text.bytes().all(|b| b.is_ascii_graphic() && b != b'/' && b != b':')
        && text != "."
        && text != "..";
    is_valid.then(|| text.to_owned())
}

fn parse_vm_name(text: &str) -> Option<String> {
    let length = text.chars().count();
    let is_valid = (1..=VM_NAME_MAX).contains(&length)
        && !text.chars().any(|c| c.is_control() || c == '/' || c == '\\')
        && text != "."
        && text != "..";
    is_valid.then(|| text.to_owned())
}

impl Fqdn {
    /// Returns the name of `node` in the same domain. For `r1` and `r-broker-cap.contoso.com`, this is
    /// `r1.contoso.com`.
    pub fn sibling(&self, node: &NodeName) -> Self {
        let domain = self.0.split_once('.').map_or("", |(_, domain)| domain);
        Self(format!("{node}.{domain}"))
    }
}

impl PrimaryPattern {
    /// Returns the pattern that matches any server.
    pub fn any() -> Self {
        Self("*".to_owned())
    }

    /// Returns true if the pattern has no wildcard.
    pub fn is_exact(&self) -> bool {
        !self.0.starts_with('*')
    }

    /// Returns true if `name` matches. A leading `*.` matches exactly one label, and `*` alone matches any name.
    pub fn matches(&self, name: &Fqdn) -> bool {
        match self.0.strip_prefix("*.") {
            Some(rest) => name.0.split_once('.').is_some_and(|(_, domain)| domain == rest),
            None => self.0 == "*" || self.0 == name.0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_log_positions_are_ordered_by_cluster_generation_then_log_index() {
        assert!(Position::new(1, 1) > Position::new(0, u64::MAX >> 20));
        assert_eq!(Position::new(0, 7).number(), 7);
        assert_eq!((Position::new(3, 9).incarnation(), Position::new(3, 9).index()), (3, 9));
    }

    #[test]
    fn wildcard_matches_exactly_one_leading_dns_label() {
        let pattern: PrimaryPattern = "*.Contoso.com".parse().unwrap();
        assert!(pattern.matches(&"p-broker.contoso.com".parse().unwrap()));
        assert!(!pattern.matches(&"a.b.contoso.com".parse().unwrap()));
        assert!("advert*.contoso.com".parse::<PrimaryPattern>().is_err());
        assert!("p.*.com".parse::<PrimaryPattern>().is_err());
    }

    #[test]
    fn names_that_allow_path_traversal_are_rejected() {
        for bad in ["../x", "a/b", "a\0b", "", "..", &"x".repeat(300)] {
            let refusal = bad.parse::<VmName>().unwrap_err();
            assert_eq!(refusal.field.as_deref(), Some("name"), "{bad:?}");
            assert!(bad.parse::<StorageName>().is_err(), "{bad:?}");
            assert!(bad.parse::<InterfaceName>().is_err(), "{bad:?}");
        }
    }
}
