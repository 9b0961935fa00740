//! Standard input, output and error of a command, which tests can replace.

use std::fmt;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};

use landfall_api::shapes::Failure;
use landfall_proto::{Class, Refusal};
use unicode_width::UnicodeWidthStr;

use crate::codes;
use crate::style::Style;
use crate::table::printable;

/// The input and output streams of a command.
pub struct Console {
    stdin: Box<dyn BufRead>,
    stdout: Box<dyn Write>,
    stderr: Box<dyn Write>,
    stdout_is_terminal: bool,
    stderr_is_terminal: bool,
    /// Whether all three streams are terminals.
    interactive: bool,
    /// The format in which errors are printed.
    pub(super) failure_format: Format,
    /// The width and time zone of human-readable output.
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

impl fmt::Debug for Console {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Console").field("failure_format", &self.failure_format).finish_non_exhaustive()
    }
}

/// The maximum length in bytes of a line from standard input. Far more than the longest token needs.
const INPUT_LINE_MAX: u64 = 16 * 1024;

impl Console {
    /// Creates a console on the standard streams of this process.
    pub fn process() -> Self {
        let (stdout, stderr) = (io::stdout(), io::stderr());
        let terminals = (stdout.is_terminal(), stderr.is_terminal());
        let interactive = io::stdin().is_terminal() && terminals == (true, true);
        let stdin = Box::new(BufReader::new(io::stdin()));
        let style = if terminals.0 { Style::for_terminal() } else { Style::default() };
        Self { interactive, style, ..Self::new(stdin, Box::new(stdout), Box::new(stderr), terminals) }
    }

    /// Creates a console on the given streams. `terminals` says whether `stdout` and `stderr` are terminals.
    pub fn new(
        stdin: Box<dyn BufRead>,
        stdout: Box<dyn Write>,
        stderr: Box<dyn Write>,
        terminals: (bool, bool),
    ) -> Self {
        let (stdout_is_terminal, stderr_is_terminal) = terminals;
        let (interactive, failure_format) = (terminals == (true, true), Format::Table);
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

    /// Formats output as on a terminal of the given width, with times in UTC.
    #[must_use]
    pub fn with_width(self, columns: usize) -> Self {
        Self {
            style: Style { width: Some(columns.max(1)), zone: Some(jiff::tz::TimeZone::UTC), ..Style::default() },
            ..self
        }
    }

    /// Selects JSON for errors if JSON output was requested or standard output is not a terminal.
    pub(super) fn choose_failure_format(&mut self, asks_for_json: bool) {
        let is_for_script = asks_for_json || !self.stdout_is_terminal;
        self.failure_format = if is_for_script { Format::Json } else { Format::Table };
    }

    /// Writes to standard output and flushes it.
    pub(super) fn write_data(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stdout.write_all(bytes)?;
        self.stdout.flush()
    }

    /// Writes to standard error, ignoring write errors.
    pub(super) fn message(&mut self, text: &str) {
        let _ = self.stderr.write_all(text.as_bytes()).and_then(|()| self.stderr.flush());
    }

    /// Writes a hint to standard error if that is a terminal. Scripts often treat any error output as a failure.
    pub(super) fn hint(&mut self, text: &str) {
        if self.stderr_is_terminal {
            self.message(&self.style.paragraph("", text));
        }
    }

    /// Overwrites the current progress line. Does nothing unless standard error is a terminal.
    pub(super) fn progress(&mut self, text: &str) {
        if self.stderr_is_terminal {
            // Truncate to the terminal width, because a wrapped line cannot be overwritten.
            let mut text = printable(text).to_string();
            while self.style.width.is_some_and(|width| text.width() >= width) && text.pop().is_some() {}
            self.message(&format!("\r\x1b[K{text}"));
        }
    }

    /// Returns true if the user can be prompted: all streams are terminals, and JSON was not requested.
    pub(super) fn can_prompt(&self) -> bool {
        self.interactive && self.failure_format == Format::Table
    }

    /// Prompts for one line of input. Returns an empty string at end of file.
    pub(super) fn prompt(&mut self, question: &str) -> String {
        self.message(&format!("{question} "));
        let mut line = String::new();
        _ = (&mut self.stdin).take(INPUT_LINE_MAX).read_line(&mut line);
        line.trim().to_owned()
    }

    /// Asks for confirmation, and fails on any answer other than yes.
    pub(super) fn confirm(&mut self, question: &str) -> Result<(), Refusal> {
        if ["y", "yes"].contains(&self.prompt(&format!("{question} [y/N]")).to_lowercase().as_str()) {
            return Ok(());
        }
        Err(Refusal::new(Class::Refused, codes::NOT_CONFIRMED, "nothing was changed")
            .remedy("to proceed, repeat the command and answer yes, or add --yes"))
    }

    /// Prints an error and its remedy to standard error.
    pub(super) fn print_error(&mut self, refusal: &Refusal) {
        let text = match self.failure_format {
            Format::Json => serde_json::to_string(&Failure::from(refusal.clone())).unwrap_or_default() + "\n",
            Format::Table => {
                let remedy =
                    refusal.remedy.as_ref().map_or(String::new(), |remedy| self.style.paragraph("remedy: ", remedy));
                self.style.paragraph("error: ", &refusal.message) + &remedy
            }
        };
        self.message(&text);
    }

    /// Returns `argument`, or the first line of standard input if `argument` is `-`.
    pub(super) fn read_secret(&mut self, argument: String) -> Result<String, Refusal> {
        if argument != "-" {
            return Ok(argument);
        }
        let mut line = String::new();
        let read_result = (&mut self.stdin).take(INPUT_LINE_MAX).read_line(&mut line);
        read_result.map_err(|error| {
            Refusal::new(Class::Failed, codes::NO_INPUT, format!("cannot read standard input: {error}"))
                .remedy("pass the token or pairing code in place of `-`")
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
