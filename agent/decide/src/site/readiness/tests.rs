//! Follows the takeover verdict through `doctor`'s findings to the alerts.

use std::time::Duration;

use landfall_api::shapes::run::RunResult;
use landfall_api::shapes::samples;
use landfall_api::shapes::site::{SiteStatus, UnprotectedVm};
use landfall_api::shapes::third_site::{HopRole, ReplicaSiteStatus, VmHops};
use landfall_api::shapes::vm::{VmProtection, VmSummary};
use landfall_proto::id::UnixMillis;

use super::*;
use crate::assessment::{Assessment, assess};
use crate::operations::doctor::{ClusterFact, HostFacts};
use crate::operations::notice::AlertTracker;
use crate::vms::two_sites_tests::{Sites, VM, name};

const DAY_MINUTES: u64 = 24 * 60;

/// What one of two sites knows about the VM `web`.
struct Site {
    state: State,
    status: SiteStatus,
    vm: VmStatus,
    unlisted_hops: Vec<VmHops>,
    low_space: Vec<Problem>,
    notes: Vec<Note>,
    obstacles: PeerObstacles,
    now: UnixMillis,
}

type Change = fn(&mut Site);

impl Site {
    /// Returns the healthy replica site if `receives`, and otherwise the healthy primary site, after `change`.
    fn new(receives: bool, change: impl FnOnce(&mut Self)) -> Self {
        let (cap, phase) = if receives { ("home.test", Phase::Receiving) } else { ("away.test", Phase::Sending) };
        let mut status = SiteStatus { protection: None, ..samples::site_status() };
        status.peers[0].cap = name(cap);
        status.peers[0].unprotected.clear();
        let vm = VmStatus {
            uuid: VM,
            name: "web".to_owned(),
            health_details: Vec::new(),
            connection_point: Some(name(cap)),
            phase: Some(phase),
            ..samples::vm_status()
        };
        let mut site = Self {
            state: Sites::new().states[usize::from(receives)].clone(),
            status,
            vm,
            unlisted_hops: Vec::new(),
            low_space: Vec::new(),
            notes: Vec::new(),
            obstacles: PeerObstacles::new(),
            now: samples::at().0,
        };
        change(&mut site);
        site
    }

    fn assess(&self) -> Assessment {
        let facts = SiteFacts {
            site: self.status.clone(),
            vms: vec![VmSummary::new(self.vm.clone(), VmProtection::Protected)],
            selftests: Vec::new(),
            unlisted_hops: self.unlisted_hops.clone(),
            notes: self.notes.iter().map(|note| (name("n1"), note.clone())).collect(),
            low_space: self.low_space.clone(),
            peer_obstacles: self.obstacles.clone(),
            refusing: BTreeMap::new(),
            unknown: Vec::new(),
            now: self.now,
            day_ms: DAY_MS,
        };
        let cluster = ClusterFact { cap: String::new(), has_leader: true, quorate: true, voters: 1, live_voters: 1 };
        assess(&self.state, &facts, &HostFacts { cluster, ..HostFacts::default() })
    }

    fn verdict(&self) -> Readiness {
        self.assess().site.readiness.remove(0)
    }

    fn causes(&self) -> Vec<Problem> {
        self.assess().causes
    }

    /// Returns the codes of each alert that an hour in this state causes.
    fn alerts_in_an_hour(&self) -> Vec<Vec<String>> {
        let causes = self.causes();
        alerts(60, |_| causes.as_slice())
    }

    fn add_detail(&mut self, code: &str, level: Level) {
        self.vm.health_details.push(Problem::new(level, code, "", "", ""));
    }

    fn add_unprotected_vm(&mut self) {
        if self.vm.phase == Some(Phase::Sending) {
            let uuid = samples::vm();
            self.status.unprotected.push(UnprotectedVm {
                uuid,
                name: "new".to_owned(),
                bytes: 0,
                is_exempt: false,
                fault: None,
            });
        } else {
            self.status.peers[0].unprotected.push("new".to_owned());
        }
    }

