//! Determines which site may run each VM after `cluster recover`, which may have lost the latest commits.
//!
//! Running VMs continue, but no VM is started and no handover is answered until the other cluster reports its view
//! ([`Right`]) or an operator decides. Before answering, that cluster permanently declines all open handovers from the
//! caller's earlier incarnations. A delayed message therefore cannot invalidate the answer, and queries can be
//! repeated.

use landfall_proto::id::{Epoch, Fqdn, Position, VmId};
use landfall_proto::model::{
    Action, Answer, Departure, DepartureState, Failover, FailoverId, FailoverKind, FailoverState, FailoverStep, Loss,
    Outcome, PointName, Right, Rival, Side, UnknownRight,
};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::state::vms::errors::vm_error;
use crate::state::vms::operation::failover::NewFailover;
use crate::state::vms::record::{VmEditor, VmRecord};
use crate::state::vms::values::InstanceEnd;
use crate::state::vms::values::Survivor;

/// The conclusion drawn from the other cluster's answer about the right to run a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resolution {
    /// This cluster may run the VM.
    Ours,
    /// The other cluster has taken over the VM in the given planned failover.
    Gone(FailoverId, Position, PointName),
    /// The other cluster may run the VM.
    Theirs,
    /// The planned failover to this cluster remains valid.
    Stands,
    /// The other cluster also claims the VM, so the local version becomes a branch (split brain).
    Contested,
    /// The local failover ran on a removed host, and the other cluster has the VM.
    Over,
    /// The other cluster has already become the replica site.
    Reversed,
}

/// Returns true if `step` acquires, releases or relies on the right to run the VM.
fn needs_right_to_run(step: &FailoverStep) -> bool {
    use FailoverStep::{Account, Branch, Decide, EndTest, Learn, Merged, Resolve, Returned, Test, Withdrawn, Yielded};
    !matches!(
        step,
        Test { .. }
            | EndTest { .. }
            | Account { .. }
            | Learn { .. }
            | Decide { .. }
            | Branch(_)
            | Resolve { .. }
            | Yielded { .. }
            | Merged { .. }
            | Returned { .. }
            | Withdrawn { .. }
    )
}

impl VmRecord<'_> {
    /// Fails if the right to run the VM is unknown.
    pub fn refuse_unknown(self) -> Result<(), Refusal> {
        let vm = self.id;
        if !self.is_right_unknown() {
            return Ok(());
        }
        let message = format!(
            "after `cluster recover`, this site does not know whether VM {vm} should run here or at the other site"
        );
        let remedy = format!(
            "wait until the other site is reachable; if it is lost, choose a site with {} or `--keep there`",
            self.advise(Action::KeepHere)
        );
        Err(vm_error(codes::RIGHT_UNKNOWN, message, remedy))
    }

    /// Like [`Self::refuse_unknown`], but only if `step` depends on the right to run.
    pub(crate) fn check_right(self, step: &FailoverStep) -> Result<(), Refusal> {
        if needs_right_to_run(step) { self.refuse_unknown() } else { Ok(()) }
    }

    /// Returns this cluster's view of the right to run the VM, to be reported to cluster `from`.
    pub fn right_for(self, from: &Fqdn) -> Right {
        if self.is_right_unknown() {
            return Right::Unknown;
        }
        if self.replica().is_some_and(|replica| replica.primary == *from) {
            return match self.failover() {
                None => Right::NotTaken,
                Some(&Failover { id, parent, point, order, .. }) => match order {
                    Some(order) => Right::Taken { id, order, point },
                    None => Right::Branch { id, parent, point },
                },
            };
        }
        if self.is_other_replica_site(from) {
            // The right is only ever released to the destination.
            return Right::Kept { at: self.site.applied };
        }
        if self.primary().is_none_or(|primary| primary.to != *from) {
            return Right::Unknown;
        }
        let released = self.departure().and_then(|departure| Some((departure, departure.state.released()?)));
        match (released, self.rival()) {
            (Some((&Departure { id, order, .. }, point)), _) => Right::Released { id, order, point },
            (None, Some(rival)) if rival.yielded => Right::Unknown,
            _ => Right::Kept { at: self.site.applied },
        }
    }

    fn resolve_right(self, right: &Right) -> Option<Resolution> {
        let unknown = self.unknown_right()?;
        if self.primary().is_some() {
            return match (*right, unknown.decided) {
                (Right::NotTaken | Right::Branch { .. }, None | Some(Side::Here)) => Some(Resolution::Ours),
                (Right::Taken { id, order, point }, None | Some(Side::There)) => {
                    Some(Resolution::Gone(id, order, point))
                }
                _ => None,
            };
        }
        let failover = self.failover();
        match (failover.map(|failover| (failover.id, failover.order.is_some())), right) {
            (None, Right::Kept { .. }) => Some(Resolution::Theirs),
            // Local points contain the writes from the lost host, so an operator must choose a version.
            (Some(_), Right::Kept { .. }) if unknown.lost_instance && self.first_own_point().is_some() => None,
            (Some(_), Right::Kept { .. }) if unknown.lost_instance => Some(Resolution::Over),
            (Some((_, true)), Right::Kept { .. }) => Some(Resolution::Contested),
            (Some((local_id, true)), Right::Released { id, .. }) if local_id == *id && !unknown.lost_instance => {
                Some(Resolution::Stands)
            }
            (Some((_, true)), Right::NotTaken) if !unknown.lost_instance => Some(Resolution::Reversed),
            _ => None,
        }
    }

    /// Whether the other cluster's answer settles the right to run the VM.
    pub fn is_settled_by(self, right: &Right) -> bool {
        self.resolve_right(right).is_some()
    }
}

