//! Cleans up test failovers that are no longer in the committed state: first their VMs, then their images.
//!
//! Any replica folder may hold test images, so folders found to have none are cached and skipped for a while.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, FailoverId, Replica};
use landfall_proto::seam::Time;
use landfall_replica::folder::closing::End;
use landfall_replica::folder::instance::{has_test_files, tests_in};
use landfall_store::State;
use landfall_store::state::VmRecord;
use landfall_vm::service::VmRole;

use crate::failover::context::{CHECK_INTERVAL, SERVICE_DEADLINE, call_within};
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::instances::test_vm_id;
use crate::node::workers::blocking::blocking;
use crate::node::workers::changes::{Changed, Changes};

/// How long a folder is assumed to have no tests. Also delays finding a test on storage that was unavailable.
const CLEAN_CACHE_TTL: Duration = Duration::from_secs(60);

/// A cache of the replicas whose folders had no test files.
#[derive(Debug, Default)]
struct CleanFolders {
    since: Time,
    vms: BTreeSet<VmId>,
}

impl CleanFolders {
    /// Returns true if the folder of `vm` needs scanning. `has_test` means that test files may have appeared.
    fn needs_scan(&self, vm: VmId, has_test: bool) -> bool {
        has_test || !self.vms.contains(&vm)
    }

    /// Clears the cache if it has expired.
    fn clear_if_expired(&mut self, now: Time) {
        if now.since(self.since) >= CLEAN_CACHE_TTL {
            *self = Self { since: now, vms: BTreeSet::new() };
        }
    }

    /// Caches the `scanned` VMs as clean, except those with tests in `found`.
    fn record_scan(&mut self, scanned: Vec<VmId>, found: &BTreeMap<VmId, Vec<FailoverId>>) {
        self.vms.extend(scanned);
        self.vms.retain(|vm| !found.contains_key(vm));
    }
}

impl FailedOverVms {
    pub(in crate::failover) fn is_test_up(&self, vm: &VmRecord<'_>) -> bool {
        vm.test().is_some_and(|test| self.settled_runs.lock().contains(&(test.id, false)))
    }

    /// Cleans up finished test failovers in a loop, until the agent shuts down.
    pub(in crate::failover) async fn run_test_cleanup(&self) {
        let (mut changes, mut clean) = (Changes::subscribe(&self.node, CHECK_INTERVAL), CleanFolders::default());
        let mut last_found = BTreeMap::new();
        while let Some(changed) = changes.next().await {
            let state = self.node.state();
            if matches!(&changed, Changed::Committed(before) if state.runs_changed_since(before).is_empty()) {
                continue;
            }
            self.remove_stale_test_vms(&state);
            clean.clear_if_expired(self.node.outside.clock.now());
            let folders =
                self.replicas.locations.test_folders(&state, |vm| clean.needs_scan(vm, state.vm(vm).test().is_some()));
            if folders.is_empty() {
                continue;
            }
            let scanned: Vec<VmId> = folders.iter().map(|(vm, _)| *vm).collect();
            let earlier = std::mem::take(&mut last_found);
            let Ok(found) = blocking(move || Ok(find_tests(&folders, &earlier))).await else { continue };
            last_found.clone_from(&found);
            clean.record_scan(scanned, &found);
            // A test that has no images yet can create them and end before the next search.
            clean.vms.retain(|vm| state.vm(*vm).test().is_none());
            self.remove_stale_test_images(&state, found);
        }
    }

    /// Returns true if this host still has files of the test failover `id`.
    pub(crate) async fn has_test_files(&self, vm: VmId, id: FailoverId) -> Result<bool, Refusal> {
        let folders = self.replicas.locations.test_folders(&self.node.state(), |other| other == vm);
        blocking(move || Ok(folders.iter().any(|(_, folder)| has_test_files(folder, id)))).await
    }

    fn remove_stale_test_vms(&self, state: &State) {
        let wanted: BTreeSet<VmId> =
            state.failovers().filter_map(|vm| vm.test()).map(|test| test_vm_id(test.id)).collect();
        for report in self.node.vms.vms().as_deref().into_iter().flatten() {
            let vm = report.vm.id;
            if report.role == VmRole::Test && !wanted.contains(&vm) {
                self.tasks.spawn_upkeep(self, vm, |this| async move { this.remove_test_vm(vm).await });
            }
        }
    }