    fn start_initial_replication(&mut self) {
        self.vm.recoverable_rpo_seconds = None;
        self.vm.state = ReplicationState::InitialReplication;
        self.add_detail(codes::INITIAL_COPY_INCOMPLETE, Level::Warning);
    }

    fn use_reserve(&mut self) {
        self.low_space.push(Problem::warning(codes::RESERVE_USED, "n1:default", "", ""));
    }

    fn remove_network(&mut self) {
        let code = codes::ADAPTER_UNCONNECTED.to_owned();
        self.notes.push(Note { vm: VM, code, message: String::new(), remedy: String::new() });
    }

    fn fail_drill(&mut self) {
        let mut drill = samples::run_status();
        drill.state = RunState::Failed;
        drill.vms[0].uuid = VM;
        drill.vms[0].result = RunResult::Failed;
        self.status.peers[0].drill = Some(drill);
    }
}

/// Returns the codes of each alert, with the default `notify_after` and a check every minute.
fn alerts<'a>(minutes: u64, causes_at: impl Fn(u64) -> &'a [Problem]) -> Vec<Vec<String>> {
    let mut tracker = AlertTracker::default();
    let mut sent = Vec::new();
    for minute in 0..minutes {
        let causes = causes_at(minute);
        let now = UnixMillis(100 * DAY_MS + minute * 60_000);
        if let Some(update) = tracker.check(causes, causes, Duration::from_secs(300), now) {
            sent.push(update.open.into_iter().map(|finding| finding.code).collect());
        }
        let committed = tracker.notified.clone();
        tracker.record_delivery(true, &committed);
    }
    sent
}

#[test]
fn every_reason_a_site_is_not_ready_for_failover_raises_one_alert_at_each_site() {
    // The reason, the code that alerts at the replica site, and the change that causes both.
    let reasons: [(&str, &str, Change); 9] = [
        (codes::VM_UNPROTECTED, codes::VM_UNPROTECTED, Site::add_unprotected_vm),
        (codes::NO_POINT, codes::NO_POINT, |site| site.vm.recoverable_rpo_seconds = None),
        (codes::POINT_LATE, codes::POINT_LATE, |site| site.add_detail(codes::POINT_LATE, Level::Warning)),
        (codes::PRIMARY_REFUSES, codes::PRIMARY_REFUSES, |site| {
            site.add_detail(codes::PRIMARY_REFUSES, Level::Warning)
        }),
        (codes::VM_CRITICAL, codes::POINT_DAMAGED, |site| site.add_detail(codes::POINT_DAMAGED, Level::Critical)),
        (codes::SITE_TOO_SMALL, codes::SITE_TOO_SMALL, |site| {
            site.status.peers[0].without_memory.push("web".to_owned())
        }),
        (codes::ROOM_SHORT, codes::ROOM_SHORT, Site::use_reserve),
        (codes::MISSING_HERE, codes::MISSING_HERE, Site::remove_network),
        (codes::DRILL_FAILED, codes::DRILL_FAILED, Site::fail_drill),
    ];
    for (reason, alert, change) in reasons {
        let replica = Site::new(true, change);
        let primary = Site::new(false, |site| match SHARED_CODES.contains(&reason) {
            true => drop(site.obstacles.insert(name("away.test"), Some(shared_obstacles(replica.verdict())))),
            false => change(site),
        });
        for (site, code) in [(&replica, alert), (&primary, reason)] {
            let verdict = site.verdict();
            assert_eq!((verdict.verdict, verdict.reasons[0].code.as_str()), (Verdict::NotReady, reason));
            assert_eq!(site.alerts_in_an_hour(), [[code]], "{reason} in phase {:?}", site.vm.phase);
        }
    }
}

