//! One command's exchange with an agent: send the request, wait, print the answer.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use hyper::Method;
use landfall_proto::{Class, Refusal};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::console::{Console, Format};
use crate::table::ToText;
use landfall_api::client::{Answer, Client, Feed, Message, Patience};
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::vm::VmStatus;

/// How a command ended early.
#[derive(Debug)]
pub(super) enum Ended {
    /// It failed with these errors.
    Failed(Vec<Refusal>),
    /// Nobody reads its output any more.
    OutputClosed,
    /// It has said what there is to say, and ends with this exit code.
    Exit(u8),
}

impl From<Refusal> for Ended {
    fn from(refusal: Refusal) -> Self {
        Self::Failed(vec![refusal])
    }
}

impl From<Vec<Refusal>> for Ended {
    fn from(faults: Vec<Refusal>) -> Self {
        Self::Failed(faults)
    }
}

impl From<io::Error> for Ended {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::OutputClosed;
        }
        Refusal::new(Class::Failed, "no_output", format!("standard output cannot be written: {error}")).into()
    }
}

/// One command's exchange with an agent.
#[derive(Debug)]
pub(super) struct Session<'a> {
    client: Client,
    format: Format,
    console: &'a mut Console,
    /// The route of the VM whose first copy the progress line shows.
    pub(super) copying: Option<String>,
}

impl<'a> Session<'a> {
    pub(super) fn new(socket: PathBuf, format: Format, console: &'a mut Console) -> Self {
        Self { client: Client::new(socket), format, console, copying: None }
    }

    /// The way to the agent.
    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Prints what this command has put together itself.
    pub(super) fn show<T: Serialize + ToText>(&mut self, shape: &T) -> Result<(), Ended> {
        let text = match self.format {
            Format::Json => serde_json::to_string(shape).unwrap_or_default() + "\n",
            Format::Table => shape.text(&self.console.style),
        };
        Ok(self.console.data(text.as_bytes())?)
    }

    /// The streams.
    pub(super) fn console(&mut self) -> &mut Console {
        self.console
    }

    /// Reads `path`.
    pub(super) async fn fetch<T: DeserializeOwned>(&self, path: &str) -> Result<T, Refusal> {
        self.client.send(Method::GET, path, None::<&()>, Patience::Quick).await?.shape()
    }

    /// Whether a person reads the answer, and not a script.
    pub(super) fn prints_tables(&self) -> bool {
        self.format == Format::Table
    }

    /// Reads `path` and prints it.
    pub(super) async fn read<T: DeserializeOwned + ToText>(&mut self, path: &str) -> Result<(), Ended> {
        let answer = self.client.send(Method::GET, path, None::<&()>, Patience::Quick).await?;
        self.print::<T>(&answer)
    }

    /// Requests a change; `doing` is the progress text.
    pub(super) async fn ask<B: Serialize>(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&B>,
        wait: Option<WaitSeconds>,
        doing: &str,
    ) -> Result<Answer, Ended> {
        let patience = wait.map_or(Patience::Quick, |wait| Patience::Waiting(wait.duration()));
        self.send(method, path, body, patience, doing).await
    }

    /// Requests work that has no time limit.
    pub(super) async fn ask_without_limit<B: Serialize>(
        &mut self,
        method: Method,
        path: &str,
        body: &B,
        doing: &str,
    ) -> Result<Answer, Ended> {
        self.send(method, path, Some(body), Patience::Endless, doing).await
    }

    /// Requests work without a body that has no time limit.
    pub(super) async fn ask_to_end(&mut self, method: Method, path: &str, doing: &str) -> Result<Answer, Ended> {
        self.send(method, path, None::<&()>, Patience::Endless, doing).await
    }

    async fn send<B: Serialize>(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&B>,
        patience: Patience,
        doing: &str,
    ) -> Result<Answer, Ended> {
        let goes_on = self.console.can_ask() && method != Method::GET && matches!(patience, Patience::Waiting(_));
        let (client, begun) = (self.client.clone(), Instant::now());
        let ended = tokio::select! {
            answer = client.send(method, path, body, patience) => Some(answer),
            never = self.show_progress(doing) => match never {},
            Ok(()) = tokio::signal::ctrl_c(), if goes_on => None,
        };
        if begun.elapsed() >= TICK {
            self.console.progress("");
        }
        let Some(answer) = ended else {
            self.console.hint("Only the waiting has ended: the agent goes on. `landfall vm list` and `landfall event tail` show how far it is.");
            return Err(Ended::Exit(INTERRUPTED));
        };
        Ok(answer?)
    }

    async fn show_progress(&mut self, doing: &str) -> std::convert::Infallible {
        let begun = Instant::now();
        loop {
            tokio::time::sleep(TICK).await;
            let copy = match self.copying.as_ref().filter(|_| self.console.can_ask()) {
                Some(route) => self.fetch::<VmStatus>(route).await.ok().and_then(|vm| vm.copy),
                None => None,
            };
            let line =
                copy.map_or_else(|| format!("{doing}: {} s", begun.elapsed().as_secs()), crate::amount::progress);
            self.console.progress(&line);
        }
    }

    /// Prints an answer: as it came, or as tables.
    pub(super) fn print<T: DeserializeOwned + ToText>(&mut self, answer: &Answer) -> Result<(), Ended> {
        match self.format {
            Format::Json => Ok(self.console.data(&answer.line())?),
            Format::Table => {
                let text = answer.shape::<T>()?.text(&self.console.style);
                Ok(self.console.data(text.as_bytes())?)
            }
        }
    }

    /// Opens an event stream.
    pub(super) async fn feed(&mut self, path: &str) -> Result<Feed, Ended> {
        Ok(self.client.feed(path).await?)
    }

    /// Prints one event: its JSON as it came, or as a line of text.
    pub(super) fn print_event<T: DeserializeOwned>(
        &mut self,
        message: &Message,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), Ended> {
        let line = match self.format {
            Format::Json => message.data.clone(),
            Format::Table => self.console.style.times(&text(&message.shape::<T>()?)),
        };
        Ok(self.console.data(format!("{line}\n").as_bytes())?)
    }
}

/// The interval of the progress line.
const TICK: Duration = Duration::from_secs(1);

/// The exit code after Ctrl-C, as shells give it.
const INTERRUPTED: u8 = 130;
