//! Serializes the state for snapshots. Each table row is encoded separately, so no value exceeds the codec's size
//! limit. Equal states produce equal bytes.

use std::sync::Arc;

use landfall_proto::id::{Fqdn, MemberId, Position, PrimaryPattern, Revision, UnixMillis, VmId};
use landfall_proto::level::Level;
use landfall_proto::model::notified::Notified;
use landfall_proto::model::{
    Adapter, Addresses, Allowance, Answer, AuthorizationEntry, Departure, Found, HomeDefinition, LogMark, LossIfDied,
    Member, NetworkRule, Peer, Primary, Promotion, PromotionId, Replica, Return, Rival, TestRun, Ticket, UnknownRight,
};
use serde::{Deserialize, Serialize};

use super::site::SiteRow;
use super::{CaState, Claim, Farewell, SettingsChange, State};
use crate::rows::{RowError, RowReader, RowWriter};

/// The snapshot format version. Any other version is rejected.
const VERSION: u32 = 1;

/// An error in encoding or decoding a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum ArchiveError {
    /// The snapshot has an unknown format version.
    #[error("snapshot format {0} is not known, only {VERSION}")]
    Version(u32),
    /// The snapshot is damaged, or a row cannot be encoded.
    #[error("snapshot: {0}")]
    Rows(String),
}

impl From<RowError> for ArchiveError {
    fn from(error: RowError) -> Self {
        Self::Rows(error.to_string())
    }
}

/// The fields of the state that are not tables.
#[derive(Serialize, Deserialize)]
pub(super) struct Head {
    applied: Position,
    incarnation: u16,
    found: Option<Found>,
    ca: CaState,
    claim: Option<Claim>,
    members_changed: Position,
    revision: Revision,
    floor: Revision,
}

/// One row of any table.
#[derive(Serialize, Deserialize)]
pub(super) enum Row {
    Member(Box<Member>),
    Ticket(Box<Ticket>),
    Value(String, String),
    Change(Box<SettingsChange>),
    Authorization(Box<AuthorizationEntry>),
    Peer(Box<Peer>),
    Replica(Box<Replica>),
    Primary(Box<Primary>),
    Session { id: u128, forgotten: u64, used: Position },
    Answer { session: u128, sequence: u64, answer: Box<Answer> },
    Promotion(VmId, Box<Promotion>),
    Test(VmId, Box<TestRun>),
    Departure(VmId, Box<Departure>),
    Floor(VmId, Fqdn, Position),
    FailoverAddresses(VmId, String, Box<Addresses>),
    NetworkRule(Box<NetworkRule>),
    Lineage(VmId, PromotionId),
    Return(VmId, Return),
    Rival(VmId, Box<Rival>),
    Dropped(VmId, Vec<PromotionId>),
    Drained(MemberId),
    UnknownRight(VmId, UnknownRight),
    Mark(MemberId, LogMark),
    Restored(MemberId, Position),
    Farewell(VmId, Fqdn, Farewell),
    Home(VmId, Vec<Adapter>),
    Level(Level),
    Notified(Notified),
    Trusted(PrimaryPattern),
    LossIfDied(VmId, LossIfDied),
    HomeDefinition(VmId, Box<HomeDefinition>),
    Allowance(PrimaryPattern, Allowance),
    Replaced(VmId, Vec<(u64, UnixMillis)>),
    Site(Box<SiteRow>),
}

impl State {
    /// Serializes the state. Equal states produce equal bytes.
    pub fn archive(&self) -> Result<Vec<u8>, ArchiveError> {
        let mut rows = RowWriter::default();
        rows.push(&VERSION)?;
        rows.push(&Head {
            applied: self.applied,
            incarnation: self.incarnation,
            found: self.found.clone(),
            ca: self.ca.clone(),
            claim: self.claim,
            members_changed: self.members_changed,
            revision: self.settings.revision,
            floor: self.settings.floor,
        })?;
        self.write_rows(&mut rows)?;
        Ok(rows.finish())
    }

