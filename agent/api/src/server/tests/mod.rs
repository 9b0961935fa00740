//! Tests the API over a real socket, with a fake agent that records its calls.

mod event_stream;
mod request_limits;
mod routes;
mod socket;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::{LocalSocket, serve};
use crate::shapes::fake::Fake;

/// The longest that a test waits for a condition.
const DEADLINE: Duration = Duration::from_secs(20);

/// Awaits `work`, and panics after [`DEADLINE`].
async fn within_deadline<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(DEADLINE, work).await.expect("not done within the deadline")
}

/// A running API server.
struct TestServer {
    fake: Arc<Fake>,
    socket: PathBuf,
    stop: oneshot::Sender<()>,
    server: JoinHandle<()>,
    _folder: TempDir,
}

impl TestServer {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("landfall.sock");
        let (fake, local) = (Arc::new(Fake::default()), LocalSocket::bind(&socket).unwrap());
        let (stop, stopped) = oneshot::channel();
        let server = tokio::spawn(serve(local, fake.clone(), async { drop(stopped.await) }));
        Self { fake, socket, stop, server, _folder: folder }
    }

    async fn connect(&self) -> UnixStream {
        UnixStream::connect(&self.socket).await.unwrap()
    }

    /// Sends a request, and returns the response's status and JSON.
    async fn ask(&self, method: &str, path: &str, body: &str) -> (u16, Value) {
        let mut stream = self.connect().await;
        within_deadline(exchange(&mut stream, method, path, body)).await
    }

    async fn stop(self) -> PathBuf {
        self.stop.send(()).unwrap();
        within_deadline(self.server).await.unwrap();
        self.socket
    }
}

/// Sends one request on `stream`, and returns the response.
async fn exchange(stream: &mut UnixStream, method: &str, path: &str, body: &str) -> (u16, Value) {
    let length = body.len();
    let request =
        format!("{method} {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    // The server may answer, and close, before it has read a body that it refuses.
    let _ = stream.write_all(body.as_bytes()).await;
    answer(stream).await
}

/// Reads until the connection closes, and returns the response's status and JSON.
async fn answer(stream: &mut UnixStream) -> (u16, Value) {
    let mut text = Vec::new();
    let read = stream.read_to_end(&mut text).await;
    let text = String::from_utf8(text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no answer: {read:?} {text:?}"));
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    assert!(head.to_lowercase().contains("content-type: application/json"), "{head}");
    (status, serde_json::from_str(body).unwrap_or_else(|error| panic!("{error}: {body}")))
}

fn mode(path: &Path) -> u32 {
    use std::os::unix::fs::PermissionsExt;
    std::fs::symlink_metadata(path).unwrap().permissions().mode() & 0o777
}
