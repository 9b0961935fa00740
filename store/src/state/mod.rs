//! The committed state of a cluster, which is identical on all nodes that have applied the same log.
//!
//! [`State::apply`] is deterministic: it uses no clock or randomness, and iterates in key order. It checks every
//! precondition itself, and a rejected command changes nothing. Clones are cheap, because tables share their rows.
//!
//! The state has a few parts. Each owns its rows, applies its own commands, and knows only the parts before it in [`State`].
//! `commands` passes each command to its parts. [`State::vm`] returns the record of one VM.

mod cluster;
mod commands;
mod introduced;
mod part;
mod peers;
mod recovery;
mod runs;
mod sessions;
mod settings;
mod site;
mod snapshot;
mod table;
mod trust;
mod vms;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use landfall_proto::extension::ExtensionStep;
use landfall_proto::id::{Fqdn, MemberId, Position, Revision, Term, UnixMillis, VmId};
use landfall_proto::level::Level;
use landfall_proto::model::{Answer, Command, FailoverStep, HistoryStep, Proposal, Replica, VmSpec};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Code, Refusal};

use crate::settings::{Settings, Values};
use crate::state::cluster::Entry;
use crate::state::vms::record::VmEditor;
use crate::state::vms::replica::placement::new_replica;
use crate::state::vms::spec::check_vm;
use crate::{codes, limits};

pub use cluster::{Cluster, Leadership};
pub use peers::Peers;
pub use recovery::GivenUp;
pub use runs::{Runs, departure_in, with_force};
pub use sessions::{Session, Sessions};
pub use settings::{SettingsChange, SettingsState};
pub use site::{Permit, Site};
pub use snapshot::ArchiveError;
pub use table::Table;
pub use trust::ca::ROTATION_MOST;
pub use trust::{CaState, Rotation, Trust};
pub use vms::history::ancestry::{DiskRow, append_excluded_disks};
pub use vms::history::holds::{CHANGE_HISTORY_DAYS, LATEST_HOLDS, REPLACED_POINT_MS};
pub use vms::history::retention::{check_label_limit, is_relisting};
pub use vms::operation::failover::FILLED_BY;
pub use vms::operation::reversal::{NO_PRIMARY, keep_what_runs_at, not_final};

pub use vms::operation::site_runs::Start;
pub use vms::operation::split_brain::{ONLY_FROM_AWAY, choice_remedy};
pub use vms::outgoing::pause::check_start;
pub use vms::phase::Phase;
pub use vms::record::{VmRecord, VmRecords, Vms};
pub use vms::replica::imports::UNKNOWN_HOME;
pub use vms::replica::networks::SiteNetworks;
pub use vms::third_site::cascade::CascadeRole;
pub use vms::values::*;

/// The committed state as of one entry of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The position of the last applied entry.
    pub applied: Position,
    /// The site's identity, hosts and leader.
    pub cluster: Cluster,
    /// The settings.
    pub settings: SettingsState,
    /// The paired sites.
    pub peers: Peers,
    /// The site's CAs, and who may replicate here.
    pub trust: Trust,
    /// The latest site runs.
    pub runs: Runs,
    /// The facts about VMs.
    pub vms: Vms,
    /// The responses to recent requests.
    pub sessions: Sessions,
}

impl State {
    /// Returns the entry at `position` that a leader proposed when its clock showed `wall`.
    pub(crate) fn entry(&self, position: Position, wall: UnixMillis) -> Entry {
        let has_jumped = |time: &UnixMillis| u128::from(time.0.abs_diff(wall.0)) > limits::CLOCK_STEP_MAX.as_millis();
        Entry { position, at: self.cluster.retention_time.filter(has_jumped).unwrap_or(wall), wall }
    }

    /// Applies one entry and returns its result. A rejected command updates only `applied` and its client session.
    pub fn apply(&mut self, position: Position, proposal: &Proposal) -> Answer {
        self.pass(position);
        if let Some(request) = proposal.request
            && let Some(answer) = self.sessions.cached_answer(request, position)
        {
            return answer;
        }
        // A stale term is not cached in the session, so that the next leader can execute the same request.
        self.check_term(proposal)?;
        if let Some(request) = proposal.request {
            self.sessions.check_session(request)?;
        }
        let answer = self.apply_command(self.entry(position, proposal.at), &proposal.command);
        if let Some(request) = proposal.request {
            self.sessions.cache_answer(request, position, &answer);
        }
        answer
    }

    /// Advances `applied` past an entry without a command: a new leader's blank entry or a membership change.
    pub fn pass(&mut self, position: Position) {
        self.applied = position;
    }

    fn check_term(&self, proposal: &Proposal) -> Result<(), Refusal> {
        if matches!(proposal.command, Command::Found(_)) {
            return Ok(());
        }
        if self.cluster.found.is_none() {
            return Err(Refusal::new(Class::Refused, codes::NOT_FOUNDED, "this site has not been initialized"));
        }
        if matches!(proposal.command, Command::Lead(_)) {
            return Ok(());
        }
        let current = self.cluster.leadership.map(|leader| leader.term);
        if current.is_some() && (proposal.term == current || planted::is(Bug::StaleTermAccepted)) {
            return Ok(());
        }
        let text = |term: Option<Term>| term.map_or("none".to_owned(), |term| term.to_string());
        let message = format!(
            "the site's leader changed during the request (from term {} to {})",
            text(proposal.term),
            text(current)
        );
        Err(Refusal::new(Class::Failed, Code::StaleTerm.word(), message).field("term").remedy("try again"))
    }

