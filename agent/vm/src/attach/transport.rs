//! HTTP/1 over a Unix socket, shared by the clients of the local API and of the VM service. Each client converts
//! transport errors into its own messages.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::task::AbortHandle;
use tokio::time::timeout;

pub use super::sse::Event;
use super::sse::Parser;

/// A transport error.
#[derive(Debug, thiserror::Error)]
pub enum Fault {
    /// The request cannot be built.
    #[error(transparent)]
    Request(#[from] hyper::http::Error),
    /// The socket cannot be opened.
    #[error(transparent)]
    Connect(io::Error),
    /// The connection failed, or the response is malformed.
    #[error("{0}")]
    Broken(String),
    /// A response or an event exceeds this number of bytes.
    #[error("the response exceeds the limit of {0} bytes")]
    TooLarge(usize),
    /// Nothing was received within this timeout.
    #[error("no answer within {} ms", .0.as_millis())]
    Silent(Duration),
}

impl From<hyper::Error> for Fault {
    fn from(error: hyper::Error) -> Self {
        Self::Broken(error.to_string())
    }
}

/// A connection, closed when dropped.
#[derive(Debug)]
pub struct Connection {
    pub(super) sender: http1::SendRequest<Full<Bytes>>,
    driver: AbortHandle,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// Builds a request with a JSON body, which may be empty.
pub fn request(method: Method, route: &str, body: Bytes) -> Result<Request<Full<Bytes>>, Fault> {
    let head = Request::builder().method(method).uri(route).header(HOST, "localhost");
    Ok(head.header(CONTENT_TYPE, "application/json").body(Full::new(body))?)
}

/// Sends a request on a new connection, and returns as soon as the response headers arrive.
pub async fn send(socket: &Path, request: Request<Full<Bytes>>) -> Result<(Response<Incoming>, Connection), Fault> {
    send_on(UnixStream::connect(socket).await.map_err(Fault::Connect)?, request).await
}

/// Like [`send`], on an already connected stream.
pub async fn send_on(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    request: Request<Full<Bytes>>,
) -> Result<(Response<Incoming>, Connection), Fault> {
    let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
    let mut connection = Connection { sender, driver: tokio::spawn(driver).abort_handle() };
    Ok((connection.sender.send_request(request).await?, connection))
}

/// Reads the whole response body. Fails if the body exceeds `limit` bytes.
pub async fn collect(response: Response<Incoming>, limit: usize) -> Result<Bytes, Fault> {
    match Limited::new(response.into_body(), limit).collect().await {
        Ok(body) => Ok(body.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(Fault::TooLarge(limit)),
        Err(error) => Err(Fault::Broken(error.to_string())),
    }
}

/// A response body that is a stream of server-sent events.
#[derive(Debug)]
pub struct EventStream {
    body: Incoming,
    _connection: Connection,
    parser: Parser,
    ready: VecDeque<Event>,
}

impl EventStream {
    /// Reads events of at most `limit` bytes each.
    pub fn new(response: Response<Incoming>, connection: Connection, limit: usize) -> Self {
        Self { body: response.into_body(), _connection: connection, parser: Parser::new(limit), ready: VecDeque::new() }
    }

    /// Returns the next event, or `None` at the end of the stream. Fails if no data, not even a keep-alive, arrives
    /// within `idle_timeout`.
    pub async fn next(&mut self, idle_timeout: Duration) -> Result<Option<Event>, Fault> {
        while self.ready.is_empty() {
            let frame = timeout(idle_timeout, self.body.frame()).await.map_err(|_| Fault::Silent(idle_timeout))?;
            let Some(frame) = frame else { break };
            self.ready.extend(self.parser.push(&frame?.into_data().unwrap_or_default())?);
        }
        Ok(self.ready.pop_front())
    }
}
