//! Sends a command's requests to the agent, shows progress while waiting, and prints the responses.

use std::io;
use std::time::Duration;

use hyper::Method;
use landfall_api::client::{Answer, Client, Message, Patience};
use landfall_api::shapes::WaitSeconds;
use landfall_proto::display::format_duration;
use landfall_proto::{Class, Refusal};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::codes;
use crate::console::{Console, Format};
use crate::summary::Summary;
use crate::table::ToText;

/// The reason why a command returned early.
#[derive(Debug)]
pub(super) enum EarlyExit {
    /// The command failed with these errors.
    Failed(Vec<Refusal>),
    /// Standard output was closed by its reader.
    OutputClosed,
    /// The command has printed its result and exits with this code.
    Exit(u8),
}

impl From<Refusal> for EarlyExit {
    fn from(refusal: Refusal) -> Self {
        Self::Failed(vec![refusal])
    }
}

impl From<Vec<Refusal>> for EarlyExit {
    fn from(errors: Vec<Refusal>) -> Self {
        Self::Failed(errors)
    }
}

impl From<io::Error> for EarlyExit {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::BrokenPipe {
            return Self::OutputClosed;
        }
        Refusal::new(Class::Failed, codes::NO_OUTPUT, format!("cannot write to standard output: {error}"))
            .remedy("check where the output is redirected; the command itself may have taken effect")
            .into()
    }
}

/// The API client, console and output format of one command.
#[derive(Debug)]
pub(super) struct Session<'a> {
    client: Client,
    format: Format,
    console: &'a mut Console,
    /// The route to poll while waiting, and the function that turns its response into a progress line.
    progress_source: Option<(String, ProgressLine)>,
    /// The hint printed after Ctrl-C, which says how to keep following the progress.
    progress_hint: &'static str,
}

type ProgressLine = fn(&Answer) -> Option<String>;

impl<'a> Session<'a> {
    pub(super) fn new(client: Client, format: Format, console: &'a mut Console) -> Self {
        let progress_hint = "Run `landfall vm list` or `landfall event tail` to see the progress";
        Self { client, format, console, progress_source: None, progress_hint }
    }

    /// Returns the client for the agent's API.
    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    /// Prints a value as JSON or text, depending on the output format.
    pub(super) fn print_value<T: Serialize + ToText>(&mut self, value: &T) -> Result<(), EarlyExit> {
        let text = match self.format {
            Format::Json => serde_json::to_string(value).unwrap_or_default() + "\n",
            Format::Table => value.text(&self.console.style),
        };
        Ok(self.console.write_data(text.as_bytes())?)
    }

    /// Returns the command's console.
    pub(super) fn console(&mut self) -> &mut Console {
        self.console
    }

    /// Sends a GET request to `path` and deserializes the response.
    pub(super) async fn fetch<T: DeserializeOwned>(&self, path: &str) -> Result<T, Refusal> {
        self.get(path).await?.shape()
    }

    async fn get(&self, path: &str) -> Result<Answer, Refusal> {
        self.prefetch_vm_names(self.client.send(Method::GET, path, None::<&()>, Patience::Quick).await).await
    }

    /// Returns `reply` unchanged, after fetching the VM names needed to display it on a terminal.
    async fn prefetch_vm_names(&self, reply: Result<Answer, Refusal>) -> Result<Answer, Refusal> {
        if self.is_brief() {
            let text = match &reply {
                Ok(answer) => String::from_utf8_lossy(&answer.line()).into_owned(),
                Err(refusal) => refusal.to_string(),
            };
            self.prefetch_vm_names_in(&text).await;
        }
        reply
    }

    /// Fetches the VM names needed to display `text` on a terminal.
    pub(super) async fn prefetch_vm_names_in(&self, text: &str) {
        if self.is_brief() {
            Box::pin(self.console.style.vm_names.fetch_for(text, &self.client)).await;
        }
    }

    /// Returns true if the output format is text rather than JSON.
    pub(super) fn prints_tables(&self) -> bool {
        self.format == Format::Table
    }

    /// Returns true if output uses the short form: on a terminal, without `--wide` or JSON.
    pub(super) fn is_brief(&self) -> bool {
        self.prints_tables() && self.console.style.is_brief()
    }

    /// Sends a GET request to `path` and prints the response.
    pub(super) async fn fetch_and_print<T: DeserializeOwned + ToText>(&mut self, path: &str) -> Result<(), EarlyExit> {
        let answer = self.get(path).await?;
        self.print::<T>(&answer)
    }

    /// Sends a request, showing `label` as progress. Without `wait`, the client's default timeout applies.
    pub(super) async fn request<B: Serialize>(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&B>,
        wait: Option<WaitSeconds>,
        label: &str,
    ) -> Result<Answer, EarlyExit> {
        let patience = wait.map_or(Patience::Quick, |wait| Patience::Waiting(wait.duration()));
        self.send(method, path, body, patience, label).await
    }

