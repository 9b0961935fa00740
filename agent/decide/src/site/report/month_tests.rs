//! Tests that the records of several hosts over a month give exactly the expected report.

use landfall_api::shapes::Utc;
use landfall_api::shapes::event::{GapCause, MissingHost, MonthQuery, MonthReport, ReportedRun, ReportedVm, RpoGap};
use landfall_api::shapes::samples;
use landfall_proto::id::{Root, UnixMillis, VmId};
use landfall_proto::level::Level;
use landfall_proto::message::control::{Consistency, Point, PointState};
use landfall_proto::model::{Command, Found};
use landfall_store::State;

use super::month::{Evidence, Scope};
use super::records::{Record, Recorder};
use crate::codes;
use crate::vms::two_sites_tests::{Sites, VM, commit, founded, name, pair};

// Times are seconds since 2026-12-01T00:00:00Z. Each point arrives 10 s after its capture.
const INTERVAL: i64 = 300;
const HOUR: i64 = 3600;
const DAY: i64 = 24 * HOUR;
const MONTH: u64 = 31 * 24 * 3600;
const NOW: i64 = 32 * DAY;

fn at(time: i64) -> u64 {
    (1_796_083_200 + time) as u64 * 1000
}

fn utc(time: i64) -> Utc {
    Utc(UnixMillis(at(time)))
}

fn hub() -> State {
    let mut state = founded("hub");
    pair(&mut state, &founded("acme"));
    pair(&mut state, &founded("bakery"));
    state
}

fn vm(number: u128, called: &str) -> Record {
    let (vm, peer, since) = (VmId(uuid::Uuid::from_u128(number)), name("acme.test"), at(-90 * DAY));
    let (name, bytes, spans) = (called.to_owned(), Some(5 << 30), Vec::new());
    Record {
        vm,
        name,
        peer,
        since,
        watched_at: since,
        ended_at: None,
        interval: 300_000,
        bytes,
        proven_at: None,
        spans,
    }
}

fn point(taken_at: i64) -> Point {
    Point {
        sequence: 2,
        taken_at: UnixMillis(at(taken_at)),
        consistency: Consistency::Crash,
        bytes: 0,
        root: Root([0; 32]),
        copies: Vec::new(),
        state: PointState::Listed,
        stays: true,
        verified_at: None,
        is_uncompared: Default::default(),
    }
}

/// Delivers the points that are captured from `first` to `last`, and closes the records each noon.
fn deliver(host: &mut Recorder, vm: &Record, first: i64, last: i64) {
    for taken_at in (first..=last).step_by(INTERVAL as usize) {
        if taken_at.rem_euclid(DAY) == 12 * HOUR {
            host.close_all(at(taken_at));
        }
        host.observe(vm.clone(), Some(&point(taken_at)), at(taken_at + 10));
    }
}

fn records_at(host: &Recorder, now: i64) -> Vec<Record> {
    [host.closed.clone(), host.open_records(at(now))].concat()
}

fn query(month: &str, peer: Option<&str>, rpo_seconds: Option<u64>) -> MonthQuery {
    MonthQuery { month: name(month), peer: peer.map(name), rpo_seconds }
}

fn december(evidence: Evidence, rpo_seconds: Option<u64>) -> MonthReport {
    let scope = Scope::new(&hub(), query("2026-12", Some("acme.test"), rpo_seconds), utc(NOW).0).unwrap();
    scope.report(&hub(), evidence).unwrap()
}

fn only_vm(records: Vec<Record>, rpo_seconds: u64) -> ReportedVm {
    let mut report = december(Evidence { records, ..Evidence::default() }, Some(rpo_seconds));
    assert_eq!(report.vms.len(), 1, "{:?}", report.vms);
    report.vms.remove(0)
}

fn times(vm: &ReportedVm) -> [u64; 3] {
    [vm.met_seconds, vm.missed_seconds, vm.unknown_seconds]
}

