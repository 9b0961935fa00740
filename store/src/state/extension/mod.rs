//! The committed state of a VM's third site. Each of the three sites has a row, and fills the part for its role.
//!
//! | Module | Rules |
//! |---|---|
//! | `home` | The chain, a bar for the replica site that is not the destination, and the choice of a version |
//! | `forwarding` | Far's one sender, the outage mark, and holds |
//! | `choices` | What Near and Far report about their failovers, and how they give them up |
//!
//! `proto/src/extension.rs` explains the roles, and `tests/third_site/rules.rs` has the specification.

pub mod choices;
pub mod forwarding;
pub mod home;

use landfall_proto::Refusal;
use landfall_proto::extension::{Chain, ChainState, ExtensionRecord, ExtensionStep, FailoverReport, OutageMark};
use landfall_proto::id::{Fqdn, Position, UnixMillis, VmId};
use landfall_proto::model::{PointName, PromotionId, Rival};
use serde::{Deserialize, Serialize};

use super::reversal::vm_error;
use super::{Entry, State};
use crate::codes;

/// How many failovers a row remembers in each of its lists.
const FAILOVERS_MAX: usize = 8;

/// Stands for the number of any recovery point.
const ALL_POINTS: u64 = u64::MAX;

/// A site's place in the chain of a VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChainRole {
    /// The VM's primary site.
    Home,
    /// The site that forwards.
    Near,
    /// The site to which it forwards.
    Far,
}

/// What this site knows about the third site of one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extension {
    /// The three sites.
    pub chain: Chain,
    /// When `chain` last changed here.
    pub since: UnixMillis,
    /// At Home: the failovers at those replica sites that are not the destination. They block starts, but replication
    /// continues.
    pub bars: Vec<Rival>,
    /// The failovers that have lost a choice at Home, or whose mark a choice or a failback has cleared at Far.
    overruled: Vec<PromotionId>,
    /// At Home: the last departures and rivals.
    known: Vec<PromotionId>,
    /// At Home: whether an unfinished failback came from a site that is no longer the destination.
    has_foreign_rounds: bool,
    /// At Home: the failback that has found the disks overwritten by one from the other replica site.
    overwritten_before: Option<PromotionId>,
    /// At Near: the failovers with which it may have marked Far.
    marked: Vec<PromotionId>,
    /// At Near: the last points that it began to forward, as long as its newest point descends from them.
    forwarded: Vec<PointName>,
    /// At Near: how often the replica has returned to older data.
    pub breaks: u32,
    /// At Far: the outage mark.
    pub mark: Option<OutageMark>,
    /// At Far: the points up to this number may have come from Near. [`ALL_POINTS`] while that includes the next one.
    forwarded_up_to: u64,
    /// At Near or Far: the failover that has lost to the other replica site, until Home has made a choice too.
    pub yielded: Option<FailoverReport>,
    /// At Near or Far: the failover that Home has chosen, and the position of its log at that time.
    fence: Option<(PromotionId, Position)>,
}

