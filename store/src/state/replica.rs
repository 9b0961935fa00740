//! Creates, updates and removes replica records. The `holder` module moves replicas between hosts.

use std::collections::BTreeSet;

use landfall_proto::feature;
use landfall_proto::id::{Epoch, Fqdn, MemberId, UnixMillis, VmId};
use landfall_proto::level::Since;
use landfall_proto::model::{Answer, Frequency, Outcome, PromotionId, Replica, VmSpec};
use landfall_proto::{Class, Code, Refusal};

use super::authorization::Permit;
use super::extension::extension;
use super::holder::cancel_transfers;
use super::selftest::check_selftest_size;
use super::unusual_change::change_holds;
use super::vm::{check_points, check_vm};
use super::{Entry, State};
use crate::codes;
use crate::limits;
use crate::state::introduced;

/// The maximum number of holds on replaced points below level 10.
pub(super) const MAX_REPLACED_POINTS: usize = 4;

/// A primary site's request to create or update a replica.
pub(super) struct PlaceRequest<'a> {
    pub(super) vm: &'a VmSpec,
    pub(super) primary: &'a Fqdn,
    pub(super) frequency: Frequency,
    pub(super) recovery_points: u8,
    pub(super) lineage: Option<PromotionId>,
    pub(super) allocated: Option<u64>,
}

impl<'a> PlaceRequest<'a> {
    /// Creates a request without the allocated size of the primary's images.
    pub(super) fn new(
        vm: &'a VmSpec,
        primary: &'a Fqdn,
        frequency: Frequency,
        recovery_points: u8,
        lineage: Option<PromotionId>,
    ) -> Self {
        Self { vm, primary, frequency, recovery_points, lineage, allocated: None }
    }
}

/// Creates the record of an empty replica on the host `holder`.
pub(super) fn new_replica(
    entry: Entry,
    vm: VmSpec,
    primary: Fqdn,
    permit: Permit,
    (frequency, recovery_points): (Frequency, u8),
    holder: MemberId,
) -> Replica {
    Replica {
        vm,
        primary,
        trust_group: permit.trust_group,
        storage: permit.storage,
        frequency,
        recovery_points,
        holder,
        in_sync: BTreeSet::new(),
        epoch: Epoch(entry.position),
        seeding: None,
        acknowledged: false,
        handover: None,
        joiner: None,
        stopped: None,
        created_at: entry.wall,
        paused: None,
        tested_at: None,
        allocated: Since::default(),
    }
}

impl State {
    /// Returns the replica of `vm`. Fails if there is none.
    pub(super) fn require_replica(&self, vm: VmId) -> Result<&Replica, Refusal> {
        self.replicas.get(&vm).ok_or_else(|| Refusal::not_found("replica", &vm.to_string()))
    }

    pub(super) fn edit_replica(&mut self, vm: VmId) -> Result<&mut Replica, Refusal> {
        self.replicas.edit(&vm).ok_or_else(|| Refusal::not_found("replica", &vm.to_string()))
    }

    /// Fails unless `primary` owns the replica or is in its trust group.
    fn check_trust(replica: &Replica, primary: &Fqdn, permit: &Permit) -> Result<(), Refusal> {
        if replica.primary == *primary || permit.trust_group == replica.trust_group {
            return Ok(());
        }
        let (vm, group) = (replica.vm.id, &permit.trust_group);
        let message = format!("the replica of {vm} is not in trust group {group}, for which {primary} is authorized");
        Err(Refusal::new(Class::Refused, Code::WrongTrustGroup.word(), message).field("trust_group").remedy(format!(
            "if the VM at {primary} is a different VM, give it a new UUID; if it is the same VM, run `landfall vm \
             disable {vm}` at its former site first"
        )))
    }

    /// Fails if the replica of `vm` belongs to a site other than `primary`. A duplicate UUID more often means a cloned
    /// template than a moved VM, and accepting it would overwrite the first VM's points.
    pub fn refuse_other_primary(&self, vm: VmId, primary: &Fqdn) -> Result<(), Refusal> {
        let Some(replica) = self.replicas.get(&vm).filter(|replica| replica.primary != *primary) else {
            return Ok(());
        };
        Self::check_trust(replica, primary, &self.permit(primary)?)?;
        // The requesting site may run an older version, and must not learn the other site's name (R27).
        let here = self.site_name();
        let message = format!("{here} already has a replica with the UUID {vm} from another site");
        let supports_take_over =
            self.peers.get(primary).is_some_and(|peer| peer.list.level.0 >= introduced::FIXED_PRIMARY);
        let moved_remedy = match supports_take_over {
            true => "add `--take-over` to reuse the replica and its recovery points".to_owned(),
            false => format!("run `landfall vm disable {vm}` there first, or at {here} if that site is gone"),
        };
        Err(Refusal::new(Class::Refused, Code::OtherPrimary.word(), message).field("vm").remedy(format!(
            "if the VM at {primary} is a different VM, give it a new UUID; if it was moved from that site, {moved_remedy}"
        )))
    }

