//! A client for an agent's local API. It opens one Unix socket connection per request.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::{Method, Response};
use landfall_proto::display::format_duration;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_vm::attach::transport::{self, Connection, Event, EventStream, Fault};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::codes;
use crate::server::{InProcess, KEEP_ALIVE, user};
use crate::shapes::{Failure, Operations};

/// The timeout for a request that does not wait. An agent without quorum reports that well within this time.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Extra time beyond a requested wait, so that the agent's own timeout response arrives first.
const WAIT_MARGIN: Duration = Duration::from_secs(10);

/// The maximum size of a response in bytes, enough for 8,000 VMs at 4 KiB each.
const RESPONSE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The maximum size of one stream event in bytes, enough for a snapshot of all settings.
const EVENT_BYTES_MAX: usize = 1024 * 1024;

/// An event stream fails after this long without data: three missed keep-alives.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3 * KEEP_ALIVE.as_secs());

/// How long the client waits for a response.
#[derive(Clone, Copy, Debug)]
pub enum Patience {
    /// The default timeout of 30 seconds.
    Quick,
    /// The time that the agent was asked to wait, plus a margin.
    Waiting(Duration),
    /// No timeout: wait until the agent responds or the connection is lost.
    Endless,
}

/// A client for one agent's local API.
#[derive(Clone, Debug)]
pub struct Client {
    socket: PathBuf,
    /// The agent's API, if the agent runs in this process.
    agent: Option<Arc<InProcess>>,
    /// Whether the requests come from the web interface, which the agent records with their user.
    pub(crate) is_web: bool,
}

impl Client {
    /// Creates a client for the agent at `socket`, without connecting.
    pub fn new(socket: PathBuf) -> Self {
        Self { socket, agent: None, is_web: false }
    }

    /// Creates a client for an agent in this process. No socket is used.
    pub fn in_process(operations: Arc<dyn Operations>) -> Self {
        Self { socket: PathBuf::new(), agent: Some(Arc::new(InProcess::new(operations))), is_web: false }
    }

    /// Sends a request and returns the response. An error from the agent is returned unchanged.
    pub async fn send<B: Serialize>(
        &self,
        method: Method,
        path: &str,
        body: Option<&B>,
        patience: Patience,
    ) -> Result<Answer, Refusal> {
        let body = match body.map(serde_json::to_vec) {
            None => Bytes::new(),
            Some(Ok(text)) => text.into(),
            Some(Err(error)) => return Err(Refusal::new(Class::Failed, codes::NO_REQUEST, error.to_string())),
        };
        self.send_encoded(method, path, body, patience).await
    }

    /// Like [`Client::send`], with an encoded body. Not generic, so that it is compiled only once.
    async fn send_encoded(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
        patience: Patience,
    ) -> Result<Answer, Refusal> {
        let exchange = async {
            let (response, _connection) = self.open(method, path, body).await?;
            let is_error = !response.status().is_success();
            let answer = Answer { bytes: self.read_body(response).await? };
            if is_error { Err(answer.to_refusal()) } else { Ok(answer) }
        };
        let limit = match patience {
            Patience::Quick => DEFAULT_TIMEOUT,
            Patience::Waiting(wait) => wait + WAIT_MARGIN,
            Patience::Endless => return exchange.await,
        };
        tokio::time::timeout(limit, exchange).await.unwrap_or_else(|_| Err(self.transport_error(Fault::Silent(limit))))
    }

    /// Opens an event stream.
    pub async fn feed(&self, path: &str) -> Result<Feed, Refusal> {
        let open_result = tokio::time::timeout(DEFAULT_TIMEOUT, self.open(Method::GET, path, Bytes::new())).await;
        let (response, connection) =
            open_result.unwrap_or_else(|_| Err(self.transport_error(Fault::Silent(DEFAULT_TIMEOUT))))?;
        if !response.status().is_success() {
            return Err(Answer { bytes: self.read_body(response).await? }.to_refusal());
        }
        Ok(Feed { events: EventStream::new(response, connection, EVENT_BYTES_MAX), client: self.clone() })
    }

