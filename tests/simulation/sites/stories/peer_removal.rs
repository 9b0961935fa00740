//! A hub removes one of two primary sites, each of which has a VM named `db`.

use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_store::State;
use tokio::time::sleep;

use super::{A_WHILE, DB, ONE_HOST, UNSHARED, run_scenario};
use crate::sites::invariants::{points_in, read_point};
use crate::sites::world::{SITES, SiteShape, cap};
use crate::sites::{History, VMS, run_history};

const HOME: usize = 0;
const HUB: usize = 1;
const SHOP: usize = 2;
/// How often a random history runs the command before its faults end.
const REMOVAL_ATTEMPTS: usize = 5;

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
        // The VM service has not reported these VMs yet.
        self.expect(SHOP, &format!("site protect --to {} --yes --wait", cap(HUB)), 0).await;
        let state = self.world.state(SHOP).unwrap();
        assert!(vms.iter().all(|vm| state.vm(*vm).primary().is_some()), "a new VM was missed");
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
                    sleep(Duration::from_millis(1)).await;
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
            for asked in [host, history.other_host(host)] {
                let doctor = history.world.read(asked, "doctor").await;
                assert!(doctor["findings"].to_string().contains("files_left"), "{doctor}");
            }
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

#[test]
fn doctor_at_a_removed_site_blames_neither_the_firewall_nor_the_mtu() {
    run_scenario(1, |seed| async move {
        run_history(sites(seed, ONE_HOST), async |history| {
            history.protect_shop().await;
            history.expect(HUB, &removal(&cap(SHOP), "--yes"), 0).await;
            // The shop's monitor has noticed the refusal only by the second time.
            for _ in 0..2 {
                let doctor = history.world.read(history.world.hosts_of(SHOP)[0], "doctor").await;
                let findings = doctor["findings"].to_string();
                assert!(findings.contains("unreachable_control"), "{doctor}");
                assert!(!findings.contains("small_mtu") && !findings.contains("firewalls and NAT"), "{doctor}");
                history.pass(2 * A_WHILE).await;
            }
        })
        .await
    });
}

/// What the removal of Home must not touch.
struct Bystanders {
    /// The shop's VMs, each with the number of a labelled point.
    shop: Vec<(VmId, u64)>,
    /// Home's VMs that have failed over to the hub. Only the end of the history cancels a failover.
    failed_over: Vec<VmId>,
}

impl History {
    /// Protects running VMs at the shop that have the names of Home's, and labels a point of each.
    async fn protect_namesakes(&mut self) -> Bystanders {
        let host = self.world.hosts_of(SHOP)[0];
        let vms = VMS.map(|name| self.hypervisors().create(host, name, &["vda"], true));
        for vm in vms {
            self.hypervisors().start(host, vm).unwrap();
        }
        self.pass(A_WHILE).await;
        self.expect(SHOP, &format!("site protect --to {} --yes --wait", cap(HUB)), 0).await;
        self.pass(A_WHILE).await;
        let mut shop = Vec::new();
        for vm in vms {
            let label = self.run_until_success(host, &format!("point create {vm}")).await;
            shop.push((vm, label["point"].as_u64().unwrap()));
        }
        self.pass(A_WHILE).await;
        Bystanders { shop, failed_over: Vec::new() }
    }

    /// Returns the numbers of the points of `vm` that can be read on `host`.
    fn readable_points(&self, host: usize, vm: VmId) -> Vec<u64> {
        let folder = self.hypervisors().hosts[host].storage().join(vm.to_string());
        let points = points_in(&folder).into_iter().filter(|point| read_point(&folder, point).is_ok());
        points.map(|point| point.sequence).collect()
    }

    /// Checks that the hub has a replica of `vm`, and that each of its in-sync hosts has points.
    fn check_replica_is_whole(&self, state: &State, vm: VmId) {
        let replica = state.vm(vm).replica().unwrap_or_else(|| panic!("the replica of {vm} is gone"));
        for member in &replica.in_sync {
            let name = state.cluster.members.get(member).unwrap().node.as_str();
            let host = self.world.nodes.iter().position(|node| node.name == name).unwrap();
            assert!(!self.readable_points(host, vm).is_empty(), "{name} has lost the points of {vm}");
        }
    }

