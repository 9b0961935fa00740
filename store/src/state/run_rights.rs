//! Determines which site may run each VM after `cluster recover`, which may have lost the latest commits.
//!
//! Running VMs continue, but no VM is started and no handover is answered until the other cluster reports its view
//! ([`Right`]) or an operator decides. Before answering, that cluster permanently declines all open handovers from the
//! caller's earlier incarnations. A delayed message therefore cannot invalidate the answer, and queries can be
//! repeated.

use landfall_proto::id::{Epoch, Fqdn, Position, VmId};
use landfall_proto::model::{
    Answer, Departure, DepartureState, FailoverKind, FailoverStep, Loss, Outcome, PointName, Promotion, PromotionId,
    PromotionState, Right, Rival, Side, UnknownRight,
};
use landfall_proto::{Class, Refusal};

use super::extension::home::is_other_replica_site;
use super::promotion::NewPromotion;
use super::{Entry, State};
use crate::codes;

/// The conclusion drawn from the other cluster's answer about the right to run a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Resolution {
    /// This cluster may run the VM.
    Ours,
    /// The other cluster has taken over the VM in the given planned failover.
    Gone(PromotionId, Position, PointName),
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

impl State {
    /// Returns true if this cluster does not know whether it may run `vm`. No host may then start the VM.
    pub fn is_right_unknown(&self, vm: VmId) -> bool {
        self.vm(vm).is_right_unknown()
    }

    /// Fails if the right to run `vm` is unknown.
    pub fn refuse_unknown(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.is_right_unknown(vm) {
            return Ok(());
        }
        let message = format!(
            "after `cluster recover`, this site does not know whether VM {vm} should run here or at the other site"
        );
        Err(Refusal::new(Class::Refused, codes::RIGHT_UNKNOWN, message).field("vm").remedy(
            "wait until the other site is reachable; if it is lost, choose a site with `landfall failover \
             resolve VM --keep here` or `--keep there`",
        ))
    }

    /// Like [`State::refuse_unknown`], but only if `step` depends on the right to run.
    pub(super) fn check_right(&self, vm: VmId, step: &FailoverStep) -> Result<(), Refusal> {
        if needs_right_to_run(step) { self.refuse_unknown(vm) } else { Ok(()) }
    }

    /// Returns this cluster's view of the right to run `vm`, to be reported to cluster `from`.
    pub fn right_for(&self, vm: VmId, from: &Fqdn) -> Right {
        if self.is_right_unknown(vm) {
            return Right::Unknown;
        }
        if self.replicas.get(&vm).is_some_and(|replica| replica.primary == *from) {
            return match self.promotions.get(&vm) {
                None => Right::NotTaken,
                Some(&Promotion { id, parent, point, order, .. }) => match order {
                    Some(order) => Right::Taken { id, order, point },
                    None => Right::Branch { id, parent, point },
                },
            };
        }
        if is_other_replica_site(self, vm, from) {
            // The right is only ever released to the destination.
            return Right::Kept { at: self.applied };
        }
        if self.primaries.get(&vm).is_none_or(|primary| primary.to != *from) {
            return Right::Unknown;
        }
        let released = self.departures.get(&vm).and_then(|departure| Some((departure, departure.state.released()?)));
        match (released, self.rivals.get(&vm)) {
            (Some((&Departure { id, order, .. }, point)), _) => Right::Released { id, order, point },
            (None, Some(rival)) if rival.yielded => Right::Unknown,
            _ => Right::Kept { at: self.applied },
        }
    }

    /// Answers the recovered cluster `from`, after declining its open handovers up to its log position `before`. If
    /// `contested`, that cluster claims the VM too, so a failover here loses its right to run and becomes a branch.
    pub(super) fn answer_right_query(&mut self, vm: VmId, before: Position, from: &Fqdn, contested: bool) -> Answer {
        if self.is_right_unknown(vm) || self.replicas.get(&vm).is_none_or(|replica| replica.primary != *from) {
            return Ok(Outcome::Right(self.right_for(vm, from)));
        }
        self.raise_handover_floor(vm, before)?;
        if contested
            && let Some(promotion) = self.promotions.edit(&vm)
            && !promotion.state.is_over()
        {
            promotion.order = None;
        }
        Ok(Outcome::Right(self.right_for(vm, from)))
    }