#[test]
fn missing_bridge_is_one_cause_that_names_the_bridge() {
    let site = Site::new(true, |site| {
        site.remove_network();
        (site.notes[0].message, site.notes[0].remedy) = ("there is no br7".to_owned(), "create br7".to_owned());
    });
    let causes = site.causes();
    let [cause] = &causes[..] else { panic!("{causes:?}") };
    assert_eq!([&cause.code, &cause.about, &cause.remedy], [codes::MISSING_HERE, "web", "create br7"]);
    assert!(cause.message.ends_with("there is no br7"), "{cause:?}");
}

#[test]
fn an_unprotected_vm_under_a_protection_rule_is_reported_once() {
    let site = Site::new(false, |site| {
        site.status.protection = Some(samples::site_rule());
        site.add_unprotected_vm();
    });
    assert_eq!(site.alerts_in_an_hour(), [[codes::VM_UNPROTECTED]]);
}

#[test]
fn site_is_not_failover_ready_during_initial_replication_or_failback_but_sends_no_alert() {
    let returning = |site: &mut Site| {
        site.vm.phase = Some(Phase::Returning);
        site.remove_network();
    };
    for site in [Site::new(true, Site::start_initial_replication), Site::new(true, returning)] {
        assert_eq!(site.verdict().verdict, Verdict::NotReady);
        assert!(site.alerts_in_an_hour().is_empty(), "{:?}", site.causes());
    }
}

#[test]
fn failover_drill_older_than_90_days_makes_readiness_unproven_without_an_alert() {
    let after = |days: u64| Site::new(true, |site| site.now.0 += days * DAY_MS);
    assert_eq!([90, 91].map(|days| after(days).verdict().verdict), [Verdict::Ready, Verdict::Unproven]);
    assert_eq!(after(91).verdict().reasons[0].message, "no drill in the last 90 days has booted web");
    assert!(after(91).causes().is_empty());
}

#[test]
fn a_healthy_month_with_link_breaks_reboots_and_new_vms_sends_no_alert() {
    for receives in [true, false] {
        let healthy = Site::new(receives, |_| {}).causes();
        let link_break = Site::new(receives, |site| {
            site.status.peers[0].silent_since = Some(samples::at());
            site.obstacles.insert(name("away.test"), None);
            site.add_detail(codes::POINT_LATE, Level::Warning);
        })
        .causes();
        let reboot = Site::new(receives, |site| {
            site.vm.recoverable_rpo_seconds = None;
            site.add_detail(if receives { codes::HOLDER_SILENT } else { codes::SENDER_SILENT }, Level::Critical);
        })
        .causes();
        let new_vm = Site::new(receives, |site| {
            site.status.protection = (!receives).then(samples::site_rule);
            site.add_unprotected_vm();
        })
        .causes();
        let first_copy = Site::new(receives, Site::start_initial_replication).causes();
        assert!(
            healthy.is_empty() && [&link_break, &reboot, &new_vm, &first_copy].iter().all(|found| !found.is_empty())
        );
        let sent = alerts(30 * DAY_MINUTES, |minute| match (minute / DAY_MINUTES % 7, minute % DAY_MINUTES) {
            (_, 120..124) => link_break.as_slice(),
            (6, 240..244) => reboot.as_slice(),
            // `site protect` waits ten minutes, and the replica site learns of the change a minute later.
            (1 | 3, 600..612) => new_vm.as_slice(),
            (1 | 3, 612..1000) => first_copy.as_slice(),
            _ => healthy.as_slice(),
        });
        assert!(sent.is_empty(), "{sent:?}");
    }
}

#[test]
fn verdict_gives_the_command_that_trusts_a_site_whose_start_commands_are_refused() {
    let site = Site::new(true, |site| site.add_detail(codes::REPLICA_FAULT, Level::Critical));
    let verdict = site.verdict();
    assert_eq!(verdict.verdict, Verdict::NotReady);
    assert!(verdict.reasons[0].remedy.contains("`landfall authorization add home.test --trusted`"), "{verdict:?}");
    assert_eq!(site.alerts_in_an_hour(), [[codes::REPLICA_FAULT]]);
}