    /// Creates a replica on the host `holder`, or updates and returns the existing one. `instead_of` is the epoch of an
    /// assignment whose host did not respond: if it is current and has no data yet, the replica moves to `holder`.
    pub(super) fn place_replica(
        &mut self,
        entry: Entry,
        request: &PlaceRequest<'_>,
        holder: MemberId,
        instead_of: Option<Epoch>,
    ) -> Answer {
        let permit = super::storage_moves::permit_for(self, request.primary, request.vm.id)?;
        check_vm(request.vm)?;
        check_points(request.recovery_points)?;
        self.check_selftest_placement(entry, request.vm, request.primary)?;
        let id = request.vm.id;
        // These errors are shown at the primary site, so they name this site.
        let here = self.site_name();
        if self.primaries.contains(&id) {
            let message = format!("{here} is already the primary site of {}", request.vm.name);
            return Err(Refusal::new(Class::Refused, codes::IS_PRIMARY_HERE, message).field("vm").remedy(format!(
                "if the VM was failed over, run `landfall failover complete {id}`, then `landfall failover \
                 reverse {id}`, where it runs; otherwise run `landfall vm disable {id}` at {here} first"
            )));
        }
        self.refuse_promoted(id)?;
        if self.is_detached(id) {
            let message = format!("{} was failed over and now belongs to {here}", request.vm.name);
            return Err(Refusal::new(Class::Refused, codes::OWN_VM, message).field("vm").remedy(format!(
                "to replicate it in the other direction, run `landfall vm enable {id} --to {}` at {here}",
                request.primary
            )));
        }
        if let Some(replica) = self.replicas.get(&id) {
            Self::check_trust(replica, request.primary, &permit)?;
            if self.level >= introduced::FIXED_PRIMARY {
                self.refuse_other_primary(id, request.primary)?;
            }
            let is_on_other_host = replica.receiver() != holder && !self.returns.contains(&id);
            let should_reassign = instead_of == Some(replica.epoch) && !replica.acknowledged && is_on_other_host;
            if should_reassign {
                self.require_undrained_host(holder)?;
            }
            return self.update_placement(entry, request, should_reassign.then_some(holder));
        }
        self.require_undrained_host(holder)?;
        Self::check_limit(self.replicas.len(), limits::REPLICAS, "replicas")?;
        self.detect_adoption(id, request.primary, request.lineage);
        let schedule = (request.frequency, request.recovery_points);
        let mut replica = new_replica(entry, request.vm.clone(), request.primary.clone(), permit, schedule, holder);
        replica.allocated = Since(request.allocated);
        self.replicas.put(id, replica.clone());
        self.lineages.set(id, request.lineage);
        Ok(Outcome::Placed { replica: Box::new(replica), created: true })
    }

    /// Makes another cluster the primary of a replica, which keeps its host and its points. `retains` is the number of
    /// the former primary's last point, which is protected from pruning.
    pub(super) fn take_over_replica(
        &mut self,
        entry: Entry,
        request: &PlaceRequest<'_>,
        retains: Option<u64>,
    ) -> Answer {
        let permit = self.permit(request.primary)?;
        check_vm(request.vm)?;
        check_points(request.recovery_points)?;
        self.check_selftest_placement(entry, request.vm, request.primary)?;
        self.refuse_promoted(request.vm.id)?;
        self.refuse_returning(request.vm.id)?;
        let replica = self.require_replica(request.vm.id)?;
        Self::check_trust(replica, request.primary, &permit)?;
        let has_new_primary = replica.primary != *request.primary;
        let kept = replica.recovery_points;
        if has_new_primary && request.recovery_points < kept {
            let message = format!(
                "the replica of {} keeps {kept} older recovery points, more than you requested",
                replica.vm.name
            );
            return Err(Refusal::new(Class::Refused, codes::FEWER_POINTS, message).field("recovery_points").remedy(
                format!(
                    "add `--recovery-points {kept}` to keep them; you can lower the number later with `landfall \
                     vm set`"
                ),
            ));
        }
        if has_new_primary && extension(self, request.vm.id).is_some() {
            self.change_sender(entry, request.vm.id, retains)?;
            self.leave_chain(entry, request.vm.id);
        } else if let Some(sequence) = retains.filter(|_| self.level >= feature::DESCENT) {
            self.hold_replaced_point(entry, request.vm.id, sequence);
        } else if let Some(sequence) = retains {
            let mut points = self.replaced.get(&request.vm.id).cloned().unwrap_or_default();
            points.retain(|(retained_sequence, _)| *retained_sequence != sequence);
            points.drain(..points.len().saturating_sub(MAX_REPLACED_POINTS - 1));
            points.push((sequence, entry.at));
            self.replaced.put(request.vm.id, points);
        }
        self.update_placement(entry, request, None)
    }