impl Extension {
    fn new(chain: Chain, since: UnixMillis) -> Self {
        Self {
            chain,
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

    fn set_state(&mut self, state: ChainState, at: UnixMillis) {
        if self.chain.state != state {
            (self.chain.state, self.since) = (state, at);
        }
    }

    /// Clears the outage mark, because another version takes the place of its failover's.
    fn overrule_mark(&mut self) {
        self.mark.take().into_iter().for_each(|mark| remember(&mut self.overruled, mark.failover));
    }

    fn deactivate(&mut self, at: UnixMillis) {
        if self.chain.state == ChainState::Active {
            self.set_state(ChainState::Inactive, at);
        }
    }
}

fn remember(failovers: &mut Vec<PromotionId>, id: PromotionId) {
    failovers.retain(|known| *known != id);
    failovers.drain(..failovers.len().saturating_sub(FAILOVERS_MAX - 1));
    failovers.push(id);
}

/// Returns the row of `vm`, if it has or had a third site.
pub fn extension(state: &State, vm: VmId) -> Option<&Extension> {
    state.site.extensions.get(&vm)
}

/// Returns the rows of all VMs of which this site has a record. Home's chain can arrive before the replica is placed.
pub fn extensions(state: &State) -> impl Iterator<Item = (VmId, &Extension)> {
    let rows = state.site.extensions.iter().map(|(vm, row)| (*vm, row));
    rows.filter(|(vm, _)| state.replicated(*vm).is_some() || state.is_detached(*vm))
}

/// Returns the chain of `vm`, unless it is off.
pub fn live_chain(state: &State, vm: VmId) -> Option<&Chain> {
    Some(&extension(state, vm)?.chain).filter(|chain| chain.state != ChainState::Off)
}

/// Returns this site's place in the chain of `vm`.
pub fn chain_role(state: &State, vm: VmId) -> Option<ChainRole> {
    let mut roles =
        extension(state, vm)?.chain.sites().into_iter().zip([ChainRole::Home, ChainRole::Near, ChainRole::Far]);
    roles.find(|(site, _)| state.cap() == Some(site)).map(|(_, role)| role)
}

/// Returns the recent failovers of `vm` whose data this site knows to be out of date: they have ended, or another version
/// was chosen. A site that has been away may still have one, or its mark.
pub fn superseded_failovers(state: &State, vm: VmId) -> Vec<PromotionId> {
    let Some(row) = extension(state, vm) else { return Vec::new() };
    let bars = [&row.chain.near, &row.chain.far].map(|site| home::bar_of(state, vm, site));
    // After a reversal or `cluster recover`, a failover can be in production without being a bar.
    let ended = row.known.iter().filter(|id| state.may_run(vm) && !bars.contains(&Some(**id)));
    let is_marked = |id: &PromotionId| row.mark.is_some_and(|mark| mark.failover == *id);
    row.overruled.iter().chain(ended).copied().filter(|id| !is_marked(id)).collect()
}

/// Returns the site to which the protection rule extends every VM.
pub fn rule_extension(state: &State) -> Option<&Fqdn> {
    state.site.extension_rule.as_ref().filter(|_| state.site.protection.is_some())
}

/// Checks whether `step` would be accepted, by applying it to a copy of the state.
pub fn check_extension_step(state: &State, vm: VmId, step: &ExtensionStep, now: UnixMillis) -> Result<(), Refusal> {
    state.clone().apply_extension_step(state.entry(state.applied, now), vm, step)
}

fn not_extended_error(state: &State, vm: VmId) -> Refusal {
    let message = format!("{} has no record of a third site of VM {vm}", state.site_name());
    vm_error(codes::NOT_EXTENDED, message, &format!("run `landfall vm show {vm}` at the VM's home site"))
}

/// Returns what the record beside the replica of `vm` must say about its third site.
pub(super) fn extension_record(state: &State, vm: VmId) -> Option<ExtensionRecord> {
    let Extension { chain, mark, marked, yielded, .. } = extension(state, vm)?.clone();
    Some(ExtensionRecord { chain, mark, marked, yielded })
}

impl State {
    pub(super) fn apply_extension_step(&mut self, entry: Entry, vm: VmId, step: &ExtensionStep) -> Result<(), Refusal> {
        match step {
            ExtensionStep::Extend(far) => self.extend(entry, vm, far),
            ExtensionStep::Off => self.end_chain(entry, vm),
            ExtensionStep::Move(to) => self.move_destination(entry, vm, to),
            ExtensionStep::Activate(relationship) => self.activate_chain(entry, vm, *relationship),
            ExtensionStep::Over(site, id) => {
                self.edit_extension(vm)?.bars.retain(|bar| bar.from != *site || bar.id != *id);
                Ok(())
            }
            ExtensionStep::Overrule(winner) => self.overrule(entry, vm, winner.as_ref()),
            ExtensionStep::Follow(chain) => self.follow_chain(entry, vm, chain),
            ExtensionStep::Yield(id) => self.yield_to_replica_site(entry, vm, *id),
            ExtensionStep::End(id, order) => self.end_losing_failover(entry, vm, *id, *order),
            ExtensionStep::Fence(id, order) => self.fence_winner(vm, *id, *order),
            ExtensionStep::WillMark(id) => {
                remember(&mut self.edit_extension(vm)?.marked, *id);
                Ok(())
            }
            ExtensionStep::WillForward { point, base, breaks } => self.record_forwarded(vm, *point, *base, *breaks),
            ExtensionStep::Mark { site: near, mark, ended } => self.set_mark(vm, near, *mark, ended),
            ExtensionStep::ClearMark(newest) => self.clear_mark(entry, vm, *newest),
            ExtensionStep::Hold(point) => self.hold_replaced(entry, vm, Some(*point)),
            ExtensionStep::ReceiveDirectly(newest) => self.receive_directly(entry, vm, *newest),
            ExtensionStep::Release(points) => {
                self.replaced.edit(&vm).into_iter().for_each(|held| held.retain(|(point, _)| !points.contains(point)));
                Ok(())
            }
        }
    }

    fn require_extension(&self, vm: VmId) -> Result<&Extension, Refusal> {
        extension(self, vm).ok_or_else(|| not_extended_error(self, vm))
    }

    fn edit_extension(&mut self, vm: VmId) -> Result<&mut Extension, Refusal> {
        let unknown = not_extended_error(self, vm);
        self.site.extensions.edit(&vm).ok_or(unknown)
    }

    pub(super) fn set_rule_extension(&mut self, far: Option<&Fqdn>) -> Result<(), Refusal> {
        far.map_or(Ok(()), |far| self.require_peer(far).map(drop))?;
        self.site.extension_rule = far.cloned();
        Ok(())
    }

    /// Remembers the departure or rival `id` of `vm`, so that its outage mark is recognized after it has ended.
    pub(super) fn note_bar(&mut self, vm: VmId, id: PromotionId) {
        self.site.extensions.edit(&vm).into_iter().for_each(|row| remember(&mut row.known, id));
    }

    /// Stops the forwarding of `vm` until Home activates its chain again.
    pub(super) fn deactivate_chain(&mut self, entry: Entry, vm: VmId) {
        self.site.extensions.edit(&vm).into_iter().for_each(|row| row.deactivate(entry.wall));
    }

    /// Ends the chain of `vm` at this site alone, because its replica has ended or has another primary site.
    pub(super) fn leave_chain(&mut self, entry: Entry, vm: VmId) {
        if let Some(row) = self.site.extensions.edit(&vm) {
            row.set_state(ChainState::Off, entry.wall);
            row.mark = None;
        }
    }

    /// Restores the row of an imported folder. Nothing is forwarded until Home sends its chain again, but a marked Far
    /// must keep refusing Home's data.
    pub(super) fn import_extension(&mut self, entry: Entry, vm: VmId, record: Option<&ExtensionRecord>) {
        let is_ours = |record: &&ExtensionRecord| self.cap().is_some_and(|here| record.chain.has_replica_site(here));
        let Some(record) = record.filter(is_ours) else { return };
        let state = match record.chain.state {
            ChainState::Off => ChainState::Off,
            _ if record.mark.is_some() => ChainState::Active,
            _ => ChainState::Inactive,
        };
        let mut row = Extension::new(Chain { state, ..record.chain.clone() }, entry.wall);
        record.marked.iter().for_each(|id| remember(&mut row.marked, *id));
        row.mark = record.mark.filter(|_| state == ChainState::Active);
        row.forwarded_up_to = if self.cap() == Some(&record.chain.far) { ALL_POINTS } else { 0 };
        row.yielded = record.yielded;
        self.site.extensions.put(vm, row);
    }
}

#[cfg(test)]
mod choices_tests;
#[cfg(test)]
mod forwarding_tests;
#[cfg(test)]
mod home_tests;
#[cfg(test)]
mod overrule_tests;
#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod test_sites;