    fn resolve_right(&self, vm: VmId, right: &Right) -> Option<Resolution> {
        let unknown = self.unknown_rights.get(&vm)?;
        if self.primaries.contains(&vm) {
            return match (*right, unknown.decided) {
                (Right::NotTaken | Right::Branch { .. }, None | Some(Side::Here)) => Some(Resolution::Ours),
                (Right::Taken { id, order, point }, None | Some(Side::There)) => {
                    Some(Resolution::Gone(id, order, point))
                }
                _ => None,
            };
        }
        let promotion = self.promotions.get(&vm);
        match (promotion.map(|promotion| (promotion.id, promotion.order.is_some())), right) {
            (None, Right::Kept { .. }) => Some(Resolution::Theirs),
            // Local points contain the writes from the lost host, so an operator must choose a version.
            (Some(_), Right::Kept { .. }) if unknown.lost_run && self.first_own_point(vm).is_some() => None,
            (Some(_), Right::Kept { .. }) if unknown.lost_run => Some(Resolution::Over),
            (Some((_, true)), Right::Kept { .. }) => Some(Resolution::Contested),
            (Some((local_id, true)), Right::Released { id, .. }) if local_id == *id && !unknown.lost_run => {
                Some(Resolution::Stands)
            }
            (Some((_, true)), Right::NotTaken) if !unknown.lost_run => Some(Resolution::Reversed),
            _ => None,
        }
    }

    /// Whether the other cluster's answer settles the right to run `vm`.
    pub fn is_settled_by(&self, vm: VmId, right: &Right) -> bool {
        self.resolve_right(vm, right).is_some()
    }

    /// Applies the other cluster's answer about the right to run `vm`.
    pub(super) fn apply_right_answer(&mut self, entry: Entry, vm: VmId, right: &Right) -> Answer {
        if *right == Right::NotTaken && !self.rivals.contains(&vm) {
            // The other site had handed the VM back already, so there is only one version.
            self.site.takeovers.take(&vm);
        }
        let Some(resolution) = self.resolve_right(vm, right) else { return Ok(Outcome::Done) };
        if let Right::Kept { at } = *right {
            // The commit that declined a handover may be lost, and the offer may still be in transit.
            self.raise_handover_floor(vm, at)?;
        }
        let unknown = self.unknown_rights.take(&vm);
        match resolution {
            Resolution::Ours => {
                // The other cluster will never accept an earlier release, so cancel the planned failover. Keep one that
                // began after an operator's decision.
                if unknown.is_none_or(|unknown| unknown.decided.is_none()) {
                    self.departures.take(&vm);
                }
                self.record_branch(entry, vm, right);
            }
            Resolution::Gone(id, order, point) => {
                let started_at = self.departures.get(&vm).map_or(entry.wall, |departure| departure.started_at);
                let state = DepartureState::Departed(point);
                self.departures.put(vm, Departure { id, order, state, started_at });
                self.note_bar(vm, id);
                self.rivals.take(&vm);
            }
            Resolution::Theirs | Resolution::Stands => {}
            Resolution::Contested => self.revoke_right(vm, None),
            Resolution::Over => self.revoke_right(vm, Some(PromotionState::Abandoning)),
            Resolution::Reversed => drop(self.set_promotion(vm, PromotionState::Reversing)),
        }
        Ok(Outcome::Done)
    }

    /// Records a split brain reported in `right` immediately, so that the VM cannot start here in the meantime.
    fn record_branch(&mut self, entry: Entry, vm: VmId, right: &Right) {
        let Right::Branch { id, parent, point } = *right else { return };
        let Some(from) = self.primaries.get(&vm).map(|primary| primary.to.clone()) else { return };
        let rival = Rival { id, parent, from, point, since: entry.wall, keep: None, yielded: false };
        // Ignore the error: a branch with a different parent does not conflict with this VM.
        drop(self.record_rival(entry, vm, &rival));
    }