    /// Returns the current revision of the settings.
    pub fn revision(&self) -> Revision {
        self.settings.revision
    }

    /// The committed values of the settings.
    pub fn settings_values(&self) -> &Values {
        &self.settings.values
    }

    /// Returns true if `other` shares the member and peer tables. Compares pointers, so equal tables may return false.
    pub fn shares_lists(&self, other: &Self) -> bool {
        self.cluster.members_changed == other.cluster.members_changed
            && self.cluster.members.is_shared(&other.cluster.members)
            && self.peers.is_shared(&other.peers)
    }

    /// Returns the VMs that are in a failover or whose right to run is unknown, by ID. Empty in normal operation.
    pub fn failovers(&self) -> impl Iterator<Item = VmRecord<'_>> {
        let at_primary = self.vms.departures.keys().chain(self.vms.rivals.keys()).chain(self.vms.unknown_rights.keys());
        let at_replica = self.vms.failovers.keys().chain(self.vms.returns.keys()).chain(self.vms.tests.keys());
        let ids: BTreeSet<VmId> = at_primary.chain(at_replica).copied().collect();
        ids.into_iter().map(|id| self.vm(id))
    }

    /// The VMs whose test, failover or return here has changed since `before`, an earlier copy of this state.
    pub fn runs_changed_since(&self, before: &Self) -> BTreeSet<VmId> {
        let mut changed = self.vms.failovers.changed_since(&before.vms.failovers);
        changed.extend(self.vms.returns.changed_since(&before.vms.returns));
        changed.extend(self.vms.tests.changed_since(&before.vms.tests));
        changed
    }

    /// Builds the replica record that the VM would have here, from which its limits and addresses are derived.
    pub fn as_replica(&self, spec: VmSpec, host: MemberId) -> Result<Replica, Refusal> {
        check_vm(&spec)?;
        let primary = self.vm(spec.id).require_primary()?;
        let entry = self.entry(self.applied, UnixMillis(0));
        let schedule = (primary.frequency, primary.recovery_points);
        let permit = self.vm(spec.id).permit_for(&primary.to)?;
        Ok(new_replica(entry, spec, primary.to.clone(), permit, schedule, host))
    }

    /// Returns the site's name (its CAP), or `None` before the cluster is initialized.
    pub fn cap(&self) -> Option<&Fqdn> {
        self.cluster.cap()
    }

    /// The current term.
    pub fn term(&self) -> Option<Term> {
        self.cluster.term()
    }

    /// Returns the typed settings, with defaults filled in.
    pub fn resolved_settings(&self) -> Arc<Settings> {
        self.site().resolved_settings()
    }

    /// Returns the format level supported by every host of this site and of `peer`.
    pub fn level_with(&self, peer: &Fqdn) -> Level {
        self.site().level_with(peer)
    }

    /// Returns a view of the parts that do not concern single VMs.
    pub fn site(&self) -> Site<'_> {
        let Self { applied, cluster, settings, peers, trust, .. } = self;
        Site { applied: *applied, level: cluster.level, cluster, settings, peers, trust }
    }

    /// Returns the records of all VMs.
    pub fn vm_records(&self) -> VmRecords<'_> {
        VmRecords { site: self.site(), runs: &self.runs, vms: &self.vms }
    }

    /// Returns the record of VM `id`. The record of an unknown VM has no rows.
    pub fn vm(&self, id: VmId) -> VmRecord<'_> {
        self.vm_records().vm(id)
    }

    fn edit(&mut self, entry: Entry) -> VmEditor<'_> {
        let Self { applied, cluster, settings, peers, trust, runs, vms, .. } = self;
        let site = Site { applied: *applied, level: cluster.level, cluster, settings, peers, trust };
        VmEditor { entry, site, runs, vms }
    }

    /// Returns a copy of the state with `changes` applied to the settings, for a preview.
    pub fn with_settings(&self, changes: &BTreeMap<String, Option<String>>) -> Result<Self, Refusal> {
        let mut changed = self.clone();
        changed.settings.preview(self.cluster.level, changes)?;
        Ok(changed)
    }

    /// Checks whether `step` would be accepted, by applying it to a copy of the state.
    pub fn check(&self, vm: VmId, step: &FailoverStep) -> Result<(), Refusal> {
        self.clone().edit(self.entry(self.applied, UnixMillis(0))).apply_standalone_step(vm, step).map(drop)
    }

    /// Like [`Self::check`], for a step of the VM's history.
    pub fn check_history(&self, vm: VmId, step: &HistoryStep) -> Result<(), Refusal> {
        self.clone().edit(self.entry(self.applied, UnixMillis(0))).apply_history_step(vm, step).map(drop)
    }

    /// Like [`Self::check`], for a step that concerns a third site.
    pub fn check_extension_step(&self, vm: VmId, step: &ExtensionStep, now: UnixMillis) -> Result<(), Refusal> {
        self.clone().edit(self.entry(self.applied, now)).apply_extension_step(vm, step)
    }
}

#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod replay_tests;
#[cfg(test)]
pub(crate) mod tests;