    /// Sends a request that has no time limit unless `wait` sets one.
    pub(super) async fn request_long<B: Serialize>(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&B>,
        wait: Option<WaitSeconds>,
        label: &str,
    ) -> Result<Answer, EarlyExit> {
        let patience = wait.map_or(Patience::Endless, |wait| Patience::Waiting(wait.duration()));
        self.send(method, path, body, patience, label).await
    }

    /// Requests a point export, branch export or `vm seed` transfer. There is no time limit unless `wait` sets one.
    pub(super) async fn request_export<B: Serialize>(
        &mut self,
        path: &str,
        body: &B,
        wait: Option<WaitSeconds>,
        label: &str,
    ) -> Result<Answer, EarlyExit> {
        let patience = wait.map_or(Patience::Endless, |wait| Patience::Waiting(wait.duration()));
        let client = self.client.clone();
        self.progress_hint = "Run `landfall vm exports VM` to see the progress, and add --stop to cancel";
        Ok(self.wait_for(client.send(Method::POST, path, Some(body), patience), true, label).await??)
    }

    async fn send<B: Serialize>(
        &mut self,
        method: Method,
        path: &str,
        body: Option<&B>,
        patience: Patience,
        label: &str,
    ) -> Result<Answer, EarlyExit> {
        let (client, in_background) =
            (self.client.clone(), method != Method::GET && matches!(patience, Patience::Waiting(_)));
        let reply = self.wait_for(client.send(method, path, body, patience), in_background, label).await?;
        Ok(self.prefetch_vm_names(reply).await?)
    }

    /// Makes later waits poll `route` and show the progress line that `line` derives from each response.
    pub(super) fn watch(&mut self, route: String, line: ProgressLine) {
        self.progress_source = Some((route, line));
    }

    /// Shows progress until `work` completes. If `in_background` is set, Ctrl-C notes that the agent keeps working.
    pub(super) async fn wait_for<T>(
        &mut self,
        work: impl Future<Output = T>,
        in_background: bool,
        label: &str,
    ) -> Result<T, EarlyExit> {
        let (catches_ctrl_c, started) = (in_background && self.console.can_prompt(), Instant::now());
        let output = tokio::select! {
            output = work => Some(output),
            never = self.show_progress(label) => match never {},
            Ok(()) = tokio::signal::ctrl_c(), if catches_ctrl_c => None,
        };
        if started.elapsed() >= PROGRESS_INTERVAL {
            self.console.progress("");
        }
        output.ok_or_else(|| {
            self.console
                .hint(&format!("Stopped waiting, but the agent continues in the background. {}.", self.progress_hint));
            EarlyExit::Exit(EXIT_INTERRUPTED)
        })
    }

    async fn show_progress(&mut self, label: &str) -> std::convert::Infallible {
        let started = Instant::now();
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            let line = match self.progress_source.as_ref().filter(|_| self.console.can_prompt()) {
                Some((route, line)) => self
                    .client
                    .send(Method::GET, route, None::<&()>, Patience::Quick)
                    .await
                    .ok()
                    .as_ref()
                    .and_then(line),
                None => None,
            };
            self.console.progress(&format!(
                "{} ({})",
                line.as_deref().unwrap_or(label),
                format_duration(started.elapsed().as_secs())
            ));
        }
    }

    /// Prints the response to a request that changes something: `summary` on a terminal, otherwise the full response.
    pub(super) fn report<T: DeserializeOwned + ToText>(
        &mut self,
        answer: &Answer,
        summary: impl FnOnce(T) -> Summary,
    ) -> Result<(), EarlyExit> {
        if !self.is_brief() {
            return self.print::<T>(answer);
        }
        let text = summary(answer.shape()?).text(&self.console.style);
        Ok(self.console.write_data(text.as_bytes())?)
    }

    /// Prints a response, either as the original JSON or as text.
    pub(super) fn print<T: DeserializeOwned + ToText>(&mut self, answer: &Answer) -> Result<(), EarlyExit> {
        match self.format {
            Format::Json => Ok(self.console.write_data(&answer.line())?),
            Format::Table => {
                let text = answer.shape::<T>()?.text(&self.console.style);
                Ok(self.console.write_data(text.as_bytes())?)
            }
        }
    }

    /// Prints an event, either as the original JSON or as one line of text.
    pub(super) fn print_event<T: DeserializeOwned>(
        &mut self,
        message: &Message,
        text: impl FnOnce(&T) -> String,
    ) -> Result<(), EarlyExit> {
        let line = match self.format {
            Format::Json => message.data.clone(),
            Format::Table => self.console.style.localize_times(&text(&message.shape::<T>()?)),
        };
        Ok(self.console.write_data(format!("{line}\n").as_bytes())?)
    }
}

/// The interval at which the progress line is updated.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// The conventional exit code after SIGINT.
pub(super) const EXIT_INTERRUPTED: u8 = 130;
