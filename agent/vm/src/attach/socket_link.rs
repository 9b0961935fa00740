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

use super::http::SocketClient;
use super::link::{AgentLink, Feed};
use super::transport::EventStream;
use super::wire::{self, Applied, FeedEvent, Status};
use crate::codes;

/// The timeout for a response from the agent.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The idle timeout of an event stream. The agent sends a comment every [`wire::KEEP_ALIVE`], and two may be late.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(3 * wire::KEEP_ALIVE.as_secs());

/// An agent in another process, reached through the socket of its local API.
#[derive(Clone, Debug)]
pub struct SocketLink {
    socket: SocketClient,
}

impl SocketLink {
    /// Creates a link to the agent whose local API listens on `socket`.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self { socket: SocketClient::new(socket.into(), codes::AGENT_UNREACHABLE, "agent") }
    }
}

#[async_trait]
impl AgentLink for SocketLink {
    async fn watch(&self, from: Option<Revision>) -> Result<Feed, Refusal> {
        let route = match from {
            Some(revision) => format!("{}?from={}", wire::SETTINGS_WATCH, revision.number()),
            None => wire::SETTINGS_WATCH.to_owned(),
        };
        let open_result = timeout(RESPONSE_TIMEOUT, self.socket.events(&route)).await;
        let events = open_result.map_err(|_| self.socket.unreachable_error("no answer in time"))??;
        Ok(Box::pin(stream::try_unfold((self.socket.clone(), events), |(socket, mut events)| async move {
            Ok(next_event(&socket, &mut events).await?.map(|event| (event, (socket, events))))
        })))
    }

    async fn applied(&self, revision: Revision) -> Result<(), Refusal> {
        let body = Applied { revision };
        self.socket.call::<Value>(Method::PUT, wire::APPLIED, Some(&body), RESPONSE_TIMEOUT).await.map(|_| ())
    }

    async fn report(&self, status: &Status) -> Result<(), Refusal> {
        self.socket.call::<Value>(Method::PUT, wire::STATUS, Some(status), RESPONSE_TIMEOUT).await.map(|_| ())
    }
}

/// Returns the next settings event of `events`, skipping unknown kinds.
async fn next_event(socket: &SocketClient, events: &mut EventStream) -> Result<Option<FeedEvent>, Refusal> {
    while let Some(event) = events.next(STREAM_IDLE_TIMEOUT).await.map_err(|fault| socket.transport_error(&fault))? {
        let decoded = FeedEvent::decode(&event.name, &event.data);
        let decoded = decoded.map_err(|error| socket.unreachable_error(&format!("invalid event ({error})")))?;
        if decoded.is_some() {
            return Ok(decoded);
        }
    }
    Ok(None)
}
