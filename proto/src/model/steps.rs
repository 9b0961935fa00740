//! The operator's own programs in a site run: when they run, and what has come of them.

use serde::{Deserialize, Serialize};

use crate::codes;
use crate::id::VmId;
use crate::refusal::{Class, Refusal, quoted};

/// When steps run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Moment {
    /// The run has begun.
    Begin,
    /// This VM has come up.
    VmReady(VmId),
    /// The run has nothing else to do.
    End,
}

impl Moment {
    /// The first argument of a step.
    pub fn word(self) -> &'static str {
        match self {
            Self::Begin => "begin",
            Self::VmReady(_) => "vm-ready",
            Self::End => "end",
        }
    }
}

/// What has come of one step at one moment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepOutcome {
    /// The name of its file.
    pub name: String,
    /// Its exit code; `None` if it was not run or was ended, which the last line of `output` explains.
    pub code: Option<i32>,
    /// How long it has taken.
    pub millis: u64,
    /// The end of what it has printed.
    pub output: String,
}

impl StepOutcome {
    /// The most steps of a node.
    pub const STEPS_MAX: usize = 32;
    /// The bytes that are kept of the output of all steps of one moment.
    pub const OUTPUT_MAX: usize = 4_000;
    /// The code of [`StepOutcome::fault`].
    pub const FAILED: &str = codes::STEP_FAILED;

    /// Keeps the last `bytes` of the output.
    pub fn shorten(&mut self, bytes: usize) {
        let cut = (self.output.len().saturating_sub(bytes)..).find(|at| self.output.is_char_boundary(*at));
        self.output.drain(..cut.unwrap_or_default());
    }

    /// What a run says of it, if it has failed at `moment`.
    pub fn fault(&self, moment: Moment) -> Option<Refusal> {
        let how = match self.code {
            Some(0) => return None,
            Some(code) => format!("exited with status {code}"),
            None => "failed".to_owned(),
        };
        let last = self.output.lines().map(str::trim).rfind(|line| !line.is_empty());
        let last = last.map(|line| format!(": {:.200}", line.replace(char::is_control, " "))).unwrap_or_default();
        let message = format!("the hook script {} {how} at {}{last}", quoted(&self.name), moment.word());
        let remedy = "run `landfall site report` at the site where the VMs start to see the script's output";
        Some(Refusal::new(Class::Failed, codes::STEP_FAILED, message).remedy(remedy))
    }
}

/// A program in a node's folder of steps.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepFile {
    /// Its name.
    pub name: String,
    /// The hash of its content.
    pub hash: [u8; 32],
    /// Why it cannot be run.
    pub fault: Option<Refusal>,
}