#[test]
fn lost_firmware_state_and_untried_parts_make_both_sites_verdicts_unproven() {
    for (cause, reasons) in [
        (codes::UEFI_VARIABLES_LEFT_OUT, &[codes::FIRMWARE_STATE_LOST][..]),
        (codes::TPM_LEFT_OUT, &[codes::FIRMWARE_STATE_LOST, codes::RECOVERY_KEY_NEEDED]),
        (codes::RECOVERY_KEY_NEEDED, &[codes::RECOVERY_KEY_NEEDED]),
        (codes::PARTS_UNTRIED, &[codes::PARTS_UNTRIED]),
    ] {
        let note = Note { vm: VM, code: cause.to_owned(), message: String::new(), remedy: String::new() };
        let away = Site::new(true, |site| site.notes.push(note)).verdict();
        let shared = Some(shared_obstacles(away.clone()));
        let home = Site::new(false, |site| drop(site.obstacles.insert(name("away.test"), shared))).verdict();
        for verdict in [away, home] {
            let found: Vec<&str> = verdict.reasons.iter().map(|reason| reason.code.as_str()).collect();
            assert!(verdict.verdict == Verdict::Unproven && found.starts_with(reasons), "{verdict:?}");
        }
    }
}

#[test]
fn vm_problem_without_a_known_fix_does_not_advise_doctor_itself() {
    let site = Site::new(false, |site| {
        site.add_detail(codes::CANNOT_SEND, Level::Critical);
        site.vm.health_details[0].command = "landfall doctor".to_owned();
    });
    assert_eq!(site.causes()[0].remedy, "try first: landfall event tail --no-follow");
}

#[test]
fn unreachable_replica_site_is_the_only_cause_of_its_failed_and_late_cycles() {
    let site = Site::new(false, |site| {
        site.status.peers[0].silent_since = Some(samples::at());
        site.add_detail(codes::CANNOT_SEND, Level::Critical);
        site.add_detail(codes::POINT_LATE, Level::Warning);
    });
    let Assessment { problems, causes, .. } = site.assess();
    let explained: Vec<_> = problems.iter().map(|problem| (problem.code.as_str(), problem.cause.as_deref())).collect();
    assert_eq!(
        explained,
        [("cannot_send", Some("peer_silent")), ("peer_silent", None), ("point_late", Some("cannot_send"))]
    );
    assert_eq!(causes.len(), 1);
}

#[test]
fn split_brain_of_an_adopted_vm_is_reported_although_no_host_lists_the_vm() {
    let site = Site::new(true, |site| {
        let [near, far] = ["away.test", "third.test"].map(|cap| ReplicaSiteStatus::new(name(cap)));
        let mut hops = VmHops::new(samples::vm(), HopRole::Near, name("home.test"), near, far);
        hops.name = "adopted".to_owned();
        hops.problems.push(Problem::critical(codes::CLAIMED_ELSEWHERE, "third.test", "two versions", "choose"));
        site.unlisted_hops.push(hops);
    });
    assert_eq!(site.causes()[0].message, "two versions (1 VM: adopted)");
}

#[test]
fn long_resyncs_are_one_line_of_advice_and_no_problem() {
    let site = Site::new(false, |site| {
        for disk in ["vda", "vdb"] {
            let (message, remedy) = (format!("disk '{disk}' is large"), format!("convert {disk}"));
            site.notes.push(Note { vm: VM, code: codes::LONG_RAW_RESYNC.to_owned(), message, remedy });
        }
    });
    let Assessment { problems, mut advice, .. } = site.assess();
    assert!(problems.iter().all(|problem| problem.code != codes::LONG_RAW_RESYNC), "{problems:?}");
    advice.retain(|line| line.code == codes::LONG_RAW_RESYNC);
    assert!(matches!(&advice[..], [line] if line.message.starts_with("web: ")), "{advice:?}");
}
