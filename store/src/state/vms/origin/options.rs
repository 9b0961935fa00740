//! A VM's boot plan and replication options, and how they are saved while it is away or not replicated.

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Fqdn, VmId};
use landfall_proto::level::Since;
use landfall_proto::model::{Boot, FailoverId, Primary, Profile, Proven, VmPlan};

use crate::limits;
use crate::state::introduced;
use crate::state::vms::errors::unreplicated_error;
use crate::state::vms::record::{VmEditor, VmRecord};
use crate::state::vms::values::{FormerOptions, SavedSendOptions};

impl<'a> VmRecord<'a> {
    /// Returns the boot order and readiness port of the VM.
    pub fn boot(self) -> Boot {
        self.plan().map(|plan| plan.boot).unwrap_or_default()
    }

    /// Returns true if the protection rule applies to the VM.
    pub fn is_under_rule(self) -> bool {
        self.site.peers.protection.is_some() && !self.is_exempt()
    }

    /// Returns the disks that were excluded from replication when the VM left this site.
    pub fn excluded(self) -> &'a [DiskTarget] {
        self.send_options().map_or(&[], |options| &options.excluded)
    }
}

impl VmEditor<'_> {
    /// Exempts `vm` from the protection rule.
    pub(crate) fn add_exemption(&mut self, vm: VmId) {
        if self.vms.exempt.len() < limits::PRIMARIES {
            self.vms.exempt.put(vm, ());
        }
    }

    /// Removes and returns the replication options that `vm` had when it left this site.
    pub(crate) fn take_send_options(&mut self, vm: VmId) -> SavedSendOptions {
        self.vms.sent_as.take(&vm).map(|options| SavedSendOptions::clone(&options)).unwrap_or_default()
    }

    pub(crate) fn change_profile(&mut self, vm: VmId, profile: &Profile) -> Result<(), Refusal> {
        self.change_plan(vm, |plan| plan.profile = profile.clone().bounded())
    }

    pub(crate) fn change_boot(&mut self, vm: VmId, boot: Boot) -> Result<(), Refusal> {
        boot.check()?;
        self.change_plan(vm, |plan| plan.boot = boot)
    }

    pub(crate) fn record_excluded_again(&mut self, vm: VmId, id: FailoverId, disks: &[DiskTarget]) {
        if let Some(options) = self.vms.sent_as.edit(&vm) {
            options.regained = Since(Some((id, disks.to_vec())));
        }
    }

    fn change_plan(&mut self, vm: VmId, change: impl FnOnce(&mut VmPlan)) -> Result<(), Refusal> {
        self.vm(vm).spec().ok_or_else(|| unreplicated_error(vm))?;
        change(self.vms.plans.edit_or_default(vm));
        Ok(())
    }

    pub(crate) fn record_peer_plans(&mut self, from: &Fqdn, plans: &[(VmId, VmPlan)]) {
        let is_valid = |(vm, plan): &&(VmId, VmPlan)| {
            self.vms.replicas.get(vm).is_some_and(|replica| replica.primary == *from) && plan.boot.check().is_ok()
        };
        let bounded =
            |(vm, plan): &(VmId, VmPlan)| (*vm, VmPlan { boot: plan.boot, profile: plan.profile.clone().bounded() });
        let plans = plans.iter().filter(is_valid).map(bounded).collect();
        self.store_peer_plans(from, plans);
    }

    pub(crate) fn record_drill_results(&mut self, from: &Fqdn, proofs: &[(VmId, Proven)]) {
        for (vm, proven) in proofs {
            if self.vms.primaries.get(vm).is_some_and(|primary| primary.to == *from) {
                self.vms.proven.put(*vm, *proven);
            }
        }
    }

    /// Saves the options of `primary`, to be restored when the VM returns.
    pub(crate) fn save_send_options(&mut self, primary: &Primary) {
        let options = SavedSendOptions {
            limit: primary.limit.clone(),
            excluded: primary.excluded.clone(),
            regained: Since(None),
        };
        if self.site.level >= introduced::RUNS && options != SavedSendOptions::default() {
            self.vms.sent_as.put(primary.vm.id, options);
        }
    }

    /// Saves the options of `vm`, which remains at this site, before its replication ends.
    pub(crate) fn retain_options(&mut self, vm: VmId) {
        let record = self.vm(vm);
        let points =
            record.primary().map(|row| row.recovery_points).or(record.replica().map(|row| row.recovery_points));
        let Some(recovery_points) = points.filter(|_| self.site.level >= introduced::FORMER_OPTIONS) else { return };
        let options = FormerOptions {
            boot: self.vm(vm).boot(),
            recovery_points,
            limit: record.primary().and_then(|primary| primary.limit.clone()),
            excluded: record.primary().map(|primary| primary.excluded.clone()).unwrap_or_default(),
        };
        // Evict a row, so that the options of deleted VMs cannot fill the table permanently.
        let first = self.vms.former_options.keys().next().copied();
        if let Some(first) = first.filter(|_| self.vms.former_options.len() >= limits::PRIMARIES) {
            self.vms.former_options.take(&first);
        }
        self.vms.former_options.put(vm, options);
    }

    /// Restores the boot options and bandwidth limit of `vm`. The point count and exclusions come from the new request,
    /// so that an old choice cannot leave a disk unprotected.
    pub(crate) fn restore_options(&mut self, vm: VmId) {
        let Some(options) = self.vms.former_options.take(&vm) else { return };
        if options.boot != Boot::default() {
            self.vms.plans.put(vm, VmPlan { boot: options.boot, ..VmPlan::default() });
        }
        if let Some(primary) = self.vms.primaries.edit(&vm) {
            primary.limit = primary.limit.take().or_else(|| options.limit.clone());
        }
    }
}
