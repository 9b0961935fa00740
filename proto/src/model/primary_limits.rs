//! Per-primary limits in a shared replica cluster: a disk space quota and the allowed networks.

use std::collections::BTreeSet;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Refusal;

/// The minimum quota. A smaller value most likely lacks its unit.
const QUOTA_MIN: u64 = 1 << 20;

/// Limits on an entry's network count and name length, because the table can have a thousand entries.
const NETWORKS_MAX: usize = 64;
const NETWORK_NAME_MAX: usize = 64;
const ALL_NETWORKS: &str = "*";

const QUOTA_FORMAT_HINT: &str = "give a size of at least 1M with its unit, such as 500G or 1.5TiB, or unlimited";

/// The limits of an authorization entry. They apply to each primary that it covers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Allowance {
    /// The primary's disk space quota on each node.
    pub quota: Quota,
    /// The networks that the primary's VMs may use.
    pub networks: Networks,
}

/// The maximum bytes that a primary's replicas may use on a node, or `None` for no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub struct Quota(pub Option<u64>);

impl Quota {
    /// Fails if the quota is below 1 MiB.
    pub fn check(self) -> Result<(), Refusal> {
        match self.0 {
            Some(bytes) if bytes < QUOTA_MIN => Err(Refusal::invalid("quota", &bytes.to_string(), QUOTA_FORMAT_HINT)),
            _ => Ok(()),
        }
    }
}

impl FromStr for Quota {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        let lower = text.trim().to_ascii_lowercase();
        if matches!(lower.as_str(), "unlimited" | "none") {
            return Ok(Self(None));
        }
        let bytes = parse_size(&lower).filter(|bytes| *bytes >= QUOTA_MIN);
        bytes.map(|bytes| Self(Some(bytes))).ok_or_else(|| Refusal::invalid("quota", text, QUOTA_FORMAT_HINT))
    }
}

/// Parses a lower-case size into bytes. As in `truncate` and `dd`, `g` and `gib` are binary units and `gb` is decimal.
fn parse_size(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|letter: char| letter.is_ascii_alphabetic()).unwrap_or(text.len()));
    let unit = match unit.as_bytes() {
        [] | b"b" => 1,
        [prefix, rest @ ..] => {
            let power = b"kmgtp".iter().zip(1..).find(|(unit_letter, _)| *unit_letter == prefix)?.1;
            match rest {
                [] | b"i" | b"ib" => 1024_u128.pow(power),
                b"b" => 1000_u128.pow(power),
                _ => return None,
            }
        }
    };
    let number = number.trim_end();
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let scaled: u64 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    (u128::from(scaled) * unit / divisor).try_into().ok()
}

/// The bridges and networks that a primary's VMs may use. An entry is a local name, a mapping such as `br0=br10` from
/// the primary's name to a local one, or `*` for all. `None` allows those that no other primary has.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(transparent)]
pub struct Networks(pub Option<BTreeSet<String>>);

impl Networks {
    /// Allows every network, also those of other primaries. Hosts below level 10 would allow none.
    pub fn all() -> Self {
        Self(Some([ALL_NETWORKS.to_owned()].into()))
    }

    /// Returns true unless the entries exclude the local network `name`.
    pub fn allows(&self, name: &str) -> bool {
        self.0.as_ref().is_none_or(|entries| entries.contains(name) || entries.contains(ALL_NETWORKS))
    }

    /// Returns each of the primary's names that is mapped, with its local name.
    pub fn mapping(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().flatten().filter_map(|entry| entry.split_once('='))
    }

    /// Returns the local names in the entries, or `None` if these set no limit.
    pub fn local_names(&self) -> Option<BTreeSet<String>> {
        let entries = self.0.as_ref().filter(|entries| !entries.contains(ALL_NETWORKS))?;
        Some(
            entries.iter().map(|entry| entry.split_once('=').map_or(&**entry, |(_, local)| local).to_owned()).collect(),
        )
    }

