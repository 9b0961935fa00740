//! The committed state of a cluster, which is identical on all nodes that have applied the same log.
//!
//! [`State::apply`] is deterministic: it uses no clock or randomness, and iterates in key order. It checks every
//! precondition itself, and a rejected command changes nothing. Clones are cheap, because tables share their rows.
//!
//! The submodules use these terms:
//!
//! - *Promotion*: a failover, as recorded at the site that starts the VM.
//! - *Departure*: a planned failover, as recorded at the site that the VM leaves.
//! - *Rival*: the other site's version of a VM in a split brain.
//! - *Lineage*: the ID of the failover from which a VM's current version descends.
//! - *Right to run*: the authority to start a VM, which at most one site holds.
//! - *Holder*: the host that receives a VM's replica.
//! - *CAP*: a site's client access point. Its name (`cap`) identifies the site.
//! - *Site run*: one failover, move, failback, drill or restore, with a row for each VM.

mod authorization;
pub mod behind;
mod ca;
mod cluster;
pub mod consent;
mod disable_notices;
pub mod disks;
pub mod downtime;
mod ended_runs;
pub mod exclusions;
pub mod extension;
mod failback_inbound;
mod failback_outbound;
mod failed_over;
mod forks;
mod former_primary;
mod history;
mod holder;
mod hook_results;
pub mod imports;
mod introduced;
mod kept_points;
mod labels;
pub mod last_images;
mod lineage;
mod log_marks;
mod member;
mod missing_vms;
mod move_in;
mod move_rollback;
mod network;
pub mod new_images;
mod origin;
mod pause;
mod peer;
mod pending_starts;
mod primary;
mod promotion;
pub mod rebuild;
mod record;
mod recovery;
pub mod replaced_points;
mod replica;
pub mod replica_record;
mod restarts;
pub mod restore;
pub mod restore_targets;
mod retained_records;
mod reversal;
mod run;
pub mod run_options;
mod run_rights;
mod saved_options;
pub mod second_version;
pub mod selftest;
mod session;
mod setting;
mod site;
mod site_tables;
mod snapshot;
pub mod storage_moves;
mod suspect;
mod table;
pub mod takeover;
mod ticket;
pub mod unusual_change;
mod vm;
mod volume_bars;

use std::collections::BTreeSet;
use std::sync::Arc;

pub use authorization::Permit;
pub use ca::{CaState, ROTATION_MOST, Rotation};
pub use disable_notices::Farewell;
pub use disks::DiskRow;
pub use ended_runs::{EndedRun, RunEnd};
pub use failback_inbound::{Inbound, InboundStage};
pub use failback_outbound::Outbound;
pub use forks::Fork;
pub use former_primary::NO_PRIMARY;
pub use labels::check_room_for_label;
use landfall_proto::id::{Fqdn, MemberId, NodeName, Position, PrimaryPattern, Revision, Term, UnixMillis, VmId};
use landfall_proto::level::{Level, Since};
use landfall_proto::model::notified::Notified;
use landfall_proto::model::{
    Adapter, Addresses, Answer, AuthorizationEntry, CapAddress, Command, Departure, Found, HomeDefinition, LogMark,
    LossIfDied, Member, MemberList, Outcome, Peer, Primary, Promotion, PromotionId, Proposal, Replica, Return, Rival,
    Subnet, TestRun, Ticket, Timing, UnknownRight,
};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Code, Refusal};
pub use lineage::Stay;
pub use pause::check_start;
pub use pending_starts::Debt;
use primary::EnableRequest;
pub use promotion::{FILLED_BY, KEEP_OR_CANCEL};
pub use record::{Phase, VmRecord};
pub use recovery::{GivenUp, Survivor};
use replica::PlaceRequest;
pub use restarts::{PlannedRestart, Running};
pub use reversal::keep_what_runs_at;
pub use run::{Start, departure_in};
pub use saved_options::FormerOptions;
pub use session::Session;
pub use setting::{SettingsChange, SettingsState};
pub use site::SiteState;
pub use snapshot::ArchiveError;
pub use suspect::ONLY_FROM_AWAY;
pub use table::Table;
pub use volume_bars::VolumeBar;

use crate::settings::Values;
use crate::{codes, limits};

/// A leader's claim to the CAP (the site's client access point).
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Claim {
    /// The leader.
    pub member: MemberId,
    /// The log position of the claim.
    pub term: Term,
    /// The time of the claim by the leader's clock, for display only.
    pub since: UnixMillis,
}

