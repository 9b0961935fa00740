//! Checks the advice that `doctor` gives for each kind of leftover.

use super::*;
use crate::operations::doctor::{self, HostFacts};

fn leftover(kind: LeftoverKind, location: &str, name: &str) -> Leftover {
    Leftover { location: location.to_owned(), kind, name: name.to_owned(), bytes: 1 << 30, has_writes: false }
}

#[test]
fn health_check_advises_importing_never_deleting_replica_files_of_another_installation() {
    for kind in [LeftoverKind::Importable, LeftoverKind::Stale, LeftoverKind::Duplicate, LeftoverKind::Renamed] {
        let Problem { message, remedy, .. } = findings(&[leftover(kind, "r1:default", "web")]).remove(0);
        assert!(remedy.contains("landfall storage import"), "{remedy}");
        let text = format!("{message} {remedy}");
        assert!(!text.contains("remove") && !text.contains("delet"), "{text}");
    }
}

#[test]
fn leftover_replica_warning_says_it_may_be_the_only_copy_before_suggesting_removal() {
    let folder = Leftover { has_writes: true, ..leftover(LeftoverKind::Ended, "r1:default", "web") };
    let Problem { message, remedy, .. } = findings(&[folder]).remove(0);
    assert!(message.contains("including branches"), "{message}");
    assert!(remedy.find("only copy").unwrap() < remedy.find("storage remove").unwrap(), "{remedy}");
}

#[test]
fn health_check_groups_leftover_replica_folders_by_kind_and_storage_location() {
    let leftovers = vec![
        leftover(LeftoverKind::Ended, "r1:default", "old"),
        leftover(LeftoverKind::Importable, "r1:default", "web"),
        leftover(LeftoverKind::Importable, "r1:large", "mail"),
        leftover(LeftoverKind::Importable, "r1:default", "db"),
    ];
    let found = findings(&leftovers);
    let subjects = Vec::from_iter(found.iter().map(|finding| (finding.code.as_str(), finding.about.as_str())));
    assert_eq!(subjects, [("not_imported", "r1:default"), ("not_imported", "r1:large"), ("files_left", "r1:default")]);
    assert!(found[0].message.starts_with("2 replicas (db, web) are"), "{}", found[0].message);
    let all = doctor::findings(&landfall_store::State::default(), &HostFacts { leftovers, ..HostFacts::default() });
    assert!(found.iter().all(|finding| all.contains(finding)), "{all:?}");
}

#[test]
fn leftover_replica_warning_names_at_most_eight_vms() {
    let leftovers = ["i", "h", "g", "f", "e", "d", "c", "b", "a"]
        .map(|name| leftover(LeftoverKind::Importable, "r1:default", name));
    let message = findings(&leftovers).remove(0).message;
    assert!(message.starts_with("9 replicas (a, b, c, d, e, f, g, h and 1 more) are"), "{message}");
}
