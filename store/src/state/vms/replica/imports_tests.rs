//! Imports the record of one site into the state of another.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::UnixMillis;
use landfall_proto::level::{Form, Level};
use landfall_proto::model::{
    Adapter, AdapterKind, Addresses, Amendment, Boot, Command, Dating, FailoverStep, Found, Goal, HistoryStep, Label,
    Loss, NetworkChange, NetworkRule, PointName, Progress, Provenance, Replica, RuleServers, RunStep, RunVm,
    SiteChange, StayChange, StayStep, Stop,
};
use landfall_proto::replica_record::{
    FailoverRecord, FolderImport, ImportStep, LineageRecord, PointsRecord, ReplicaRecord, Resumption,
};
use landfall_proto::unusual_change::{ChangeStep, ComparisonStep, UnusualChange};

use crate::limits;
use crate::state::State;
use crate::state::fixture::{Bench, HOUR, R1, cap, entry, founding, name, peer, site_run, vm};
use crate::state::vms::operation::reversal_tests::{POINT, VM, id, vm_id};
use crate::state::vms::replica::imports::UNKNOWN_HOME;

const DAY: u64 = 24 * HOUR;
const BOOT: Boot = Boot { order: 2, port: Some(5432) };
/// The number of the newest point in the imported folder.
const NEWEST: u64 = 5;

fn point(sequence: u64) -> PointName {
    PointName { sequence, ..POINT }
}

fn change(change: SiteChange) -> Command {
    Command::Site(Box::new(change))
}

fn history(step: HistoryStep) -> Command {
    change(SiteChange::History(vm_id(), step))
}

fn import_step(step: ImportStep) -> Command {
    change(SiteChange::Import(vm_id(), step))
}

/// Commits the arrival of point `sequence`, which replaces the points in `replaces`.
fn receive(site: &mut Bench, sequence: u64, keep: bool, replaces: &[u64]) {
    let Replica { epoch, host, .. } = *site.replica(VM);
    let add = vec![(point(sequence), UnixMillis(site.at))];
    site.ok(change(SiteChange::Dated(host, vec![Dating { vm: vm_id(), epoch, add, drop: replaces.to_vec() }])));
    site.ok(change(SiteChange::Arrived { vm: vm_id(), epoch, point: point(sequence), keep, drop: Vec::new() }));
}

/// Returns a site whose replica has the kept point 3, the labelled point 4, the newest point 5, and start settings.
fn lost_site() -> Bench {
    let (mut site, [_, host, _]) = Bench::ready();
    site.state.cluster.level = Level(9);
    site.set(&[("keep_days", "7"), ("rewind", "12h")]);
    let mut place = site.place_command(VM, 'p', host);
    if let Command::Place { vm: spec, lineage, .. } = &mut place {
        let mac = "52:54:00:aa:bb:01".into();
        spec.adapters =
            vec![Adapter { name: "eth0".into(), kind: AdapterKind::Synthetic, mac, network: Addresses::default() }];
        *lineage = Some(id(5));
    }
    site.ok(place);
    let epoch = site.replica(VM).epoch;
    site.ok(Command::Acknowledged { vm: vm_id(), epoch });
    (3..=NEWEST).for_each(|sequence| receive(&mut site, sequence, sequence == 3, &[]));
    let label = Label { point: point(4), text: "upgrade".into(), until: UnixMillis(site.at + 2 * DAY), undoes: false };
    site.ok(change(SiteChange::Label(vm_id(), label)));
    site.ok(change(SiteChange::Boot(vm_id(), BOOT)));
    let addresses = Addresses { addresses: vec![name("10.9.0.5/24")], ..Addresses::default() };
    site.ok(Command::Network(Box::new(NetworkChange::Set { vm: vm_id(), adapter: "eth0".into(), addresses })));
    let rule = NetworkRule { peer: cap('p'), from: name("10.1.0.0/16"), to: name("10.9.0.0/16") };
    let servers = RuleServers { gateways: vec![name("10.9.0.1")], dns: Vec::new() };
    site.ok(change(SiteChange::AddRule(rule, servers)));
    site
}