/// The first host of `db` loses the link for two hours on the 4th, and hands the replica over on the 11th.
fn first_host_of_db() -> Vec<Record> {
    let (mut host, db) = (Recorder::default(), vm(1, "db"));
    deliver(&mut host, &db, -DAY, 3 * DAY);
    host.review(db.clone(), None, GapCause::Unreachable, at(3 * DAY + 60));
    deliver(&mut host, &db, 3 * DAY + 2 * HOUR, 10 * DAY);
    host.stop_watching(db.vm, false);
    host.closed
}

/// The second host crashes on the 21st, 40 minutes after its last save, and is back at 03:00.
fn second_host_of_db() -> Vec<Record> {
    let (mut host, db) = (Recorder::default(), Record { proven_at: Some(at(6 * DAY)), ..vm(1, "db") });
    host.observe(db.clone(), Some(&point(10 * DAY)), at(10 * DAY + 60));
    deliver(&mut host, &db, 10 * DAY + INTERVAL, 20 * DAY);
    let saved = records_at(&host, 20 * DAY + 10);

    let (mut host, db) = (Recorder::default(), Record { bytes: Some(7 << 30), ..db });
    host.observe(db.clone(), Some(&point(20 * DAY + 2400)), at(20 * DAY + 3 * HOUR));
    deliver(&mut host, &db, 20 * DAY + 3 * HOUR + INTERVAL, 31 * DAY + 12 * HOUR);
    deliver(&mut host, &Record { bytes: Some(9 << 30), proven_at: Some(at(NOW)), ..db }, NOW, NOW);
    [saved, records_at(&host, NOW + 10)].concat()
}

/// `web` is enabled on the 6th, has its first point an hour later, pauses for an hour, and is disabled on the 26th.
fn host_of_web() -> Vec<Record> {
    let (mut host, web) = (Recorder::default(), Record { since: at(5 * DAY), ..vm(2, "<web>") });
    host.observe(web.clone(), None, at(5 * DAY + 1));
    host.observe(web.clone(), Some(&Point { sequence: 1, ..point(5 * DAY + HOUR) }), at(5 * DAY + HOUR + 10));
    deliver(&mut host, &web, 5 * DAY + HOUR + INTERVAL, 12 * DAY);
    host.review(web.clone(), None, GapCause::Paused, at(12 * DAY + 60));
    deliver(&mut host, &web, 12 * DAY + HOUR, 25 * DAY);
    host.release(&hub(), Found::FOUNDER, at(25 * DAY + 60));
    host.closed
}

/// The site of `record` is lost on the 29th, and the VM is still failed over.
fn host_of_failed_over(record: &Record) -> Vec<Record> {
    let mut host = Recorder::default();
    deliver(&mut host, record, -DAY, 28 * DAY);
    for cause in [GapCause::Unreachable, GapCause::FailedOver] {
        host.review(record.clone(), None, cause, at(28 * DAY + 60));
    }
    records_at(&host, NOW)
}