    pub(crate) async fn open(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(Response<Incoming>, Connection), Refusal> {
        let exchange = async {
            let mut request = transport::request(method, path, body)?;
            user::add_headers(request.headers_mut(), self.is_web);
            match &self.agent {
                Some(agent) => transport::send_on(agent.connect(), request).await,
                None => transport::send(&self.socket, request).await,
            }
        };
        exchange.await.map_err(|error| self.transport_error(error))
    }

    async fn read_body(&self, response: Response<Incoming>) -> Result<Bytes, Refusal> {
        transport::collect(response, RESPONSE_BYTES_MAX).await.map_err(|error| self.transport_error(error))
    }

    fn transport_error(&self, fault: Fault) -> Refusal {
        let socket = quoted(&self.socket.display().to_string());
        let unanswered = |message: String| {
            unreachable_error(message).remedy(
                "run `landfall cluster status` to check that the agent is running; the request may have been \
                 carried out",
            )
        };
        match fault {
            Fault::Request(error) => Refusal::new(Class::Usage, codes::NO_REQUEST, error.to_string()),
            Fault::Connect(error) => connect_error(&socket, &error),
            Fault::Broken(error) => unanswered(format!("the connection to the agent at {socket} was lost: {error}")),
            Fault::Silent(limit) => {
                unanswered(format!("the agent at {socket} did not respond within {}", format_duration(limit.as_secs())))
            }
            Fault::TooLarge(limit) => {
                let message = format!("the agent's response exceeds the limit of {limit} bytes");
                Refusal::new(Class::Failed, codes::ANSWER_TOO_LARGE, message)
                    .remedy("request less at once, such as one VM or a shorter period")
            }
        }
    }

    /// Returns the path of the agent's socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }
}

fn connect_error(socket: &str, error: &std::io::Error) -> Refusal {
    let refusal = match error.kind() {
        ErrorKind::PermissionDenied => {
            let message = format!("you do not have permission to open the agent's socket {socket}");
            unreachable_error(message)
                .remedy("run the command as root or as the agent's user, or join the group `landfall`")
        }
        _ => unreachable_error(format!("no agent is responding at {socket}: {error}")).remedy(
            "start the agent with `systemctl start landfall` (on a new host, run `landfall config new` \
             first). For an agent started with `landfall agent --config FILE`, specify the socket with \
             --socket or LANDFALL_SOCKET",
        ),
    };
    refusal.field("socket")
}

fn unreachable_error(message: String) -> Refusal {
    Refusal::new(Class::Unreachable, codes::UNREACHABLE, message)
}

/// The body of a response from the agent.
#[derive(Clone, Debug)]
pub struct Answer {
    bytes: Bytes,
}

impl Answer {
    /// Returns the raw body, terminated by a single newline.
    pub fn line(&self) -> Vec<u8> {
        let mut line = self.bytes.trim_ascii().to_vec();
        line.push(b'\n');
        line
    }

    /// Deserializes the body from JSON.
    pub fn shape<T: DeserializeOwned>(&self) -> Result<T, Refusal> {
        serde_json::from_slice(&self.bytes).map_err(|error| parse_error(&error))
    }

    fn to_refusal(&self) -> Refusal {
        self.shape::<Failure>().map_or_else(|refusal| refusal, Refusal::from)
    }
}

fn parse_error(error: &serde_json::Error) -> Refusal {
    Refusal::new(Class::Failed, codes::ANSWER_NOT_UNDERSTOOD, format!("cannot parse the agent's response: {error}"))
        .remedy("use the same version of `landfall` as the agent, or print the raw response with -o json")
}

/// One event of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// The event's name.
    pub event: String,
    /// The event's payload, as one line of JSON.
    pub data: String,
    /// The position from which to resume the stream, or `None` if it cannot be resumed after this event.
    pub id: Option<String>,
}

impl Message {
    /// Deserializes the payload from JSON.
    pub fn shape<T: DeserializeOwned>(&self) -> Result<T, Refusal> {
        serde_json::from_str(&self.data).map_err(|error| parse_error(&error))
    }
}

/// An event stream.
#[derive(Debug)]
pub struct Feed {
    events: EventStream,
    client: Client,
}

impl Feed {
    /// Returns the next event, or `None` once the agent closes the stream. Fails if keep-alives stop arriving.
    pub async fn next(&mut self) -> Result<Option<Message>, Refusal> {
        let event = self.events.next(IDLE_TIMEOUT).await.map_err(|error| self.client.transport_error(error))?;
        match event.map(|Event { name, data, id }| Message { event: name, data, id }) {
            Some(message) if message.event == "error" => {
                Err(message.shape::<Failure>().map_or_else(|refusal| refusal, Refusal::from))
            }
            message => Ok(message),
        }
    }
}

/// Builds a `/v1/...` path, percent-encoding each segment.
pub fn route(segments: &[&str]) -> String {
    const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
    segments.iter().fold("/v1".to_owned(), |path, segment| format!("{path}/{}", utf8_percent_encode(segment, RESERVED)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn route_segments_are_percent_encoded() {
        assert_eq!(route(&["vms", "a/b c?#%\u{e9}", "points"]), "/v1/vms/a%2Fb%20c%3F%23%25%C3%A9/points");
    }
}