    /// Updates an existing replica from `request`, and reassigns it to `holder` if given.
    fn update_placement(&mut self, entry: Entry, request: &PlaceRequest<'_>, holder: Option<MemberId>) -> Answer {
        if let Some(replica) = self.replicas.edit(&request.vm.id) {
            replica.primary = request.primary.clone();
            replica.vm = request.vm.clone();
            replica.frequency = request.frequency;
            replica.recovery_points = request.recovery_points;
            replica.allocated.0 = request.allocated.or(replica.allocated.0);
            if let Some(holder) = holder {
                replica.holder = holder;
                cancel_transfers(replica);
                replica.in_sync.clear();
                replica.epoch = Epoch(entry.position);
            }
        }
        if !self.returns.contains(&request.vm.id) {
            self.lineages.set(request.vm.id, request.lineage);
        }
        self.site.ended.take(&request.vm.id);
        self.site.rewinds.take(&request.vm.id);
        self.reconcile_stop(request.vm.id);
        let replica = self.require_replica(request.vm.id)?.clone();
        Ok(Outcome::Placed { replica: Box::new(replica), created: holder.is_some() })
    }

    pub(super) fn update_replica_spec(&mut self, vm: &VmSpec, primary: &Fqdn) -> Answer {
        let replica = self.require_replica(vm.id)?;
        self.refuse_promoted(vm.id)?;
        Self::check_trust(replica, primary, &self.permit(primary)?)?;
        if self.level >= introduced::FIXED_PRIMARY {
            self.refuse_other_primary(vm.id, primary)?;
        }
        check_vm(vm)?;
        check_selftest_size(self, vm.id, &vm.disks)?;
        self.edit_replica(vm.id)?.vm = vm.clone();
        Ok(Outcome::Done)
    }

    /// Removes a replica. `primary` is the requesting site, or `None` for a local request.
    pub(super) fn remove_replica(&mut self, entry: Entry, vm: VmId, primary: Option<&Fqdn>) -> Answer {
        // Either site ends a self-test in any phase, even after a reversal has made the VM a primary here.
        if self.is_selftest(vm) && self.vm(vm).peer().is_some_and(|peer| primary.is_none_or(|from| from == peer)) {
            self.delete_selftest(entry, vm);
            return Ok(Outcome::Done);
        }
        let replica = self.require_replica(vm)?;
        if let Some(primary) = primary
            && replica.primary != *primary
        {
            Self::check_trust(replica, primary, &self.permit(primary)?)?;
            // The VM has a new primary site, so the former one may not remove the replica.
            let message = format!("the replica of {vm} now belongs to another site");
            return Err(Refusal::new(Class::Refused, Code::OtherPrimary.word(), message)
                .field("primary")
                .remedy("manage the VM's replication at that site"));
        }
        self.refuse_promoted(vm)?;
        if primary.is_some() {
            self.refuse_marked(vm)?;
        }
        // A primary may not delete kept or held points, labels or the rewind journal. A later `Place` reuses the replica.
        let is_retained = self.site.kept_of(vm).next().is_some() || self.has_other_retention(vm, entry.at);
        self.leave_chain(entry, vm);
        if primary.is_some() && is_retained {
            self.site.ended.put(vm, entry.wall);
            return Ok(Outcome::Done);
        }
        self.tests.take(&vm);
        self.retain_records(vm);
        self.replicas.take(&vm);
        self.site.extensions.take(&vm);
        self.forget_forks(vm);
        self.clean_up_unreplicated(entry, vm);
        self.forget_lineage(vm);
        Ok(Outcome::Done)
    }

    /// Returns true if anything but `keep_days` retains points of `vm` beyond the end of its replication.
    fn has_other_retention(&self, vm: VmId, now: UnixMillis) -> bool {
        let has_journal = self.rewind_span().is_some() && self.replicas.get(&vm).is_some_and(|row| row.acknowledged);
        let has_label = self.site.labels_of(vm, now).next().is_some();
        // From level 10, the holds on replaced points outlast the replica instead.
        let has_replaced = self.level < feature::DESCENT && !self.replaced_holds(vm, now).is_empty();
        let has_hold = !change_holds(self, vm, now).is_empty() || (has_replaced && extension(self, vm).is_some());
        has_journal || has_label || has_hold || self.has_imported_history(vm, now)
    }

    /// Returns true if the replication of `vm` was disabled, and its replica only waits for the default retention to
    /// expire. That needs nobody's attention.
    pub fn is_expiring(&self, vm: VmId, now: UnixMillis) -> bool {
        let is_at_rest = self.site.ended.contains(&vm) && !self.vm(vm).is_pinned();
        is_at_rest && self.has_default_retention() && !self.has_other_retention(vm, now)
    }
}
