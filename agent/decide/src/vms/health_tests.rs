//! Tests each rule of replication health.

use std::collections::BTreeSet;

use landfall_proto::id::{Epoch, MemberId, Root, SenderEpoch};
use landfall_proto::message::control::{Consistency, PointState, Statistics};
use landfall_proto::model::{Frequency, VmSpec};
use proptest::prelude::*;

use super::*;

const NOW: UnixMillis = UnixMillis(10_000_000_000);

/// The node that receives the VM.
const RECEIVER: &str = "r1 (10.0.0.11:7444)";

fn vm() -> VmSpec {
    VmSpec {
        id: VmId(uuid::Uuid::from_u128(7)),
        name: "vm".parse().unwrap(),
        disks: vec![],
        adapters: vec![],
        launch: Default::default(),
    }
}

fn point(age_s: u64, state: PointState) -> Point {
    Point {
        sequence: 3,
        taken_at: UnixMillis(NOW.0 - age_s * 1000),
        consistency: Consistency::Crash,
        bytes: 1,
        root: Root([0; 32]),
        copies: vec![],
        state,
        stays: true,
        verified_at: None,
        is_uncompared: Default::default(),
    }
}

fn primary() -> Primary {
    Primary {
        vm: vm(),
        to: "r.contoso.com".parse().unwrap(),
        frequency: Frequency::HalfMinute,
        recovery_points: 0,
        sender: Some(MemberId::from_number(1)),
        sender_epoch: SenderEpoch::from_number(3),
        rivals: BTreeSet::new(),
        stopped: None,
        created_at: UnixMillis(0),
        paused: None,
        resync: None,
        starts_at: None,
        limit: None,
        excluded: Vec::new(),
        formats: Default::default(),
    }
}

fn sender(age_s: u64) -> SenderFigures {
    SenderFigures {
        activity: "waiting".to_owned(),
        acknowledged: Some(point(age_s, PointState::Listed)),
        ..SenderFigures::default()
    }
}

fn of_primary(primary: &Primary, sender: Option<&SenderFigures>, now: UnixMillis) -> Verdict {
    primary_health(primary, sender, Some(RECEIVER), |member| format!("p{}", member.number()), now)
}

fn replica_reports(figures: ReplicaFigures, possible: usize) -> ReplicaReports {
    ReplicaReports { replica: Some(figures), copies: Vec::new(), possible, forwarder: None }
}

fn figures_with(points: Vec<Point>) -> ReplicaFigures {
    ReplicaFigures {
        branches: Vec::new(),
        epoch: Epoch::from_number(4),
        points,
        received: Default::default(),
        fault: None,
        damage: None,
    }
}

#[test]
fn health_is_normal_with_fresh_recovery_point_warning_if_late_and_critical_on_fault() {
    assert_eq!(of_primary(&primary(), Some(&sender(20)), NOW).health, Health::Normal);
    assert_eq!(of_primary(&primary(), Some(&sender(200)), NOW).health, Health::Warning);
    assert_eq!(of_primary(&primary(), None, NOW).health, Health::Critical);
    let rivals = Primary { rivals: BTreeSet::from([MemberId::from_number(2)]), ..primary() };
    let verdict = of_primary(&rivals, Some(&sender(1)), NOW);
    assert_eq!((verdict.state, verdict.health), (ReplicationState::Error, Health::Critical));
    let told = "the VM is on more than one host (p1 and p2), so replication is suspended";
    assert_eq!(verdict.reasons(), [told]);
}

fn codes(verdict: &Verdict) -> Vec<(&str, Health)> {
    verdict.details.iter().map(|detail| (detail.code.as_str(), Health::from(detail.level))).collect()
}