    /// Fails if there are too many names, or a name is invalid.
    pub fn check(&self) -> Result<(), Refusal> {
        let Some(names) = &self.0 else { return Ok(()) };
        if names.len() > NETWORKS_MAX {
            let remedy = format!("name at most {NETWORKS_MAX} networks");
            return Err(Refusal::invalid("networks", &format!("{} names", names.len()), &remedy));
        }
        let is_forbidden = |letter: char| letter.is_control() || letter == ',';
        let is_invalid = |name: &&String| !(1..=NETWORK_NAME_MAX).contains(&name.len()) || name.contains(is_forbidden);
        let remedy = format!("give names of bridges or libvirt networks, of 1 to {NETWORK_NAME_MAX} bytes each");
        names.iter().find(is_invalid).map_or(Ok(()), |name| Err(Refusal::invalid("networks", name, &remedy)))
    }
}

impl FromStr for Networks {
    type Err = Refusal;

    fn from_str(text: &str) -> Result<Self, Refusal> {
        match text.trim().to_ascii_lowercase().as_str() {
            "any" => return Ok(Self(None)),
            "none" => return Ok(Self(Some(BTreeSet::new()))),
            _ => {}
        }
        let text = &Vec::from_iter(text.split('=').map(str::trim)).join("=");
        // libvirt network names can contain spaces, so only split on spaces if there is no comma.
        let separator = if text.contains(',') { ',' } else { ' ' };
        let names = text.split(separator).map(str::trim).filter(|name| !name.is_empty());
        let names: BTreeSet<String> = names.map(str::to_owned).collect();
        if names.is_empty() {
            return Err(Refusal::invalid("networks", text, "give br0=br10, names such as br10,br11, any or none"));
        }
        let networks = Self(Some(names));
        let mut mapped = BTreeSet::new();
        for (from, to) in networks.mapping() {
            if from.is_empty() || to.is_empty() || to.contains('=') || !mapped.insert(from) {
                let remedy = "map each of the primary's networks once, to one network of this site, as in br0=br10";
                return Err(Refusal::invalid("networks", &format!("{from}={to}"), remedy));
            }
        }
        networks.check().map(|()| networks)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_parses_size_units_and_rejects_invalid_sizes() {
        for (text, bytes) in [
            ("14M", Some(14 << 20)),
            (" 1.5 TiB", Some(3 << 39)),
            ("500gb", Some(500_000_000_000)),
            ("2Gi", Some(2 << 30)),
            ("1048576", Some(1 << 20)),
            ("Unlimited", None),
        ] {
            assert_eq!(text.parse(), Ok(Quota(bytes)), "{text}");
        }
        for text in ["", "500", "0", "G", "-1G", "1,5G", "1.2.3G", "5 Gbit", "99999999P", "5é"] {
            let refusal = text.parse::<Quota>().unwrap_err();
            assert_eq!(refusal.field.as_deref(), Some("quota"), "{text}");
        }
    }

    #[test]
    fn network_list_parses_common_separators_and_rejects_invalid_lists() {
        let read = |text: &str| text.parse::<Networks>().map(|networks| networks.0.map(Vec::from_iter));
        for text in ["br1,br0", "br0, br1,", "br0  br1"] {
            assert_eq!(read(text).unwrap().unwrap(), ["br0", "br1"], "{text}");
        }
        assert_eq!(read("Shop net,br0").unwrap().unwrap(), ["Shop net", "br0"]);
        assert_eq!((read("ANY"), read("none")), (Ok(None), Ok(Some(Vec::new()))));
        let many = (0..=NETWORKS_MAX).map(|number| format!("br{number},")).collect::<String>();
        for text in ["br0=br10,br1", "br0 = br10 br1", "br1, br0 =br10"] {
            let networks: Networks = text.parse().unwrap();
            assert_eq!(Vec::from_iter(networks.mapping()), [("br0", "br10")], "{text}");
            assert_eq!(Vec::from_iter(networks.local_names().unwrap()), ["br1", "br10"], "{text}");
        }
        for text in
            ["", " , ", "a\nb", "br0=", "=br1", "a=b=c", "br0=br1,br0=br2", &"x".repeat(NETWORK_NAME_MAX + 1), &many]
        {
            assert!(read(text).is_err(), "{text}");
        }
    }
}