/// Returns the record of [`lost_site`] after failover 1 from point 4, with a suspect home site.
fn failed_over_record() -> ReplicaRecord {
    let mut site = lost_site();
    let epoch = site.replica(VM).epoch;
    let step = FailoverStep::Unplanned {
        epoch,
        id: id(1),
        point: point(4),
        loss: Loss::default(),
        if_died: Default::default(),
    };
    site.ok(history(HistoryStep::Recover(Box::new(step))));
    site.ok(history(HistoryStep::Stay(StayStep::Fork { epoch, run: Some(id(1)), from: point(4), number: 8 })));
    record_of(&site)
}

/// Returns [`lost_site`] after an unusual change, which holds point `sequence` for a week.
fn site_with_hold(sequence: u64) -> Bench {
    let mut site = lost_site();
    let (since, until) = (UnixMillis(site.at), UnixMillis(site.at + 7 * DAY));
    let warning = UnusualChange { since, bytes: 9, previous_maximum: 1, point: Some((point(sequence), since)), until };
    site.ok(change(SiteChange::Changes(vm_id(), ChangeStep::Warn(warning))));
    site
}

fn record_of(site: &Bench) -> ReplicaRecord {
    site.state.vm(vm_id()).replica_record(UnixMillis(site.at), DAY).unwrap()
}

/// Returns a new installation with default settings and no peer.
fn new_site() -> Bench {
    let mut site = Bench::founded_as(Found { cluster_id: 10, ..founding() });
    site.state.cluster.level = Level(9);
    site
}

fn import(record: &ReplicaRecord, resumption: Option<Resumption>) -> Command {
    import_step(ImportStep::Import(Box::new(FolderImport {
        host: R1,
        storage: name("default"),
        record: record.clone(),
        newest: NEWEST,
        is_trusted: false,
        resumption,
        next_instance: id(2),
    })))
}

fn site_after_import(record: &ReplicaRecord, resumption: Option<Resumption>) -> Bench {
    let mut site = new_site();
    site.ok(import(record, resumption));
    site
}

fn begin(goal: Goal) -> Command {
    let row = RunVm { vm: vm_id(), name: vm(VM).name, boot: BOOT, progress: Progress::default() };
    change(SiteChange::Begin(Box::new(site_run(goal, id(3), row))))
}

#[test]
fn replica_import_restores_recovery_points_labels_boot_order_and_network_settings() {
    let lost = lost_site();
    let record = record_of(&lost);
    let site = site_after_import(&record, None);
    let state = &site.state;
    let replica = site.replica(VM);
    assert_eq!((&replica.vm, &replica.primary), (&lost.replica(VM).vm, &cap('p')));
    assert_eq!((replica.host, replica.stopped.clone()), (R1, Some(Stop::PeerRemoved)));
    assert_eq!(state.vm(vm_id()).kept_point(3), Some(lost.state.vm(vm_id()).kept_point(3).unwrap()));
    assert_eq!(Vec::from_iter(state.vm(vm_id()).labels(UnixMillis(site.at)).map(|label| label.point)), [point(4)]);
    assert_eq!(Vec::from_iter(state.vm(vm_id()).dates().unwrap().iter().map(|(point, _)| point.sequence)), [3, 4]);
    assert_eq!((state.vm(vm_id()).boot(), state.vm(vm_id()).lineage()), (BOOT, Some(id(5))));
    assert_eq!(Vec::from_iter(state.vm(vm_id()).addresses()), Vec::from_iter(lost.state.vm(vm_id()).addresses()));
    assert_eq!(state.vm(vm_id()).mapping_rules(&cap('p')), lost.state.vm(vm_id()).mapping_rules(&cap('p')));
    assert_eq!(state.vm_records().peer_name(&cap('p')), Some(&name("Cluster-p")));

    // A second loss must not lose anything either.
    let again = record_of(&site);
    assert_eq!((again.installation, &again.start, &again.lineage), (Some(10), &record.start, &record.lineage));
    assert_eq!(PointsRecord { dates: record.points.dates.clone(), ..again.points }, record.points);
}

#[test]
fn replica_import_keeps_recovery_point_protected_from_expiry_without_raising_warning() {
    let lost = site_with_hold(4);
    let site = site_after_import(&record_of(&lost), None);
    let now = UnixMillis(site.at);
    let holds = site.state.vm(vm_id()).change_holds(now);
    assert_eq!(Vec::from_iter(holds.iter().map(|hold| hold.point)), [point(4)]);
    assert_eq!(holds, lost.state.vm(vm_id()).change_holds(now));
    assert_eq!(site.state.vm(vm_id()).change_history().unwrap().warning, None);
}

