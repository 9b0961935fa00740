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
use landfall_proto::{Class, Code, Refusal};

use super::State;
use crate::limits;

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

impl State {
    /// Returns true if the response to `request` is cached.
    pub fn remembers(&self, request: RequestId) -> bool {
        self.sessions.get(&request.session).is_some_and(|session| session.answers.contains_key(&request.sequence))
    }

    /// Returns the cached response to `request`, and marks its session as used.
    pub(super) fn cached_answer(&mut self, request: RequestId, position: Position) -> Option<Answer> {
        if planted::is(Bug::RequestRunsTwice) {
            return None;
        }
        let answer = self.sessions.get(&request.session)?.answers.get(&request.sequence)?.clone();
        if let Some(session) = self.sessions.edit(&request.session) {
            session.used = position;
        }
        Some(answer)
    }

    /// Fails if `request` may have been executed and its response evicted.
    pub(super) fn check_session(&self, request: RequestId) -> Result<(), Refusal> {
        let is_new = match self.sessions.get(&request.session) {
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
    pub(super) fn cache_answer(&mut self, request: RequestId, position: Position, answer: &Answer) {
        if !self.sessions.contains(&request.session) {
            if self.sessions.len() >= limits::SESSIONS {
                let oldest = self.sessions.iter().min_by_key(|(_, session)| session.used).map(|(id, _)| *id);
                if let Some(oldest) = oldest {
                    self.sessions.take(&oldest);
                }
            }
            self.sessions.put(request.session, Session::default());
        }
        let Some(session) = self.sessions.edit(&request.session) else { return };
        session.used = position;
        session.answers.insert(request.sequence, answer.clone());
        while session.answers.len() > limits::SESSION_ANSWERS {
            if let Some((sequence, _)) = session.answers.pop_first() {
                session.forgotten = sequence;
            }
        }
    }
}
