//! Primaries: the VMs that this site replicates to another, and the host that sends each (its *sender*).
//!
//! Disabling a VM commits a notice for its replica site, which the leader sends once that site is reachable. Enabling
//! replication to that site again cancels the notice. A VM is *gone* if every host of its primary site is reachable, but
//! none has it. Each site records that time by its own clock.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::id::{DiskFormat, DiskTarget, Fqdn, MemberId, Position, SenderEpoch, UnixMillis, VmId};
use landfall_proto::level::Since;
use landfall_proto::model::{Action, Answer, Bandwidth, ExcludedDisk, Exclusions, Frequency, Outcome, Primary, VmSpec};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use crate::state::introduced;
use crate::state::table::check_limit;
use crate::state::vms::errors::{unreplicated_error, vm_error};
use crate::state::vms::outgoing::pause::check_start;
use crate::state::vms::phase::Phase;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};
use crate::state::vms::spec::{check_excluded, check_points, check_vm};
use crate::state::vms::values::DisableNotice;
use crate::{codes, limits};

/// The options for enabling a VM's replication.
#[derive(Clone, Copy)]
pub(crate) struct EnableRequest<'a> {
    pub(crate) vm: &'a VmSpec,
    pub(crate) frequency: Frequency,
    pub(crate) recovery_points: u8,
    pub(crate) starts_at: Option<UnixMillis>,
    pub(crate) limit: Option<&'a Bandwidth>,
    pub(crate) excluded: &'a [DiskTarget],
    pub(crate) formats: &'a BTreeMap<DiskTarget, DiskFormat>,
}

/// Returns a primary record that has no sender yet and no options.
pub(crate) fn new_primary(vm: VmSpec, to: Fqdn, schedule: (Frequency, u8), created_at: UnixMillis) -> Primary {
    Primary {
        vm,
        to,
        frequency: schedule.0,
        recovery_points: schedule.1,
        sender: None,
        sender_epoch: SenderEpoch::default(),
        rivals: BTreeSet::new(),
        stopped: None,
        created_at,
        paused: None,
        resync: None,
        starts_at: None,
        limit: None,
        excluded: Vec::new(),
        formats: Since::default(),
    }
}

/// Returns the entries of `formats` for the disks that `vm` has.
fn filter_formats(formats: &BTreeMap<DiskTarget, DiskFormat>, vm: &VmSpec) -> BTreeMap<DiskTarget, DiskFormat> {
    let lookup = |target: &DiskTarget| Some((target.clone(), formats.get(target)?.clone()));
    vm.disks.iter().filter_map(|disk| lookup(&disk.target)).collect()
}

impl<'a> VmRecord<'a> {
    pub(crate) fn require_primary(self) -> Result<&'a Primary, Refusal> {
        self.primary().ok_or_else(|| unreplicated_error(self.id))
    }

    /// Returns when this site learned that the VM no longer exists at its primary site.
    pub fn gone_since(self) -> Option<UnixMillis> {
        let is_at_rest = || matches!(self.phase(), Phase::Sending | Phase::Receiving);
        self.missing_since().copied().filter(|_| is_at_rest())
    }

    /// Returns true if the primary VM has lost its sending host. Excludes transient VMs, which vanish when off.
    pub fn may_be_gone(self) -> bool {
        let has_lost_sender =
            |primary: &Primary| primary.sender.is_none() && primary.sender_epoch != Default::default();
        self.primary().is_some_and(has_lost_sender) && !self.is_transient()
    }
}

impl VmRecords<'_> {
    /// Fails unless this site may replicate `vm` to the site `to`.
    fn check_target(self, vm: &VmSpec, to: &Fqdn) -> Result<(), Refusal> {
        if self.site.cap() == Some(to) {
            let message = format!("{to} is this site; choose a paired site as the replication target");
            return Err(Refusal::new(Class::Refused, codes::SAME_CLUSTER, message).field("to"));
        }
        if !self.site.peers.contains(to) {
            let message = format!("{to} is not paired with this site");
            return Err(Refusal::new(Class::Refused, codes::UNKNOWN_PEER, message).field("to").remedy(
                "to pair the sites, run `landfall peer invite` at one and `landfall peer accept CODE` at the \
                     other",
            ));
        }
        if self.vm(vm.id).replica().is_some() {
            let message = format!("{} is a replica at this site", vm.name);
            let remedy = format!(
                "if the VM was failed over to this site, run {}, then {}; otherwise first migrate it here, or run {} \
                 at the primary site",
                self.vm(vm.id).advise(Action::Complete),
                self.vm(vm.id).advise(Action::Reverse),
                Action::Planned.of(vm.id)
            );
            return Err(vm_error(codes::IS_REPLICA_HERE, message, remedy));
        }
        if let Some(primary) = self.vm(vm.id).primary()
            && primary.to != *to
        {
            let message = format!("{} already replicates to {}", vm.name, primary.to);
            return Err(Refusal::new(Class::Refused, codes::ALREADY_ENABLED, message).field("to").remedy(format!(
                "run `landfall vm disable {}` first; a failover to that site is then no longer possible",
                vm.name
            )));
        }
        Ok(())
    }
}