#[test]
fn month_with_gaps_a_moved_replica_and_a_crash_gives_exact_figures() {
    // The first host briefly takes the replica for its own again, because its state is old after a restart.
    let mut stale = Recorder::default();
    stale.observe(vm(1, "db"), Some(&point(10 * DAY)), at(15 * DAY));
    let records = [
        second_host_of_db(),
        first_host_of_db(),
        first_host_of_db(),
        records_at(&stale, 15 * DAY + 5),
        host_of_web(),
        host_of_failed_over(&vm(3, "mail")),
        host_of_failed_over(&Record { peer: name("bakery.test"), ..vm(4, "payroll") }),
    ];
    let run =
        |id, peer, time| ReportedRun { id, begun_at: utc(time), ..ReportedRun::new(samples::run_status(), name(peer)) };
    let (drill, failover) = (run(2, "acme.test", 6 * DAY), run(4, "acme.test", 28 * DAY + 60));
    let others = [run(1, "acme.test", -1), run(3, "bakery.test", 7 * DAY), run(5, "acme.test", 31 * DAY)];
    let runs = [&[failover.clone(), drill.clone(), drill.clone()][..], &others[..]].concat();
    let report = december(Evidence { records: records.concat(), runs, missing: Vec::new() }, None);
    println!("{}", report.html);

    let gap = |seconds: i64, from, cause| {
        Some(RpoGap { seconds: seconds as u64, from: utc(from), until: utc(from + seconds), cause })
    };
    let [web, db, mail] = &report.vms[..] else { panic!("{:?}", report.vms) };
    assert_eq!((report.rpo_seconds, report.from, report.until), (900, utc(0), utc(31 * DAY)));
    assert_eq!(times(db), [MONTH - 6310 - 7810 - 3290, 6310 + 7810, 3290]);
    assert_eq!(db.worst_gap, gap(8710, 20 * DAY + 2400, GapCause::HostDown));
    assert_eq!((db.met_percent, db.proven_at, db.stored_bytes), (99.34, Some(utc(6 * DAY)), Some(7 << 30)));
    assert_eq!(times(web), [20 * 86_400 - 3600 - 2710, 2710, 0]);
    assert_eq!((web.met_percent, web.worst_gap), (99.84, gap(3610, 12 * DAY, GapCause::Paused)));
    assert_eq!(times(mail), [28 * 86_400 + 900, 3 * 86_400 - 900, 0]);
    assert_eq!(mail.worst_gap, gap(3 * DAY, 28 * DAY, GapCause::FailedOver));
    assert_eq!(report.runs, [drill, failover]);

    let mut worst = [310; 31];
    for (day, seconds) in [(3, 7210), (12, 3610), (20, 8710), (28, 86_400), (29, 2 * 86_400), (30, 3 * 86_400)] {
        worst[day] = seconds;
    }
    assert_eq!(Vec::from_iter(report.days.iter().filter_map(|day| day.worst_seconds)), worst);
    assert_eq!(Vec::from_iter(report.days.iter().filter(|day| day.has_unknown).map(|day| day.from)), [utc(20 * DAY)]);

    for text in ["missed the RPO: 3 of 3", "&lt;web&gt;", "99.34", "2h26m from 2026-12-21 00:40: a host was down"] {
        assert!(report.html.contains(text), "{text}");
    }
    let json = serde_json::to_string(&report).unwrap();
    assert!(!json.contains("bakery") && !json.contains("payroll"));
}

#[test]
fn time_of_a_missing_host_is_unknown() {
    let missing = vec![MissingHost { node: name("r2"), reason: "it is down".to_owned() }];
    let report = december(Evidence { records: first_host_of_db(), runs: Vec::new(), missing }, None);
    assert_eq!(times(&report.vms[0]), [10 * 86_400 + 10 - 6310, 6310, 21 * 86_400 - 10]);
    assert!(report.html.contains("<td>r2. "), "{}", report.html);
}

#[test]
fn any_target_above_the_usual_cycle_is_exact_and_a_lower_one_is_unknown() {
    let records = || [first_host_of_db(), second_host_of_db()].concat();
    assert_eq!(times(&only_vm(records(), 310)), [MONTH - 6900 - 8400 - 2700, 6900 + 8400, 2700]);
    assert_eq!(times(&only_vm(records(), 7200))[1], 10 + 1510);
    // Only the two gaps, the handover and the last wait of each record are recorded finely enough.
    assert_eq!(times(&only_vm(records(), 60))[..2], [50 + 50 + 31 * 50, 7150 + 8650 + 31 * 240]);
}

