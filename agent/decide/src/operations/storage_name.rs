//! Whether any node has the storage location that a rule of the cluster names.
//!
//! Storage locations are in the nodes' files, and rules that name them are committed: a name that was mistyped would
//! otherwise show only when the next replica finds no place.

use std::collections::BTreeSet;

use landfall_api::shapes::doctor::{Finding, Level};
use landfall_proto::Refusal;
use landfall_proto::id::{NodeName, StorageName};

use crate::codes;

/// A node that may store replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Host {
    /// The node.
    pub node: NodeName,
    /// Its storage locations; `None` if it has not reported them.
    pub storage: Option<BTreeSet<StorageName>>,
}

/// Something that names a storage location that no node has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named {
    /// What names it: a primary of the authorization table, or a setting.
    pub by: String,
    /// The name.
    pub name: StorageName,
    /// The names that there are.
    pub there: BTreeSet<StorageName>,
}

/// The existing storage locations, if `name` is certainly none of them: every node has reported its own.
pub fn absent(name: &StorageName, hosts: &[Host]) -> Option<BTreeSet<StorageName>> {
    let mut there = BTreeSet::new();
    for host in hosts {
        there.extend(host.storage.as_ref()?.iter().cloned());
    }
    (!there.is_empty() && !there.contains(name)).then_some(there)
}

/// Refuses a name that no node has.
pub fn refusal(name: &StorageName, there: &BTreeSet<StorageName>) -> Refusal {
    Refusal::invalid("storage", name.as_str(), &format!("use one of this site's storage locations: {}", listed(there)))
}

fn listed(names: &BTreeSet<StorageName>) -> String {
    names.iter().map(StorageName::as_str).collect::<Vec<_>>().join(", ")
}

/// What an operator should know of such names.
pub fn findings(named: &[Named]) -> Vec<Finding> {
    let of = |Named { by, name, there }: &Named| {
        let there = listed(there);
        let remedy = match by.as_str() {
            "default_storage_location" => {
                format!("landfall settings set default_storage_location=NAME; the hosts have: {there}")
            }
            primary => format!("landfall authorization add '{primary}' --storage NAME; the hosts have: {there}"),
        };
        Finding {
            level: Level::Warning,
            code: codes::UNKNOWN_STORAGE.to_owned(),
            about: by.clone(),
            message: format!(
                "new replicas are refused because they are assigned to storage '{name}', which no host has"
            ),
            remedy,
        }
    };
    named.iter().map(of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(node: &str, storage: Option<&[&str]>) -> Host {
        let storage = storage.map(|names| names.iter().map(|name| name.parse().unwrap()).collect());
        Host { node: node.parse().unwrap(), storage }
    }

    #[test]
    fn a_name_is_refused_only_where_every_node_has_said_what_it_has() {
        let name = |text: &str| text.parse::<StorageName>().unwrap();
        let told = [host("r1", Some(&["default"])), host("r2", Some(&["default", "ssd"]))];
        assert_eq!(absent(&name("ssd"), &told), None);
        let there = absent(&name("defualt"), &told).unwrap();
        let refusal = refusal(&name("defualt"), &there);
        assert!(refusal.message.contains("defualt") && refusal.remedy.unwrap().ends_with("locations: default, ssd"));
        let silent = [host("r1", Some(&["default"])), host("r2", None)];
        assert_eq!(absent(&name("ssd"), &silent), None, "it may be on the host that has not said");
        assert_eq!(absent(&name("ssd"), &[]), None);
    }

    #[test]
    fn what_names_it_is_told_with_the_command_that_mends_it() {
        let named = |by: &str| Named {
            by: by.to_owned(),
            name: "ssd".parse().unwrap(),
            there: [("default".parse().unwrap())].into(),
        };
        let found = findings(&[named("*.contoso.com"), named("default_storage_location")]);
        assert!(found[0].remedy.starts_with("landfall authorization add '*.contoso.com' --storage "), "{found:?}");
        assert!(found[1].remedy.starts_with("landfall settings set default_storage_location="), "{found:?}");
    }
}