/// Returns [`lost_site`] after a comparison has shown that point 4 lacks writes.
fn site_with_damaged_point() -> Bench {
    let mut site = lost_site();
    site.ok(Command::Raise(Level::OWN));
    for step in [ComparisonStep::Begin(3), ComparisonStep::Fail(4)] {
        site.ok(change(SiteChange::Changes(vm_id(), ChangeStep::Compare(Form, step))));
    }
    site
}

#[test]
fn point_that_lacks_writes_stays_damaged_after_an_import() {
    let mut site = new_site();
    site.ok(Command::Raise(Level::OWN));
    site.ok(import(&record_of(&site_with_damaged_point()), None));
    let record = site.state.vm(vm_id());
    assert_eq!((record.lacks_writes(3), record.lacks_writes(4), record.confirmed_point()), (false, true, Some(3)));
}

#[test]
fn point_that_lacks_writes_stays_damaged_after_a_reversal() {
    let mut site = site_with_damaged_point();
    let (epoch, id, loss) = (site.replica(VM).epoch, id(1), Loss::default());
    let start = FailoverStep::Unplanned { epoch, id, point: point(3), loss, if_died: Default::default() };
    for step in [start, FailoverStep::Complete { id }, FailoverStep::Reverse { id }, FailoverStep::Reversed { id }] {
        site.ok(Command::Failover { vm: vm_id(), step: Box::new(step) });
    }
    let record = site.state.vm(vm_id());
    assert!(record.primary().is_some() && record.lacks_writes(4));
    assert_eq!(record.confirmed_point(), None, "the volumes of the other site send no more points");
    let next = record.comparisons().unwrap().clone().after(ComparisonStep::Begin(NEWEST));
    assert_eq!(next.confirmed_point(), Some(NEWEST));
}

#[test]
fn import_over_removed_replica_merges_retention_holds_and_resets_change_rate_baseline() {
    let mut site = site_with_hold(3);
    let measure = |since| {
        change(SiteChange::Changes(vm_id(), ChangeStep::Measure { since: UnixMillis(since), day: 0, bytes: 9 }))
    };
    site.ok(measure(1));
    site.ok(Command::RemoveReplica { vm: vm_id(), primary: None });
    site.ok(import(&record_of(&site_with_hold(4)), None));
    assert_eq!(Vec::from_iter(record_of(&site).points.held.iter().map(|hold| hold.point.sequence)), [3, 4]);
    let history = site.state.vm(vm_id()).change_history().unwrap();
    assert_eq!((history.since, history.maxima.len()), (None, 0));
    site.ok(measure(7));
    site.ok(measure(8));
    assert_eq!(site.state.vm(vm_id()).change_history().unwrap().since, Some(UnixMillis(7)));
}

#[test]
fn replica_import_resumes_running_failover_with_same_id() {
    let record = failed_over_record();
    let site = site_after_import(&record, Some(Resumption::Running));
    assert_eq!(site.state.vm(vm_id()).running().map(|run| (run.id, run.point)), Some((id(1), Some(point(4)))));
    assert!(
        site.state.vm(vm_id()).is_recovered()
            && site.state.vm(vm_id()).makes_own_points()
            && !site.state.vm(vm_id()).stays_off()
    );
    let again = record_of(&site);
    let mut expected: FailoverRecord = record.failover.unwrap();
    expected.row.host = R1;
    assert_eq!(again.failover, Some(expected));
    assert_eq!((again.points.fork, again.points.stays), (record.points.fork, record.points.stays));
}

#[test]
fn imported_recovery_points_and_journals_keep_their_expiry_when_local_retention_is_zero() {
    let site = site_after_import(&record_of(&lost_site()), None);
    let state = &site.state;
    assert_eq!((state.resolved_settings().keep_days, state.site().rewind_span()), (0, None));
    let after = |millis: u64| UnixMillis(site.at + millis);
    assert_eq!(state.vm(vm_id()).imported_until(3, after(8 * DAY - 1)), Some(after(8 * DAY)));
    assert_eq!(state.vm(vm_id()).imported_until(3, after(8 * DAY)), None);
    assert_eq!(state.vm(vm_id()).imported_until(NEWEST, after(0)), None);
    assert_eq!(state.vm(vm_id()).journal_retention(after(12 * HOUR - 1)), Some(Duration::from_secs(12 * 3600)));
    assert_eq!(state.vm(vm_id()).journal_retention(after(12 * HOUR)), None);
}

