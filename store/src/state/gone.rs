//! VMs that no node of their own site has any more, although all answer. Each site dates that by its own clock.

use std::collections::BTreeSet;

use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::Primary;

use super::{Entry, Phase, State};

impl State {
    /// Since when this site knows that `vm` is gone from its own.
    pub fn gone_since(&self, vm: VmId) -> Option<UnixMillis> {
        let is_at_rest = || matches!(self.vm(vm).phase(), Phase::Sending | Phase::Receiving);
        self.site.gone.get(&vm).copied().filter(|_| is_at_rest())
    }

    /// Whether the primary `vm` has had a sender, and has none. A transient VM is only off then.
    pub fn may_be_gone(&self, vm: VmId) -> bool {
        let is_left = |primary: &Primary| primary.sender.is_none() && primary.sender_epoch != Default::default();
        self.primaries.get(&vm).is_some_and(is_left) && !self.site.transient.contains(&vm)
    }

    /// Of the replicated VMs of `site`, which may be this one, exactly `vms` are gone.
    pub(super) fn record_gone(&mut self, entry: Entry, site: &Fqdn, vms: &[VmId]) {
        let concerns = |state: &Self, vm: VmId| match state.cap() == Some(site) {
            true => state.may_be_gone(vm),
            false => state.replicas.get(&vm).is_some_and(|replica| replica.primary == *site),
        };
        let listed: BTreeSet<VmId> = vms.iter().copied().filter(|vm| concerns(self, *vm)).collect();
        let is_back = |vm: &&VmId| concerns(self, **vm) && !listed.contains(*vm);
        let back: Vec<VmId> = self.site.gone.keys().filter(is_back).copied().collect();
        back.iter().for_each(|vm| _ = self.site.gone.take(vm));
        for vm in listed {
            if !self.site.gone.contains(&vm) {
                self.site.gone.put(vm, entry.at);
            }
        }
    }
}
