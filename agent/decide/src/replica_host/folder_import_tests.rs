//! Plans the import of folders with and without a record.

use landfall_proto::id::Root;
use landfall_proto::level::Level;
use landfall_proto::message::point::Consistency;
use landfall_proto::model::{Command, FailoverStep, Found, Label, SiteChange};
use landfall_proto::replica_record::{Fork, ImportStep, KeptRecord, Stay};
use landfall_proto::unusual_change::ChangeHold;
use landfall_replica::folder::DiskEntry;

use super::*;
use crate::vms::two_sites_tests::{POINT, Sites, VM, commit, name};

const DAY: u64 = 86_400_000;
const NOW: u64 = 100 * DAY;
const RUN: FailoverId = FailoverId(1);

fn point(sequence: u64) -> PointName {
    PointName { sequence, ..POINT }
}

fn entry(sequence: u64) -> PointEntry {
    let disk =
        DiskEntry { target: name("vda"), bytes: 1 << 30, root: POINT.root, file: String::new(), leaves: String::new() };
    PointEntry {
        sequence,
        root: POINT.root,
        taken_at: UnixMillis(sequence * 1000),
        consistency: Consistency::Crash,
        bytes: 0,
        stays: true,
        disks: vec![disk],
    }
}

fn libvirt_launch(path: &str) -> Launch {
    launch([(name("vda"), path.to_owned())])
}

/// Returns the record of a libvirt VM. If `is_failed_over`, it runs from point 3 as [`RUN`].
fn record(is_failed_over: bool) -> ReplicaRecord {
    let [_, mut away] = Sites::new().states;
    if is_failed_over {
        let epoch = away.vm(VM).replica().unwrap().epoch;
        let step = FailoverStep::Unplanned {
            epoch,
            id: RUN,
            point: POINT,
            loss: Loss::default(),
            if_died: Default::default(),
        };
        commit(&mut away, Command::Failover { vm: VM, step: Box::new(step) }).unwrap();
    }
    let mut record = away.vm(VM).replica_record(UnixMillis(1), DAY).unwrap();
    record.vm.launch = libvirt_launch("/srv/web.qcow2");
    record
}

/// Returns a current folder with the points 3 to 5.
fn folder(record: Option<ReplicaRecord>, runs: &[StoredInstance]) -> FolderFacts {
    FolderFacts {
        manifest: Manifest { points: (3..=5).map(entry).collect(), ..Manifest::empty(VM) },
        record: Ok(record),
        standing: Standing::Current,
        former_name: None,
        journal_seconds: None,
        runs: runs.to_vec(),
        defined: None,
    }
}

fn stored_run() -> StoredInstance {
    let images = vec!["vda.qcow2".to_owned()];
    StoredInstance { id: RUN, base: Some(3), started_at: Some(UnixMillis(7)), images, is_superseded: false }
}

fn request() -> ImportRequest {
    ImportRequest { vm: VM, storage: name("default"), home: None, placed: None, is_trusted: false, dry_run: false }
}

fn plan_for(request: &ImportRequest, facts: &FolderFacts) -> Result<(FolderImport, Vec<String>), Refusal> {
    let surroundings =
        Surroundings { host: Found::FOUNDER, now: UnixMillis(NOW), day_ms: DAY, next_instance: FailoverId(2) };
    plan_import(request, facts, surroundings)
}

fn plan(facts: &FolderFacts) -> (FolderImport, Vec<String>) {
    plan_for(&request(), facts).unwrap()
}

/// Returns each point that has an expiry, with the days that remain.
fn days_left(import: &FolderImport) -> Vec<(u64, u64)> {
    import.record.points.expiry.iter().map(|(sequence, until)| (*sequence, (until.0 - NOW) / DAY)).collect()
}

fn mentions(notes: &[String], text: &str) -> bool {
    notes.iter().any(|note| note.contains(text))
}

