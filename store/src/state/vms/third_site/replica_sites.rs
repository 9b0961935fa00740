//! The side of Near and Far. They report their failovers to Home and give them up, but never obey each other.
//!
//! Far has one sender, and never silently replaces newer data (invariant R25).
//!
//! - The *outage mark* says that Far's points come from a failover at Near. A marked Far refuses Home's cascade, so it
//!   stays active, which excludes Home's data. Only Near, for a failover that it has ended, or an operator clears it.
//! - A *hold* retains Far's newest point for a week if the next one may not descend from it. Neither the capture time nor
//!   the sender's name shows descent, so Near tracks it.

use std::collections::BTreeSet;

use landfall_proto::extension::{Cascade, CascadeState, FailoverReport, OutageMark};
use landfall_proto::id::{Fqdn, Position, Root, VmId};
use landfall_proto::model::{Action, FailoverId, FailoverState, OldCopy, PointName};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal, feature};

use crate::state::vms::errors::{failover_changed_error, vm_error};
use crate::state::vms::record::{VmEditor, VmRecord};
use crate::state::vms::replica::placement::MAX_REPLACED_POINTS;
use crate::state::vms::third_site::cascade::ALL_POINTS;
use crate::state::vms::third_site::cascade::CascadeRole;
use crate::state::vms::values::Extension;
use crate::{codes, limits};

impl<'a> VmRecord<'a> {
    fn active_row(self, role: CascadeRole) -> Option<&'a Extension> {
        let row = self.extension().filter(|row| row.cascade.state == CascadeState::Active)?;
        let is_of_home = self.replica().is_none_or(|replica| replica.primary == row.cascade.home);
        (self.cascade_role() == Some(role) && is_of_home).then_some(row)
    }

    /// At Far: returns the site that forwards the VM, if its cascade is active.
    pub fn forwarding_site(self) -> Option<&'a Fqdn> {
        self.active_row(CascadeRole::Far).map(|row| &row.cascade.near)
    }

    /// At Near: returns the site to which the points of the VM are to be forwarded now.
    pub fn forwarding_target(self) -> Option<&'a Fqdn> {
        let far = &self.active_row(CascadeRole::Near)?.cascade.far;
        // The points of a cancelled failover must not be taken for Home's.
        let is_between_versions = self.returning().is_some()
            || self.must_fork_back()
            || self.failover().is_some_and(|failover| failover.state.is_over());
        (self.is_startable() && !is_between_versions && self.site.peers.contains(far)).then_some(far)
    }

    /// At Near: returns the mark that Far needs for the present points of the VM.
    pub fn wanted_mark(self) -> Option<OutageMark> {
        Some(OutageMark { failover: self.failover()?.id, is_home_suspect: self.is_recovered() })
    }

    /// At Near: returns the failovers of the VM with which Far may have been marked. A site that was restored from a backup
    /// does not know the later ones, and so cannot clear their mark.
    pub fn marked_failovers(self) -> &'a [FailoverId] {
        self.extension().map_or(&[], |row| &row.marked)
    }

    /// At Near: returns the forwarded point of the VM with the content `root`, if the newest point descends from it.
    pub fn forwarded_ancestor(self, root: Root) -> Option<PointName> {
        self.extension()?.forwarded.iter().copied().find(|point| point.root == root)
    }

    /// At Far: fails unless `site` may forward the points of the VM that `failover` has created there, or else Home's.
    pub fn check_forwarder(self, site: &Fqdn, failover: Option<FailoverId>) -> Result<(), Refusal> {
        let row = self.require_forwarder(site)?;
        if row.mark.map(|mark| mark.failover) == failover { Ok(()) } else { Err(self.marked_error(&row.cascade)) }
    }

    fn require_forwarder(self, site: &Fqdn) -> Result<&'a Extension, Refusal> {
        let vm = self.id;
        self.active_row(CascadeRole::Far).filter(|row| row.cascade.near == *site).ok_or_else(|| {
            let message = format!("the VM's home site has not told {} to accept it from {site}", self.site.name());
            let remedy =
                format!("this is retried automatically; if it persists, run `landfall vm show {vm}` at the home site");
            Refusal::new(Class::Unreachable, codes::NOT_EXTENDED, message).remedy(remedy)
        })
    }

    /// At Far: fails if the VM is forwarded, so that Home may not send it.
    pub fn refuse_direct(self) -> Result<(), Refusal> {
        let Some(row) = self.active_row(CascadeRole::Far) else { return Ok(()) };
        self.refuse_failed_over()?;
        self.refuse_marked()?;
        let message = format!("{} still receives the VM from {}", self.site.name(), row.cascade.near);
        Err(Refusal::new(Class::Unreachable, codes::OTHER_SENDER, message).remedy("this is retried automatically"))
    }

    fn marked_error(self, Cascade { home, near, .. }: &Cascade) -> Refusal {
        let here = self.site.name();
        let message =
            format!("{here} has recovery points from a failover of the VM at {near}, which may be the newest data");
        let remedy = format!(
            "if that data is in production, run {}, or {} at {here} if {near} has lost it; otherwise run {} at {here}",
            Action::SiteFailback.bare().at(near),
            Action::SiteFailover.of(home),
            Action::SiteResolve.bare().keep(home).only(self.argument())
        );
        vm_error(codes::OUTAGE_MARKED, message, remedy)
    }

    /// Fails if this site has the outage mark for the VM.
    pub(crate) fn refuse_marked(self) -> Result<(), Refusal> {
        let marked = self.extension().filter(|row| row.mark.is_some() && !planted::is(Bug::MarkIgnored));
        marked.map_or(Ok(()), |row| Err(self.marked_error(&row.cascade)))
    }

    /// Returns the failover by which this site has the VM, unless it has given the VM up. Home's own claim depends on whether
    /// the VM runs, which is not committed.
    pub fn committed_claim(self) -> Option<FailoverId> {
        match self.failover() {
            Some(failover) => (!failover.state.is_over()).then_some(failover.id),
            None => (self.may_run() || self.is_detached()).then(|| self.lineage().unwrap_or(FailoverId(0))),
        }
    }

    /// Returns the failover of the VM for which its Home must stay barred, as far as this site knows.
    pub fn reported_failover(self) -> Option<FailoverReport> {
        let row = self.extension()?;
        let is_at_home =
            |(other, old): &(VmId, &OldCopy)| *other == self.id && old.site == row.cascade.home && old.back.branch;
        let old = self
            .old_copy_at(&row.cascade.home)
            .or_else(|| Some(self.vm_records().old_copies().find(is_at_home)?.1.clone()));
        old.map(|old| FailoverReport { id: old.back.id, parent: old.parent, point: old.back.point }).or(row.yielded)
    }

    /// Returns true if Home has, at some time, chosen the failover by which this site has the VM.
    pub fn is_chosen(self) -> bool {
        let fence = self.extension().and_then(|row| row.fence);
        fence.is_some_and(|(winner, _)| self.committed_claim() == Some(winner))
    }
}

