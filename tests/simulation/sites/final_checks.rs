//! The end of a history: all faults are repaired, and an operator follows Landfall's advice until each VM is protected.

use std::time::Duration;

use landfall_store::state::Phase;
use serde_json::Value;

use super::History;
use super::invariants::{points_in, read_point};
use super::world::{INTERVAL, MINUTE, SITES, cap};

/// The deadline for operations once all faults are repaired: the product's longest timeout plus a margin.
const SETTLING: Duration = MINUTE.saturating_mul(20);
/// How many times an operator checks `status` before giving up.
const STATUS_CHECKS: usize = 10;

impl History {
    pub(super) async fn end(&mut self) {
        self.record("all faults end");
        self.repair(1, true).await;
        self.world.nodes.iter().for_each(|node| node.clock.set_wall_offset(0));
        self.pass(3 * INTERVAL).await;
        self.wait_until(SETTLING, |history| {
            history.is_idle() && history.hypervisors().ledger.owed_a_start().is_empty()
        })
        .await;
        let not_restarted = self.hypervisors().ledger.owed_a_start().join(", ");
        assert!(not_restarted.is_empty(), "{not_restarted} is off, although no person has stopped it");
        self.check_places().await;
        // Try to start any remaining old copies, now that every host has had time to learn where the VMs run.
        for _ in 0..3 {
            self.start_any();
        }
        self.pass(INTERVAL).await;
        let mut followed = Vec::new();
        let mut was_at_rest = true;
        for _ in 0..STATUS_CHECKS {
            let since = self.now();
            if self.wait_until(3 * INTERVAL, |history| history.vms().all(|vm| history.is_protected(vm, since))).await {
                self.check_places().await;
                return self.check_no_write_lost();
            }
            self.follow_advice(since, &mut followed).await;
            let is_idle = self.wait_until(SETTLING, Self::is_idle).await;
            if !is_idle && !was_at_rest {
                break;
            }
            was_at_rest = is_idle;
        }
        panic!("the advice does not end at a protected VM");
    }

    /// Waits until `condition` holds. Returns false if `limit` expires first.
    pub(super) async fn wait_until(&mut self, limit: Duration, condition: impl Fn(&Self) -> bool) -> bool {
        let until = self.now() + limit;
        while !condition(self) && self.now() < until {
            self.pass(Duration::from_secs(2)).await;
        }
        condition(self)
    }

    /// Whether no site with a leader has a site operation or a VM transition in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.world.sites().filter_map(|site| self.world.state(site)).all(|state| {
            let is_moving = |vm| match state.vm(self.id(vm)).phase() {
                Phase::Leaving(departure) => departure.released().is_none(),
                Phase::FailedOver { state, .. } => state.is_over(),
                phase => phase == Phase::Returning,
            };
            state.runs.active().all(|(_, run)| run.options.keep) && !self.vms().any(is_moving)
        })
    }

    /// Whether a site sends the VM, no other one runs it without sending it, and its destination has all that it wrote
    /// before `since`.
    pub(super) fn is_protected(&self, vm: usize, since: Duration) -> bool {
        let id = self.id(vm);
        let is_sent_from = |site: usize| {
            let state = self.world.state(site)?;
            let to = state.vm(id).primary().filter(|_| state.vm(id).phase() == Phase::Sending)?.to.to_string();
            let to = self.world.sites().find(|other| cap(*other) == to)?;
            let has_all = |host: usize| {
                let folder = self.hypervisors().hosts[host].storage().join(id.to_string());
                let newest = points_in(&folder).pop().and_then(|point| read_point(&folder, &point).ok());
                newest.is_some_and(|disks| self.hypervisors().ledger.is_as_new_as(vm, &disks, since))
            };
            Some(
                self.world.state(to)?.vm(id).phase() == Phase::Receiving
                    && self.world.hosts_of(to).into_iter().any(has_all),
            )
        };
        let running = self.hypervisors().running(id);
        let mut sites = self.world.sites().filter(|site| is_sent_from(*site) == Some(true));
        sites.any(|site| running.is_empty() || matches!(running[..], [host] if self.world.nodes[host].site == site))
            || (running.len() > 1 && self.is_split_on_purpose(vm))
    }

    /// Whether an operator has disabled the replication of a VM in split brain, which leaves two independent VMs.
    fn is_split_on_purpose(&self, vm: usize) -> bool {
        self.disabled.contains(&vm)
    }

    /// Checks that `status` names the host of each running VM.
    async fn check_places(&mut self) {
        for (vm, site) in self.vms().flat_map(|vm| self.world.sites().map(move |site| (vm, site))).collect::<Vec<_>>() {
            let running = self.hypervisors().running(self.id(vm));
            for host in running.into_iter().filter(|host| self.world.nodes[*host].site == site) {
                let (name, node) = (self.name(vm), Value::from(self.world.nodes[host].name.clone()));
                let status = self.world.read(self.world.hosts_of(site)[0], "status").await;
                let row = status["vms"].as_array().into_iter().flatten().find(|row| row["name"] == name).cloned();
                let row = row.unwrap_or_default();
                let place = if row["phase"] == "failed_over" || row["phase"] == "reversing" {
                    "replica_host"
                } else {
                    "primary_host"
                };
                let findings = status["doctor"]["findings"].as_array().into_iter().flatten().map(Value::to_string);
                let is_named = findings
                    .into_iter()
                    .filter(|one| one.contains(" runs ") || one.contains(" is running "))
                    .any(|one| one.contains(&name) && one.contains(node.as_str().unwrap()));
                let is_told = row[place] == node || is_named || !self.hypervisors().hosts[host].runs(self.id(vm));
                assert!(is_told, "status at {} does not say that {name} runs on {node}: {row}", SITES[site]);
            }
        }
    }
}