    fn check_bystanders(&self, bystanders: &mut Bystanders) {
        for (vm, label) in &bystanders.shop {
            let has_label = |host: usize| self.readable_points(host, *vm).contains(label);
            assert!(self.hub_hosts_with(*vm).into_iter().any(has_label), "point {label} of {vm} is gone");
        }
        let Some(state) = self.world.state(HUB) else { return };
        assert!(state.peers.keys().any(|site| site.as_str() == cap(SHOP)), "the shop is unpaired");
        bystanders.shop.iter().for_each(|(vm, _)| self.check_replica_is_whole(&state, *vm));
        for vm in &bystanders.failed_over {
            assert!(state.vm(*vm).is_failed_over(), "the failover of {vm} has ended");
            self.check_replica_is_whole(&state, *vm);
        }
        // A failover whose VM has not started may still be withdrawn.
        let runs_at_hub = |vm: &usize| self.runs_at(*vm, HUB) > 0 && !bystanders.failed_over.contains(&self.id(*vm));
        let started = Vec::from_iter(self.vms().filter(runs_at_hub).map(|vm| self.id(vm)));
        bystanders.failed_over.extend(started);
    }

    /// Cuts the power of one of the hub's hosts or of all, cuts a link, or restarts an agent.
    async fn disturb_hub(&mut self) {
        let Some(host) = self.random.one_of(self.world.agents_of(HUB)) else { return };
        let name = self.world.nodes[host].name.clone();
        match self.random.below(6) {
            0 | 1 => self.lose_host(host).await,
            2 => self.lose(HUB).await,
            3 => {
                self.record(&format!("{name} is cut off"));
                self.world.nodes[host].is_cut_off = true;
                self.world.rewire();
            }
            4 => self.cut_link(self.random.one_of([HOME, SHOP]).unwrap(), HUB),
            _ => {
                self.record(&format!("the agent of {name} is killed, and starts again"));
                self.world.kill_agent(host).await;
                self.world.start_agent(host).await;
            }
        }
    }

    /// Asks a random host of the hub to remove Home. With `rival`, that command starts at about the same time.
    /// Otherwise a fault or a second removal does.
    async fn try_removing_home(&mut self, rival: Option<&str>) {
        let hosts = [(); 2].map(|()| self.random.one_of(self.world.agents_of(HUB)));
        let [Some(host), Some(other)] = hosts else { return };
        let line = removal(&cap(HOME), "--yes");
        // The commits of a removal take milliseconds, and its deletions may wait for seconds.
        let [head_start, delay] = [rival.map_or(1, |_| 1500), self.random.one_of([20, 100, 500, 3000]).unwrap()]
            .map(|bound| Duration::from_millis(self.random.below(bound) as u64));
        self.record(&format!("{}$ landfall {line}", self.world.nodes[host].name));
        let call = self.world.call(host, &line);
        let first = async {
            sleep(head_start).await;
            call.await
        };
        let second = async {
            sleep(delay).await;
            match rival {
                Some(rival) => drop(Box::pin(self.run_command(other, rival, false)).await),
                None if self.random.one_in(4) => drop(self.world.call(other, &line).await),
                None => Box::pin(self.disturb_hub()).await,
            }
        };
        let (answer, ()) = tokio::join!(Box::pin(first), Box::pin(second));
        self.record(&format!("  the removal exits with {:?} {}", answer.code, answer.error()));
    }