#[test]
fn replica_import_without_metadata_uses_defaults_and_keeps_recovery_points_for_35_days() {
    let facts = FolderFacts { former_name: Some("web".to_owned()), journal_seconds: Some(3_600), ..folder(None, &[]) };
    let (import, notes) = plan(&facts);
    assert_eq!(import.record.points.rewind_seconds, Some(3_600));
    assert_eq!(days_left(&import), [(3, 35), (4, 35), (5, 35)]);
    assert_eq!((import.record.vm.name.as_str(), import.record.home.as_str()), ("web", UNKNOWN_HOME));
    assert_eq!((import.newest, import.resumption, import.record.lineage.is_known), (5, None, false));
    assert!(mentions(&notes, "no record") && mentions(&notes, "35 days"), "{notes:?}");

    let with_home = ImportRequest { home: Some(name("home.test")), ..request() };
    assert_eq!(plan_for(&with_home, &facts).unwrap().0.record.home.as_str(), "home.test");
}

#[test]
fn replica_import_without_metadata_is_accepted_by_the_cluster_state_machine() {
    let [_, mut away] = Sites::new().states;
    commit(&mut away, Command::RemoveReplica { vm: VM, primary: None }).unwrap();
    away.cluster.level = Level(9);
    let step = ImportStep::Import(Box::new(plan(&folder(None, &[stored_run()])).0));
    commit(&mut away, Command::Site(Box::new(SiteChange::Import(VM, step)))).unwrap();
    assert_eq!(away.vm(VM).imported_until(4, UnixMillis(NOW)), Some(UnixMillis(NOW + 35 * DAY)));
    assert_eq!(away.vm(VM).runs_from(), Some(POINT));
}

#[test]
fn replica_import_keeps_pruning_protection_of_existing_recovery_points_for_1_to_7_days() {
    let hold = |point, at, until| ChangeHold { point, arrived_at: UnixMillis(at), until: UnixMillis(until) };
    let other_content = PointName { root: Root([1; 32]), ..point(5) };
    let mut record = record(false);
    record.points.held = vec![
        hold(point(2), 1, NOW + DAY),
        hold(other_content, 1, NOW + DAY),
        hold(point(3), 1, 2),
        hold(point(4), u64::MAX, u64::MAX),
    ];
    let (import, _) = plan(&folder(Some(record), &[]));
    assert_eq!(import.record.points.held, [hold(point(3), 1, NOW + DAY), hold(point(4), NOW, NOW + 7 * DAY)]);
}

#[test]
fn replica_import_reports_damaged_metadata_and_uses_defaults() {
    let damage = Refusal::new(Class::Failed, "bad_record", "the record is damaged");
    let (import, notes) = plan(&FolderFacts { record: Err(damage), ..folder(None, &[]) });
    assert_eq!(import, plan(&folder(None, &[])).0);
    assert!(mentions(&notes, "the record is damaged"), "{notes:?}");
}

#[test]
fn import_of_replica_folder_without_recovery_points_is_refused() {
    let facts = FolderFacts { manifest: Manifest::empty(VM), ..folder(Some(record(false)), &[]) };
    assert_eq!(plan_for(&request(), &facts).unwrap_err().code, "not_found");
}

#[test]
fn imported_failed_over_vm_resumes_from_its_disk_images_and_is_not_restarted_if_running() {
    let resumption =
        |defined| plan(&FolderFacts { defined, ..folder(Some(record(true)), &[stored_run()]) }).0.resumption;
    assert_eq!(resumption(Some((RUN, true))), Some(Resumption::Running));
    assert_eq!(resumption(Some((RUN, false))), Some(Resumption::Images));
    assert_eq!(resumption(None), Some(Resumption::Images));
}

#[test]
fn imported_failed_over_vm_without_usable_images_resumes_from_recovery_point_with_warning() {
    let unusable = [
        StoredInstance { id: FailoverId(9), ..stored_run() },
        StoredInstance { base: Some(2), ..stored_run() },
        StoredInstance { is_superseded: true, ..stored_run() },
    ];
    for run in unusable {
        let facts = folder(Some(record(true)), &[run]);
        let (import, notes) = plan(&facts);
        assert_eq!(import.resumption, Some(Resumption::Point(3, UnixMillis(3000))), "{:?}", facts.runs);
        assert!(mentions(&notes, "WITHOUT its writes"), "{notes:?}");
    }
}

