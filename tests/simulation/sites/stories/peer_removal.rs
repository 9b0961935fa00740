//! A hub removes one of two primary sites, each of which has a VM named `db`.

use std::time::Duration;

use landfall_proto::id::VmId;

use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};
use crate::sites::invariants::points_in;
use crate::sites::world::{SITES, SiteShape, cap};
use crate::sites::{History, run_history};

const HOME: usize = 0;
const HUB: usize = 1;
const SHOP: usize = 2;

fn sites(seed: u64, hub: SiteShape) -> History {
    History::new(seed, &[ONE_HOST, hub, ONE_HOST], vec![[HOME, HUB], [SHOP, HUB]])
}

fn removal(site: &str, options: &str) -> String {
    format!("peer remove {site} --delete-replicas {options}").trim_end().to_owned()
}

impl History {
    async fn protect_shop(&mut self) -> [VmId; 2] {
        let host = self.world.hosts_of(SHOP)[0];
        let vms = ["db", "payroll"].map(|name| self.hypervisors().create(host, name, &["vda"], false));
        self.pass(A_WHILE).await;
        self.expect(SHOP, &format!("site protect --to {} --yes --wait", cap(HUB)), 0).await;
        self.pass(A_WHILE).await;
        vms
    }

    /// The hub's hosts that have a folder of `vm`.
    fn hub_hosts_with(&self, vm: VmId) -> Vec<usize> {
        let has_folder = |host: &usize| self.hypervisors().hosts[*host].storage().join(vm.to_string()).exists();
        self.world.hosts_of(HUB).into_iter().filter(has_folder).collect()
    }

    /// Checks that nothing is left of the shop, and that Home's VMs are as they were.
    async fn check_only_shop_is_gone(&mut self, shop_vms: [VmId; 2]) {
        let state = self.world.state(HUB).unwrap();
        for vm in shop_vms {
            assert!(state.vm(vm).replica().is_none() && self.hub_hosts_with(vm).is_empty(), "{vm} is left");
        }
        for host in self.hub_hosts_with(self.id(DB)) {
            let folder = self.hypervisors().hosts[host].storage().join(self.id(DB).to_string());
            assert!(!points_in(&folder).is_empty());
        }
        let entries = self.world.read(self.world.agents_of(HUB)[0], "authorization list").await.to_string();
        assert!(entries.contains(&cap(HOME)) && !entries.contains(&cap(SHOP)), "{entries}");
        let since = self.now();
        assert!(self.wait_until(4 * A_WHILE, |history| history.vms().all(|vm| history.is_protected(vm, since))).await);
    }
}

#[test]
fn removal_needs_the_name_and_deletes_nothing_of_a_site_whose_vm_is_failed_over() {
    run_scenario(1, |seed| async move {
        run_history(sites(seed, ONE_HOST), async |history| {
            let shop_vms = history.protect_shop().await;
            let shop = SITES[SHOP];
            for options in ["", "--name Home"] {
                let refused = history.expect(HUB, &removal(shop, options), 3).await;
                assert!(refused.contains("not_confirmed"), "{refused}");
            }
            history.expect(SHOP, "point create payroll", 0).await;
            let plan = history.expect(HUB, &removal(shop, "--dry-run"), 0).await;
            assert!(plan.contains("payroll: point") && !plan.contains("web"), "{plan}");
            assert!(shop_vms.iter().all(|vm| !history.hub_hosts_with(*vm).is_empty()));

            history.expect(HUB, &removal(shop, &format!("--name {shop}")), 0).await;
            history.check_only_shop_is_gone(shop_vms).await;

            history.lose_home().await;
            let refused = history.expect(HUB, &removal(SITES[HOME], "--yes"), 3).await;
            assert!(refused.contains("failed_over"), "{refused}");
            assert_eq!(history.world.state(HUB).unwrap().peers.keys().count(), 1);
        })
        .await
    });
}

#[test]
fn interrupted_removal_names_the_host_that_is_down_and_is_finished_by_repeating_it() {
    run_scenario(1, |seed| async move {
        run_history(sites(seed, UNSHARED), async |history| {
            let shop_vms = history.protect_shop().await;
            let line = removal(&cap(SHOP), "--yes");

            // The host that runs the command dies as soon as the site is unpaired.
            let host = history.hub_hosts_with(shop_vms[0])[0];
            let call = history.world.call(host, &line);
            let crash = async {
                while history.world.state(HUB).is_none_or(|state| state.peers.keys().count() > 1) {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                history.world.power_off(&[host]).await;
            };
            let (answer, ()) = tokio::join!(Box::pin(call), Box::pin(crash));
            assert_eq!(answer.code, None, "{answer:?}");
            history.pass(A_WHILE).await;

            let partial = history.expect(HUB, &line, 1).await;
            assert!(partial.contains(&format!("the storage of {}", history.world.nodes[host].name)), "{partial}");
            assert_eq!(history.hub_hosts_with(shop_vms[0]), [host]);

            history.repair(1, true).await;
            history.pass(A_WHILE).await;
            history.expect(HUB, &line, 0).await;
            history.check_only_shop_is_gone(shop_vms).await;
        })
        .await
    });
}

#[test]
fn unpaired_site_leaves_one_finding_and_a_replica_can_be_deleted_right_after_it_is_disabled() {
    run_scenario(1, |seed| async move {
        run_history(sites(seed, ONE_HOST), async |history| {
            let shop_vms = history.protect_shop().await;
            history.expect(HUB, &format!("peer remove {}", cap(SHOP)), 0).await;
            let doctor = history.world.read(history.world.hosts_of(HUB)[0], "doctor").await;
            let causes = doctor["summary"].as_array().unwrap().iter().map(|cause| cause["code"].as_str().unwrap());
            let causes = Vec::from_iter(causes.filter(|code| ["replicas_unpaired", "peer_removed"].contains(code)));
            assert_eq!(causes, ["replicas_unpaired"], "{doctor}");

            history.expect(HUB, "vm disable payroll", 0).await;
            history.expect(HUB, "storage remove payroll", 0).await;
            history.expect(HUB, &removal(&cap(SHOP), "--yes"), 0).await;
            history.check_only_shop_is_gone(shop_vms).await;
        })
        .await
    });
}