#[test]
fn retention_of_imported_recovery_points_is_capped_at_366_days() {
    let mut record = record_of(&site_with_hold(4));
    record.points.held[0].until = UnixMillis(u64::MAX);
    record.points.expiry.insert(3, UnixMillis(u64::MAX));
    record.points.labels[0].until = UnixMillis(u64::MAX);
    record.points.rewind_seconds = Some(u64::MAX);
    let site = site_after_import(&record, None);
    let end = site.at + 366 * DAY;
    assert!(site.state.vm(vm_id()).has_imported_history(UnixMillis(end - 1)));
    assert!(!site.state.vm(vm_id()).has_imported_history(UnixMillis(end)));
    assert_eq!(site.state.vm(vm_id()).labels(UnixMillis(end)).count(), 0);
    assert!(site.state.vm(vm_id()).change_holds(UnixMillis(end)).is_empty());
}

#[test]
fn primary_site_cannot_remove_replica_until_imported_recovery_points_expire() {
    let mut record = record_of(&lost_site());
    record.points = PointsRecord { expiry: record.points.expiry, ..PointsRecord::default() };
    let mut site = site_after_import(&record, None);
    let remove = Command::RemoveReplica { vm: vm_id(), primary: Some(cap('p')) };
    site.ok(remove.clone());
    assert!(site.state.vm(vm_id()).replica().is_some());
    site.at += 8 * DAY;
    site.ok(remove);
    assert!(!site.state.vm(vm_id()).replica().is_some() && site.state.vm(vm_id()).imported().is_none());
}

#[test]
fn replica_import_does_not_change_settings_or_other_vms() {
    let other = vm(2).id;
    let mut record = record_of(&lost_site());
    assert!(record.settings.contains(&"keep_days=7".to_owned()));
    record.settings.push("trusted=true".to_owned());
    record.lineage.provenance = Some(Provenance { vm: other, home: Some(cap('q')), old_copies: Vec::new() });
    let (mut site, _) = Bench::ready();
    site.state.cluster.level = Level(9);
    site.acknowledged(2, R1, &[]);
    let before = site.state.clone();
    site.ok(import(&record, None));
    let now = UnixMillis(site.at);
    assert_eq!(site.state.settings_values(), before.settings_values());
    assert!(!site.state.trust.is_trusted(&cap('p')) && site.state.peers.rules_for(&cap('p')).is_empty());
    assert_eq!(site.state.vm(other).replica(), before.vm(other).replica());
    assert_eq!(site.state.vm(other).replica_record(now, DAY), before.vm(other).replica_record(now, DAY));
}

#[test]
fn import_replaces_empty_replica_but_not_live_replica_or_primary() {
    let command = import(&record_of(&lost_site()), None);
    let (mut empty, [_, second, _]) = Bench::ready();
    empty.state.cluster.level = Level(9);
    let mut live = empty.clone();
    live.acknowledged(VM, second, &[]);
    assert_eq!(live.refused(command.clone()), "already_here");
    let mut primary = empty.clone();
    primary.enable(VM);
    assert_eq!(primary.refused(command.clone()), "already_here");

    empty.place(VM, second);
    empty.ok(command.clone());
    assert!(empty.replica(VM).host == R1 && empty.replica(VM).acknowledged);
    assert_eq!(empty.refused(command), "already_here");
}

