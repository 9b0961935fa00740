//! Protects the recovery points at Far: it has one sender, and never silently replaces newer data (invariant R25).
//!
//! - The *outage mark* says that Far's points come from a failover at Near. A marked Far refuses Home's chain, so it
//!   stays active, which excludes Home's data. Only Near, for a failover that it has ended, or an operator clears it.
//! - A *hold* retains Far's newest point for a week if the next one may not descend from it. Neither the capture time nor
//!   the sender's name shows descent, so Near tracks it.

use std::collections::BTreeSet;

use landfall_proto::extension::{Chain, ChainState, OutageMark};
use landfall_proto::id::{Fqdn, Root, VmId};
use landfall_proto::model::{PointName, PromotionId};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal, feature};

use super::{ALL_POINTS, ChainRole, Extension, chain_role, extension, extensions, not_extended_error};
use crate::state::forks::failover_changed_error;
use crate::state::replica::MAX_REPLACED_POINTS;
use crate::state::reversal::vm_error;
use crate::state::{Entry, State};
use crate::{codes, limits};

fn active_row(state: &State, vm: VmId, role: ChainRole) -> Option<&Extension> {
    let row = extension(state, vm).filter(|row| row.chain.state == ChainState::Active)?;
    let is_of_home = state.replicas.get(&vm).is_none_or(|replica| replica.primary == row.chain.home);
    (chain_role(state, vm) == Some(role) && is_of_home).then_some(row)
}

/// At Far: returns the site that forwards `vm`, if its chain is active.
pub fn forwarding_site(state: &State, vm: VmId) -> Option<&Fqdn> {
    active_row(state, vm, ChainRole::Far).map(|row| &row.chain.near)
}

/// At Near: returns the site to which the points of `vm` are to be forwarded now.
pub fn forwarding_target(state: &State, vm: VmId) -> Option<&Fqdn> {
    let far = &active_row(state, vm, ChainRole::Near)?.chain.far;
    let record = state.vm(vm);
    // The points of a cancelled failover must not be taken for Home's.
    let is_between_versions = record.returning.is_some()
        || state.must_fork_back(vm)
        || record.promotion.is_some_and(|failover| failover.state.is_over());
    (record.is_startable() && !is_between_versions && state.peers.contains(far)).then_some(far)
}

/// At Near: returns the mark that Far needs for the present points of `vm`.
pub fn wanted_mark(state: &State, vm: VmId) -> Option<OutageMark> {
    Some(OutageMark { failover: state.promotions.get(&vm)?.id, is_home_suspect: state.is_recovered(vm) })
}

/// At Near: returns the failovers of `vm` with which Far may have been marked. A site that was restored from a backup
/// does not know the later ones, and so cannot clear their mark.
pub fn marked_failovers(state: &State, vm: VmId) -> &[PromotionId] {
    extension(state, vm).map_or(&[], |row| &row.marked)
}

/// At Near: returns the forwarded point of `vm` with the content `root`, if the newest point descends from it.
pub fn forwarded_ancestor(state: &State, vm: VmId, root: Root) -> Option<PointName> {
    extension(state, vm)?.forwarded.iter().copied().find(|point| point.root == root)
}

/// At Far: fails unless `site` may forward the points of `vm` that `failover` has created there, or else Home's.
pub fn check_forwarder(state: &State, vm: VmId, site: &Fqdn, failover: Option<PromotionId>) -> Result<(), Refusal> {
    let row = require_forwarder(state, vm, site)?;
    if row.mark.map(|mark| mark.failover) == failover { Ok(()) } else { Err(marked_error(state, vm, &row.chain)) }
}

fn require_forwarder<'a>(state: &'a State, vm: VmId, site: &Fqdn) -> Result<&'a Extension, Refusal> {
    active_row(state, vm, ChainRole::Far).filter(|row| row.chain.near == *site).ok_or_else(|| {
        let message = format!("the VM's home site has not told {} to accept it from {site}", state.site_name());
        let remedy =
            format!("this is retried automatically; if it persists, run `landfall vm show {vm}` at the home site");
        Refusal::new(Class::Unreachable, codes::NOT_EXTENDED, message).remedy(remedy)
    })
}