#[test]
fn imported_vm_whose_disks_left_the_replica_folder_resumes_from_newest_recovery_point() {
    let resumption = |path: &str| {
        let mut record = record(true);
        record.points.fork = Some(Fork { from: POINT, number: 4, run: Some(RUN), first: 4, at: UnixMillis(7) });
        let running = VmSpec { launch: libvirt_launch(path), ..record.vm.clone() };
        record.failover.as_mut().unwrap().vm = Some(running);
        plan(&folder(Some(record), &[stored_run()])).0.resumption
    };
    assert_eq!(resumption(&format!("/srv/{VM}/run-{RUN}/images/vda.qcow2")), Some(Resumption::Images));
    assert_eq!(resumption("/srv/snapshots/vda.qcow2"), Some(Resumption::Point(5, UnixMillis(5000))));
}

#[test]
fn replica_import_infers_failover_from_booted_disk_images_only_if_metadata_is_missing() {
    let (import, _) = plan(&folder(None, &[stored_run()]));
    let failover = import.record.failover.unwrap();
    assert_eq!((failover.row.id, failover.run_point, failover.is_home_suspect), (RUN, Some(POINT), true));
    assert_eq!(import.resumption, Some(Resumption::Images));

    assert_eq!(plan(&folder(None, &[StoredInstance { started_at: None, ..stored_run() }])).0.resumption, None);
    assert_eq!(plan(&folder(Some(record(false)), &[stored_run()])).0.resumption, None);
}

#[test]
fn importing_replica_metadata_with_a_vm_start_command_requires_explicit_trust() {
    let program = VmSpec { launch: Launch { command: vec!["guest".into()], images: Vec::new() }, ..record(true).vm };
    let mut records = [record(true), record(true), record(true)];
    records[0].vm = program.clone();
    records[1].points.kept = vec![KeptRecord { point: POINT, at: UnixMillis(1), vm: Some(program.clone()) }];
    records[2].failover.as_mut().unwrap().vm = Some(program);
    for record in records {
        let facts = folder(Some(record), &[]);
        assert_eq!(plan_for(&request(), &facts).unwrap_err().code, "not_trusted");
        assert!(plan_for(&ImportRequest { is_trusted: true, ..request() }, &facts).unwrap().0.is_trusted);
    }
}

#[test]
fn replica_import_prefers_vm_start_command_from_primary_site_over_the_stored_one() {
    let mut stored = record(false);
    stored.vm.launch.command = vec!["stored".into()];
    let mut placed = stored.vm.clone();
    placed.launch.command = vec!["placed".into()];
    stored.points.kept = vec![KeptRecord { point: POINT, at: UnixMillis(1), vm: Some(stored.vm.clone()) }];
    let request = ImportRequest { placed: Some((placed.clone(), None)), ..request() };
    let (import, _) = plan_for(&request, &folder(Some(stored), &[])).unwrap();
    assert_eq!((&import.record.vm, import.record.points.kept[0].vm.as_ref()), (&placed, Some(&placed)));
}

#[test]
fn import_drops_labels_of_missing_recovery_points_and_extends_expired_labels_by_a_day() {
    let mut record = record(false);
    let marked = [point(2), point(3), PointName { sequence: 4, root: Root([1; 32]) }];
    record.points.kept = marked.map(|point| KeptRecord { point, at: UnixMillis(1), vm: None }).into();
    record.points.labels =
        marked.map(|point| Label { point, text: "upgrade".into(), until: UnixMillis(1), undoes: false }).into();
    record.points.expiry = [(2, UnixMillis(NOW)), (3, UnixMillis(1)), (5, UnixMillis(NOW + 9 * DAY))].into();
    let (import, _) = plan(&folder(Some(record), &[]));
    let points = &import.record.points;
    assert_eq!(Vec::from_iter(points.kept.iter().map(|kept| kept.point)), [point(3)]);
    let labels = Vec::from_iter(points.labels.iter().map(|label| (label.point, label.until)));
    assert_eq!(labels, [(point(3), UnixMillis(NOW + DAY))]);
    assert_eq!(days_left(&import), [(3, 1), (5, 9)]);
}

#[test]
fn imported_recovery_point_without_arrival_time_is_dated_between_its_predecessor_and_now() {
    let mut record = record(false);
    record.points.dates = vec![(point(3), UnixMillis(DAY))];
    let mut facts = folder(Some(record), &[]);
    facts.manifest.points[2].taken_at = UnixMillis(u64::MAX);
    let dates = Vec::from_iter(plan(&facts).0.record.points.dates.iter().map(|(_, at)| at.0));
    assert_eq!(dates, [DAY, DAY, NOW]);
}

