//! Tracks *gone* VMs: every host of the primary site is reachable, but none has the VM. Each site records the time by
//! its own clock.

use std::collections::BTreeSet;

use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::Primary;

use super::{Entry, Phase, State};

impl State {
    /// Returns when this site learned that `vm` no longer exists at its primary site.
    pub fn gone_since(&self, vm: VmId) -> Option<UnixMillis> {
        let is_at_rest = || matches!(self.vm(vm).phase(), Phase::Sending | Phase::Receiving);
        self.site.gone.get(&vm).copied().filter(|_| is_at_rest())
    }

    /// Returns true if the primary `vm` has lost its sending host. Excludes transient VMs, which vanish when off.
    pub fn may_be_gone(&self, vm: VmId) -> bool {
        let has_lost_sender =
            |primary: &Primary| primary.sender.is_none() && primary.sender_epoch != Default::default();
        self.primaries.get(&vm).is_some_and(has_lost_sender) && !self.site.transient.contains(&vm)
    }

    /// Sets the gone VMs of `site`, which may be this site, to exactly `vms`.
    pub(super) fn record_missing_vms(&mut self, entry: Entry, site: &Fqdn, vms: &[VmId]) {
        let belongs_to_site = |state: &Self, vm: VmId| match state.cap() == Some(site) {
            true => state.may_be_gone(vm),
            false => state.replicas.get(&vm).is_some_and(|replica| replica.primary == *site),
        };
        let missing_vms: BTreeSet<VmId> = vms.iter().copied().filter(|vm| belongs_to_site(self, *vm)).collect();
        let is_back = |vm: &&VmId| belongs_to_site(self, **vm) && !missing_vms.contains(*vm);
        let reappeared_vms: Vec<VmId> = self.site.gone.keys().filter(is_back).copied().collect();
        reappeared_vms.iter().for_each(|vm| _ = self.site.gone.take(vm));
        for vm in missing_vms {
            if !self.site.gone.contains(&vm) {
                self.site.gone.put(vm, entry.wall);
            }
        }
    }
}
