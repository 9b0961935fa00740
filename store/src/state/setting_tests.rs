//! How settings change.

use landfall_proto::id::Revision;
use landfall_proto::model::{Command, Outcome};

use super::fixture::Bench;
use crate::limits;

#[test]
fn settings_change_atomically_and_only_at_expected_revision() {
    let mut bench = Bench::founded();
    let Outcome::Set(first) = bench.set(&[("monitoring_interval", "6h")]) else { panic!() };
    assert_eq!(bench.set(&[("monitoring_interval", "360m")]), Outcome::Set(first), "the same value is no change");
    let set = |expect, pairs: &[(&str, &str)]| Command::Set {
        changes: pairs.iter().map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned()))).collect(),
        expect,
        by: "x".repeat(500),
    };
    assert_eq!(bench.refused(set(Some(Revision::default()), &[("apply_vm_limit", "1")])), "revision_conflict");
    let half_bad = set(Some(first), &[("apply_vm_limit", "1"), ("monitoring_interval", "1m")]);
    assert_eq!(bench.refused(half_bad), "invalid_value");
    bench.ok(set(Some(first), &[("apply_vm_limit", "1"), ("apply_disk_limit", "8")]));
    let last = bench.state.settings.history.back().unwrap();
    assert_eq!(last.changes.len(), 2);
    assert_eq!(last.changes["apply_disk_limit"], (Some("4".into()), Some("8".into())));
    assert_eq!(last.by.len(), limits::ASKER);
}

#[test]
fn settings_history_is_bounded_and_tracks_last_pruned_revision() {
    let mut bench = Bench::founded();
    for number in 0..limits::SETTINGS_HISTORY as u64 + 10 {
        bench.set(&[("maximum_active_transfers", &(1 + number % 1000).to_string())]);
    }
    let settings = &bench.state.settings;
    assert_eq!(settings.history.len(), limits::SETTINGS_HISTORY);
    assert!(settings.floor > Revision::default() && settings.floor < settings.history[0].revision);
}