/// At Far: fails if `vm` is forwarded, so that Home may not send it.
pub fn refuse_direct(state: &State, vm: VmId) -> Result<(), Refusal> {
    let Some(row) = active_row(state, vm, ChainRole::Far) else { return Ok(()) };
    state.refuse_promoted(vm)?;
    state.refuse_marked(vm)?;
    let message = format!("{} still receives the VM from {}", state.site_name(), row.chain.near);
    Err(Refusal::new(Class::Unreachable, codes::OTHER_SENDER, message).remedy("this is retried automatically"))
}

fn marked_error(state: &State, vm: VmId, Chain { home, near, .. }: &Chain) -> Refusal {
    let here = state.site_name();
    let message =
        format!("{here} has recovery points from a failover of the VM at {near}, which may be the newest data");
    let remedy = format!(
        "if that data is in production, run `landfall site failback` at {near}, or `landfall site failover {home}` at \
         {here} if {near} has lost it; otherwise run `landfall site resolve --keep {home} {vm}` at {here}"
    );
    vm_error(codes::OUTAGE_MARKED, message, &remedy)
}

impl State {
    /// Fails if this site has the outage mark for `vm`.
    pub(in crate::state) fn refuse_marked(&self, vm: VmId) -> Result<(), Refusal> {
        let marked = extension(self, vm).filter(|row| row.mark.is_some() && !planted::is(Bug::MarkIgnored));
        marked.map_or(Ok(()), |row| Err(marked_error(self, vm, &row.chain)))
    }

    pub(super) fn follow_chain(&mut self, entry: Entry, vm: VmId, chain: &Chain) -> Result<(), Refusal> {
        let Chain { home, near, far, state } = chain;
        let here = self.cap().filter(|here| chain.has_replica_site(here) && home != near && home != far && near != far);
        let is_far = here.ok_or_else(|| not_extended_error(self, vm))? == far;
        self.permit(home)?;
        self.refuse_other_primary(vm, home)?;
        self.refuse_promoted(vm)?;
        self.refuse_marked(vm)?;
        if self.primaries.contains(&vm) || self.is_detached(vm) {
            let message = format!("VM {vm} now belongs to {}", self.site_name());
            return Err(vm_error(codes::OWN_VM, message, "run `landfall status` at that site"));
        }
        let mut row = match extension(self, vm) {
            Some(row) if row.chain.home == *home || self.replicas.contains(&vm) => row.clone(),
            // A row without a replica cannot keep another site from using the VM's ID.
            _ => {
                self.make_room_for_row();
                Extension::new(chain.clone(), entry.wall)
            }
        };
        if row.chain != *chain {
            (row.chain, row.since, row.mark) = (chain.clone(), entry.wall, None);
        }
        if is_far && *state == ChainState::Active {
            row.forwarded_up_to = ALL_POINTS;
        }
        self.site.extensions.put(vm, row);
        Ok(())
    }

    /// Deletes the rows of VMs without a record if the table is full. One site could otherwise block the chains of all
    /// others. A Home that still needs such a row sends it again.
    fn make_room_for_row(&mut self) {
        if self.site.extensions.len() >= limits::REPLICAS + limits::PRIMARIES {
            let used: BTreeSet<VmId> = extensions(self).map(|(vm, _)| vm).collect();
            self.site.extensions.remove_where(|vm, _| !used.contains(vm));
        }
    }

    pub(super) fn set_mark(
        &mut self,
        vm: VmId,
        near: &Fqdn,
        mark: Option<OutageMark>,
        ended: &[PromotionId],
    ) -> Result<(), Refusal> {
        let row = require_forwarder(self, vm, near)?;
        self.refuse_promoted(vm)?;
        let may_replace =
            |old: OutageMark| ended.contains(&old.failover) || mark.is_some_and(|new| new.failover == old.failover);
        if !row.mark.is_none_or(may_replace) {
            return Err(marked_error(self, vm, &row.chain));
        }
        self.edit_extension(vm)?.mark = mark;
        Ok(())
    }

