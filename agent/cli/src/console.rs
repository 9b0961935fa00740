//! Where a command reads and writes: the process's own streams, or a test's.

use std::fmt;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};

use landfall_api::shapes::Failure;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::style::Style;
use crate::table::printable;

/// The streams of a command.
pub struct Console {
    stdin: Box<dyn BufRead>,
    stdout: Box<dyn Write>,
    stderr: Box<dyn Write>,
    stdout_is_terminal: bool,
    stderr_is_terminal: bool,
    /// Whether all three streams are terminals.
    interactive: bool,
    /// The format of failures.
    pub(super) failure_format: FailureFormat,
    /// How text is shown.
    pub(super) style: Style,
}

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Format {
    /// Aligned columns.
    Table,
    /// The agent's response as one line of JSON.
    Json,
}

/// The format of failures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureFormat {
    /// One JSON object a failure.
    Json,
    /// For people.
    Plain,
}

impl fmt::Debug for Console {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Console").field("failure_format", &self.failure_format).finish_non_exhaustive()
    }
}

/// The limit of a line from standard input, in bytes: many times the longest token.
const SECRET_MAX: u64 = 16 * 1024;

impl Console {
    /// The process's own streams.
    pub fn process() -> Self {
        let (stdout, stderr) = (io::stdout(), io::stderr());
        let terminals = (stdout.is_terminal(), stderr.is_terminal());
        let interactive = io::stdin().is_terminal() && terminals == (true, true);
        let stdin = Box::new(BufReader::new(io::stdin()));
        let style = if terminals.0 { Style::of_terminal() } else { Style::default() };
        Self { interactive, style, ..Self::new(stdin, Box::new(stdout), Box::new(stderr), terminals) }
    }

    /// Other streams; `terminals` says whether standard output and standard error are terminals.
    pub fn new(
        stdin: Box<dyn BufRead>,
        stdout: Box<dyn Write>,
        stderr: Box<dyn Write>,
        terminals: (bool, bool),
    ) -> Self {
        let (stdout_is_terminal, stderr_is_terminal) = terminals;
        let (interactive, failure_format) = (terminals == (true, true), FailureFormat::Plain);
        Self {
            stdin,
            stdout,
            stderr,
            stdout_is_terminal,
            stderr_is_terminal,
            interactive,
            failure_format,
            style: Style::default(),
        }
    }

    /// Formats the output as for a person at a terminal of this width, with times in UTC.
    #[must_use]
    pub fn with_width(self, columns: usize) -> Self {
        Self {
            style: Style { width: Some(columns.max(1)), zone: Some(jiff::tz::TimeZone::UTC), ..Style::default() },
            ..self
        }
    }

    /// Chooses the format of failures: JSON if a script reads them.
    pub(super) fn choose_failure_format(&mut self, asks_for_json: bool) {
        let script = asks_for_json || !self.stdout_is_terminal;
        self.failure_format = if script { FailureFormat::Json } else { FailureFormat::Plain };
    }

    /// Writes data.
    pub(super) fn data(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stdout.write_all(bytes)?;
        self.stdout.flush()
    }

    /// Writes a message. It is not an error if standard error is closed.
    pub(super) fn message(&mut self, text: &str) {
        let _ = self.stderr.write_all(text.as_bytes()).and_then(|()| self.stderr.flush());
    }

    /// Writes a hint for a person. It is left out if standard error is no terminal: a script takes any text there for a
    /// failure.
    pub(super) fn hint(&mut self, text: &str) {
        if self.stderr_is_terminal {
            self.message(&self.style.paragraph("", text));
        }
    }

    /// Writes a progress line, which the next one replaces. It is left out if standard error is no terminal.
    pub(super) fn progress(&mut self, text: &str) {
        if self.stderr_is_terminal {
            // A line that wraps could not be replaced.
            let text: String =
                printable(text).chars().take(self.style.width.map_or(usize::MAX, |all| all - 1)).collect();
            self.message(&format!("\r\x1b[K{text}"));
        }
    }

    /// Whether a person can be asked something: all streams are terminals, and no script wants JSON.
    pub(super) fn can_ask(&self) -> bool {
        self.interactive && self.failure_format == FailureFormat::Plain
    }

    /// Asks a person for one line; it is empty if the input has ended.
    pub(super) fn prompt(&mut self, question: &str) -> String {
        self.message(&format!("{question} "));
        let mut line = String::new();
        _ = (&mut self.stdin).take(SECRET_MAX).read_line(&mut line);
        line.trim().to_owned()
    }

    /// Asks a person for a yes; anything else is a no, which is a refusal that changed nothing.
    pub(super) fn confirm(&mut self, question: &str) -> Result<(), Refusal> {
        if ["y", "yes"].contains(&self.prompt(&format!("{question} [y/N]")).to_lowercase().as_str()) {
            return Ok(());
        }
        Err(Refusal::new(Class::Refused, codes::NOT_CONFIRMED, "nothing was changed")
            .remedy("to proceed, repeat the command and answer yes, or add --yes"))
    }

    /// Writes a failure.
    pub(super) fn failure(&mut self, refusal: &Refusal) {
        let text = match self.failure_format {
            FailureFormat::Json => serde_json::to_string(&Failure::from(refusal.clone())).unwrap_or_default() + "\n",
            FailureFormat::Plain => {
                let remedy =
                    refusal.remedy.as_ref().map_or(String::new(), |remedy| self.style.paragraph("remedy: ", remedy));
                self.style.paragraph("error: ", &refusal.message) + &remedy
            }
        };
        self.message(&text);
    }

    /// The secret that an argument gives: the argument itself, or the first line of standard input if it is `-`.
    pub(super) fn secret(&mut self, argument: String) -> Result<String, Refusal> {
        if argument != "-" {
            return Ok(argument);
        }
        let mut line = String::new();
        let read = (&mut self.stdin).take(SECRET_MAX).read_line(&mut line);
        read.map_err(|error| {
            Refusal::new(Class::Failed, codes::NO_INPUT, format!("cannot read standard input: {error}"))
        })?;
        match line.trim() {
            "" => Err(Refusal::new(
                Class::Usage,
                codes::NO_INPUT,
                "standard input is empty; pipe the token or pairing code into the command, or pass it in place \
                 of `-`",
            )),
            secret => Ok(secret.to_owned()),
        }
    }
}
