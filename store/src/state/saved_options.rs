//! Saves a VM's options when its replication is disabled, and restores them when it is enabled again.

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::model::{Bandwidth, Boot, VmPlan};
use serde::{Deserialize, Serialize};

use super::State;
use crate::limits;
use crate::state::introduced;

/// The options of a replication that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerOptions {
    /// The VM's boot order and readiness port.
    pub boot: Boot,
    /// How many older points were kept.
    pub recovery_points: u8,
    /// The VM's bandwidth limit.
    pub limit: Option<Bandwidth>,
    /// The disks that were not replicated.
    pub excluded: Vec<DiskTarget>,
}

impl State {
    /// The options that `vm` had when its replication ended.
    pub fn former_options(&self, vm: VmId) -> Option<&FormerOptions> {
        self.site.options.get(&vm)
    }

    /// Saves the options of `vm`, which remains at this site, before its replication ends.
    pub(super) fn retain_options(&mut self, vm: VmId) {
        let record = self.vm(vm);
        let points = record.primary.map(|row| row.recovery_points).or(record.replica.map(|row| row.recovery_points));
        let Some(recovery_points) = points.filter(|_| self.level >= introduced::FORMER_OPTIONS) else { return };
        let options = FormerOptions {
            boot: self.site.boot(vm),
            recovery_points,
            limit: record.primary.and_then(|primary| primary.limit.clone()),
            excluded: record.primary.map(|primary| primary.excluded.clone()).unwrap_or_default(),
        };
        // Evict a row, so that the options of deleted VMs cannot fill the table permanently.
        let first = self.site.options.keys().next().copied();
        if let Some(first) = first.filter(|_| self.site.options.len() >= limits::PRIMARIES) {
            self.site.options.take(&first);
        }
        self.site.options.put(vm, options);
    }

    /// Restores the boot options and bandwidth limit of `vm`. The point count and exclusions come from the new request,
    /// so that an old choice cannot leave a disk unprotected.
    pub(super) fn restore_options(&mut self, vm: VmId) {
        let Some(options) = self.site.options.take(&vm) else { return };
        if options.boot != Boot::default() {
            self.site.plans.put(vm, VmPlan { boot: options.boot, ..VmPlan::default() });
        }
        if let Some(primary) = self.primaries.edit(&vm) {
            primary.limit = primary.limit.take().or_else(|| options.limit.clone());
        }
    }
}
