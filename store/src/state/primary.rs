//! Primaries: the VMs that this cluster replicates to another, and the host that sends each (its *sender*).

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::id::{DiskFormat, DiskTarget, Fqdn, MemberId, SenderEpoch, UnixMillis, VmId};
use landfall_proto::level::Since;
use landfall_proto::model::{Answer, Bandwidth, Frequency, Outcome, Primary, VmSpec};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use super::pause::check_start;
use super::vm::{check_excluded, check_points, check_vm};
use super::{Entry, State};
use crate::state::introduced;
use crate::{codes, limits};

/// The options for enabling a VM's replication.
#[derive(Clone, Copy)]
pub(super) struct EnableRequest<'a> {
    pub(super) vm: &'a VmSpec,
    pub(super) frequency: Frequency,
    pub(super) recovery_points: u8,
    pub(super) starts_at: Option<UnixMillis>,
    pub(super) limit: Option<&'a Bandwidth>,
    pub(super) excluded: &'a [DiskTarget],
    pub(super) formats: &'a BTreeMap<DiskTarget, DiskFormat>,
}

/// Returns a primary record that has no sender yet and no options.
pub(super) fn new_primary(vm: VmSpec, to: Fqdn, schedule: (Frequency, u8), created_at: UnixMillis) -> Primary {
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

pub(super) fn unreplicated_error(vm: VmId) -> Refusal {
    Refusal::not_found("replicated vm", &vm.to_string()).field("vm")
}

impl State {
    pub(super) fn require_primary(&self, vm: VmId) -> Result<&Primary, Refusal> {
        self.primaries.get(&vm).ok_or_else(|| unreplicated_error(vm))
    }

    pub(super) fn edit_primary(&mut self, vm: VmId) -> Result<&mut Primary, Refusal> {
        self.primaries.edit(&vm).ok_or_else(|| unreplicated_error(vm))
    }

    /// Enables replication, or updates its options if the VM already replicates to `to`.
    pub(super) fn enable_replication(&mut self, entry: Entry, to: &Fqdn, request: EnableRequest<'_>) -> Answer {
        let EnableRequest { vm, frequency, recovery_points, starts_at, limit, excluded, formats } = request;
        let formats = Since(filter_formats(formats, vm));
        let limit = limit.filter(|limit| !limit.is_unlimited()).cloned();
        check_vm(vm)?;
        check_excluded(vm, excluded)?;
        check_points(recovery_points)?;
        check_start(entry.wall, starts_at)?;
        self.check_target(vm, to)?;
        self.retain_exclusions(vm.id, excluded);
        if let Some(primary) = self.primaries.edit(&vm.id) {
            primary.vm = vm.clone();
            primary.frequency = frequency;
            primary.recovery_points = recovery_points;
            primary.limit = limit;
            primary.excluded = excluded.to_vec();
            primary.formats = formats;
            return Ok(Outcome::Done);
        }
        Self::check_limit(self.primaries.len(), limits::PRIMARIES, "replicated VMs")?;
        let primary = new_primary(vm.clone(), to.clone(), (frequency, recovery_points), entry.wall);
        self.primaries.put(vm.id, Primary { starts_at, limit, excluded: excluded.to_vec(), formats, ..primary });
        if self.has_no_other_home(vm.id) {
            self.homes.put(vm.id, Vec::new());
        }
        self.restore_retained_records(vm.id);
        self.restore_options(vm.id);
        self.site.exempt.take(&vm.id);
        self.cancel_disable_notice(vm.id, to);
        Ok(Outcome::Done)
    }

    /// Fails unless this site may replicate `vm` to the site `to`.
    fn check_target(&self, vm: &VmSpec, to: &Fqdn) -> Result<(), Refusal> {
        if self.cap() == Some(to) {
            let message = format!("{to} is this site; choose a paired site as the replication target");
            return Err(Refusal::new(Class::Refused, codes::SAME_CLUSTER, message).field("to"));
        }
        if !self.peers.contains(to) {
            let message = format!("{to} is not paired with this site");
            return Err(Refusal::new(Class::Refused, codes::UNKNOWN_PEER, message).field("to").remedy(
                "to pair the sites, run `landfall peer invite` at one and `landfall peer accept CODE` at the \
                     other",
            ));
        }
        if self.replicas.contains(&vm.id) {
            let message = format!("{} is a replica at this site", vm.name);
            return Err(Refusal::new(Class::Refused, codes::IS_REPLICA_HERE, message).field("vm").remedy(
                "if the VM was failed over to this site, run `landfall failover complete VM`, then `landfall \
                 failover reverse VM`; otherwise first migrate it here, or run `landfall failover planned VM` at \
                 the primary site",
            ));
        }
        if let Some(primary) = self.primaries.get(&vm.id)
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

    /// Changes the frequency, point count or bandwidth limit of a replicated VM.
    pub(super) fn adjust_replication(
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
        if let Some(replica) = self.replicas.edit(&vm) {
            replica.frequency = frequency.unwrap_or(replica.frequency);
            replica.recovery_points = recovery_points.unwrap_or(replica.recovery_points);
        }
        Ok(Outcome::Done)
    }

    /// Replaces the excluded disks. A failover, failback or restore has planned with the present list, so it must finish first.
    pub(super) fn set_excluded(&mut self, vm: VmId, disks: &[DiskTarget]) -> Result<(), Refusal> {
        if self.vm(vm).is_in_failover() || self.site.run_of(vm).is_some() || self.site.half_restored.contains(&vm) {
            let message = "the excluded disks cannot be changed during a failover, failback or restore";
            return Err(Refusal::new(Class::Refused, codes::DISKS_IN_USE, message)
                .remedy("finish that first; `landfall site status` shows the next step"));
        }
        let primary = self.require_primary(vm)?;
        // A failback would attach the stale image that the home site still has for such a disk.
        if self.home_of(vm).is_some() && disks.iter().any(|disk| !primary.excluded.contains(disk)) {
            let message = "a disk cannot be excluded while the VM runs away from its home site";
            return Err(Refusal::new(Class::Refused, codes::DISKS_IN_USE, message)
                .remedy("run `landfall site failback`, then exclude the disk at the home site"));
        }
        check_excluded(&primary.vm.clone().without(disks), disks)?;
        self.retain_exclusions(vm, disks);
        self.edit_primary(vm)?.excluded = disks.to_vec();
        Ok(())
    }

    pub(super) fn disable_replication(&mut self, entry: Entry, vm: VmId) -> Answer {
        if self.is_selftest(vm) && self.replicated(vm).is_some() {
            self.disable_selftest(entry, vm);
            return Ok(Outcome::Done);
        }
        let has_sender = self.require_primary(vm)?.sender.is_some();
        self.refuse_inbound_run(vm)?;
        self.refuse_unknown(vm)?;
        // If no host has the VM, a pending failover or split brain can never finish, so it must not block this.
        if has_sender {
            self.refuse_departing(vm)?;
            self.refuse_related_bar(vm)?;
            if self.rivals.get(&vm).is_some_and(|rival| !rival.yielded)
                && !(self.level >= introduced::SUSPECT_SITES && self.overrules_rival(vm))
            {
                self.refuse_branched(vm)?;
            }
        }
        self.retain_options(vm);
        self.prepare_primary_removal(entry, vm, None);
        self.release_chain(entry, vm);
        self.site.extensions.take(&vm);
        self.retain_lineage(vm);
        self.departures.take(&vm);
        if self.level >= introduced::HISTORY {
            self.tests.take(&vm);
        }
        if let Some(primary) = self.primaries.take(&vm) {
            self.queue_disable_notice(entry, &primary.vm, &primary.to);
            if self.site.protection.is_some() {
                self.site.add_exemption(vm);
            }
        }
        self.clean_up_unreplicated(entry, vm);
        self.forget_lineage(vm);
        Ok(Outcome::Done)
    }

    pub(super) fn update_primary_spec(&mut self, vm: &VmSpec) -> Answer {
        self.require_primary(vm.id)?;
        check_vm(vm)?;
        let primary = self.edit_primary(vm.id)?;
        primary.vm = vm.clone();
        primary.formats.0 = filter_formats(&primary.formats.0, vm);
        Ok(Outcome::Done)
    }

    /// Records the formats of disks that have none yet. A recorded format may be in use, so it is never changed.
    pub(super) fn record_formats(&mut self, vm: VmId, formats: &BTreeMap<DiskTarget, DiskFormat>) -> Answer {
        let primary = self.edit_primary(vm)?;
        for (target, format) in filter_formats(formats, &primary.vm) {
            primary.formats.0.entry(target).or_insert(format);
        }
        Ok(Outcome::Done)
    }

    /// Makes `member` the sender of `vm` if there is none or `is_sender_down`. Otherwise records a conflict.
    pub(super) fn claim_sender(
        &mut self,
        entry: Entry,
        vm: VmId,
        member: MemberId,
        epoch: SenderEpoch,
        is_sender_down: bool,
    ) -> Answer {
        let primary = self.require_primary(vm)?;
        self.require_host(member)?;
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
        self.site.gone.take(&vm);
        let primary = self.edit_primary(vm)?;
        if may_take_over {
            primary.sender = Some(member);
            primary.sender_epoch = SenderEpoch(entry.position);
            primary.rivals.remove(&member);
        } else {
            primary.rivals.insert(member);
        }
        Ok(Outcome::SenderEpoch(primary.sender_epoch))
    }

    /// Records that `member` no longer has `vm`.
    pub(super) fn release_sender(&mut self, vm: VmId, member: MemberId) -> Answer {
        let primary = self.edit_primary(vm)?;
        primary.sender = primary.sender.filter(|sender| *sender != member);
        primary.rivals.remove(&member);
        Ok(Outcome::SenderEpoch(primary.sender_epoch))
    }
}

/// Returns the entries of `formats` for the disks that `vm` has.
fn filter_formats(formats: &BTreeMap<DiskTarget, DiskFormat>, vm: &VmSpec) -> BTreeMap<DiskTarget, DiskFormat> {
    let lookup = |target: &DiskTarget| Some((target.clone(), formats.get(target)?.clone()));
    vm.disks.iter().filter_map(|disk| lookup(&disk.target)).collect()
}