    /// Ends all faults and failovers, repeats the removal once, and checks that only Home is gone.
    async fn finish_removing_home(&mut self, bystanders: &mut Bystanders) {
        for host in self.world.hosts_of(HUB) {
            self.repair_host(host).await;
        }
        self.repair(1, false).await;
        self.pass(4 * A_WHILE).await;
        self.check_bystanders(bystanders);
        let (host, line) = (self.world.hosts_of(HUB)[0], removal(&cap(HOME), "--yes"));
        for vm in std::mem::take(&mut bystanders.failed_over) {
            assert_eq!(self.world.call(host, &line).await.failure()["code"], "failed_over");
            assert!(self.hypervisors().running(vm).iter().any(|host| self.world.nodes[*host].site == HUB));
            self.expect(HUB, &format!("failover cancel {vm} --yes --wait"), 0).await;
        }
        self.pass(A_WHILE).await;
        // The hub no longer knows the site if an earlier command has finished its work.
        let answer = self.world.call(host, &line).await;
        assert!(answer.code == Some(0) || answer.failure()["code"] == "not_found", "{answer:?}");

        let state = self.world.state(HUB).unwrap();
        for vm in self.vms().map(|vm| self.id(vm)) {
            let is_defined = |host: usize| self.hypervisors().hosts[host].domains.contains_key(&vm);
            assert!(state.vm(vm).replica().is_none() && self.hub_hosts_with(vm).is_empty(), "{vm} is left");
            assert!(!self.world.hosts_of(HUB).into_iter().any(is_defined), "{vm} is still defined");
        }
        for list in ["peer list", "authorization list"] {
            let entries = self.world.read(host, list).await.to_string();
            assert!(entries.contains(&cap(SHOP)) && !entries.contains(&cap(HOME)), "{entries}");
        }
        self.check_bystanders(bystanders);
        for (vm, _) in &bystanders.shop {
            let newest = |history: &Self| {
                history.hub_hosts_with(*vm).into_iter().flat_map(|host| history.readable_points(host, *vm)).max()
            };
            let before = newest(self);
            assert!(self.wait_until(4 * A_WHILE, |history| newest(history) > before).await, "{vm} gets no points");
        }
    }
}

/// The hub tries to remove Home again and again. With an odd seed, Home is lost, and somebody fails its VMs over.
async fn history_of_a_removal(seed: u64) -> String {
    run_history(sites(seed, UNSHARED), async |history| {
        let mut bystanders = history.protect_namesakes().await;
        let has_failovers = seed % 2 == 1;
        if has_failovers {
            history.lose(HOME).await;
            history.pass(A_WHILE).await;
        }
        // A removal that wins the first race leaves nothing to fail over, so some histories begin with a failover.
        if seed % 4 == 1 {
            let failover = format!("failover unplanned {} --yes --timeout 30s", history.id(DB));
            history.expect(HUB, &failover, 0).await;
            history.check_bystanders(&mut bystanders);
        }
        for attempt in 0..REMOVAL_ATTEMPTS {
            let vm = history.id(history.random.one_of(history.vms()).unwrap());
            let failover = format!("failover unplanned {vm} --yes --timeout 30s");
            let is_raced = has_failovers && (attempt == 0 || history.random.one_in(3));
            if !is_raced && history.random.one_in(2) {
                history.disturb_hub().await;
            }
            Box::pin(history.try_removing_home(is_raced.then_some(failover.as_str()))).await;
            history.check_bystanders(&mut bystanders);
            // Unlike Home, the hub returns after it has lost all its hosts.
            for host in history.world.hosts_of(HUB) {
                if !history.random.one_in(3) {
                    history.repair_host(host).await;
                }
            }
            history.repair(3, false).await;
            history.pass(Duration::from_secs(history.random.below(20) as u64)).await;
            history.check_bystanders(&mut bystanders);
        }
        Box::pin(history.finish_removing_home(&mut bystanders)).await;
    })
    .await
}

#[test]
fn removal_under_faults_deletes_neither_another_site_nor_a_failed_over_vm() {
    run_scenario(2, history_of_a_removal);
}

#[test]
fn removal_under_faults_deletes_neither_another_site_nor_a_failed_over_vm_in_further_histories() {
    run_scenario(24, |seed| history_of_a_removal(seed + 2));
}
