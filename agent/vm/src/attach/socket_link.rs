//! The agent's local API, as a VM service sees it.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream;
use hyper::Method;
use landfall_proto::Refusal;
use landfall_proto::id::Revision;
use serde_json::Value;
use tokio::time::timeout;

use super::http::Socket;
use super::link::{AgentLink, Feed};
use super::transport::EventStream;
use super::wire::{self, Applied, FeedEvent, Status};
use crate::codes;

/// How long the agent may take for an answer.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// How long a stream of events may be silent: the agent sends a comment every [`wire::KEEP_ALIVE`]. Two may be late.
const SILENCE_MAX: Duration = Duration::from_secs(3 * wire::KEEP_ALIVE.as_secs());

/// An agent in another process, reached through the socket of its local API.
#[derive(Clone, Debug)]
pub struct SocketLink {
    socket: Socket,
}

impl SocketLink {
    /// The agent whose local API listens at `socket`.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: Socket::new(socket.into(), codes::AGENT_UNREACHABLE, "agent") }
    }
}

#[async_trait]
impl AgentLink for SocketLink {
    async fn watch(&self, from: Option<Revision>) -> Result<Feed, Refusal> {
        let route = match from {
            Some(revision) => format!("{}?from={}", wire::SETTINGS_WATCH, revision.number()),
            None => wire::SETTINGS_WATCH.to_owned(),
        };
        let opened = timeout(ANSWER_WAIT, self.socket.events(&route)).await;
        let events = opened.map_err(|_| self.socket.silent("no answer in time"))??;
        let reading = Reading { socket: self.socket.clone(), events };
        Ok(Box::pin(stream::try_unfold(reading, |mut reading| async move {
            Ok(reading.next().await?.map(|event| (event, reading)))
        })))
    }

    async fn applied(&self, revision: Revision) -> Result<(), Refusal> {
        let body = Applied { revision };
        self.socket.call::<Value>(Method::PUT, wire::APPLIED, Some(&body), ANSWER_WAIT).await.map(|_| ())
    }

    async fn report(&self, status: &Status) -> Result<(), Refusal> {
        self.socket.call::<Value>(Method::PUT, wire::STATUS, Some(status), ANSWER_WAIT).await.map(|_| ())
    }
}

/// A stream of events under way.
struct Reading {
    socket: Socket,
    events: EventStream,
}

impl Reading {
    async fn next(&mut self) -> Result<Option<FeedEvent>, Refusal> {
        while let Some(event) = self.events.next(SILENCE_MAX).await.map_err(|fault| self.socket.failed(&fault))? {
            let decoded = FeedEvent::decode(&event.name, &event.data);
            let decoded = decoded.map_err(|error| self.socket.silent(&format!("invalid event ({error})")))?;
            if decoded.is_some() {
                return Ok(decoded);
            }
        }
        Ok(None)
    }
}