impl VmEditor<'_> {
    /// Marks the right to run each VM as unknown. An unplanned failover never had that right, so it is marked only if
    /// its host was removed and may still be running the VM.
    fn mark_rights_unknown(&mut self, survivor: &Survivor) {
        let unknown_right = |lost_instance| UnknownRight { since: survivor.at, lost_instance, decided: None };
        self.vms.primaries.keys().for_each(|vm| self.vms.unknown_rights.put(*vm, unknown_right(false)));
        let replicas: Vec<VmId> = self.vms.replicas.keys().copied().collect();
        for vm in replicas {
            let Some(failover) = self.vms.failovers.edit(&vm) else {
                self.vms.unknown_rights.put(vm, unknown_right(false));
                continue;
            };
            let is_host_lost = failover.host != survivor.member;
            failover.host = survivor.member;
            // The ID only has to differ from those of the VM's earlier runs.
            let next_instance = FailoverId(failover.id.0.wrapping_add(self.site.cluster.incarnation.into()));
            if is_host_lost || failover.order.is_some() {
                self.vms.unknown_rights.put(vm, unknown_right(is_host_lost));
            }
            if is_host_lost && self.vm(vm).first_own_point().is_some() {
                self.begin_next_instance(vm, next_instance, None);
            }
        }
    }

    /// Answers the recovered cluster `from`, after declining its open handovers up to its log position `before`. If
    /// `contested`, that cluster claims the VM too, so a failover here loses its right to run and becomes a branch.
    pub(crate) fn answer_right_query(&mut self, vm: VmId, before: Position, from: &Fqdn, contested: bool) -> Answer {
        if self.vm(vm).is_right_unknown() || self.vms.replicas.get(&vm).is_none_or(|replica| replica.primary != *from) {
            return Ok(Outcome::Right(self.vm(vm).right_for(from)));
        }
        self.raise_handover_floor(vm, before)?;
        if contested
            && let Some(failover) = self.vms.failovers.edit(&vm)
            && !failover.state.is_over()
        {
            failover.order = None;
        }
        Ok(Outcome::Right(self.vm(vm).right_for(from)))
    }

    /// Applies the other cluster's answer about the right to run `vm`.
    pub(crate) fn apply_right_answer(&mut self, vm: VmId, right: &Right) -> Answer {
        if *right == Right::NotTaken && !self.vms.rivals.contains(&vm) {
            // The other site had handed the VM back already, so there is only one version.
            self.vms.takeovers.take(&vm);
        }
        let Some(resolution) = self.vm(vm).resolve_right(right) else { return Ok(Outcome::Done) };
        if let Right::Kept { at } = *right {
            // The commit that declined a handover may be lost, and the offer may still be in transit.
            self.raise_handover_floor(vm, at)?;
        }
        let unknown = self.vms.unknown_rights.take(&vm);
        match resolution {
            Resolution::Ours => {
                // The other cluster will never accept an earlier release, so cancel the planned failover. Keep one that
                // began after an operator's decision.
                if unknown.is_none_or(|unknown| unknown.decided.is_none()) {
                    self.vms.departures.take(&vm);
                }
                self.record_branch(vm, right);
            }
            Resolution::Gone(id, order, point) => {
                let started_at = self.vms.departures.get(&vm).map_or(self.entry.wall, |departure| departure.started_at);
                let state = DepartureState::Departed(point);
                self.vms.departures.put(vm, Departure { id, order, state, started_at });
                self.note_bar(vm, id);
                self.vms.rivals.take(&vm);
            }
            Resolution::Theirs | Resolution::Stands => {}
            Resolution::Contested => self.revoke_right(vm, None),
            Resolution::Over => self.revoke_right(vm, Some(FailoverState::Abandoning)),
            Resolution::Reversed => drop(self.set_failover_state(vm, FailoverState::Reversing)),
        }
        Ok(Outcome::Done)
    }

    /// Records a split brain reported in `right` immediately, so that the VM cannot start here in the meantime.
    fn record_branch(&mut self, vm: VmId, right: &Right) {
        let Right::Branch { id, parent, point } = *right else { return };
        let Some(from) = self.vms.primaries.get(&vm).map(|primary| primary.to.clone()) else { return };
        let rival = Rival { since: self.entry.wall, ..Rival::new(&from, id, parent, point) };
        // Ignore the error: a branch with a different parent does not conflict with this VM.
        drop(self.record_rival(vm, &rival));
    }

    /// Revokes the local failover's right to run `vm`, and optionally sets its state.
    fn revoke_right(&mut self, vm: VmId, state: Option<FailoverState>) {
        if let Some(failover) = self.vms.failovers.edit(&vm) {
            failover.order = None;
            failover.state = state.unwrap_or(failover.state);
        }
    }

    /// Applies an operator's decision that site `keep` may run `vm`. `right` is the other cluster's answer. `begin` is
    /// the replica's epoch and the point to start from, which are needed if that cluster has released the VM.
    pub(crate) fn decide_right(
        &mut self,
        vm: VmId,
        keep: Side,
        right: &Right,
        begin: Option<(Epoch, PointName)>,
    ) -> Answer {
        let Some(unknown) = self.vms.unknown_rights.get(&vm).copied() else {
            let message = format!("it is already known which site may run VM {vm}");
            return Err(Refusal::new(Class::Refused, codes::RIGHT_KNOWN, message)
                .field("vm")
                .remedy(format!("run `landfall failover status {vm}` to see which site")));
        };
        if self.vms.primaries.contains(&vm) {
            if keep == Side::Here {
                self.vms.departures.take(&vm);
            }
            self.vms.unknown_rights.put(vm, UnknownRight { decided: Some(keep), ..unknown });
            return Ok(Outcome::Done);
        }
        match (keep, self.vms.failovers.contains(&vm), *right) {
            (Side::Here, true, _) => {}
            (Side::Here, false, Right::Released { id, order, .. }) => {
                return self.take_released_vm(vm, id, order, begin);
            }
            (Side::Here, false, _) => {
                let message = format!("VM {vm} does not run here, and the other site has not confirmed a handover");
                return Err(Refusal::new(Class::Refused, codes::NOTHING_HERE, message).field("keep").remedy(format!(
                    "run {}; then, if the other site is lost, run {} to start the VM here",
                    self.vm(vm).advise(Action::KeepThere),
                    self.vm(vm).advise(Action::Unplanned)
                )));
            }
            (Side::There, true, _) => self.revoke_right(vm, Some(FailoverState::Abandoning)),
            (Side::There, false, Right::Released { order, .. } | Right::Kept { at: order }) => {
                self.raise_handover_floor(vm, order)?;
            }
            (Side::There, false, _) => {}
        }
        self.mark_undecided_lost(vm);
        self.vms.unknown_rights.take(&vm);
        Ok(Outcome::Done)
    }

    /// Accepts the other cluster's release of `vm`, and fails over from the newest local point.
    fn take_released_vm(
        &mut self,
        vm: VmId,
        id: FailoverId,
        order: Position,
        begin: Option<(Epoch, PointName)>,
    ) -> Answer {
        let from = self.vm(vm).require_replica()?.primary.clone();
        let Some((epoch, point)) = begin else {
            let message = format!("there is no recovery point from which VM {vm} could start here");
            let remedy = format!("run {} to leave the VM at the other site", self.vm(vm).advise(Action::KeepThere));
            return Err(vm_error(codes::NO_POINT, message, remedy));
        };
        self.vm(vm).check_handover_record_limit(&from)?;
        let loss = Loss::default();
        self.fail_over(vm, epoch, NewFailover { id, kind: FailoverKind::Planned, point, order: Some(order), loss })?;
        self.raise_handover_floor(vm, order)?;
        self.vms.unknown_rights.take(&vm);
        Ok(Outcome::Done)
    }

    /// Permanently declines the primary's handovers of `vm` up to position `order`.
    fn raise_handover_floor(&mut self, vm: VmId, order: Position) -> Result<(), Refusal> {
        let from = self.vm(vm).require_replica()?.primary.clone();
        self.vm(vm).check_handover_record_limit(&from)?;
        let floor = self.vms.hand_off_floors.get(&(vm, from.clone())).copied().unwrap_or_default();
        self.vms.hand_off_floors.put((vm, from), floor.max(order));
        Ok(())
    }

    /// Records the failed-over VMs that hosts other than `survivor` may still be running.
    pub(crate) fn leave_instances_behind(&mut self, survivor: &Survivor) {
        let left_behind = self.vms.failovers.iter().filter(|(_, failover)| failover.host != survivor.member);
        for vm in left_behind.map(|(vm, _)| *vm).collect::<Vec<_>>() {
            self.end_instance(vm, InstanceEnd::Undecided, survivor.at);
        }
    }

    /// Gives all VMs and replicas to `survivor`, the only host after `cluster recover`.
    pub(crate) fn recover(&mut self, survivor: &Survivor) {
        // This must run before the replicas are reassigned.
        self.mark_rights_unknown(survivor);
        self.recover_replicas(self.entry.position, survivor);
        self.recover_primaries(self.entry.position, survivor.member);
        self.mark_lost_restores_torn();
        self.vms.tests.remove_where(|_, test| test.node != survivor.member);
    }
}
