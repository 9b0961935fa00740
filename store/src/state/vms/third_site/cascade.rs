//! The row that each of a VM's three sites has, and the steps that change it.

use landfall_proto::Refusal;
use landfall_proto::extension::{Cascade, CascadeState, ExtensionRecord, ExtensionStep};
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::FailoverId;

use crate::codes;
use crate::state::vms::errors::vm_error;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};
use crate::state::vms::values::Extension;

/// How many failovers a row remembers in each of its lists.
pub(super) const FAILOVERS_MAX: usize = 8;

/// Stands for the number of any recovery point.
pub(super) const ALL_POINTS: u64 = u64::MAX;

/// A site's place in the cascade of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CascadeRole {
    /// The VM's primary site.
    Home,
    /// The site that forwards.
    Near,
    /// The site to which it forwards.
    Far,
}

impl Extension {
    pub(super) fn new(cascade: Cascade, since: UnixMillis) -> Self {
        Self {
            cascade,
            since,
            bars: Vec::new(),
            overruled: Vec::new(),
            known: Vec::new(),
            has_foreign_rounds: false,
            overwritten_before: None,
            marked: Vec::new(),
            forwarded: Vec::new(),
            breaks: 0,
            mark: None,
            forwarded_up_to: 0,
            yielded: None,
            fence: None,
        }
    }

    /// At Far: returns true if the point numbered `point`, or else the newest, may have come from Near.
    pub fn may_be_forwarded(&self, point: Option<u64>) -> bool {
        point.unwrap_or(ALL_POINTS) <= self.forwarded_up_to
    }

    pub(super) fn set_state(&mut self, state: CascadeState, at: UnixMillis) {
        if self.cascade.state != state {
            (self.cascade.state, self.since) = (state, at);
        }
    }

    /// Clears the outage mark, because another version takes the place of its failover's.
    pub(super) fn overrule_mark(&mut self) {
        self.mark.take().into_iter().for_each(|mark| remember(&mut self.overruled, mark.failover));
    }

    pub(super) fn deactivate(&mut self, at: UnixMillis) {
        if self.cascade.state == CascadeState::Active {
            self.set_state(CascadeState::Inactive, at);
        }
    }
}

pub(super) fn remember(failovers: &mut Vec<FailoverId>, id: FailoverId) {
    failovers.retain(|known| *known != id);
    failovers.drain(..failovers.len().saturating_sub(FAILOVERS_MAX - 1));
    failovers.push(id);
}

impl<'a> VmRecord<'a> {
    /// Returns the cascade of the VM, unless it is off.
    pub fn live_cascade(self) -> Option<&'a Cascade> {
        Some(&self.extension()?.cascade).filter(|cascade| cascade.state != CascadeState::Off)
    }

    /// Returns this site's place in the cascade of the VM.
    pub fn cascade_role(self) -> Option<CascadeRole> {
        let mut roles =
            self.extension()?.cascade.sites().into_iter().zip([CascadeRole::Home, CascadeRole::Near, CascadeRole::Far]);
        roles.find(|(site, _)| self.site.cap() == Some(site)).map(|(_, role)| role)
    }

    /// Returns the recent failovers of the VM whose data this site knows to be out of date: they have ended, or another version
    /// was chosen. A site that has been away may still have one, or its mark.
    pub fn superseded_failovers(self) -> Vec<FailoverId> {
        let Some(row) = self.extension() else { return Vec::new() };
        let bars = [&row.cascade.near, &row.cascade.far].map(|site| self.bar_at(site));
        // After a reversal or `cluster recover`, a failover can be in production without being a bar.
        let ended = row.known.iter().filter(|id| self.may_run() && !bars.contains(&Some(**id)));
        let is_marked = |id: &FailoverId| row.mark.is_some_and(|mark| mark.failover == *id);
        row.overruled.iter().chain(ended).copied().filter(|id| !is_marked(id)).collect()
    }

    pub(crate) fn not_extended_error(self) -> Refusal {
        let vm = self.id;
        let message = format!("{} has no record of a third site of VM {vm}", self.site.name());
        vm_error(codes::NOT_EXTENDED, message, format!("run `landfall vm show {vm}` at the VM's home site"))
    }

    /// Returns what the record beside the replica of the VM must say about its third site.
    pub(crate) fn extension_record(self) -> Option<ExtensionRecord> {
        let Extension { cascade, mark, marked, yielded, .. } = self.extension()?.clone();
        Some(ExtensionRecord { cascade, mark, marked, yielded })
    }

    pub(crate) fn require_extension(self) -> Result<&'a Extension, Refusal> {
        self.extension().ok_or_else(|| self.not_extended_error())
    }
}