/// `Bench` asserts that a refused command leaves the state unchanged.
#[test]
fn imported_replica_metadata_that_exceeds_limit_or_names_another_vm_is_rejected() {
    let valid = failed_over_record();
    let refused_field = |edit: &dyn Fn(&mut ReplicaRecord)| {
        let mut record = valid.clone();
        edit(&mut record);
        new_site().run(import(&record, Some(Resumption::Images))).unwrap_err().field.unwrap()
    };
    assert_eq!(refused_field(&|record| record.vm.id = vm(2).id), "vm");
    assert_eq!(refused_field(&|record| record.points.kept[0].vm = Some(vm(2))), "vm");
    assert_eq!(refused_field(&|record| record.failover.as_mut().unwrap().vm = Some(vm(2))), "vm");
    assert_eq!(refused_field(&|record| record.home = cap('r')), "vm");
    assert_eq!(refused_field(&|record| record.vm.disks.clear()), "disk");
    assert_eq!(refused_field(&|record| record.points.labels[0].text = "two\nlines".into()), "label");
    assert_eq!(refused_field(&|record| record.start.rules[0].to = name("10.9.0.0/24")), "rules");

    let (points, rule) = (&valid.points, &valid.start.rules[0]);
    let too_many_kept = usize::from(limits::RECOVERY_POINTS) + 1;
    assert_eq!(refused_field(&|record| record.points.kept = vec![points.kept[0].clone(); too_many_kept]), "kept");
    assert_eq!(refused_field(&|record| record.points.labels = vec![points.labels[0].clone(); 13]), "labels");
    assert_eq!(refused_field(&|record| record.points.dates = vec![points.dates[0]; limits::DATES + 1]), "dates");
    assert_eq!(refused_field(&|record| record.points.stays = vec![points.stays[0]; limits::STAYS + 1]), "stays");
    assert_eq!(refused_field(&|record| record.start.rules = vec![rule.clone(); limits::NETWORK_RULES + 1]), "rules");
    let hold = record_of(&site_with_hold(4)).points.held[0];
    assert_eq!(refused_field(&|record| record.points.held = vec![hold; 3]), "held");
    let expiry = BTreeMap::from_iter((0..=limits::DATES as u64).map(|sequence| (sequence, UnixMillis(1))));
    assert_eq!(refused_field(&|record| record.points.expiry.clone_from(&expiry)), "expiry");
}

#[test]
fn partially_failed_import_leaves_no_replica() {
    let mut site = new_site();
    let other = vm(2).id;
    for adapter in 0..limits::FAILOVER_ADDRESSES {
        site.state.vms.failover_addresses.put((other, adapter.to_string()), Addresses::default());
    }
    assert_eq!(site.refused(import(&record_of(&lost_site()), None)), "too_many");
    assert!(site.state.vms.replicas.is_empty());
}

#[test]
fn trusting_primary_site_trusts_vm_definition_of_new_recovery_points_but_not_imported_ones() {
    let mut site = site_after_import(&record_of(&lost_site()), None);
    let trusted = Amendment { trusted: Some(true), ..Amendment::default() };
    site.ok(Command::Amend(name(cap('p').as_str()), Box::new(trusted)));
    receive(&mut site, NEWEST, false, &[]);
    assert!(!site.state.vm_records().is_definition_trusted(site.replica(VM)));
    receive(&mut site, NEWEST + 1, false, &[]);
    assert!(site.state.vm_records().is_definition_trusted(site.replica(VM)));
}

#[test]
fn trusting_an_import_trusts_vm_definition_of_imported_recovery_points_but_not_new_ones() {
    assert_eq!(new_site().refused(import_step(ImportStep::Trust)), "not_found");
    let mut site = site_after_import(&record_of(&lost_site()), None);
    assert!(!site.state.vm_records().is_definition_trusted(site.replica(VM)));
    site.ok(import_step(ImportStep::Trust));
    assert!(site.state.vm_records().is_definition_trusted(site.replica(VM)) && !site.state.trust.is_trusted(&cap('p')));
    receive(&mut site, NEWEST + 1, false, &[]);
    assert!(!site.state.vm_records().is_definition_trusted(site.replica(VM)));
}

#[test]
fn imported_replica_joins_trust_group_that_its_primary_site_is_first_authorized_with() {
    let mut site = site_after_import(&record_of(&lost_site()), None);
    let terms = |site: &Bench| (site.replica(VM).trust_group.to_string(), site.replica(VM).stopped.clone());
    site.set(&[("replication_enabled", "true")]);
    site.ok(Command::Authorize(entry(cap('p').as_str(), "T2")));
    assert_eq!(terms(&site), ("DEFAULT".to_owned(), Some(Stop::PeerRemoved)));
    site.ok(Command::Pair { peer: Box::new(peer('p', 5)), ticket: None });
    assert_eq!(terms(&site), ("T2".to_owned(), None));
    site.ok(Command::Authorize(entry(cap('p').as_str(), "T3")));
    assert_eq!(terms(&site), ("T2".to_owned(), Some(Stop::AuthorizationRemoved)));
}