    /// Writes every table, in a fixed order.
    fn write_rows(&self, rows: &mut RowWriter) -> Result<(), RowError> {
        // Omit the row at the first level, whose oldest members cannot decode it.
        rows.push_all((self.level > Level::FIRST).then_some(Row::Level(self.level)))?;
        rows.push_all((*self.notified != Notified::default()).then(|| Row::Notified((*self.notified).clone())))?;
        rows.push_all(self.members.values().map(|row| Row::Member(Box::new(row.clone()))))?;
        rows.push_all(self.drained.iter().map(|member| Row::Drained(*member)))?;
        rows.push_all(self.marks.iter().map(|(member, mark)| Row::Mark(*member, *mark)))?;
        rows.push_all(self.restored.iter().map(|(member, at)| Row::Restored(*member, *at)))?;
        rows.push_all(self.tickets.values().map(|row| Row::Ticket(Box::new(row.clone()))))?;
        rows.push_all(self.settings.values.iter().map(|(key, value)| Row::Value(key.clone(), value.clone())))?;
        rows.push_all(self.settings.history.iter().map(|row| Row::Change(Box::new(SettingsChange::clone(row)))))?;
        rows.push_all(self.authorization.values().map(|row| Row::Authorization(Box::new(row.clone()))))?;
        rows.push_all(self.trusted.keys().map(|primary| Row::Trusted(primary.clone())))?;
        rows.push_all(self.allowances.iter().map(|(key, row)| Row::Allowance(key.clone(), row.clone())))?;
        rows.push_all(self.peers.values().map(|row| Row::Peer(Box::new(row.clone()))))?;
        rows.push_all(self.replicas.values().map(|row| Row::Replica(Box::new(row.clone()))))?;
        rows.push_all(self.primaries.values().map(|row| Row::Primary(Box::new(row.clone()))))?;
        rows.push_all(self.farewells.iter().map(|((vm, cap), row)| Row::Farewell(*vm, cap.clone(), row.clone())))?;
        rows.push_all(self.homes.iter().map(|(vm, adapters)| Row::Home(*vm, adapters.clone())))?;
        let definitions = self.home_definitions.iter();
        rows.push_all(definitions.map(|(vm, row)| Row::HomeDefinition(*vm, row.clone().into())))?;
        rows.push_all(self.replaced.iter().map(|(vm, points)| Row::Replaced(*vm, points.clone())))?;
        for (id, session) in self.sessions.iter() {
            rows.push(&Row::Session { id: *id, forgotten: session.forgotten, used: session.used })?;
            for (sequence, answer) in &session.answers {
                rows.push(&Row::Answer { session: *id, sequence: *sequence, answer: Box::new(answer.clone()) })?;
            }
        }
        rows.push_all(self.promotions.iter().map(|(vm, row)| Row::Promotion(*vm, Box::new(row.clone()))))?;
        rows.push_all(self.losses_if_died.iter().map(|(vm, row)| Row::LossIfDied(*vm, *row)))?;
        rows.push_all(self.tests.iter().map(|(vm, row)| Row::Test(*vm, Box::new(row.clone()))))?;
        rows.push_all(self.departures.iter().map(|(vm, row)| Row::Departure(*vm, Box::new(row.clone()))))?;
        rows.push_all(self.hand_off_floors.iter().map(|((vm, from), at)| Row::Floor(*vm, from.clone(), *at)))?;
        rows.push_all(self.lineages.iter().map(|(vm, id)| Row::Lineage(*vm, *id)))?;
        rows.push_all(self.returns.iter().map(|(vm, back)| Row::Return(*vm, *back)))?;
        rows.push_all(self.rivals.iter().map(|(vm, row)| Row::Rival(*vm, Box::new(row.clone()))))?;
        rows.push_all(self.dropped.iter().map(|(vm, ids)| Row::Dropped(*vm, ids.clone())))?;
        rows.push_all(self.unknown_rights.iter().map(|(vm, mark)| Row::UnknownRight(*vm, *mark)))?;
        for ((vm, name), row) in self.failover_addresses.iter() {
            rows.push(&Row::FailoverAddresses(*vm, name.clone(), Box::new(row.clone())))?;
        }
        for ((peer, from), to) in self.network_rules.iter() {
            rows.push(&Row::NetworkRule(Box::new(NetworkRule { peer: peer.clone(), from: *from, to: *to })))?;
        }
        rows.push_all(self.site.rows().map(|row| Row::Site(Box::new(row))))
    }

