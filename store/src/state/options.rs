//! What an operator had set for a VM whose replication has ended, for the day when it is enabled again.

use landfall_proto::feature;
use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::model::{Bandwidth, Boot, VmPlan};
use serde::{Deserialize, Serialize};

use super::State;
use crate::limits;

/// The options of a replication that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FormerOptions {
    /// Its order and port.
    pub boot: Boot,
    /// How many older points were kept.
    pub recovery_points: u8,
    /// What it could take of the line.
    pub limit: Option<Bandwidth>,
    /// The disks that were not replicated.
    pub excluded: Vec<DiskTarget>,
}

impl State {
    /// The options that `vm` had when its replication ended.
    pub fn former_options(&self, vm: VmId) -> Option<&FormerOptions> {
        self.site.options.get(&vm)
    }

    /// The replication of `vm`, which stays at this site, is about to end.
    pub(super) fn retain_options(&mut self, vm: VmId) {
        let record = self.vm(vm);
        let points = record.primary.map(|one| one.recovery_points).or(record.replica.map(|one| one.recovery_points));
        let Some(recovery_points) = points.filter(|_| self.level >= feature::FORMER_OPTIONS) else { return };
        let options = FormerOptions {
            boot: self.site.boot(vm),
            recovery_points,
            limit: record.primary.and_then(|primary| primary.limit.clone()),
            excluded: record.primary.map(|primary| primary.excluded.clone()).unwrap_or_default(),
        };
        // Those of deleted VMs would otherwise fill the table for good.
        let first = self.site.options.keys().next().copied();
        if let Some(first) = first.filter(|_| self.site.options.len() >= limits::PRIMARIES) {
            self.site.options.take(&first);
        }
        self.site.options.put(vm, options);
    }

    /// `vm` has been enabled again. Points and exclusions stay as the request has them: a disk must not lose its replica
    /// to an old choice.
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
