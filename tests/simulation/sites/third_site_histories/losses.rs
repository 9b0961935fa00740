//! Each non-empty subset of the three sites is lost in each phase, by power or by link cuts. The remaining sites act as
//! the manual's table of lost sites says, and then the lost ones return.
//!
//! The test's name gives the phase, and the seed gives the loss: see [`SUBSETS`].

use super::{CATCH_UP, FAR, HOME, NEAR, paired_sites, writes_lacking};
use crate::sites::stories::{A_WHILE, run_scenario};
use crate::sites::world::{INTERVAL, SITES, cap};
use crate::sites::{History, run_history};

/// The seeds 0 to 6 switch these sites off, and the seeds 7 to 13 cut them off.
const SUBSETS: [&[usize]; 7] =
    [&[HOME], &[NEAR], &[FAR], &[HOME, NEAR], &[HOME, FAR], &[NEAR, FAR], &[HOME, NEAR, FAR]];
const CASES: u64 = 2 * SUBSETS.len() as u64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Steady,
    /// Far has no complete point yet.
    InitialReplication,
    FailedOver,
    Moved,
    FailingBack,
}

impl History {
    /// Returns the site at which the VMs run in `stage`.
    async fn enter_stage(&mut self, stage: Stage) -> usize {
        if stage == Stage::InitialReplication {
            self.narrow_second_hop(200);
            self.begin_forwarding().await;
            let is_active = |history: &Self| {
                let far = history.world.state(FAR);
                far.is_some_and(|far| history.vms.iter().all(|id| far.vm(*id).forwarding_site().is_some()))
            };
            assert!(self.wait_until(CATCH_UP, is_active).await, "the chain does not become active");
            return HOME;
        }
        self.begin_forwarding().await;
        self.expect_catch_up(HOME, FAR).await;
        let failover = format!("site failover {} --yes", cap(HOME));
        match stage {
            Stage::Steady | Stage::InitialReplication => return HOME,
            Stage::Moved => _ = self.expect(HOME, &failover, 0).await,
            Stage::FailedOver | Stage::FailingBack => {
                self.hypervisors().hosts[HOME].domains.values_mut().for_each(|vm| vm.definition.autostart = false);
                self.after_an_outage().await;
            }
        }
        self.expect_catch_up(NEAR, FAR).await;
        if stage == Stage::FailingBack {
            // The failback writes Home's disks, and then waits for the guests.
            self.hypervisors().hosts[NEAR].holds_shutdowns = true;
            self.expect(NEAR, "site failback --yes --no-wait", 0).await;
        }
        NEAR
    }

    /// Sites that are cut off together still reach each other, unless all are.
    fn cut_off_sites(&mut self, lost: &[usize]) {
        for [one, other] in self.world.pairs.clone() {
            if lost.contains(&one) != lost.contains(&other) || lost.len() == self.world.sites().len() {
                self.cut_link(one, other);
            }
        }
    }

    /// Keeps the VMs running and replicated as far as the sites that are not `lost` allow. Returns the site at which
    /// they had to fail over, if any.
    async fn act_on_loss(&mut self, stage: Stage, production: usize, lost: &[usize]) -> Option<usize> {
        let remains = |site: usize| !lost.contains(&site);
        let site = [production, NEAR, FAR].into_iter().find(|site| remains(*site))?;
        if site != production {
            let line = format!("site failover {} --yes", cap(HOME));
            if site == FAR && stage == Stage::InitialReplication {
                let answer = self.run_command(FAR, &line, false).await;
                let has_started = self.vms().any(|vm| self.runs_at(vm, FAR) > 0);
                assert!(answer.code != Some(0) && !has_started, "Far fails over without a point: {answer:?}");
                return None;
            }
            self.expect(site, &line, 0).await;
        } else if site == HOME && remains(NEAR) {
            self.expect_punctual_first_hop().await;
        } else if site == HOME && remains(FAR) {
            self.expect(HOME, &format!("site protect --to {} --move --yes", cap(FAR)), 0).await;
        }
        if site != FAR && remains(FAR) {
            self.expect_catch_up(site, FAR).await;
        }
        (site != production).then_some(site)
    }
}

async fn loss(stage: Stage, seed: u64) -> String {
    let (lost, is_cut) = (SUBSETS[seed as usize % SUBSETS.len()], seed % CASES >= CASES / 2);
    // With one host each, a site's number is also its host's.
    let history = paired_sites(seed, [1; 3]);
    let history = if stage == Stage::InitialReplication { history.with_busy_guests(16) } else { history };
    let names: Vec<_> = lost.iter().map(|site| SITES[*site]).collect();
    history.record(&format!("{stage:?}: {names:?} will be {}", if is_cut { "cut off" } else { "switched off" }));
    run_history(history, async |history| {
        let production = history.enter_stage(stage).await;
        // A failover loses at most one interval per hop, plus the lag.
        let old_enough = history.contents_running_at(production);
        history.pass(3 * INTERVAL).await;
        let instances = |history: &History| Vec::from_iter(history.vms().map(|vm| history.instance_at(vm, production)));
        let before = instances(history);
        let has_point = |vm| history.replica_folder_at(vm, FAR).is_some_and(|(_, points)| !points.is_empty());
        assert_eq!(history.vms().any(has_point), stage != Stage::InitialReplication, "the phase was not reached");

        if is_cut {
            history.cut_off_sites(lost);
        } else {
            history.record("the power fails");
            history.world.power_off(lost).await;
        }
        history.world.net.widen_all();
        history.pass(A_WHILE).await;
        if let Some(site) = history.act_on_loss(stage, production, lost).await {
            for (old, new) in old_enough.iter().zip(history.contents_running_at(site)) {
                let dropped = writes_lacking(old, &new);
                assert!(dropped.is_empty(), "the failover loses {dropped:?}, written three intervals before the loss");
            }
        }
        history.pass(INTERVAL).await;
        if is_cut || !lost.contains(&production) {
            assert_eq!(instances(history), before, "the loss has stopped a VM that had power");
        }
        history.hypervisors().hosts[NEAR].holds_shutdowns = false;
        history.return_to_both_hops().await;
    })
    .await
}

/// Far takes over from a marked replica, Near is replaced, and a failback loses its source.
#[test]
fn vms_return_to_both_hops_after_typical_losses() {
    run_scenario(3, |seed| {
        let (stage, case) = [(Stage::FailedOver, 10), (Stage::Steady, 1), (Stage::FailingBack, 1)][seed as usize % 3];
        loss(stage, case)
    });
}

#[test]
fn every_loss_in_steady_operation_ends_with_both_hops_current() {
    run_scenario(CASES, |seed| loss(Stage::Steady, seed));
}

#[test]
fn every_loss_during_initial_replication_ends_with_both_hops_current() {
    run_scenario(CASES, |seed| loss(Stage::InitialReplication, seed));
}

#[test]
fn every_loss_while_failed_over_ends_with_both_hops_current() {
    run_scenario(CASES, |seed| loss(Stage::FailedOver, seed));
}

#[test]
fn every_loss_after_a_move_ends_with_both_hops_current() {
    run_scenario(CASES, |seed| loss(Stage::Moved, seed));
}

#[test]
fn every_loss_during_a_failback_ends_with_both_hops_current() {
    run_scenario(CASES, |seed| loss(Stage::FailingBack, seed));
}