#[test]
fn primary_health_lists_each_problem_code_in_severity_order() {
    let of = |sender: SenderFigures| of_primary(&primary(), Some(&sender), NOW);
    assert_eq!(codes(&of(sender(20))), []);
    let fault = |code: &str| Some(Refusal::new(Class::Unreachable, code, "why"));
    let missed = Statistics { cycles: 6, missed: 4, latency_ms: 6 * 40_000, ..Statistics::default() };
    let all = of(SenderFigures {
        fault: fault("connection_lost"),
        statistics: missed,
        clock_skew_ms: Some(-60_000),
        ..sender(200)
    });
    assert_eq!((all.state, all.health), (ReplicationState::Error, Health::Critical));
    let warning = |code| (code, Health::Warning);
    let expected = ["point_late", "cycles_missed", "latency_high", "clock_skew"].map(warning);
    assert_eq!(codes(&all), [&[("cannot_send", Health::Critical)], &expected[..]].concat());
    assert!(all.reasons()[4].contains("1m behind"), "{all:?}");
    assert!(all.details.iter().all(|detail| !detail.command.is_empty()));

    let returning = of(SenderFigures { fault: fault("returning"), ..sender(1) });
    assert_eq!(codes(&returning), [warning("returning")]);
    let there = of(SenderFigures { fault: fault(Code::PausedAtReplica.word()), ..sender(1) });
    assert_eq!(
        (there.state, codes(&there)[0]),
        (ReplicationState::Suspended, (Code::PausedAtReplica.word(), Health::Critical))
    );
    let required = of(SenderFigures { fault: fault(Code::ResyncRequired.word()), ..sender(1) });
    assert_eq!(required.state, ReplicationState::WaitingToResynchronize);
    assert_eq!(required.health, Health::Critical);
    assert!(required.details[0].command.starts_with("landfall vm resync "), "{required:?}");
}

#[test]
fn health_report_for_a_failed_replication_transfer_includes_a_remedy() {
    let of = |fault| of_primary(&primary(), Some(&SenderFigures { fault: Some(fault), ..sender(1) }), NOW);
    let mended = |verdict: &Verdict| verdict.details[0].remedy.clone();
    let blocked = of(Refusal::new(Class::Unreachable, "connection_lost", "no answer").remedy("look again later"));
    let remedy = mended(&blocked);
    assert!(remedy.contains("allow UDP") && remedy.contains(RECEIVER) && !remedy.contains("later"), "{remedy}");
    let shrunk = of(Refusal::new(Class::Refused, "disk_shrunk", "vda has shrunk").remedy("make it as large again"));
    assert_eq!(mended(&shrunk), "make it as large again");
    assert!(shrunk.details[0].command.starts_with("landfall vm show "), "where the remedy stands: {shrunk:?}");
    let silent = of(Refusal::new(Class::Failed, "odd", "something"));
    assert_eq!(
        (mended(&silent), silent.details[0].command.as_str()),
        (String::new(), "landfall event tail --no-follow")
    );
}

#[test]
fn vm_paused_for_seconds_to_capture_disk_changes_gets_a_health_warning() {
    let slow = SenderFigures { frozen_micros: 2_340_000, freeze: Some("stopped".to_owned()), ..sender(1) };
    let verdict = of_primary(&primary(), Some(&slow), NOW);
    assert_eq!(codes(&verdict), [("stood_still", Health::Warning)]);
    assert!(verdict.reasons()[0].contains("2.3s") && verdict.details[0].known_remedy().is_some(), "{verdict:?}");
}

#[test]
fn unreplicated_vm_warns_if_broken_but_not_if_image_is_locked() {
    let of = |code: &str| {
        unreplicated_health(vm().id, Some(&Refusal::new(Class::Usage, code, "vm.toml:1: no").remedy("correct it")))
    };
    for code in BROKEN_VM_CODES {
        let verdict = of(code);
        assert_eq!((verdict.health, codes(&verdict)), (Health::NotApplicable, vec![(code, Health::Warning)]));
        assert_eq!(verdict.details[0].known_remedy(), Some("correct it"));
    }
    assert_eq!(codes(&of("image_locked")), [("image_locked", Health::NotApplicable)]);
    assert_eq!(codes(&unreplicated_health(vm().id, None)), []);
}

#[test]
fn grown_disk_is_a_warning_and_shrunk_disk_is_critical() {
    let sized = |disk| {
        let fault = crate::send::disk_size::check_matches_replica(&"vda".parse().unwrap(), 4096, disk).err();
        of_primary(&primary(), Some(&SenderFigures { fault, ..sender(1) }), NOW)
    };
    let (grown, shrunk) = (sized(8192), sized(512));
    assert_eq!(
        (grown.state, codes(&grown)),
        (ReplicationState::Replicating, vec![(Code::DiskGrowing.word(), Health::Warning)])
    );
    assert!(grown.reasons()[0].contains("automatically"), "{grown:?}");
    assert_eq!((shrunk.state, codes(&shrunk)), (ReplicationState::Error, vec![("cannot_send", Health::Critical)]));
    assert_eq!(sized(4096).health, Health::Normal);
}

