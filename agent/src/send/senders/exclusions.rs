//! Keeps the names of each VM's excluded disks current. `disk_layout` then replicates a disk that is no longer excluded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{DiskSpec, Primary, SiteChange};
use landfall_proto::seam::Time;
use landfall_store::State;
use landfall_vm::disk_origin::DiskOrigin;
use landfall_vm::service::VmReport;
use parking_lot::Mutex;

use super::Senders;
use super::disk_layout::can_change_layout;
use crate::decide::send::exclusions::{AttachedDisk, follow};

/// How often the disks are checked while the VM's report is unchanged. It omits the images that cannot be replicated.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The record and the report with which each VM was last checked, and when.
pub(super) type LastChecks = Arc<Mutex<BTreeMap<VmId, (Primary, VmReport, Time)>>>;

impl Senders {
    /// Checks the exclusions of the VMs that this node replicates, in one task per VM. The task holds the VM's turn to
    /// commit, so that a layout is not derived from outdated names.
    pub(super) fn reconcile_exclusions(&self, state: &State) {
        let node = self.node();
        let now = node.outside.clock.now();
        self.exclusion_checks.lock().retain(|_, (.., at)| now.since(*at) < RECHECK_INTERVAL);
        let has_exclusions = |primary: &&Primary| {
            !primary.excluded.is_empty()
                || state.vm(primary.vm.id).exclusions().is_some_and(|all| !all.reused.is_empty())
        };
        let is_due = |primary: &&Primary| primary.sender == Some(node.me) && can_change_layout(state, primary);
        for primary in state.vms.primaries.values().filter(has_exclusions).filter(is_due) {
            let vm = primary.vm.id;
            let Some(report) = node.vms.vm(vm) else { continue };
            let is_checked =
                self.exclusion_checks.lock().get(&vm).is_some_and(|last| last.0 == *primary && last.1 == report);
            if is_checked || !self.try_begin_commit(vm) {
                continue;
            }
            let (this, primary) = (self.clone(), primary.clone());
            node.tasks.spawn(async move {
                if let Err(refusal) = this.follow_exclusions(&primary, &report).await {
                    tracing::info!(%vm, %refusal, "cannot check which of the VM's disks are excluded");
                }
                this.exclusion_checks.lock().insert(vm, (primary, report, now));
                this.end_commit(vm);
            });
        }
    }

    async fn follow_exclusions(&self, primary: &Primary, report: &VmReport) -> Result<(), Refusal> {
        let (node, vm) = (self.node(), primary.vm.id);
        let origins = node.vms.service()?.disk_origins(vm).await?;
        let is_outdated = |origin: &DiskOrigin| {
            report.vm.disks.iter().all(|disk| disk.target != origin.target)
                || report.images.iter().any(|image| image.target == origin.target && image.path != origin.path)
        };
        // The disks have just changed again, and the next report starts another check.
        if origins.iter().any(is_outdated) {
            return Ok(());
        }
        let attach = |spec: &DiskSpec| {
            let image = report.images.iter().find(|image| image.target == spec.target);
            let reported = image.map(|image| DiskOrigin::new(image.target.clone(), image.path.clone()));
            let origin = origins.iter().find(|origin| origin.target == spec.target).cloned().or(reported);
            AttachedDisk { spec: spec.clone(), origin }
        };
        let before = node.state().vm(vm).exclusions().cloned().unwrap_or_default();
        let after = follow(&primary.excluded, &before, &Vec::from_iter(report.vm.disks.iter().map(attach)));
        if after == before {
            return Ok(());
        }
        let change = SiteChange::FollowExclusions { vm, expected: primary.excluded.clone(), exclusions: after.clone() };
        node.proposer.commit_change(change).await?;
        for name in after.reused.iter().filter(|name| !before.reused.contains(name)) {
            let message = format!("{name} of {} is no longer the excluded disk, so it is replicated", primary.vm.name);
            node.events.record(Happening::warning("excluded_name_reused", message).vm(vm).node(&node.name));
        }
        Ok(())
    }
}
