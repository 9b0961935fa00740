//! The VM service's client for the agent's local API.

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

/// The timeout for a response from the agent.
const ANSWER_WAIT: Duration = Duration::from_secs(2);
/// The idle timeout of an event stream. The agent sends a comment every [`wire::KEEP_ALIVE`], and two may be late.
const SILENCE_MAX: Duration = Duration::from_secs(3 * wire::KEEP_ALIVE.as_secs());

/// An agent in another process, reached through the socket of its local API.
#[derive(Clone, Debug)]
pub struct SocketLink {
    socket: Socket,
}

impl SocketLink {
    /// Creates a link to the agent whose local API listens on `socket`.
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

/// Decodes settings events from an open event stream.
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