/// The committed state as of one entry of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct State {
    /// The position of the last applied entry.
    pub applied: Position,
    /// The cluster's generation. Starts at 0 and increases with each `cluster recover`.
    pub incarnation: u16,
    /// The parameters recorded by `cluster init`.
    pub found: Option<Found>,
    /// The cluster's certificate authorities.
    pub ca: CaState,
    /// The current leader's committed claim to leadership.
    pub claim: Option<Claim>,
    /// The format level in use, which every member has confirmed that it supports.
    pub level: Level,
    /// The members.
    pub members: Table<MemberId, Member>,
    /// The entry that last changed the members.
    pub members_changed: Position,
    /// Join tokens and pairing codes that may still be valid, by ID.
    pub tickets: Table<u64, Ticket>,
    /// The settings.
    pub settings: SettingsState,
    /// The authorization table.
    pub authorization: Table<PrimaryPattern, AuthorizationEntry>,
    /// The authorization entries whose VM definitions are trusted. See [`State::is_trusted`].
    pub trusted: Table<PrimaryPattern, ()>,
    /// The limits of each authorization entry that has any. See [`State::allowance`].
    pub allowances: Table<PrimaryPattern, landfall_proto::model::Allowance>,
    /// For replicas that changed primary site: each former primary's last point, and the time of the change.
    pub replaced: Table<VmId, Vec<(u64, UnixMillis)>>,
    /// Paired clusters, by site name (CAP).
    pub peers: Table<Fqdn, Peer>,
    /// Replicas kept here.
    pub replicas: Table<VmId, Replica>,
    /// VMs of this cluster that are replicated elsewhere.
    pub primaries: Table<VmId, Primary>,
    /// Pending notices to replica sites that a VM's replication was disabled.
    pub farewells: Table<(VmId, Fqdn), Farewell>,
    /// The alerts that were sent to operators.
    pub notified: Arc<Notified>,
    /// Client sessions, by their random id.
    pub sessions: Table<u128, Session>,
    /// Replicas that are failed over.
    pub promotions: Table<VmId, Promotion>,
    /// For failovers begun while the primary site was unreachable: the data lost if that site had really failed.
    pub losses_if_died: Table<VmId, LossIfDied>,
    /// Test failovers.
    pub tests: Table<VmId, TestRun>,
    /// Planned failovers away from this cluster.
    pub departures: Table<VmId, Departure>,
    /// The position of the last handover accepted or declined here, by VM and primary cluster.
    pub hand_off_floors: Table<(VmId, Fqdn), Position>,
    /// The IP addresses that a VM gets when it fails over to this cluster, by VM and adapter name.
    pub failover_addresses: Table<(VmId, String), Addresses>,
    /// The VMs whose home is this site, with their adapters when they last left. The list is empty until then.
    pub homes: Table<VmId, Vec<Adapter>>,
    /// The definition that each VM had when it last left this site, its home.
    pub home_definitions: Table<VmId, HomeDefinition>,
    /// Maps each peer's subnets to local subnets.
    pub network_rules: Table<(Fqdn, Subnet), Subnet>,
    /// The failover from which each VM's primary descends. Absent if the VM was never failed over.
    pub lineages: Table<VmId, PromotionId>,
    /// Former primaries whose old disks are being converted into a replica.
    pub returns: Table<VmId, Return>,
    /// Split brains: versions of this cluster's VMs that another cluster is running.
    pub rivals: Table<VmId, Rival>,
    /// For each primary, the rival branches that the other cluster recently dropped, newest last.
    pub dropped: Table<VmId, Vec<PromotionId>>,
    /// Drained members, which get no new replicas and have their existing ones moved away.
    pub drained: BTreeSet<MemberId>,
    /// The position of each member's last `node restore`. Earlier problems no longer count against the member.
    pub restored: Table<MemberId, Position>,
    /// The log high-water mark of each member, as recorded by a leader.
    pub marks: Table<MemberId, LogMark>,
    /// VMs for which `cluster recover` has left it unknown which site may run them.
    pub unknown_rights: Table<VmId, UnknownRight>,
    /// Site-wide tables, such as boot plans, site runs and kept points.
    pub site: SiteState,
}

/// The log position and times of the command being applied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) position: Position,
    /// The retention time, which cannot jump. Use it for whatever retains or expires guest data.
    pub(crate) at: UnixMillis,
    /// The leader's wall clock, for certificates, tokens, timeouts and the times that people compare with their own.
    pub(crate) wall: UnixMillis,
}

impl State {
    /// Returns the entry at `position` that a leader proposed when its clock showed `wall`.
    fn entry(&self, position: Position, wall: UnixMillis) -> Entry {
        let has_jumped = |time: &UnixMillis| u128::from(time.0.abs_diff(wall.0)) > limits::CLOCK_STEP_MAX.as_millis();
        Entry { position, at: self.site.retention_time.filter(has_jumped).unwrap_or(wall), wall }
    }

