//! The monthly report of both sites, compared with what has happened to them.

use std::time::Duration;

use landfall_api::shapes::event::{GapCause, MonthReport};
use landfall_api::shapes::run::Goal;
use landfall_proto::id::MemberId;
use landfall_proto::seam::Clock;

use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};
use crate::sites::world::{INTERVAL, cap};
use crate::sites::{History, run_history};

const HOME: usize = 0;
const AWAY: usize = 1;
const TARGET_SECONDS: u64 = 90;
const CUT_SECONDS: u64 = 200;
/// How much longer than the cut its gap may be: a sender's handshake and back-off, and a cycle at each end.
const RECOVERY_SECONDS: u64 = 80;

impl History {
    /// Returns the report of the month in which the simulation's clocks start.
    async fn month_report(&self, host: usize) -> MonthReport {
        let line = format!("site report --month 2026-06 --rpo {TARGET_SECONDS}s -o json");
        let answer = self.world.call(host, &line).await;
        serde_json::from_str(&answer.stdout).unwrap_or_else(|error| panic!("{error}: {answer:?}"))
    }

    fn wall_seconds(&self) -> u64 {
        self.world.nodes[0].clock.wall().0 / 1000
    }

    fn host_at_away(&self, member: MemberId) -> usize {
        let name = self.world.state(AWAY).unwrap().cluster.members.get(&member).unwrap().node.clone();
        self.world.nodes.iter().position(|node| node.name == name.as_str()).unwrap()
    }

    fn host_of_db_replica(&self) -> usize {
        self.host_at_away(self.world.state(AWAY).unwrap().vm(self.id(DB)).replica().unwrap().host)
    }

    /// Changes Away's leader and moves the database's replica. Returns the replica's former host.
    async fn move_leader_and_replica(&mut self) -> usize {
        let leader = self.host_at_away(self.world.state(AWAY).unwrap().cluster.leadership.unwrap().member);
        self.expect(AWAY, &format!("broker move {}", self.world.nodes[self.other_host(leader)].name), 0).await;
        let former = self.host_of_db_replica();
        self.expect(AWAY, &format!("vm move db --to {} --wait", self.world.nodes[self.other_host(former)].name), 0)
            .await;
        self.pass(A_WHILE).await;
        assert_ne!(self.host_of_db_replica(), former);
        former
    }
}

/// Checks that each VM has missed the target only in the cut at `cut_at`, and that all of its time is known.
fn assert_only_the_cut_is_missed(report: &MonthReport, protected_by: u64, cut_at: u64) {
    assert!(report.vms.len() == 2 && report.missing.is_empty(), "{report:?}");
    let expected = CUT_SECONDS..=CUT_SECONDS + RECOVERY_SECONDS;
    for vm in &report.vms {
        let gap = vm.worst_gap.unwrap();
        assert!(gap.cause == GapCause::Unreachable && expected.contains(&gap.seconds), "{vm:?}");
        assert!((gap.from.0.0 / 1000).abs_diff(cut_at) <= 2 * INTERVAL.as_secs(), "{vm:?}");
        assert!(expected.contains(&(vm.missed_seconds + TARGET_SECONDS)) && vm.unknown_seconds == 0, "{vm:?}");
        let counted_from = report.until.0.0 / 1000 - vm.met_seconds - vm.missed_seconds;
        assert!((protected_by - 5 * INTERVAL.as_secs()..=protected_by).contains(&counted_from), "{vm:?}");
        assert!(vm.proven_at.is_none(), "a simulated guest proves no boot: {vm:?}");
    }
}

#[test]
fn both_sites_report_a_link_outage_across_a_change_of_leader_and_a_moved_replica() {
    run_scenario(1, |seed| async move {
        run_history(History::new(seed, &[ONE_HOST, UNSHARED], vec![[HOME, AWAY]]), async |history| {
            let protected_by = history.wall_seconds();
            for site in [HOME, AWAY] {
                // A new site takes the zone of the machine that runs this test.
                history.expect(site, "settings set time_zone=Europe/Berlin", 0).await;
            }
            history.run_command(history.world.hosts_of(AWAY)[0], "site drill", false).await;
            let cut_at = history.wall_seconds();
            history.cut_link(HOME, AWAY);
            history.pass(Duration::from_secs(CUT_SECONDS)).await;
            let home = history.world.hosts_of(HOME)[0];
            let open = history.month_report(home).await;
            assert!(open.vms[0].missed_seconds + TARGET_SECONDS + 3 >= CUT_SECONDS, "an open gap counts: {open:?}");
            history.world.cut_links.clear();
            history.world.rewire();
            history.pass(Duration::from_secs(RECOVERY_SECONDS)).await;
            let former = history.move_leader_and_replica().await;

            let asked = history.other_host(former);
            let (at_home, at_away) = (history.month_report(home).await, history.month_report(asked).await);
            for report in [&at_home, &at_away] {
                assert_only_the_cut_is_missed(report, protected_by, cut_at);
            }
            for (sent, stored) in at_home.vms.iter().zip(&at_away.vms) {
                assert!(sent.missed_seconds.abs_diff(stored.missed_seconds) <= 2, "{sent:?} and {stored:?}");
            }
            assert_eq!(Vec::from_iter(at_away.runs.iter().map(|run| run.goal)), [Goal::Drill]);
            let events = history.world.read(asked, "event list").await["events"].clone();
            let end = events.as_array().unwrap().iter().find(|event| event["kind"] == "run_ended").unwrap();
            assert_eq!(end["fields"]["tally"], at_away.runs[0].tally.as_str());

            let line = format!("site status last --peer {}", cap(HOME));
            assert_eq!(history.world.read(asked, &line).await["id"], at_away.runs[0].id);
            assert_eq!(history.world.call(asked, "site report --peer other.example.com").await.code, Some(4));

            history.expect(AWAY, "failover test db", 0).await;
            history.pass(INTERVAL).await;
            assert_eq!(history.month_report(asked).await.runs[1].title, "Test failover of db");
            history.expect(AWAY, "failover test db --stop", 0).await;

            // Only the former host has the records of the cut.
            history.world.kill_agent(former).await;
            let partial = history.month_report(asked).await;
            assert_eq!(partial.missing[0].node.as_str(), history.world.nodes[former].name);
            assert!(partial.vms[0].missed_seconds == 0 && partial.vms[0].unknown_seconds > CUT_SECONDS, "{partial:?}");
            history.world.start_agent(former).await;
        })
        .await
    });
}

#[test]
fn vm_that_was_enabled_and_disabled_shortly_before_a_crash_is_reported() {
    run_scenario(1, |seed| async move {
        let mut history = History::new(seed, &[ONE_HOST; 2], vec![[HOME, AWAY]]);
        history.world.minute = Duration::from_secs(60);
        run_history(history, async |history| {
            history.expect(HOME, "site protect --off", 0).await;
            history.pass(4 * A_WHILE).await;
            history.expect(HOME, "vm disable web", 0).await;
            history.pass(4 * A_WHILE).await;
            history.world.power_off(&[HOME]).await;
            history.world.power_on(HOME).await;
            history.pass(A_WHILE).await;
            let report = history.month_report(HOME).await;
            assert!(report.vms.iter().any(|vm| vm.name == "web"), "{report:?}");
        })
        .await
    });
}