    /// Deserializes a state from a snapshot.
    pub fn from_archive(bytes: &[u8]) -> Result<Self, ArchiveError> {
        let mut rows = RowReader::new(bytes);
        match rows.next::<u32>()? {
            VERSION => {}
            other => return Err(ArchiveError::Version(other)),
        }
        let head: Head = rows.next()?;
        let mut state = Self {
            applied: head.applied,
            incarnation: head.incarnation,
            found: head.found,
            ca: head.ca,
            claim: head.claim,
            members_changed: head.members_changed,
            ..Self::default()
        };
        state.settings.revision = head.revision;
        state.settings.floor = head.floor;
        while !rows.is_empty() {
            state.load_row(rows.next()?)?;
        }
        state.settings.refresh_resolved();
        Ok(state)
    }

    fn load_row(&mut self, row: Row) -> Result<(), ArchiveError> {
        match row {
            Row::Member(row) => self.members.put(row.id, *row),
            Row::Ticket(row) => self.tickets.put(row.id, *row),
            Row::Value(key, value) => drop(self.settings.values.insert(key, value)),
            Row::Change(row) => self.settings.history.push_back(Arc::new(*row)),
            Row::Authorization(row) => self.authorization.put(row.primary.clone(), *row),
            Row::Trusted(primary) => self.trusted.put(primary, ()),
            Row::Allowance(primary, row) => self.allowances.put(primary, row),
            Row::Replaced(vm, points) => self.replaced.put(vm, points),
            Row::LossIfDied(vm, loss) => self.losses_if_died.put(vm, loss),
            Row::Site(row) => self.site.take_row(*row),
            Row::Peer(row) => self.peers.put(row.list.cap.clone(), *row),
            Row::Replica(row) => self.replicas.put(row.vm.id, *row),
            Row::Primary(row) => self.primaries.put(row.vm.id, *row),
            Row::Promotion(vm, row) => self.promotions.put(vm, *row),
            Row::Test(vm, row) => self.tests.put(vm, *row),
            Row::Departure(vm, row) => self.departures.put(vm, *row),
            Row::Floor(vm, from, at) => self.hand_off_floors.put((vm, from), at),
            Row::FailoverAddresses(vm, name, row) => self.failover_addresses.put((vm, name), *row),
            Row::NetworkRule(row) => self.network_rules.put((row.peer, row.from), row.to),
            Row::Lineage(vm, id) => self.lineages.put(vm, id),
            Row::Return(vm, back) => self.returns.put(vm, back),
            Row::Dropped(vm, ids) => self.dropped.put(vm, ids),
            Row::Rival(vm, row) => self.rivals.put(vm, *row),
            Row::Drained(member) => drop(self.drained.insert(member)),
            Row::Restored(member, at) => self.restored.put(member, at),
            Row::Farewell(vm, cap, row) => self.farewells.put((vm, cap), row),
            Row::Notified(notified) => self.notified = notified.into(),
            Row::Level(level) => self.level = level.max(Level::FIRST),
            Row::Home(vm, adapters) => self.homes.put(vm, adapters),
            Row::HomeDefinition(vm, row) => self.home_definitions.put(vm, *row),
            Row::Mark(member, mark) => self.marks.put(member, mark),
            Row::UnknownRight(vm, mark) => self.unknown_rights.put(vm, mark),
            Row::Session { id, forgotten, used } => {
                self.sessions.put(id, super::Session { forgotten, used, ..Default::default() });
            }
            Row::Answer { session, sequence, answer } => {
                let session = self.sessions.edit(&session);
                let session = session.ok_or_else(|| ArchiveError::Rows("an answer has no session".to_owned()))?;
                session.answers.insert(sequence, *answer);
            }
        }
        Ok(())
    }
}