    /// Applies one entry and returns its result. A rejected command updates only `applied` and its client session.
    pub fn apply(&mut self, position: Position, proposal: &Proposal) -> Answer {
        self.pass(position);
        if let Some(request) = proposal.request
            && let Some(answer) = self.cached_answer(request, position)
        {
            return answer;
        }
        // A stale term is not cached in the session, so that the next leader can execute the same request.
        self.check_term(proposal)?;
        if let Some(request) = proposal.request {
            self.check_session(request)?;
        }
        let answer = self.apply_command(self.entry(position, proposal.at), &proposal.command);
        if let Some(request) = proposal.request {
            self.cache_answer(request, position, &answer);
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
        if self.found.is_none() {
            return Err(Refusal::new(Class::Refused, codes::NOT_FOUNDED, "this site has not been initialized"));
        }
        if matches!(proposal.command, Command::Claim(_)) {
            return Ok(());
        }
        let current = self.claim.map(|claim| claim.term);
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

    #[allow(clippy::too_many_lines, reason = "one exhaustive match, with an arm for each command")]
    fn apply_command(&mut self, entry: Entry, command: &Command) -> Answer {
        match command {
            Command::Found(found) => self.init_cluster(entry, found),
            Command::Claim(member) => self.claim_cap(entry, *member),
            Command::Raise(level) => self.raise_level(entry, *level),
            Command::Probe => Ok(Outcome::Done),
            Command::AddTicket(ticket) => self.add_ticket(entry, ticket),
            Command::RevokeTicket(id) => self.revoke_ticket(*id),
            Command::Join { ticket, key, node, fqdn, control, data } => self.join_member(
                entry,
                *ticket,
                &member::JoinRequest { key: *key, node, fqdn, control: *control, data: *data },
            ),
            Command::Readdress { member, control, data, outside } => {
                self.update_member_address(entry, *member, (*control, *data), &outside.0)
            }
            Command::Remove(member) => self.remove_member(entry, *member),
            Command::Set { changes, expect, by } => self.change_settings(entry, changes, *expect, by),
            Command::Authorize(row) => self.authorize(row),
            Command::Amend(primary, amendment) => self.amend_authorization(primary, amendment),
            Command::Deauthorize(pattern) => self.deauthorize(pattern),
            Command::Pair { peer, ticket } => self.pair(entry, peer, *ticket),
            Command::Relist(list) => self.update_peer_members(entry, list),
            Command::Unpair(cap) => self.unpair(cap),
            Command::Place { vm, primary, holder, frequency, recovery_points, instead_of, lineage, allocated } => {
                let request = PlaceRequest::new(vm, primary, *frequency, *recovery_points, *lineage);
                self.place_replica(entry, &PlaceRequest { allocated: allocated.0, ..request }, *holder, *instead_of)
            }
            Command::TakeOver { vm, primary, frequency, recovery_points, lineage, retains } => {
                let request = PlaceRequest::new(vm, primary, *frequency, *recovery_points, *lineage);
                self.take_over_replica(entry, &request, retains.0)
            }
            Command::Respecify { vm, primary } => self.update_replica_spec(vm, primary),
            Command::Copy { vm, epoch, to } => self.assign_copy(entry, *vm, *epoch, *to),
            Command::Admit { vm, epoch, member, begun } => self.add_in_sync(*vm, *epoch, *member, *begun),
            Command::Leave { vm, epoch, member } => self.remove_in_sync(*vm, *epoch, *member),
            Command::Acknowledged { vm, epoch } => self.record_first_point(*vm, *epoch),
            Command::Handover { vm, epoch, to } => self.set_handover(entry, *vm, *epoch, *to),
            Command::Assign { vm, epoch, to } => self.assign_holder(entry, *vm, *epoch, *to),
            Command::Seed { vm, epoch, to } => self.begin_seeding(entry, *vm, *epoch, *to),
            Command::Seeded { vm, epoch } => self.finish_seeding(*vm, *epoch),
            Command::RemoveReplica { vm, primary } => self.remove_replica(entry, *vm, primary.as_ref()),
            Command::Enable { vm, to, frequency, recovery_points, starts_at, limit, excluded, formats } => {
                let (frequency, recovery_points, starts_at) = (*frequency, *recovery_points, *starts_at);
                let (limit, formats) = (limit.as_ref(), &formats.0);
                let request = EnableRequest { vm, frequency, recovery_points, starts_at, limit, excluded, formats };
                self.enable_replication(entry, to, request)
            }
            Command::Measured { vm, epoch, bytes } => self.record_replica_size(*vm, *epoch, *bytes),
            Command::Notified(notified) => self.record_notified(notified),
            Command::RecordFormats { vm, formats } => self.record_formats(*vm, formats),
            Command::Adjust { vm, frequency, recovery_points: n, limit } => {
                self.adjust_replication(*vm, *frequency, *n, limit)
            }
            Command::Disable(vm) => self.disable_replication(entry, *vm),
            Command::Reshape(vm) => self.update_primary_spec(vm),
            Command::ClaimSender { vm, member, epoch, down } => self.claim_sender(entry, *vm, *member, *epoch, *down),
            Command::ReleaseSender { vm, member } => self.release_sender(*vm, *member),
            Command::Pause(vm) => self.pause_replication(entry, *vm),
            Command::Resume(vm) => self.resume_replication(*vm),
            Command::Resync(vm) => self.request_resync(entry, *vm),
            Command::Failover { vm, step } => self.apply_standalone_step(entry, *vm, step),
            Command::Site(change) => self.apply_site_change(entry, change),
            Command::Network(change) => self.change_network(change),
            Command::RetainDefinition { vm, definition } => self.retain_definition(*vm, definition),
            Command::Yield(member) => self.release_cap(*member),
            Command::Drain { member, on } => self.set_drained(entry, *member, *on),
            Command::Mark(marks, Since(time)) => {
                self.site.retention_time = time.or(self.site.retention_time);
                Ok(self.raise_log_marks(marks))
            }
            Command::RotateCa(step) => self.rotate_ca(entry, step),
            Command::Renewed { member, ca } => self.record_renewal(*member, ca),
            Command::Followed { cap, ca } => self.record_ca_accepted(cap, ca),
            Command::RetireCa { ca, give_up } => self.retire_ca(entry, ca, *give_up),
            Command::Follow { cap, line } => self.update_peer_ca(entry, cap, line),
            Command::HalfEnded { vm, cap, at } => self.complete_disable_notice(*vm, cap, *at),
        }
    }

    /// Returns the consensus timeouts, or `None` before the cluster is initialized.
    pub fn timing(&self) -> Option<Timing> {
        self.found.as_ref().map(|found| found.timing)
    }

    /// Returns the site's name (its CAP), or `None` before the cluster is initialized.
    pub fn cap(&self) -> Option<&Fqdn> {
        self.found.as_ref().map(|found| &found.cap)
    }

    /// The current term.
    pub fn term(&self) -> Option<Term> {
        self.claim.map(|claim| claim.term)
    }

    /// Returns the current revision of the settings.
    pub fn revision(&self) -> Revision {
        self.settings.revision
    }

    /// The committed values of the settings.
    pub fn settings_values(&self) -> &Values {
        &self.settings.values
    }

    /// The member called `node`.
    pub fn member_named(&self, node: &NodeName) -> Option<&Member> {
        self.members.values().find(|member| member.node == *node)
    }

    /// Returns the member list that is sent to peers, or `None` before the cluster is initialized.
    pub fn member_list(&self) -> Option<MemberList> {
        let found = self.found.as_ref()?;
        Some(MemberList {
            cap: found.cap.clone(),
            position: self.members_changed,
            members: self.members.values().cloned().collect(),
            cap_addresses: found.cap_address.iter().flat_map(CapAddress::sockets).collect(),
            level: Since(self.level),
        })
    }

    /// Returns true if `other` shares the member and peer tables. Compares pointers, so equal tables may return false.
    pub fn shares_lists(&self, other: &Self) -> bool {
        self.members_changed == other.members_changed
            && self.members.is_shared(&other.members)
            && self.peers.is_shared(&other.peers)
    }

    /// Fails if `count` has reached `limit`. `what` names the counted items in the error.
    fn check_limit(count: usize, limit: usize, what: &str) -> Result<(), Refusal> {
        if count < limit || planted::is(Bug::TableUnbounded) {
            return Ok(());
        }
        let message = format!("the site has reached its limit, with {count} {what}");
        Err(Refusal::new(Class::Failed, codes::TOO_MANY, message).remedy(format!("remove {what} that are not needed")))
    }
}

#[cfg(test)]
mod ca_tests;
#[cfg(test)]
pub(crate) mod fixture;
#[cfg(test)]
mod member_tests;
#[cfg(test)]
mod peer_tests;
#[cfg(test)]
mod primary_tests;
#[cfg(test)]
mod promotion_tests;
#[cfg(test)]
mod property_tests;
#[cfg(test)]
mod replay_tests;
#[cfg(test)]
mod replica_tests;
#[cfg(test)]
mod reversal_tests;
#[cfg(test)]
mod run_rights_tests;
#[cfg(test)]
mod setting_tests;
#[cfg(test)]
mod split_brain_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod trust_tests;
