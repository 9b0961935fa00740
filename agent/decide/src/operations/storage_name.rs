//! Checks that the storage locations named in settings and authorizations exist on some node.
//!
//! Locations are defined in each node's configuration file, while references to them are committed cluster state.
//! Without this check, a mistyped name would go unnoticed until the next replica could not be placed.

use std::collections::BTreeSet;

use landfall_api::shapes::doctor::Problem;
use landfall_proto::Refusal;
use landfall_proto::id::{NodeName, StorageName};

use crate::codes;

/// A node that may store replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostStorage {
    /// The node's name.
    pub node: NodeName,
    /// The node's storage locations, or `None` if it has not reported them.
    pub storage: Option<BTreeSet<StorageName>>,
}

/// A reference to a storage location that no node has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnknownStorage {
    /// The source of the reference: a primary site in the authorization table, or a setting.
    pub referenced_by: String,
    /// The unknown name.
    pub name: StorageName,
    /// The storage locations that do exist.
    pub available: BTreeSet<StorageName>,
}

/// Returns the existing storage locations if every node has reported its own and `name` is not among them.
pub fn alternatives_if_unknown(name: &StorageName, hosts: &[HostStorage]) -> Option<BTreeSet<StorageName>> {
    let mut available = BTreeSet::new();
    for host in hosts {
        available.extend(host.storage.as_ref()?.iter().cloned());
    }
    (!available.is_empty() && !available.contains(name)).then_some(available)
}

/// Returns the error for a storage name that no node has.
pub fn unknown_storage_error(name: &StorageName, available: &BTreeSet<StorageName>) -> Refusal {
    Refusal::invalid(
        "storage",
        name.as_str(),
        &format!("use one of this site's storage locations: {}", join_names(available)),
    )
}

fn join_names(names: &BTreeSet<StorageName>) -> String {
    names.iter().map(StorageName::as_str).collect::<Vec<_>>().join(", ")
}

/// Returns a `doctor` warning for each reference to an unknown storage location.
pub fn findings(references: &[UnknownStorage]) -> Vec<Problem> {
    let finding_for = |UnknownStorage { referenced_by, name, available }: &UnknownStorage| {
        let available = join_names(available);
        let remedy = match referenced_by.as_str() {
            "default_storage_location" => {
                format!("landfall settings set default_storage_location=NAME; the hosts have: {available}")
            }
            primary => format!("landfall authorization add '{primary}' --storage NAME; the hosts have: {available}"),
        };
        let message =
            format!("new replicas are refused because they are assigned to storage '{name}', which no host has");
        Problem::warning(codes::UNKNOWN_STORAGE, referenced_by, message, remedy)
    };
    references.iter().map(finding_for).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(node: &str, storage: Option<&[&str]>) -> HostStorage {
        let storage = storage.map(|names| names.iter().map(|name| name.parse().unwrap()).collect());
        HostStorage { node: node.parse().unwrap(), storage }
    }

    #[test]
    fn unknown_storage_location_is_refused_only_after_all_hosts_reported_their_storage() {
        let name = |text: &str| text.parse::<StorageName>().unwrap();
        let told = [host("r1", Some(&["default"])), host("r2", Some(&["default", "ssd"]))];
        assert_eq!(alternatives_if_unknown(&name("ssd"), &told), None);
        let there = alternatives_if_unknown(&name("defualt"), &told).unwrap();
        let refusal = unknown_storage_error(&name("defualt"), &there);
        assert!(refusal.message.contains("defualt") && refusal.remedy.unwrap().ends_with("locations: default, ssd"));
        let silent = [host("r1", Some(&["default"])), host("r2", None)];
        assert_eq!(alternatives_if_unknown(&name("ssd"), &silent), None, "it may be on the host that has not said");
        assert_eq!(alternatives_if_unknown(&name("ssd"), &[]), None);
    }

    #[test]
    fn unknown_storage_location_warning_gives_command_to_fix_the_setting_that_names_it() {
        let named = |by: &str| UnknownStorage {
            referenced_by: by.to_owned(),
            name: "ssd".parse().unwrap(),
            available: [("default".parse().unwrap())].into(),
        };
        let found = findings(&[named("*.contoso.com"), named("default_storage_location")]);
        assert!(found[0].remedy.starts_with("landfall authorization add '*.contoso.com' --storage "), "{found:?}");
        assert!(found[1].remedy.starts_with("landfall settings set default_storage_location="), "{found:?}");
    }
}
