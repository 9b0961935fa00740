//! Tests the command line through [`super::run`], against an API server on a real Unix socket.

mod api_calls;
mod confirmation;
mod connect;
mod docs;
mod errors;
mod local_commands;
mod parsing;
mod streaming;
mod terminal;
mod text_output;

use std::ffi::OsString;
use std::io::{Cursor, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use landfall_api::server::{LocalSocket, serve};
use landfall_api::shapes::fake::Fake;
use landfall_proto::Refusal;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;

use super::{Console, Demo, Hooks, run};
use crate::style::Style;

/// The longest that a test waits for a condition.
const DEADLINE: Duration = Duration::from_secs(20);

/// A stream that is written by a command and read by the test.
#[derive(Clone, Default)]
struct Stream(Arc<(Mutex<Vec<u8>>, Condvar)>);

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.0.lock().unwrap().extend_from_slice(bytes);
        self.0.1.notify_all();
        Ok(bytes.len())
    }
    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Stream {
    fn text(&self) -> String {
        String::from_utf8(self.0.0.lock().unwrap().clone()).unwrap()
    }

    /// Waits until `count` whole lines are there.
    fn lines(&self, count: usize) -> Vec<String> {
        let enough = |bytes: &mut Vec<u8>| bytes.iter().filter(|byte| **byte == b'\n').count() < count;
        let (bytes, timeout) = self.0.1.wait_timeout_while(self.0.0.lock().unwrap(), DEADLINE, enough).unwrap();
        assert!(!timeout.timed_out(), "{count} lines: {:?}", String::from_utf8_lossy(&bytes));
        String::from_utf8(bytes.clone()).unwrap().lines().map(str::to_owned).collect()
    }
}

/// Hooks that record their calls.
#[derive(Default)]
struct RecordingHooks {
    calls: Mutex<Vec<String>>,
    faults: Vec<Refusal>,
}

impl RecordingHooks {
    fn call(&self, call: String) -> Result<(), Vec<Refusal>> {
        self.calls.lock().unwrap().push(call);
        if self.faults.is_empty() { Ok(()) } else { Err(self.faults.clone()) }
    }
}

impl Hooks for RecordingHooks {
    fn agent(&self, config: &Path) -> Result<(), Vec<Refusal>> {
        self.call(format!("agent {}", config.display()))
    }
    fn vm_service(&self, config: &Path) -> Result<(), Vec<Refusal>> {
        self.call(format!("vm-service {}", config.display()))
    }
    fn demo(&self, demo: &Demo) -> Result<(), Vec<Refusal>> {
        self.call(format!("{demo:?}"))
    }
    fn config_check(&self, file: &Path) -> Result<(), Vec<Refusal>> {
        self.call(format!("config check {}", file.display()))
    }
    fn guest(&self, arguments: &[OsString]) -> Result<(), Vec<Refusal>> {
        self.call(format!("guest {arguments:?}"))
    }
    fn settings_help(&self) -> String {
        "Settings:\n  node_down_after  2s to 1h, default 5s\n".to_owned()
    }
}

/// The exit code and output of a command.
#[derive(Debug)]
struct CommandOutput {
    code: u8,
    out: String,
    err: String,
}

/// Who runs a command.
#[derive(Clone, Copy)]
enum Reader {
    /// A script: neither output nor error is a terminal.
    Script,
    /// A person at a terminal.
    Person,
    /// A person at a terminal with 80 columns.
    Terminal,
}

/// Runs `landfall` with `arguments`.
fn landfall(reader: Reader, stdin: &str, arguments: &[&str]) -> CommandOutput {
    let (out, err) = (Stream::default(), Stream::default());
    let code = start(reader, stdin, arguments, &RecordingHooks::default(), &out, &err);
    CommandOutput { code, out: out.text(), err: err.text() }
}

fn start(reader: Reader, stdin: &str, arguments: &[&str], hooks: &RecordingHooks, out: &Stream, err: &Stream) -> u8 {
    let terminal = !matches!(reader, Reader::Script);
    let stdin = Box::new(Cursor::new(stdin.as_bytes().to_vec()));
    let mut console = Console::new(stdin, Box::new(out.clone()), Box::new(err.clone()), (terminal, terminal));
    console.style = Style { width: matches!(reader, Reader::Terminal).then_some(80), ..Style::default() };
    let arguments = ["landfall"].iter().chain(arguments).map(OsString::from);
    run(arguments, &mut console, hooks)
}

/// An agent's API, served in the background.
struct Agent {
    fake: Arc<Fake>,
    socket: PathBuf,
    stop: Option<oneshot::Sender<()>>,
    server: Option<tokio::task::JoinHandle<()>>,
    runtime: Runtime,
    _folder: TempDir,
}

impl Agent {
    fn start() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("landfall.sock");
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let fake = Arc::new(Fake::default());
        let (stop, stopped) = oneshot::channel();
        let local = {
            let _inside = runtime.enter();
            LocalSocket::bind(&socket).unwrap()
        };
        let server = runtime.spawn(serve(local, fake.clone(), async { drop(stopped.await) }));
        Self { fake, socket, stop: Some(stop), server: Some(server), runtime, _folder: folder }
    }

    /// Runs a command against this agent, as a script would.
    fn ask(&self, arguments: &[&str]) -> CommandOutput {
        self.ask_as(Reader::Script, arguments)
    }

    fn ask_as(&self, reader: Reader, arguments: &[&str]) -> CommandOutput {
        landfall(reader, "", &self.at(arguments))
    }

    fn at<'a>(&'a self, arguments: &[&'a str]) -> Vec<&'a str> {
        [&["--socket", self.socket.to_str().unwrap()], arguments].concat()
    }

    /// Runs a command in the background. Returns its stdout, its stderr and a handle for its exit code.
    fn follow(&self, arguments: &[&str]) -> (Stream, Stream, JoinHandle<u8>) {
        let (out, err) = (Stream::default(), Stream::default());
        let arguments: Vec<String> = self.at(arguments).iter().map(ToString::to_string).collect();
        let (stdout, stderr) = (out.clone(), err.clone());
        let command = std::thread::spawn(move || {
            let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
            start(Reader::Script, "", &arguments, &RecordingHooks::default(), &stdout, &stderr)
        });
        (out, err, command)
    }

    /// Takes the recorded calls, without the lookup of a peer's name.
    fn calls(&self) -> Vec<(&'static str, serde_json::Value)> {
        let mut calls = self.fake.take();
        if calls.len() > 1 && calls[0].0 == "peer_list" {
            calls.remove(0);
        }
        calls
    }

    fn stop(&mut self) {
        drop(self.stop.take());
        if let Some(server) = self.server.take() {
            self.runtime.block_on(async { tokio::time::timeout(DEADLINE, server).await.unwrap().unwrap() });
        }
    }
}
