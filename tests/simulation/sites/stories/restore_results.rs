//! What the replica site knows of a restore, and what it does with that knowledge.

use landfall_proto::model::RunStep;

use super::super::failbacks::Moment;
use super::super::world::{INTERVAL, MINUTE, cap};
use super::super::{History, run_history};
use super::{A_WHILE, DB, ONE_HOST, run_scenario};

const HOME: usize = 0;
const AWAY: usize = 1;

fn two_hosts(seed: u64) -> History {
    History::new(seed, &[ONE_HOST, ONE_HOST], vec![[HOME, AWAY]])
}

impl History {
    /// Creates a point of the database, lets its guest write more, and returns the point's number.
    async fn point_before_more_writes(&mut self) -> u64 {
        let target = self.world.read(0, "point create db").await["point"].as_u64().unwrap();
        self.pass(3 * INTERVAL).await;
        self.quiesce_guests().await;
        target
    }

    /// Restores the database, waits until that has ended, and returns the status.
    async fn restore_without_undo(&mut self, target: u64) -> String {
        self.expect(HOME, &format!("vm restore db --point {target} --no-undo --yes --no-wait"), 0).await;
        self.until(Moment::Step { site: HOME, step: RunStep::Stopped }).await;
        self.give_up_unreplicated_writes();
        assert!(self.wait_until(5 * MINUTE, Self::is_idle).await, "the restore does not end");
        self.expect(HOME, "site status last", 0).await
    }

    /// Restores the database while the replica site is paused, so that it cannot list the target again.
    async fn restore_without_relisting(&mut self, target: u64) {
        self.expect(AWAY, "vm pause db", 0).await;
        let said = self.restore_without_undo(target).await;
        assert!(said.contains("were not replicated") && !said.contains("protected by"), "{said}");
        self.lose(HOME).await;
        self.pass(A_WHILE).await;
    }
}

#[test]
fn failover_after_an_unreplicated_restore_starts_from_the_restored_recovery_point() {
    run_scenario(1, |seed| async move {
        run_history(two_hosts(seed), async |history| {
            let target = history.point_before_more_writes().await;
            history.restore_without_relisting(target).await;
            for line in ["failover unplanned db", "failover unplanned db --force", "failover test db"] {
                let plan = history.world.read(1, &format!("{line} --dry-run")).await;
                assert_eq!(plan["point"], target, "{line}: {plan}");
            }
            let said = history.expect(AWAY, &format!("site failover {} --dry-run", cap(HOME)), 0).await;
            assert!(said.contains(&format!("restored the VM to recovery point {target}")), "{said}");
            history.expect(AWAY, &format!("site failover {} --yes", cap(HOME)), 0).await;
            let away = history.world.state(AWAY).unwrap();
            assert_eq!(away.vm(history.id(DB)).failover().unwrap().point.sequence, target);
            assert!(!away.vm(history.id(DB)).is_recovered(), "the failover suspects a site that has only been lost");
        })
        .await
    });
}

#[test]
fn failover_uses_a_newer_recovery_point_and_warns_if_the_restored_one_lacks_a_disk() {
    run_scenario(1, |seed| async move {
        run_history(two_hosts(seed), async |history| {
            let target = history.point_before_more_writes().await;
            let id = history.id(DB);
            history.hypervisors().attach(0, id, "vdc");
            history.pass(A_WHILE).await;
            history.restore_without_relisting(target).await;
            let plan = history.world.read(1, "failover unplanned db --dry-run").await;
            assert!(plan["point"].as_u64().unwrap() > target, "{plan}");
            let warnings = plan["warnings"].to_string();
            assert!(
                warnings.contains("has not replicated") && warnings.contains(&format!("--point {target}")),
                "{plan}"
            );
        })
        .await
    });
}

#[test]
fn paused_vm_reports_the_recovery_point_to_which_it_was_restored() {
    run_scenario(1, |seed| async move {
        run_history(two_hosts(seed), async |history| {
            let target = history.point_before_more_writes().await;
            history.expect(HOME, "vm pause db", 0).await;
            history.restore_without_undo(target).await;
            let shown = history.world.read(HOME, "vm show db").await;
            assert!(shown["recoverable_rpo_seconds"].is_u64(), "{shown}");
            history.expect(HOME, "vm resume db", 0).await;
        })
        .await
    });
}

#[test]
fn changes_discarded_by_restore_need_no_space_at_replica_site() {
    run_scenario(1, |seed| async move {
        run_history(two_hosts(seed), async |history| {
            let target = history.point_before_more_writes().await;
            history.expect(AWAY, "settings set failover_reserve=1000", 0).await;
            history.hypervisors().hosts[0].are_guests_idle = false;
            history.pass(A_WHILE).await;
            history.expect(HOME, "vm stop db", 0).await;
            let shown = history.expect(HOME, "vm show db", 0).await;
            assert!(shown.contains("too full"), "{shown}");
            let said = history.restore_without_undo(target).await;
            assert!(said.contains("and protected by"), "{said}");
        })
        .await
    });
}
