//! An HTTP client for a Unix socket, with timeouts, a response size limit and connection reuse.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use super::transport::{self, Connection, EventStream, Fault};
use super::wire::{BODY_MAX, EVENT_MAX, ErrorBody};

/// The maximum number of idle connections: one for the periodic status report, and one for other requests.
const IDLE_CONNECTIONS_MAX: usize = 2;

/// An HTTP client for one server. Clones share the pool of idle connections.
#[derive(Clone, Debug)]
pub(super) struct SocketClient {
    /// The path of the server's socket.
    pub path: PathBuf,
    /// The error code to use if the server is unreachable.
    pub code: &'static str,
    /// The server's name in error messages.
    pub server_name: &'static str,
    idle: Arc<Mutex<Vec<Connection>>>,
}

impl SocketClient {
    /// Creates a client for the server at `path`. The code and the name appear in errors if the server is unreachable.
    pub(super) fn new(path: PathBuf, code: &'static str, server_name: &'static str) -> Self {
        Self { path, code, server_name, idle: Arc::default() }
    }

    /// Sends a request and decodes the JSON response.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        route: &str,
        body: Option<&(impl Serialize + Sync)>,
        deadline: Duration,
    ) -> Result<T, Refusal> {
        let body =
            body.map(serde_json::to_vec).transpose().map_err(|error| self.unreachable_error(&error.to_string()))?;
        let exchange = self.exchange(method, route, body.unwrap_or_default().into());
        let (status, bytes) = timeout(deadline, exchange)
            .await
            .unwrap_or(Err(Fault::Silent(deadline)))
            .map_err(|fault| self.transport_error(&fault))?;
        if !status.is_success() {
            return Err(self.response_error(status, &bytes));
        }
        serde_json::from_slice(&bytes).map_err(|error| self.unreachable_error(&format!("invalid response ({error})")))
    }

    async fn exchange(&self, method: Method, route: &str, body: Bytes) -> Result<(StatusCode, Bytes), Fault> {
        let request = || transport::request(method.clone(), route, body.clone());
        let (response, connection) = match self.take_idle().await {
            Some(mut reused) => match reused.sender.try_send_request(request()?).await {
                Ok(response) => (response, reused),
                // The server closed the idle connection. Retry on a new one if the request is unsent or idempotent.
                Err(error) if error.message().is_some() || method != Method::POST => {
                    transport::send(&self.path, request()?).await?
                }
                Err(error) => return Err(error.into_error().into()),
            },
            None => transport::send(&self.path, request()?).await?,
        };
        let answer = (response.status(), transport::collect(response, BODY_MAX).await?);
        if answer.0.is_success() {
            self.return_to_pool(connection);
        }
        Ok(answer)
    }

    /// Opens an event stream on a dedicated connection.
    pub(super) async fn events(&self, route: &str) -> Result<EventStream, Refusal> {
        let to_refusal = |fault| self.transport_error(&fault);
        let request = transport::request(Method::GET, route, Bytes::new()).map_err(to_refusal)?;
        let (response, connection) = transport::send(&self.path, request).await.map_err(to_refusal)?;
        match response.status() {
            status if status.is_success() => Ok(EventStream::new(response, connection, EVENT_MAX)),
            status => {
                Err(self.response_error(status, &transport::collect(response, BODY_MAX).await.map_err(to_refusal)?))
            }
        }
    }

    fn response_error(&self, status: StatusCode, body: &[u8]) -> Refusal {
        match serde_json::from_slice::<ErrorBody>(body) {
            Ok(body) => body.refusal(status.as_u16()),
            Err(_) => self.unreachable_error(&format!("unexpected HTTP status {status}")),
        }
    }

    pub(super) fn transport_error(&self, fault: &Fault) -> Refusal {
        self.unreachable_error(&fault.to_string())
    }

    /// Takes an idle connection that is ready for a request from the pool.
    async fn take_idle(&self) -> Option<Connection> {
        loop {
            let mut connection = self.idle.lock().pop()?;
            if connection.sender.ready().await.is_ok() {
                return Some(connection);
            }
        }
    }

    fn return_to_pool(&self, connection: Connection) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_CONNECTIONS_MAX && !connection.sender.is_closed() {
            idle.push(connection);
        }
    }

    /// Returns the error for a missing or invalid response.
    pub(super) fn unreachable_error(&self, why: &str) -> Refusal {
        let message = format!("the request to the {} at {} failed: {why}", self.server_name, self.path.display());
        Refusal::new(Class::Unreachable, self.code, message)
            .remedy(format!("check that the {} is running on this host", self.server_name))
    }
}
