//! How settings change.

use landfall_proto::feature;
use landfall_proto::id::Revision;
use landfall_proto::level::Level;
use landfall_proto::model::{Command, Outcome};

use crate::limits;
use crate::state::fixture::Bench;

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

fn raise(bench: &mut Bench, level: Level) {
    bench.ok(Command::Raise(level));
}

fn defaults(bench: &Bench) -> (u64, String, bool) {
    let settings = bench.state.resolved_settings();
    (settings.keep_days, settings.auto_resync.windows.to_string(), bench.state.site().has_default_retention())
}

#[test]
fn new_defaults_start_at_their_level_and_earlier_entries_apply_as_they_did() {
    let mut bench = Bench::founded();
    raise(&mut bench, Level(9));
    assert_eq!(defaults(&bench), (0, "18:30-06:00".into(), false));
    let before = bench.state.settings.clone();
    bench.set(&[("keep_days", "0"), ("auto_resync", "18:30-06:00")]);
    assert_eq!(bench.state.settings, before, "0.7.0 stores neither value, and makes no revision");

    raise(&mut bench, feature::SAFE_DEFAULTS);
    assert_eq!(defaults(&bench), (14, "always".into(), true));
    let announced = bench.state.settings.history.back().unwrap();
    assert_eq!(announced.changes["keep_days"], (Some("0".into()), Some("14".into())));

    bench.set(&[("keep_days", "14")]);
    assert_eq!(defaults(&bench), (14, "always".into(), false));
    bench.set(&[("keep_days", "0"), ("auto_resync", "18:30-06:00")]);
    assert_eq!(defaults(&bench), (0, "18:30-06:00".into(), false));
    bench.ok(Command::Set { changes: [("keep_days".to_owned(), None)].into(), expect: None, by: "root".into() });
    assert_eq!(defaults(&bench), (14, "18:30-06:00".into(), true));
}

#[test]
fn values_that_were_set_before_the_upgrade_remain_even_if_they_equal_a_default() {
    for (days, window) in [(14, "always"), (0, "18:30-06:00")] {
        let mut bench = Bench::founded();
        raise(&mut bench, Level(9));
        bench.set(&[("keep_days", "35"), ("auto_resync", "never")]);
        bench.set(&[("keep_days", &days.to_string()), ("auto_resync", window)]);
        raise(&mut bench, feature::SAFE_DEFAULTS);
        assert_eq!(defaults(&bench), (days, window.into(), false));
    }
}