#[test]
fn imported_failed_over_vm_stays_off_until_site_failover_starts_it() {
    let record = failed_over_record();
    for (from, run) in [(Resumption::Images, id(1)), (Resumption::Point(8, UnixMillis(1)), id(2))] {
        let mut site = site_after_import(&record, Some(from));
        assert!(!record_of(&site).failover.unwrap().stays_off, "nobody has stopped it on purpose");
        site.ok(begin(Goal::Failover));
        assert_eq!((site.state.vm(vm_id()).stays_off(), site.state.vm(vm_id()).awaits_start()), (true, Some(from)));

        let progress = Box::new(Progress { step: RunStep::Starting, ..Progress::default() });
        site.ok(change(SiteChange::Advance { run: 1, vm: vm_id(), from: RunStep::Waiting, progress, step: None }));
        assert_eq!((site.state.vm(vm_id()).stays_off(), site.state.vm(vm_id()).awaits_start()), (false, None));
        assert_eq!(site.state.vm(vm_id()).running().map(|running| (running.id, running.stays_off)), Some((run, false)));
        assert_eq!(site.state.vm(vm_id()).failover().unwrap().id, id(1));
    }
}

#[test]
fn imported_vm_stopped_by_operator_stays_off_until_started_explicitly() {
    let mut record = failed_over_record();
    record.failover.as_mut().unwrap().stays_off = true;
    let mut site = site_after_import(&record, Some(Resumption::Images));
    site.ok(begin(Goal::Failover));
    let progress = Box::new(Progress { step: RunStep::Starting, ..Progress::default() });
    site.ok(change(SiteChange::Advance { run: 1, vm: vm_id(), from: RunStep::Waiting, progress, step: None }));
    assert!(site.state.vm(vm_id()).stays_off());
    site.ok(history(HistoryStep::Stay(StayStep::Change(id(1), StayChange::StayOff(false)))));
    assert!(!site.state.vm(vm_id()).stays_off());
}

#[test]
fn imported_replica_without_paired_primary_site_allows_drill_but_not_planned_failover() {
    let mut site = site_after_import(&record_of(&lost_site()), None);
    assert_eq!(site.refused(begin(Goal::Move)), "not_found");
    site.ok(begin(Goal::Drill));
}

#[test]
fn unknown_failover_ancestry_of_imported_vm_is_set_once_and_only_by_its_primary_site() {
    let mut record = ReplicaRecord { lineage: LineageRecord::default(), ..failed_over_record() };
    record.failover.as_mut().unwrap().row.parent = None;
    let mut site = site_after_import(&record, Some(Resumption::Running));
    let mut confirm = |home: char, lineage: u128| {
        site.ok(import_step(ImportStep::Confirm(cap(home), Some(id(lineage)))));
        (
            site.state.vm(vm_id()).lineage(),
            site.state.vm(vm_id()).failover().unwrap().parent,
            record_of(&site).lineage.is_known,
        )
    };
    assert_eq!(confirm('q', 6), (None, None, false));
    assert_eq!(confirm('p', 7), (Some(id(7)), Some(id(7)), true));
    assert_eq!(confirm('p', 8), (Some(id(7)), Some(id(7)), true));
}

#[test]
fn unknown_primary_site_of_imported_replica_is_set_only_once_and_never_to_local_site() {
    let record = ReplicaRecord { home: name(UNKNOWN_HOME), ..record_of(&lost_site()) };
    let mut site = site_after_import(&record, None);
    for (home, expected) in [('r', name(UNKNOWN_HOME)), ('p', cap('p')), ('q', cap('p'))] {
        site.ok(import_step(ImportStep::Home(cap(home))));
        assert_eq!(site.replica(VM).primary, expected, "after naming {home}");
    }
}

#[test]
fn replica_metadata_changes_for_retained_recovery_point_but_not_for_every_replication_cycle() {
    let mut site = lost_site();
    let before = record_of(&site);
    site.at += HOUR;
    receive(&mut site, NEWEST + 1, false, &[NEWEST]);
    assert_eq!(record_of(&site), before);
    receive(&mut site, NEWEST + 2, true, &[NEWEST + 1]);
    assert_ne!(record_of(&site), before);
}

#[test]
fn replica_import_state_survives_raft_snapshot_with_stable_table_id_and_format_version() {
    let site = site_after_import(&failed_over_record(), Some(Resumption::Images));
    let archive = site.state.archive().unwrap();
    let mut rows = crate::rows::RowReader::new(&archive);
    assert!(std::iter::from_fn(|| rows.next_raw().ok()).any(|row| row.starts_with(&[9, 33, 55])));
    assert_eq!(State::from_archive(&site.state.archive().unwrap()).unwrap(), site.state);
}