#[test]
fn paused_or_incomplete_initial_replication_is_a_warning() {
    let paused = Primary { paused: Some(NOW), ..primary() };
    let verdict = of_primary(&paused, Some(&sender(1)), NOW);
    assert_eq!((verdict.state, codes(&verdict)), (ReplicationState::Suspended, vec![("paused", Health::Warning)]));
    let scheduled = Primary { starts_at: Some(UnixMillis(NOW.0 + 1)), ..primary() };
    let figures = SenderFigures { activity: "scheduled".to_owned(), ..SenderFigures::default() };
    let verdict = of_primary(&scheduled, Some(&figures), NOW);
    assert_eq!(verdict.state, ReplicationState::ReadyForInitialReplication);
    assert_eq!(codes(&verdict), [("initial_copy_scheduled", Health::Warning)]);
    let begun = SenderFigures { activity: "sending".to_owned(), ..SenderFigures::default() };
    let verdict = of_primary(&primary(), Some(&begun), NOW);
    assert_eq!(verdict.state, ReplicationState::InitialReplication);
    assert_eq!(codes(&verdict), [("initial_copy_incomplete", Health::Warning)]);
    let verdict = of_primary(&paused, Some(&begun), NOW);
    assert_eq!(codes(&verdict), [("paused", Health::Warning), ("initial_copy_incomplete", Health::Warning)]);
    assert!(format!("{:?}", verdict.details[1]).contains("to resume replication"), "waiting is no use: {verdict:?}");
    let fault = Some(Refusal::new(Class::Refused, Code::PausedAtReplica.word(), "it is paused"));
    let verdict = of_primary(&primary(), Some(&SenderFigures { fault, ..begun }), NOW);
    assert!(verdict.details[1].message.starts_with("replication is paused"), "{verdict:?}");
}

#[test]
fn replica_health_is_critical_if_paused_and_warning_if_the_primary_clock_is_ahead() {
    let paused = Replica { paused: Some(NOW), seeding: None, ..replica() };
    let host = |taken_at| figures_with(vec![Point { taken_at: UnixMillis(taken_at), ..point(0, PointState::Listed) }]);
    let verdict = replica_health(&paused, &replica_reports(host(NOW.0), 1), NOW);
    assert_eq!(verdict.state, ReplicationState::Suspended);
    assert_eq!(codes(&verdict), [(Code::PausedAtReplica.word(), Health::Critical)]);
    let verdict = replica_health(&Replica { paused: None, ..paused }, &replica_reports(host(NOW.0 + 30_000), 1), NOW);
    assert_eq!(
        (verdict.state, codes(&verdict)),
        (ReplicationState::Replicating, vec![("clock_skew", Health::Warning)])
    );
}

fn replica() -> Replica {
    Replica {
        vm: vm(),
        epoch: Epoch::from_number(4),
        seeding: Some(MemberId::from_number(2)),
        ..crate::replica_host::copies::sample()
    }
}

#[test]
fn missing_second_replica_copy_warns_only_if_the_site_has_enough_hosts() {
    let one = Replica { seeding: None, ..replica() };
    let host = figures_with(vec![point(5, PointState::Listed)]);
    assert_eq!(codes(&replica_health(&one, &replica_reports(host.clone(), 1), NOW)), []);
    let missing = replica_health(&one, &replica_reports(host.clone(), 2), NOW);
    assert_eq!(codes(&missing), [("copies_missing", Health::Warning)]);
    assert!(missing.reasons()[0].contains("1 of 2"), "{missing:?}");
    let two = Replica { in_sync: [1, 2].map(MemberId::from_number).into(), ..one.clone() };
    assert_eq!(codes(&replica_health(&two, &replica_reports(host.clone(), 2), NOW)), []);
    let new = Replica { acknowledged: false, ..one };
    assert_eq!(
        codes(&replica_health(&new, &replica_reports(host.clone(), 2), NOW)),
        [],
        "before the first point there is nothing to copy"
    );
}