    pub(super) fn clear_mark(&mut self, entry: Entry, vm: VmId, newest: Option<u64>) -> Result<(), Refusal> {
        self.hold_replaced(entry, vm, newest)?;
        self.edit_extension(vm)?.overrule_mark();
        Ok(())
    }

    pub(super) fn receive_directly(&mut self, entry: Entry, vm: VmId, newest: Option<u64>) -> Result<(), Refusal> {
        refuse_direct(self, vm)?;
        self.change_sender(entry, vm, newest)
    }

    /// Holds the `newest` point of `vm`, because the next ones come directly from its primary site.
    pub(in crate::state) fn change_sender(
        &mut self,
        entry: Entry,
        vm: VmId,
        newest: Option<u64>,
    ) -> Result<(), Refusal> {
        self.hold_replaced(entry, vm, newest)?;
        let row = self.edit_extension(vm)?;
        row.forwarded_up_to = row.forwarded_up_to.min(newest.unwrap_or(0));
        Ok(())
    }

    /// Holds `point` for a week. Below level 10, that fails if no slot is free.
    pub(super) fn hold_replaced(&mut self, entry: Entry, vm: VmId, point: Option<u64>) -> Result<(), Refusal> {
        self.require_extension(vm)?;
        self.require_replica(vm)?;
        self.refuse_promoted(vm)?;
        let Some(point) = point else { return Ok(()) };
        if self.level >= feature::DESCENT {
            self.hold_replaced_point(entry, vm, point);
            return Ok(());
        }
        let mut held = self.replaced_holds(vm, entry.at);
        // The week starts again, because the point is still the newest if an earlier transfer has failed.
        held.retain(|(number, _)| *number != point);
        if let Some((oldest, _)) = held.first().filter(|_| held.len() >= MAX_REPLACED_POINTS) {
            let here = self.site_name();
            let message = format!(
                "{here} cannot replace its newest recovery point, because it already holds {MAX_REPLACED_POINTS} points \
                 that were replaced by other data"
            );
            let remedy = format!(
                "at {here}, remove one that is not needed, such as with `landfall point remove {vm} --point {oldest}`"
            );
            return Err(vm_error(codes::TOO_MANY_HOLDS, message, &remedy));
        }
        held.push((point, entry.at));
        self.replaced.put(vm, held);
        Ok(())
    }

    pub(super) fn record_forwarded(
        &mut self,
        vm: VmId,
        point: PointName,
        base: Option<Root>,
        breaks: u32,
    ) -> Result<(), Refusal> {
        let row = self.edit_extension(vm)?;
        if row.breaks != breaks {
            return Err(failover_changed_error(vm));
        }
        row.forwarded.retain(|earlier| Some(earlier.root) == base && earlier.root != point.root);
        row.forwarded.push(point);
        Ok(())
    }

    /// Records that the next points of `vm` descend at most from the point numbered `from`.
    pub(in crate::state) fn break_forwarded_history(&mut self, vm: VmId, from: u64) {
        if let Some(row) = self.site.extensions.edit(&vm) {
            row.forwarded.retain(|point| point.sequence <= from);
            row.breaks = row.breaks.wrapping_add(1);
        }
    }

    /// Lets Home send to Far, which has just given it the VM with all its points' data.
    pub(in crate::state) fn end_forwarding_after_failback(&mut self, entry: Entry, vm: VmId) {
        let newest = self.site.outbound.get(&vm).and_then(|outbound| outbound.point).map(|point| point.sequence);
        if chain_role(self, vm) == Some(ChainRole::Far)
            && let Some(row) = self.site.extensions.edit(&vm)
        {
            row.deactivate(entry.wall);
            row.overrule_mark();
            row.forwarded_up_to = row.forwarded_up_to.min(newest.unwrap_or(ALL_POINTS));
        }
    }
}