    /// Revokes the local failover's right to run `vm`, and optionally sets its state.
    fn revoke_right(&mut self, vm: VmId, state: Option<PromotionState>) {
        if let Some(promotion) = self.promotions.edit(&vm) {
            promotion.order = None;
            promotion.state = state.unwrap_or(promotion.state);
        }
    }

    /// Applies an operator's decision that site `keep` may run `vm`. `right` is the other cluster's answer. `begin` is
    /// the replica's epoch and the point to start from, which are needed if that cluster has released the VM.
    pub(super) fn decide_right(
        &mut self,
        entry: Entry,
        vm: VmId,
        keep: Side,
        right: &Right,
        begin: Option<(Epoch, PointName)>,
    ) -> Answer {
        let Some(unknown) = self.unknown_rights.get(&vm).copied() else {
            let message = format!("it is already known which site may run VM {vm}");
            return Err(Refusal::new(Class::Refused, codes::RIGHT_KNOWN, message)
                .field("vm")
                .remedy(format!("run `landfall failover status {vm}` to see which site")));
        };
        if self.primaries.contains(&vm) {
            if keep == Side::Here {
                self.departures.take(&vm);
            }
            self.unknown_rights.put(vm, UnknownRight { decided: Some(keep), ..unknown });
            return Ok(Outcome::Done);
        }
        match (keep, self.promotions.contains(&vm), *right) {
            (Side::Here, true, _) => {}
            (Side::Here, false, Right::Released { id, order, .. }) => {
                return self.take_released_vm(entry, vm, id, order, begin);
            }
            (Side::Here, false, _) => {
                let message = format!("VM {vm} does not run here, and the other site has not confirmed a handover");
                return Err(Refusal::new(Class::Refused, codes::NOTHING_HERE, message).field("keep").remedy(
                    "run `landfall failover resolve VM --keep there`; then, if the other site is lost, run \
                     `landfall failover unplanned VM` to start the VM here",
                ));
            }
            (Side::There, true, _) => self.revoke_right(vm, Some(PromotionState::Abandoning)),
            (Side::There, false, Right::Released { order, .. } | Right::Kept { at: order }) => {
                self.raise_handover_floor(vm, order)?;
            }
            (Side::There, false, _) => {}
        }
        self.mark_undecided_runs_lost(vm);
        self.unknown_rights.take(&vm);
        Ok(Outcome::Done)
    }

    /// Accepts the other cluster's release of `vm`, and fails over from the newest local point.
    fn take_released_vm(
        &mut self,
        entry: Entry,
        vm: VmId,
        id: PromotionId,
        order: Position,
        begin: Option<(Epoch, PointName)>,
    ) -> Answer {
        let from = self.require_replica(vm)?.primary.clone();
        let Some((epoch, point)) = begin else {
            let message = format!("there is no recovery point from which VM {vm} could start here");
            return Err(Refusal::new(Class::Refused, codes::NO_POINT, message)
                .field("vm")
                .remedy("run `landfall failover resolve VM --keep there` to leave the VM at the other site"));
        };
        self.check_handover_record_limit(vm, &from)?;
        let loss = Loss::default();
        self.promote(
            entry,
            vm,
            epoch,
            NewPromotion { id, kind: FailoverKind::Planned, point, order: Some(order), loss },
        )?;
        self.raise_handover_floor(vm, order)?;
        self.unknown_rights.take(&vm);
        Ok(Outcome::Done)
    }

    /// Permanently declines the primary's handovers of `vm` up to position `order`.
    fn raise_handover_floor(&mut self, vm: VmId, order: Position) -> Result<(), Refusal> {
        let from = self.require_replica(vm)?.primary.clone();
        self.check_handover_record_limit(vm, &from)?;
        let floor = self.hand_off_floors.get(&(vm, from.clone())).copied().unwrap_or_default();
        self.hand_off_floors.put((vm, from), floor.max(order));
        Ok(())
    }
}
