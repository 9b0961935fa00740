//! Runs the real CLI against a simulated agent.

use std::cell::RefCell;
use std::io::{self, Write};
use std::rc::Rc;
use std::time::Duration;

use landfall_cli::Console;
use serde_json::Value;
use tokio::time::sleep;

use super::world::World;

/// How long an operator watches a command before pressing Ctrl-C.
const WATCHED: Duration = Duration::from_secs(70);

#[derive(Debug)]
pub struct Answer {
    /// `None` if the command was interrupted, or its agent has died.
    pub code: Option<u8>,
    pub stdout: String,
    pub stderr: String,
}

impl Answer {
    /// Whether the command has changed nothing.
    pub fn is_refused(&self) -> bool {
        matches!(self.code, Some(2..=4))
    }

    /// The error as JSON; null if there is none.
    pub fn failure(&self) -> Value {
        let printed = self.stderr.lines().find_map(|line| serde_json::from_str::<Value>(line).ok());
        printed.unwrap_or_default()["error"].clone()
    }

    pub fn remedy(&self) -> String {
        self.failure()["remedy"].as_str().unwrap_or_default().to_owned()
    }

    /// The error, in one line.
    pub fn error(&self) -> String {
        let error = self.failure();
        ["code", "message", "remedy"].iter().filter_map(|field| error[field].as_str()).collect::<Vec<_>>().join(" | ")
    }
}

#[derive(Clone, Default)]
struct Screen(Rc<RefCell<Vec<u8>>>);

impl Write for Screen {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.borrow_mut().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl World {
    /// Runs `landfall` with the arguments in `line` on a host whose agent is up. The world may change before it
    /// returns.
    pub fn call(&self, host: usize, line: &str) -> impl Future<Output = Answer> + use<> {
        self.call_with(host, line, |console| console)
    }

    /// Like `call`, with a console that `adjust` has changed.
    pub fn call_with(
        &self,
        host: usize,
        line: &str,
        adjust: fn(Console) -> Console,
    ) -> impl Future<Output = Answer> + use<> {
        let life = self.nodes[host].life.as_ref().expect("the agent runs");
        let (client, mut alive) = (life.client.clone(), life.alive.subscribe());
        let arguments = ["landfall"].into_iter().chain(line.split(' ')).map(Into::into).collect();
        async move {
            let (stdout, stderr) = (Screen::default(), Screen::default());
            let mut console = adjust(Console::new(
                Box::new(io::empty()),
                Box::new(stdout.clone()),
                Box::new(stderr.clone()),
                (false, false),
            ));
            let code = tokio::select! {
                biased;
                _ = alive.changed() => None,
                code = Box::pin(landfall_cli::run_with(client, arguments, &mut console)) => Some(code),
                () = sleep(WATCHED) => None,
            };
            let [stdout, stderr] = [stdout, stderr].map(|screen| String::from_utf8(screen.0.take()).unwrap());
            Answer { code, stdout, stderr }
        }
    }

    /// Runs a read-only command and returns its JSON output, if any.
    pub async fn read(&self, host: usize, line: &str) -> Value {
        serde_json::from_str(&self.call(host, &format!("{line} -o json")).await.stdout).unwrap_or_default()
    }
}