impl VmEditor<'_> {
    pub(crate) fn recover_primaries(&mut self, now: Position, me: MemberId) {
        for primary in self.vms.primaries.edit_where(|_, _| true) {
            primary.sender = primary.sender.filter(|sender| *sender == me);
            primary.sender_epoch = SenderEpoch(now);
            primary.rivals.clear();
        }
    }

    fn edit_primary(&mut self, vm: VmId) -> Result<&mut Primary, Refusal> {
        self.vms.primaries.edit(&vm).ok_or_else(|| unreplicated_error(vm))
    }

    /// Enables replication, or updates its options if the VM already replicates to `to`.
    pub(crate) fn enable_replication(&mut self, to: &Fqdn, request: EnableRequest<'_>) -> Answer {
        let EnableRequest { vm, frequency, recovery_points, starts_at, limit, excluded, formats } = request;
        let formats = Since(filter_formats(formats, vm));
        let limit = limit.filter(|limit| !limit.is_unlimited()).cloned();
        check_vm(vm)?;
        check_excluded(vm, excluded)?;
        check_points(recovery_points)?;
        check_start(self.entry.wall, starts_at)?;
        self.vm_records().check_target(vm, to)?;
        self.retain_exclusions(vm.id, excluded);
        if let Some(primary) = self.vms.primaries.edit(&vm.id) {
            primary.vm = vm.clone();
            primary.frequency = frequency;
            primary.recovery_points = recovery_points;
            primary.limit = limit;
            primary.excluded = excluded.to_vec();
            primary.formats = formats;
            return Ok(Outcome::Done);
        }
        check_limit(self.vms.primaries.len(), limits::PRIMARIES, "replicated VMs")?;
        let primary = new_primary(vm.clone(), to.clone(), (frequency, recovery_points), self.entry.wall);
        self.vms.primaries.put(vm.id, Primary { starts_at, limit, excluded: excluded.to_vec(), formats, ..primary });
        if self.vm(vm.id).has_no_other_home() {
            self.vms.homes.put(vm.id, Vec::new());
        }
        self.restore_retained_records(vm.id);
        self.restore_options(vm.id);
        self.vms.exempt.take(&vm.id);
        self.cancel_disable_notice(vm.id, to);
        Ok(Outcome::Done)
    }

    /// Changes the frequency, point count or bandwidth limit of a replicated VM.
    pub(crate) fn adjust_replication(
        &mut self,
        vm: VmId,
        frequency: Option<Frequency>,
        recovery_points: Option<u8>,
        limit: &Option<Bandwidth>,
    ) -> Answer {
        recovery_points.map_or(Ok(()), check_points)?;
        let sending = self.edit_sending(vm)?;
        sending.frequency = frequency.unwrap_or(sending.frequency);
        sending.recovery_points = recovery_points.unwrap_or(sending.recovery_points);
        if let Some(limit) = limit {
            sending.limit = Some(limit).filter(|limit| !limit.is_unlimited()).cloned();
        }
        // A failed-over VM's replica is at this site, so no placement request will update it.
        if let Some(replica) = self.vms.replicas.edit(&vm) {
            replica.frequency = frequency.unwrap_or(replica.frequency);
            replica.recovery_points = recovery_points.unwrap_or(replica.recovery_points);
        }
        Ok(Outcome::Done)
    }

    /// Replaces the excluded disks. A failover, failback or restore has planned with the present list, so it must finish first.
    pub(crate) fn set_excluded(&mut self, vm: VmId, disks: &[DiskTarget]) -> Result<(), Refusal> {
        if self.vm(vm).is_in_failover() || self.runs.run_of(vm).is_some() || self.vms.half_restored.contains(&vm) {
            let message = "the excluded disks cannot be changed during a failover, failback or restore";
            return Err(Refusal::new(Class::Refused, codes::DISKS_IN_USE, message)
                .remedy("finish that first; `landfall site status` shows the next step"));
        }
        let primary = self.vm(vm).require_primary()?;
        // A failback would attach the stale image that the home site still has for such a disk.
        if self.vm(vm).home().is_some() && disks.iter().any(|disk| !primary.excluded.contains(disk)) {
            let message = "a disk cannot be excluded while the VM runs away from its home site";
            return Err(Refusal::new(Class::Refused, codes::DISKS_IN_USE, message)
                .remedy(format!("run {}, then exclude the disk at the home site", Action::SiteFailback.bare())));
        }
        check_excluded(&primary.vm.clone().without(disks), disks)?;
        self.retain_exclusions(vm, disks);
        self.edit_primary(vm)?.excluded = disks.to_vec();
        Ok(())
    }

    pub(crate) fn disable_replication(&mut self, vm: VmId) -> Answer {
        if self.vm(vm).is_selftest() && self.vm(vm).spec().is_some() {
            self.disable_selftest(vm);
            return Ok(Outcome::Done);
        }
        let has_sender = self.vm(vm).require_primary()?.sender.is_some();
        self.vm(vm).refuse_inbound_run()?;
        self.vm(vm).refuse_unknown()?;
        // If no host has the VM, a pending failover or split brain can never finish, so it must not block this.
        if has_sender {
            self.vm(vm).refuse_departing()?;
            self.vm(vm).refuse_related_bar()?;
            if self.vms.rivals.get(&vm).is_some_and(|rival| !rival.yielded)
                && !(self.site.level >= introduced::SUSPECT_SITES && self.vm(vm).overrules_rival())
            {
                self.vm(vm).refuse_branched()?;
            }
        }
        self.retain_options(vm);
        self.prepare_primary_removal(vm, None);
        self.release_cascade(vm);
        self.vms.extensions.take(&vm);
        self.retain_lineage(vm);
        self.vms.departures.take(&vm);
        if self.site.level >= introduced::HISTORY {
            self.vms.tests.take(&vm);
        }
        if let Some(primary) = self.vms.primaries.take(&vm) {
            self.queue_disable_notice(&primary.vm, &primary.to);
            if self.site.peers.protection.is_some() {
                self.add_exemption(vm);
            }
        }
        self.clean_up_unreplicated(vm);
        self.forget_lineage(vm);
        Ok(Outcome::Done)
    }

    pub(crate) fn update_primary_spec(&mut self, vm: &VmSpec) -> Answer {
        self.vm(vm.id).require_primary()?;
        check_vm(vm)?;
        let primary = self.edit_primary(vm.id)?;
        primary.vm = vm.clone();
        primary.formats.0 = filter_formats(&primary.formats.0, vm);
        Ok(Outcome::Done)
    }

    /// Records the formats of disks that have none yet. A recorded format may be in use, so it is never changed.
    pub(crate) fn record_formats(&mut self, vm: VmId, formats: &BTreeMap<DiskTarget, DiskFormat>) -> Answer {
        let primary = self.edit_primary(vm)?;
        for (target, format) in filter_formats(formats, &primary.vm) {
            primary.formats.0.entry(target).or_insert(format);
        }
        Ok(Outcome::Done)
    }

    /// Makes `member` the sender of `vm` if there is none or `is_sender_down`. Otherwise records a conflict.
    pub(crate) fn acquire_sender(
        &mut self,
        vm: VmId,
        member: MemberId,
        epoch: SenderEpoch,
        is_sender_down: bool,
    ) -> Answer {
        let primary = self.vm(vm).require_primary()?;
        self.site.cluster.require_host(member)?;
        if primary.sender == Some(member) {
            return Ok(Outcome::SenderEpoch(primary.sender_epoch));
        }
        if primary.sender_epoch != epoch {
            let message = format!(
                "the host that replicates {} changed in the meantime (epoch {}, expected {epoch})",
                primary.vm.name, primary.sender_epoch
            );
            return Err(Refusal::new(Class::Refused, codes::STALE_EPOCH, message).field("epoch").remedy("try again"));
        }
        let may_take_over = primary.sender.is_none() || is_sender_down || planted::is(Bug::SenderTakenFromLiveNode);
        self.vms.gone.take(&vm);
        let (next_epoch, primary) = (SenderEpoch(self.entry.position), self.edit_primary(vm)?);
        if may_take_over {
            primary.sender = Some(member);
            primary.sender_epoch = next_epoch;
            primary.rivals.remove(&member);
        } else {
            primary.rivals.insert(member);
        }
        Ok(Outcome::SenderEpoch(primary.sender_epoch))
    }

    /// Records that `member` no longer has `vm`.
    pub(crate) fn release_sender(&mut self, vm: VmId, member: MemberId) -> Answer {
        let primary = self.edit_primary(vm)?;
        primary.sender = primary.sender.filter(|sender| *sender != member);
        primary.rivals.remove(&member);
        Ok(Outcome::SenderEpoch(primary.sender_epoch))
    }

    /// Replaces the exclusions of `vm`, unless an operator has changed them since they were `before`.
    pub(crate) fn follow_exclusions(
        &mut self,
        vm: VmId,
        before: &[DiskTarget],
        now: &Exclusions,
    ) -> Result<(), Refusal> {
        let primary = self.vm(vm).require_primary()?;
        if primary.excluded != before || self.vm(vm).is_released() || self.vm(vm).is_being_restored() {
            let message = format!("the excluded disks of {} have changed or are in use", primary.vm.name);
            return Err(
                Refusal::new(Class::Refused, codes::DISKS_IN_USE, message).remedy("this is retried automatically")
            );
        }
        let names: Vec<DiskTarget> = now.disks.iter().map(|disk| disk.target.clone()).collect();
        check_excluded(&primary.vm.clone().without(&names), &names)?;
        check_limit(now.reused.len(), limits::DISKS + 1, "reused disk names")?;
        let paths = now.disks.iter().map(|disk| disk.images.len().max(disk.backing.len())).max().unwrap_or(0);
        check_limit(paths, ExcludedDisk::PATHS_MAX + 1, "images of an excluded disk")?;
        self.edit_primary(vm)?.excluded = names;
        self.vms.exclusions.put(vm, now.clone());
        Ok(())
    }

    /// Keeps only the identities of the disks that remain excluded when an operator sets the names to `disks`, and
    /// dismisses the warnings. A newly excluded name thus means the disk that has it now.
    fn retain_exclusions(&mut self, vm: VmId, disks: &[DiskTarget]) {
        let before = self.vms.primaries.get(&vm).map(|primary| primary.excluded.clone()).unwrap_or_default();
        if let Some(exclusions) = self.vms.exclusions.edit(&vm) {
            exclusions.disks.retain(|disk| before.contains(&disk.target) && disks.contains(&disk.target));
            exclusions.reused.clear();
        }
    }

    /// Queues a notice about `vm` for its replica site `to`. If that site is unpaired or the queue is full, an operator
    /// has to remove the replica.
    pub(crate) fn queue_disable_notice(&mut self, vm: &VmSpec, to: &Fqdn) {
        if self.site.peers.contains(to) && self.vms.disable_notices.len() < limits::DISABLE_NOTICES {
            let notice = DisableNotice { name: vm.name.clone(), at: self.entry.position };
            self.vms.disable_notices.put((vm.id, to.clone()), notice);
        }
    }

    /// Deletes the notice with position `at`, which site `cap` has processed or never will.
    pub(crate) fn complete_disable_notice(&mut self, vm: VmId, cap: &Fqdn, at: Position) -> Answer {
        self.vms.disable_notices.take_if(&(vm, cap.clone()), |notice| notice.at == at);
        Ok(Outcome::Done)
    }

    /// Cancels the notice to `cap`, because `vm` replicates to that site again.
    pub(crate) fn cancel_disable_notice(&mut self, vm: VmId, cap: &Fqdn) {
        if !planted::is(Bug::OldDisableNoticeKept) {
            self.vms.disable_notices.take(&(vm, cap.clone()));
        }
    }

    /// Deletes all notices for `cap`, which is no longer paired.
    pub(crate) fn drop_disable_notices(&mut self, cap: &Fqdn) {
        self.vms.disable_notices.remove_where(|(_, to), _| to == cap);
    }

    /// Sets the gone VMs of `site`, which may be this site, to exactly `vms`.
    pub(crate) fn record_missing_vms(&mut self, site: &Fqdn, vms: &[VmId]) {
        let belongs_to_site = |state: &Self, vm: VmId| match state.site.cap() == Some(site) {
            true => state.vm(vm).may_be_gone(),
            false => state.vm(vm).replica().is_some_and(|replica| replica.primary == *site),
        };
        let missing_vms: BTreeSet<VmId> = vms.iter().copied().filter(|vm| belongs_to_site(self, *vm)).collect();
        let is_back = |vm: &&VmId| belongs_to_site(self, **vm) && !missing_vms.contains(*vm);
        let reappeared_vms: Vec<VmId> = self.vms.gone.keys().filter(is_back).copied().collect();
        reappeared_vms.iter().for_each(|vm| _ = self.vms.gone.take(vm));
        for vm in missing_vms {
            if !self.vms.gone.contains(&vm) {
                self.vms.gone.put(vm, self.entry.wall);
            }
        }
    }
}