    fn remove_stale_test_images(&self, state: &State, found: BTreeMap<VmId, Vec<FailoverId>>) {
        for (vm, tests) in found {
            let wanted = state.vm(vm).test().map(|test| test.id);
            let leftover: Vec<FailoverId> = tests.into_iter().filter(|leftover| Some(*leftover) != wanted).collect();
            // Delete images only after their test VM is gone.
            let is_registered = |id: &FailoverId| self.node.vms.vm(test_vm_id(*id)).is_some();
            if leftover.is_empty() || self.node.vms.vms().is_none() || leftover.iter().any(is_registered) {
                continue;
            }
            self.tasks.spawn_upkeep(self, vm, |this| async move {
                this.close_test_instances(&this.replicas.find_replica(vm).await?, leftover).await
            });
        }
    }

    /// Catches up with the committed state, and returns true if no test failover uses the test VM `vm`.
    async fn has_test_ended(&self, vm: VmId) -> Result<bool, Refusal> {
        self.node.proposer.commit(Command::Probe).await?;
        Ok(!self.node.state().failovers().filter_map(|vm| vm.test()).any(|test| test_vm_id(test.id) == vm))
    }

    async fn remove_test_vm(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.has_test_ended(vm).await? {
            return Ok(());
        }
        let service = self.node.vms.service()?;
        self.stop_vm(service.as_ref(), vm).await?;
        call_within(SERVICE_DEADLINE, "unregister a VM", service.unregister(vm)).await
    }

    async fn close_test_instances(&self, replica: &Replica, leftover: Vec<FailoverId>) -> Result<(), Refusal> {
        // The last report can lack a test VM that has just been defined. Its images would then be kept as a branch.
        let listed = call_within(SERVICE_DEADLINE, "list its VMs", self.node.vms.service()?.list()).await?;
        for id in leftover {
            if listed.iter().all(|report| report.vm.id != test_vm_id(id)) && self.has_test_ended(test_vm_id(id)).await?
            {
                if let Some(why) = self.close_instance(replica, id, End::Test(self.node.retention_clock.now())).await? {
                    self.report_kept_branch(replica, id, &why);
                    continue;
                }
                let message = format!("the test failover of {} has ended and was cleaned up", replica.vm.name);
                let event = Happening::info("failover_test_ended", message).vm(replica.vm.id).node(&self.node.name);
                self.node.events.record(event);
            }
        }
        Ok(())
    }
}

/// Returns the tests that have files in the replica `folders`, by VM. A failed deletion leaves a folder whose name no
/// longer identifies its test, so the tests found `earlier` are checked too.
fn find_tests(
    folders: &[(VmId, PathBuf)],
    earlier: &BTreeMap<VmId, Vec<FailoverId>>,
) -> BTreeMap<VmId, Vec<FailoverId>> {
    let search = |(vm, folder): &(VmId, PathBuf)| {
        let mut tests = BTreeSet::from_iter(tests_in(folder));
        tests.extend(earlier.get(vm).into_iter().flatten().filter(|id| has_test_files(folder, **id)));
        (!tests.is_empty()).then(|| (*vm, Vec::from_iter(tests)))
    };
    folders.iter().filter_map(search).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_failover_folder_is_found_again_after_failed_deletion() {
        let replica = tempfile::tempdir().unwrap();
        let id = FailoverId(7);
        let folders = [(VmId(uuid::Uuid::from_u128(1)), replica.path().to_owned())];
        let [whole, partial] = [format!("test-{id}"), format!("run-{id}.begun")].map(|name| replica.path().join(name));
        std::fs::create_dir(&whole).unwrap();
        let found = find_tests(&folders, &BTreeMap::new());
        assert_eq!(found[&folders[0].0], [id]);
        std::fs::rename(&whole, &partial).unwrap();
        assert_eq!(find_tests(&folders, &found), found);
        std::fs::remove_dir(&partial).unwrap();
        assert!(find_tests(&folders, &found).is_empty());
    }

    #[test]
    fn folder_without_test_failover_is_rescanned_after_a_minute_or_when_a_test_starts() {
        let at = |seconds| Time(Duration::from_secs(seconds));
        let [one, other, new] = [1, 2, 3].map(|number| VmId(uuid::Uuid::from_u128(number)));
        let mut clean = CleanFolders::default();
        clean.clear_if_expired(at(100));
        clean.record_scan(vec![one, other], &BTreeMap::from([(other, vec![FailoverId(7)])]));
        clean.clear_if_expired(at(159));
        assert!(!clean.needs_scan(one, false) && clean.needs_scan(one, true));
        assert!(clean.needs_scan(other, false) && clean.needs_scan(new, false));
        clean.record_scan(vec![other], &BTreeMap::new());
        assert!(!clean.needs_scan(other, false));
        clean.clear_if_expired(at(160));
        assert!(clean.needs_scan(one, false) && clean.needs_scan(other, false));
    }
}