#[test]
fn restart_without_a_crash_leaves_no_unknown_time() {
    let (mut before, mut after, db) = (Recorder::default(), Recorder::default(), vm(1, "db"));
    deliver(&mut before, &db, -DAY, DAY);
    after.observe(db.clone(), Some(&point(DAY)), at(DAY + HOUR));
    deliver(&mut after, &db, DAY + HOUR, NOW);
    let db = only_vm([records_at(&before, DAY + 20), records_at(&after, NOW + 10)].concat(), 900);
    assert_eq!(times(&db), [MONTH - 2710, 2710, 0]);
}

#[test]
fn day_with_more_gaps_than_a_record_holds_keeps_the_longest_and_overstates_nothing() {
    let (mut host, db) = (Recorder::default(), vm(1, "db"));
    deliver(&mut host, &db, -DAY, 13 * HOUR);
    // 40 gaps of 1,210 s, then one of 3,610 s.
    (1..=40).for_each(|gap| deliver(&mut host, &db, 13 * HOUR + gap * 1200, 13 * HOUR + gap * 1200));
    deliver(&mut host, &db, 14 * HOUR + 40 * 1200, NOW);
    assert!(host.closed.iter().all(|record| record.spans.len() <= 25));
    assert_eq!(times(&only_vm(records_at(&host, NOW + 10), 1800)), [MONTH - 1810, 1810, 0]);
    let [met, missed, unknown] = times(&only_vm(records_at(&host, NOW + 10), 900));
    let truly_missed = 40 * 310 + 2710;
    assert!(met <= MONTH - truly_missed && missed <= truly_missed && unknown > 0, "{met}, {missed}, {unknown}");
}

#[test]
fn point_from_a_clock_that_is_ahead_proves_nothing() {
    let (mut host, db) = (Recorder::default(), vm(1, "db"));
    deliver(&mut host, &db, -DAY, DAY);
    host.observe(db, Some(&point(2 * DAY)), at(DAY + 310));
    assert_eq!(times(&only_vm(records_at(&host, NOW), 900)), [86_400 + 310, 0, 30 * 86_400 - 310]);
}

#[test]
fn replicated_vm_without_records_is_unknown_at_both_sites_until_now() {
    for state in Sites::new().states {
        let scope = Scope::new(&state, query("2026-12", None, None), utc(DAY + 1).0).unwrap();
        let report = scope.report(&state, Evidence::default()).unwrap();
        let [web] = &report.vms[..] else { panic!("{:?}", report.vms) };
        assert_eq!((web.uuid, times(web), web.met_percent, web.worst_gap), (VM, [0, 0, 86_400], 0.0, None));
    }
}

#[test]
fn month_is_in_the_time_zone_of_the_site() {
    let mut state = hub();
    state.cluster.level = Level::OWN;
    let changes = [("time_zone".to_owned(), Some("Europe/Berlin".to_owned()))].into();
    commit(&mut state, Command::Set { changes, expect: None, by: "root".into() }).unwrap();
    let scope = Scope::new(&state, query("2026-10", Some("acme.test"), None), utc(NOW).0).unwrap();
    let report = scope.report(&state, Evidence::default()).unwrap();
    assert_eq!([report.from, report.until], ["2026-09-30T22:00:00Z", "2026-10-31T23:00:00Z"].map(name::<Utc>));
    assert!(report.html.contains("2026-10-01 00:00 to 2026-11-01 00:00 (Europe/Berlin)"), "{}", report.html);
}

#[test]
fn report_needs_one_known_site_and_a_month_that_has_begun() {
    let scope = |month, peer| Scope::new(&hub(), query(month, peer, None), utc(NOW).0);
    assert_eq!(scope("2026-12", None).unwrap_err().code, codes::AMBIGUOUS_PEER);
    assert_eq!(scope("2027-02", Some("acme.test")).unwrap_err().field.as_deref(), Some("month"));
    let unknown = scope("2026-12", Some("nobody.test")).unwrap().report(&hub(), Evidence::default());
    assert_eq!(unknown.unwrap_err().field.as_deref(), Some("peer"));
}
