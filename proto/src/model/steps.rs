//! Hook scripts ("steps") in a site run: the events that trigger them, and their results.

use serde::{Deserialize, Serialize};

use crate::codes;
use crate::id::VmId;
use crate::refusal::{Class, Refusal, quoted};

/// An event that triggers the hook scripts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Moment {
    /// The run has begun.
    Begin,
    /// The VM is ready.
    VmReady(VmId),
    /// The run is about to end.
    End,
}

impl Moment {
    /// Returns the event's name, which is a hook script's first argument.
    pub fn word(self) -> &'static str {
        match self {
            Self::Begin => "begin",
            Self::VmReady(_) => "vm-ready",
            Self::End => "end",
        }
    }
}

/// The result of one invocation of a hook script.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepOutcome {
    /// The script's file name.
    pub name: String,
    /// The exit code. `None` if the script did not run or was killed, as the last line of `output` explains.
    pub code: Option<i32>,
    /// The duration in milliseconds.
    pub millis: u64,
    /// The tail of the script's output.
    pub output: String,
}

impl StepOutcome {
    /// The maximum number of hook scripts per node.
    pub const STEPS_MAX: usize = 32;
    /// The total bytes of output retained from all scripts for one event.
    pub const OUTPUT_MAX: usize = 4_000;
    /// The code of [`StepOutcome::fault`].
    pub const FAILED: &str = codes::STEP_FAILED;

    /// Keeps the last `bytes` of the output.
    pub fn shorten(&mut self, bytes: usize) {
        self.output.drain(..self.output.ceil_char_boundary(self.output.len().saturating_sub(bytes)));
    }

    /// Returns the error to report in the run if the script failed at `moment`.
    pub fn fault(&self, moment: Moment) -> Option<Refusal> {
        let outcome = match self.code {
            Some(0) => return None,
            Some(code) => format!("exited with status {code}"),
            None => "failed".to_owned(),
        };
        let last_line = self.output.lines().map(str::trim).rfind(|line| !line.is_empty());
        let last_line =
            last_line.map(|line| format!(": {:.200}", line.replace(char::is_control, " "))).unwrap_or_default();
        let message = format!("the hook script {} {outcome} at {}{last_line}", quoted(&self.name), moment.word());
        let remedy = "run `landfall site report` at the site where the VMs start to see the script's output";
        Some(Refusal::new(Class::Failed, codes::STEP_FAILED, message).remedy(remedy))
    }
}

/// A hook script in a node's `steps.d` directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepFile {
    /// The file name.
    pub name: String,
    /// The hash of the file's content.
    pub hash: [u8; 32],
    /// Why the script cannot be run.
    pub fault: Option<Refusal>,
}
