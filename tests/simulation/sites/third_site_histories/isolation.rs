//! While Near is Home's destination, Far can neither delay nor stop the first hop, a failover or a running VM (R25).

use std::time::Duration;

use super::{FAR, HOME, NEAR, paired_sites};
use crate::sites::stories::{A_WHILE, run_scenario};
use crate::sites::world::{INTERVAL, cap};
use crate::sites::{History, run_history};

impl History {
    /// An operator at Far tries to make its version of a VM the only one. The VMs must be running at `production`.
    pub(super) async fn claim_vm_at_far(&mut self, production: usize) {
        let instances = |history: &Self| Vec::from_iter(history.vms().map(|vm| history.instance_at(vm, production)));
        let (before, name) = (instances(self), self.name(self.random.below(self.vms.len())));
        let lines = [
            format!("failover unplanned {name} --force --yes --wait"),
            format!("site resolve --keep {} {name} --yes", cap(FAR)),
            format!("site protect --to {} --yes", cap(NEAR)),
            format!("site failback {name} --yes"),
        ];
        for line in lines {
            self.run_command(self.world.agents_of(FAR)[0], &line, false).await;
            self.pause(&[0, 3, 8]).await;
        }
        self.pass(INTERVAL).await;
        assert_eq!(instances(self), before, "Far has stopped a VM at another site");
        if production == HOME {
            assert!(self.vms().all(|vm| self.peer(vm, HOME) == Some(NEAR)), "Far has redirected Home");
            self.expect_punctual_first_hop().await;
        }
    }
}

/// Far is switched off with seed 0, cut off from Near with seed 1, and slow with seed 2.
#[test]
fn dead_or_slow_far_delays_neither_near_nor_a_failover_in_further_histories() {
    run_scenario(3, |seed| async move {
        run_history(paired_sites(seed, [1; 3]).with_busy_guests(4), async |history| {
            history.begin_forwarding().await;
            history.expect_catch_up(HOME, FAR).await;
            match seed % 3 {
                0 => history.lose(FAR).await,
                1 => history.cut_link(NEAR, FAR),
                _ => {
                    history.narrow_second_hop(200);
                    history.world.nodes[FAR].disk.slow_down(Duration::from_millis(500));
                }
            }
            history.expect_punctual_first_hop().await;
            history.expect_punctual_first_hop().await;
            history.lose(HOME).await;
            history.pass(A_WHILE).await;
            for vm in history.vms() {
                let began = history.now();
                history.expect(NEAR, &format!("failover unplanned {} --yes --wait", history.name(vm)), 0).await;
                assert!(history.now() - began < INTERVAL, "the failover took {:?}", history.now() - began);
            }
            history.world.net.widen_all();
            history.world.nodes[FAR].disk.slow_down(Duration::from_millis(1));
            history.return_to_both_hops().await;
        })
        .await
    });
}

/// The VMs run at Home with an even seed, and are failed over to Near with an odd one.
#[test]
fn commands_at_far_stop_no_vm_elsewhere_in_further_histories() {
    run_scenario(2, |seed| async move {
        run_history(paired_sites(seed, [1; 3]), async |history| {
            history.begin_forwarding().await;
            history.expect_catch_up(HOME, FAR).await;
            let production = if seed.is_multiple_of(2) { HOME } else { NEAR };
            if production == NEAR {
                history.after_an_outage().await;
            }
            history.claim_vm_at_far(production).await;
            assert!(history.vms().any(|vm| history.runs_at(vm, FAR) > 0), "Far has not failed over");
            history.return_to_both_hops().await;
        })
        .await
    });
}