impl<'a> VmRecords<'a> {
    /// Returns the rows of all VMs of which this site has a record. Home's cascade can arrive before the replica is
    /// placed.
    pub fn extensions(self) -> impl Iterator<Item = (VmId, &'a Extension)> {
        let rows = self.vms.extensions.iter().map(|(vm, row)| (*vm, row));
        rows.filter(move |(vm, _)| self.vm(*vm).spec().is_some() || self.vm(*vm).is_detached())
    }
}

impl VmEditor<'_> {
    pub(crate) fn apply_extension_step(&mut self, vm: VmId, step: &ExtensionStep) -> Result<(), Refusal> {
        match step {
            ExtensionStep::Extend(far) => self.extend(vm, far),
            ExtensionStep::Off => self.end_cascade(vm),
            ExtensionStep::Move(to) => self.move_destination(vm, to),
            ExtensionStep::Activate(relationship) => self.activate_cascade(vm, *relationship),
            ExtensionStep::Over(site, id) => {
                self.edit_extension(vm)?.bars.retain(|bar| bar.from != *site || bar.id != *id);
                Ok(())
            }
            ExtensionStep::Overrule(winner) => self.overrule(vm, winner.as_ref()),
            ExtensionStep::Follow(cascade) => self.follow_cascade(vm, cascade),
            ExtensionStep::Yield(id) => self.yield_to_replica_site(vm, *id),
            ExtensionStep::End(id, order) => self.end_losing_failover(vm, *id, *order),
            ExtensionStep::Fence(id, order) => self.fence_winner(vm, *id, *order),
            ExtensionStep::WillMark(id) => {
                remember(&mut self.edit_extension(vm)?.marked, *id);
                Ok(())
            }
            ExtensionStep::WillForward { point, base, breaks } => self.record_forwarded(vm, *point, *base, *breaks),
            ExtensionStep::Mark { site: near, mark, ended } => self.set_mark(vm, near, *mark, ended),
            ExtensionStep::ClearMark(newest) => self.clear_mark(vm, *newest),
            ExtensionStep::Hold(point) => self.hold_replaced(vm, Some(*point)),
            ExtensionStep::ReceiveDirectly(newest) => self.receive_directly(vm, *newest),
            ExtensionStep::Release(points) => {
                self.vms
                    .replaced
                    .edit(&vm)
                    .into_iter()
                    .for_each(|held| held.retain(|(point, _)| !points.contains(point)));
                Ok(())
            }
        }
    }

    pub(crate) fn edit_extension(&mut self, vm: VmId) -> Result<&mut Extension, Refusal> {
        let unknown = self.vm(vm).not_extended_error();
        self.vms.extensions.edit(&vm).ok_or(unknown)
    }

    /// Remembers the departure or rival `id` of `vm`, so that its outage mark is recognized after it has ended.
    pub(crate) fn note_bar(&mut self, vm: VmId, id: FailoverId) {
        self.vms.extensions.edit(&vm).into_iter().for_each(|row| remember(&mut row.known, id));
    }

    /// Stops the forwarding of `vm` until Home activates its cascade again.
    pub(crate) fn deactivate_cascade(&mut self, vm: VmId) {
        self.vms.extensions.edit(&vm).into_iter().for_each(|row| row.deactivate(self.entry.wall));
    }

    /// Ends the cascade of `vm` at this site alone, because its replica has ended or has another primary site.
    pub(crate) fn leave_cascade(&mut self, vm: VmId) {
        if let Some(row) = self.vms.extensions.edit(&vm) {
            row.set_state(CascadeState::Off, self.entry.wall);
            row.mark = None;
        }
    }

    /// Restores the row of an imported folder. Nothing is forwarded until Home sends its cascade again, but a marked
    /// Far must keep refusing Home's data.
    pub(crate) fn import_extension(&mut self, vm: VmId, record: Option<&ExtensionRecord>) {
        let is_ours =
            |record: &&ExtensionRecord| self.site.cap().is_some_and(|here| record.cascade.has_replica_site(here));
        let Some(record) = record.filter(is_ours) else { return };
        let state = match record.cascade.state {
            CascadeState::Off => CascadeState::Off,
            _ if record.mark.is_some() => CascadeState::Active,
            _ => CascadeState::Inactive,
        };
        let mut row = Extension::new(Cascade { state, ..record.cascade.clone() }, self.entry.wall);
        record.marked.iter().for_each(|id| remember(&mut row.marked, *id));
        row.mark = record.mark.filter(|_| state == CascadeState::Active);
        row.forwarded_up_to = if self.site.cap() == Some(&record.cascade.far) { ALL_POINTS } else { 0 };
        row.yielded = record.yielded;
        self.vms.extensions.put(vm, row);
    }
}