#[test]
fn forwarded_point_is_late_only_after_the_allowances_of_both_hops() {
    let is_late = |age_seconds: u64, forwarder: Option<&str>| {
        let host = figures_with(vec![point(age_seconds, PointState::Listed)]);
        let reports =
            ReplicaReports { forwarder: forwarder.map(|site| site.parse().unwrap()), ..replica_reports(host, 1) };
        let replica = Replica { frequency: Frequency::HalfMinute, ..replica() };
        replica_health(&replica, &reports, NOW).details.iter().any(|detail| detail.code == "point_late")
    };
    assert!(is_late(151, None));
    assert!(!is_late(1650, Some("near.test")) && is_late(1651, Some("near.test")));
}

#[test]
fn recovery_point_on_unreachable_host_does_not_count_toward_replica_health() {
    let host = figures_with(vec![point(5, PointState::Unreachable)]);
    let verdict = replica_health(&replica(), &replica_reports(host.clone(), 1), NOW);
    assert_eq!((verdict.state, verdict.health), (ReplicationState::Seeding, Health::Warning));
    assert!(verdict.reasons().iter().any(|reason| reason.contains("initial replication")), "{verdict:?}");
}

#[test]
fn damage_and_faults_of_second_copy_appear_in_replica_health() {
    let figures = figures_with(vec![point(5, PointState::Listed)]);
    let damage = Some("point 2 is damaged: disk vda, bytes 0 to 65536".to_owned());
    let other = ReplicaFigures { damage, fault: Some("the disk is full".to_owned()), ..figures.clone() };
    let two = Replica { seeding: None, in_sync: [1, 2].map(MemberId::from_number).into(), ..replica() };
    let told = ReplicaReports {
        replica: Some(figures),
        copies: vec![("r2".parse().unwrap(), other)],
        possible: 2,
        forwarder: None,
    };
    let verdict = replica_health(&two, &told, NOW);
    assert_eq!(codes(&verdict), [("copy_damaged", Health::Critical), ("copy_fault", Health::Warning)]);
    assert!(verdict.reasons()[0].contains("the copy on r2: point 2 is damaged: disk vda"), "{verdict:?}");
    assert_eq!(verdict.details[0].command, format!("landfall point verify {}", two.vm.id));
}

proptest! {
    #[test]
    fn another_fault_never_makes_a_replica_healthier(
        age in 0u64..4_000,
        possible in 0usize..4,
        before in any::<[bool; 3]>(),
        more in any::<[bool; 3]>(),
    ) {
        let of = |[paused, faulty, damaged]: [bool; 3]| {
            let paused = paused.then_some(UnixMillis(NOW.0 - 1000));
            let replica = Replica { seeding: None, paused, ..replica() };
            let word = |wrong: bool| wrong.then(|| "why".to_owned());
            let points = vec![point(age, PointState::Listed)];
            let figures = ReplicaFigures { fault: word(faulty), damage: word(damaged), ..figures_with(points) };
            replica_health(&replica, &replica_reports(figures, possible), NOW)
        };
        let worse = [0, 1, 2].map(|at| before[at] || more[at]);
        let (before, after) = (of(before), of(worse));
        prop_assert!(after.health >= before.health && after.details.len() >= before.details.len());
        prop_assert_eq!(after.health, after.details.first().map_or(Health::Normal, |first| Health::from(first.level)));
    }
}

#[test]
fn late_recovery_point_warning_names_its_cause_instead_of_suggesting_the_doctor_command() {
    let late = |primary: &Primary, sender: SenderFigures| {
        let details = of_primary(primary, Some(&sender), NOW).details;
        let detail = details.into_iter().find(|detail| detail.code == "point_late").unwrap();
        format!("{}; {}", detail.message, detail.remedy)
    };
    let paused = late(&Primary { paused: Some(NOW), ..primary() }, sender(961 * 3600));
    assert!(paused.contains("40d01h old, because replication is paused; run `landfall vm resume"), "{paused}");
    let fault = Some(Refusal::new(Class::Failed, "disk_full", "the disk is full"));
    let failing = late(&primary(), SenderFigures { fault, ..sender(200) });
    assert!(failing.contains("3m20s old") && failing.contains("the disk is full"), "{failing}");
    let unexplained = late(&primary(), sender(200));
    assert!(unexplained.contains("`landfall event tail"), "{unexplained}");
    assert!([paused, failing, unexplained].iter().all(|text| !text.contains("doctor")));
}
