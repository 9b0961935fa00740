//! Client sessions, which ensure that a request is applied at most once.
//!
//! A session caches its latest responses by sequence number, and stores the highest number that it has evicted. A retry
//! gets the cached response, or is rejected if that was evicted. Any higher, uncached number is new, so a client may
//! have as many concurrent requests as the cache holds.
//!
//! The least recently used session is evicted when the table is full. A request for an unknown session is therefore
//! accepted only if its number is low enough to start a session.

use std::collections::BTreeMap;

use landfall_proto::id::{Position, RequestId};
use landfall_proto::model::Answer;
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Code, Refusal, codec};

use crate::limits;
use crate::rows::{RowError, RowWriter};
use crate::state::part::write_row;
use crate::state::table::Table;

pub(super) const SESSION_TAG: u8 = 8;
/// Each cached response has a row of its own, which follows that of its session.
pub(super) const ANSWER_TAG: u8 = 9;

/// The client sessions, by their random IDs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sessions(pub Table<u128, Session>);

/// The cached responses of one client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Session {
    /// The highest sequence number evicted from the cache. Requests up to this number are rejected.
    pub forgotten: u64,
    /// The cached responses, by sequence number.
    pub answers: BTreeMap<u64, Answer>,
    /// The last entry that used the session.
    pub used: Position,
}

impl Sessions {
    /// Returns true if the response to `request` is cached.
    pub fn remembers(&self, request: RequestId) -> bool {
        self.0.get(&request.session).is_some_and(|session| session.answers.contains_key(&request.sequence))
    }

    /// Returns the cached response to `request`, and marks its session as used.
    pub(crate) fn cached_answer(&mut self, request: RequestId, position: Position) -> Option<Answer> {
        if planted::is(Bug::RequestRunsTwice) {
            return None;
        }
        let answer = self.0.get(&request.session)?.answers.get(&request.sequence)?.clone();
        if let Some(session) = self.0.edit(&request.session) {
            session.used = position;
        }
        Some(answer)
    }

    /// Fails if `request` may have been executed and its response evicted.
    pub(crate) fn check_session(&self, request: RequestId) -> Result<(), Refusal> {
        let is_new = match self.0.get(&request.session) {
            Some(session) => request.sequence > session.forgotten,
            None => (1..=limits::SESSION_ANSWERS as u64).contains(&request.sequence),
        };
        if is_new || planted::is(Bug::ForgottenRequestRuns) {
            return Ok(());
        }
        let message = format!("request {} of this session is too old: its answer is no longer kept", request.sequence);
        Err(Refusal::new(Class::Refused, Code::TooOld.word(), message)
            .field("request")
            .remedy("check whether it took effect; if not, send it again in a new session"))
    }

    /// Caches the response to an executed request.
    pub(crate) fn cache_answer(&mut self, request: RequestId, position: Position, answer: &Answer) {
        if !self.0.contains(&request.session) {
            if self.0.len() >= limits::SESSIONS {
                let oldest = self.0.iter().min_by_key(|(_, session)| session.used).map(|(id, _)| *id);
                if let Some(oldest) = oldest {
                    self.0.take(&oldest);
                }
            }
            self.0.put(request.session, Session::default());
        }
        let Some(session) = self.0.edit(&request.session) else { return };
        session.used = position;
        session.answers.insert(request.sequence, answer.clone());
        while session.answers.len() > limits::SESSION_ANSWERS {
            if let Some((sequence, _)) = session.answers.pop_first() {
                session.forgotten = sequence;
            }
        }
    }

    pub(super) fn write_rows(&self, to: &mut RowWriter) -> Result<(), RowError> {
        for (id, session) in self.0.iter() {
            write_row::<0>(to, SESSION_TAG, (id, session.forgotten, session.used))?;
            session.answers.iter().try_for_each(|answer| write_row::<0>(to, ANSWER_TAG, (id, answer)))?;
        }
        Ok(())
    }

    /// Loads the encoded `row`. Returns false if it is neither a session nor the response of a known one.
    pub(super) fn load_row(&mut self, tag: u8, row: &[u8]) -> Result<bool, RowError> {
        match tag {
            SESSION_TAG => {
                let (id, forgotten, used) = codec::decode(row)?;
                self.0.put(id, Session { forgotten, used, ..Session::default() });
                Ok(true)
            }
            ANSWER_TAG => {
                let (id, sequence, answer) = codec::decode(row)?;
                Ok(self.0.edit(&id).map(|session| session.answers.insert(sequence, answer)).is_some())
            }
            _ => Ok(false),
        }
    }
}