impl VmEditor<'_> {
    pub(crate) fn follow_cascade(&mut self, vm: VmId, cascade: &Cascade) -> Result<(), Refusal> {
        let Cascade { home, near, far, state } = cascade;
        let here =
            self.site.cap().filter(|here| cascade.has_replica_site(here) && home != near && home != far && near != far);
        let is_far = here.ok_or_else(|| self.vm(vm).not_extended_error())? == far;
        self.site.permit(home)?;
        self.vm(vm).refuse_other_primary(home)?;
        // An import deactivates the cascade, and Home must be able to undo that during the outage too.
        let inactive = Cascade { state: CascadeState::Inactive, ..cascade.clone() };
        let was_imported =
            self.vm(vm).imported().and(self.vm(vm).extension()).is_some_and(|row| row.cascade == inactive);
        let resumes = was_imported && !is_far && *state == CascadeState::Active;
        if !resumes || self.site.level < feature::IMPORTED_FORWARDING {
            self.vm(vm).refuse_failed_over()?;
        }
        self.vm(vm).refuse_marked()?;
        if self.vms.primaries.contains(&vm) || self.vm(vm).is_detached() {
            let message = format!("VM {vm} now belongs to {}", self.site.name());
            return Err(vm_error(codes::OWN_VM, message, "run `landfall status` at that site"));
        }
        let mut row = match self.vm(vm).extension() {
            Some(row) if row.cascade.home == *home || self.vms.replicas.contains(&vm) => row.clone(),
            // A row without a replica cannot keep another site from using the VM's ID.
            _ => {
                self.evict_for_row();
                Extension::new(cascade.clone(), self.entry.wall)
            }
        };
        if row.cascade != *cascade {
            (row.cascade, row.since, row.mark) = (cascade.clone(), self.entry.wall, None);
        }
        if is_far && *state == CascadeState::Active {
            row.forwarded_up_to = ALL_POINTS;
        }
        self.vms.extensions.put(vm, row);
        Ok(())
    }

    /// Deletes the rows of VMs without a record if the table is full. One site could otherwise block the cascades of
    /// all others. A Home that still needs such a row sends it again.
    fn evict_for_row(&mut self) {
        if self.vms.extensions.len() >= limits::REPLICAS + limits::PRIMARIES {
            let used: BTreeSet<VmId> = self.vm_records().extensions().map(|(vm, _)| vm).collect();
            self.vms.extensions.remove_where(|vm, _| !used.contains(vm));
        }
    }

    pub(crate) fn set_mark(
        &mut self,
        vm: VmId,
        near: &Fqdn,
        mark: Option<OutageMark>,
        ended: &[FailoverId],
    ) -> Result<(), Refusal> {
        let row = self.vm(vm).require_forwarder(near)?;
        self.vm(vm).refuse_failed_over()?;
        let may_replace =
            |old: OutageMark| ended.contains(&old.failover) || mark.is_some_and(|new| new.failover == old.failover);
        if !row.mark.is_none_or(may_replace) {
            return Err(self.vm(vm).marked_error(&row.cascade));
        }
        self.edit_extension(vm)?.mark = mark;
        Ok(())
    }

    pub(crate) fn clear_mark(&mut self, vm: VmId, newest: Option<u64>) -> Result<(), Refusal> {
        self.hold_replaced(vm, newest)?;
        self.edit_extension(vm)?.overrule_mark();
        Ok(())
    }

    pub(crate) fn receive_directly(&mut self, vm: VmId, newest: Option<u64>) -> Result<(), Refusal> {
        self.vm(vm).refuse_direct()?;
        self.change_sender(vm, newest)
    }

    /// Holds the `newest` point of `vm`, because the next ones come directly from its primary site.
    pub(crate) fn change_sender(&mut self, vm: VmId, newest: Option<u64>) -> Result<(), Refusal> {
        self.hold_replaced(vm, newest)?;
        let row = self.edit_extension(vm)?;
        row.forwarded_up_to = row.forwarded_up_to.min(newest.unwrap_or(0));
        Ok(())
    }

    /// Holds `point` for a week. Below level 10, that fails if no slot is free.
    pub(crate) fn hold_replaced(&mut self, vm: VmId, point: Option<u64>) -> Result<(), Refusal> {
        self.vm(vm).require_extension()?;
        self.vm(vm).require_replica()?;
        self.vm(vm).refuse_failed_over()?;
        let Some(point) = point else { return Ok(()) };
        if self.site.level >= feature::DESCENT {
            self.hold_replaced_point(vm, point);
            return Ok(());
        }
        let mut held = self.vm(vm).replaced_holds(self.entry.at);
        // The week starts again, because the point is still the newest if an earlier transfer has failed.
        held.retain(|(number, _)| *number != point);
        if let Some((oldest, _)) = held.first().filter(|_| held.len() >= MAX_REPLACED_POINTS) {
            let here = self.site.name();
            let message = format!(
                "{here} cannot replace its newest recovery point, because it already holds {MAX_REPLACED_POINTS} points \
                 that were replaced by other data"
            );
            let remedy = format!(
                "at {here}, remove one that is not needed, such as with `landfall point remove {vm} --point {oldest}`"
            );
            return Err(vm_error(codes::TOO_MANY_HOLDS, message, remedy));
        }
        held.push((point, self.entry.at));
        self.vms.replaced.put(vm, held);
        Ok(())
    }

    pub(crate) fn record_forwarded(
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
    pub(crate) fn break_forwarded_history(&mut self, vm: VmId, from: u64) {
        if let Some(row) = self.vms.extensions.edit(&vm) {
            row.forwarded.retain(|point| point.sequence <= from);
            row.breaks = row.breaks.wrapping_add(1);
        }
    }

    /// Lets Home send to Far, which has just given it the VM with all its points' data.
    pub(crate) fn end_forwarding_after_failback(&mut self, vm: VmId) {
        let newest = self.vms.outbound.get(&vm).and_then(|outbound| outbound.point).map(|point| point.sequence);
        if self.vm(vm).cascade_role() == Some(CascadeRole::Far)
            && let Some(row) = self.vms.extensions.edit(&vm)
        {
            row.deactivate(self.entry.wall);
            row.overrule_mark();
            row.forwarded_up_to = row.forwarded_up_to.min(newest.unwrap_or(ALL_POINTS));
        }
    }

    /// Stops the failed-over `vm` in any kind of failover, and even if a failback has overwritten Home's disks: Home is
    /// then barred until it has chosen another version.
    fn give_up_failover(&mut self, vm: VmId) -> Result<(), Refusal> {
        self.cancel_failback(vm);
        self.set_failover_state(vm, FailoverState::Abandoning).map(drop)
    }

    pub(crate) fn yield_to_replica_site(&mut self, vm: VmId, id: FailoverId) -> Result<(), Refusal> {
        self.vm(vm).require_extension()?;
        if self.vm(vm).require_failover(id)?.state == FailoverState::Reversing {
            let message = format!("the replication of VM {vm} is being reversed");
            return Err(vm_error(codes::REVERSING, message, "repeat the command once `landfall status` shows its end"));
        }
        // Home may never have heard of the winner, so this failover must keep it barred.
        let report = self.vm(vm).reported_failover();
        self.edit_extension(vm)?.yielded = report;
        self.give_up_failover(vm)
    }

    pub(crate) fn end_losing_failover(&mut self, vm: VmId, id: FailoverId, order: Position) -> Result<(), Refusal> {
        if self.vm(vm).require_extension()?.fence.is_some_and(|(winner, floor)| winner == id && order <= floor) {
            let message = format!("a later choice has kept the version of VM {vm} at {}", self.site.name());
            let remedy = format!("to give that version up, run {} at {}", Action::SiteResolve.bare(), self.site.name());
            return Err(vm_error(codes::RESOLVED, message, remedy));
        }
        if self.vm(vm).reported_failover().is_none_or(|report| report.id != id) {
            return Ok(());
        }
        if self.vms.failovers.contains(&vm) {
            if self.vm(vm).is_recovered() {
                self.vm(vm).refuse_suspect(Action::SiteResolve.bare().keep("SITE").only(self.vm(vm).argument()))?;
            }
            self.give_up_failover(vm)?;
        } else if self.vm(vm).committed_claim().is_some() {
            let here = self.site.name();
            let message = format!("VM {vm} now belongs to {here}, which no other site can stop");
            return Err(vm_error(codes::OWN_VM, message, format!("shut the VM down at {here} and unpair the sites")));
        }
        self.forget_yielded(vm);
        Ok(())
    }

    pub(crate) fn fence_winner(&mut self, vm: VmId, id: FailoverId, order: Position) -> Result<(), Refusal> {
        if self.vm(vm).committed_claim().is_none()
            || self.vm(vm).reported_failover().is_none_or(|report| report.id != id)
        {
            return Err(failover_changed_error(vm));
        }
        let row = self.edit_extension(vm)?;
        let floor = row.fence.filter(|(winner, _)| *winner == id).map_or(order, |(_, floor)| floor.max(order));
        row.fence = Some((id, floor));
        Ok(())
    }

    pub(crate) fn forget_yielded(&mut self, vm: VmId) {
        self.vms.extensions.edit(&vm).into_iter().for_each(|row| row.yielded = None);
    }

    /// Updates the row of `vm` for its new failover `id`. Far inherits Near's suspicion of Home.
    pub(crate) fn note_failover(&mut self, vm: VmId, id: FailoverId) {
        self.forget_yielded(vm);
        if self.vm(vm).extension().and_then(|row| row.mark).is_some_and(|mark| mark.is_home_suspect) {
            self.vms.recovered.put(vm, id);
        }
    }
}