#[test]
fn import_of_stale_replica_keeps_recovery_points_for_35_days_and_resumes_no_failover() {
    let mut record = record(true);
    record.points.fork = Some(Fork { from: POINT, number: 4, run: Some(RUN), first: 4, at: UnixMillis(7) });
    record.points.stays = vec![Stay { from: 3, since: UnixMillis(7), next: None }];
    record.points.expiry = [(3, UnixMillis(NOW + 90 * DAY))].into();
    for standing in [Standing::Moved, Standing::Ended, Standing::Unfinished] {
        let (import, _) = plan(&FolderFacts { standing, ..folder(Some(record.clone()), &[stored_run()]) });
        assert_eq!(days_left(&import), [(3, 90), (4, 35), (5, 35)], "{standing:?}");
        assert!(import.resumption.is_none() && import.record.failover.is_none(), "{standing:?}");
        assert!(import.record.points.fork.is_none() && import.record.points.stays.is_empty(), "{standing:?}");
    }
}

#[test]
fn import_resumes_reverse_replicated_vm_only_if_its_disk_images_are_in_the_replica_folder() {
    let resumption = |runs: &[StoredInstance]| {
        plan(&FolderFacts { standing: Standing::Local, ..folder(Some(record(true)), runs) }).0.resumption
    };
    assert_eq!((resumption(&[stored_run()]), resumption(&[])), (Some(Resumption::Images), None));
}

#[test]
fn replica_import_does_not_resume_failover_if_vm_has_failed_back_to_primary_site() {
    let resumption = |standing, lineage| {
        let request = ImportRequest { placed: Some((record(true).vm, lineage)), ..request() };
        plan_for(&request, &FolderFacts { standing, ..folder(Some(record(true)), &[stored_run()]) })
            .unwrap()
            .0
            .resumption
    };
    let (continued, other) = (Some(Resumption::Images), Some(FailoverId(77)));
    assert_eq!([None, Some(RUN), other].map(|lineage| resumption(Standing::Local, lineage)), [continued, None, None]);
    assert_eq!(
        [None, Some(RUN), other].map(|lineage| resumption(Standing::Current, lineage)),
        [continued, None, continued]
    );
}

#[test]
fn imported_vm_resumes_from_recovery_point_if_its_disk_is_an_external_snapshot() {
    let resumption = |file: &str| {
        let (mut record, mut run) = (record(true), stored_run());
        let path = format!("/srv/{VM}/run-{RUN}/images/{file}");
        let launch = launch([(name("vda"), path)]);
        record.failover.as_mut().unwrap().vm = Some(VmSpec { launch, ..record.vm.clone() });
        run.images.push("vda.s1".to_owned());
        plan(&folder(Some(record), &[run])).0.resumption.unwrap()
    };
    assert_eq!(resumption("vda.qcow2"), Resumption::Images);
    assert!(matches!(resumption("vda.s1"), Resumption::Point(..)));
}

#[test]
fn oversized_imported_metadata_drops_oldest_vm_definitions_until_it_fits_a_raft_entry() {
    let mut record = record(false);
    let large = VmSpec { launch: libvirt_launch(&"x".repeat(2000)), ..record.vm.clone() };
    let kept = |sequence| KeptRecord { point: point(sequence), at: UnixMillis(1), vm: Some(large.clone()) };
    record.points.kept = (1..=24).map(kept).collect();
    assert!(codec::encode(&record).unwrap().len() > PROPOSAL_BYTES);
    let mut facts = folder(Some(record), &[]);
    facts.manifest.points = (1..=24).map(entry).collect();

    let (import, notes) = plan(&facts);
    let has_spec = Vec::from_iter(import.record.points.kept.iter().map(|kept| kept.vm.is_some()));
    assert!(has_spec.len() == 24 && has_spec.is_sorted() && has_spec[23], "{has_spec:?}");
    assert!(mentions(&notes, "too large"), "{notes:?}");
    let command = Command::Site(Box::new(SiteChange::Import(VM, ImportStep::Import(Box::new(import)))));
    assert!(codec::encode(&command).unwrap().len() <= PROPOSAL_BYTES);
}
