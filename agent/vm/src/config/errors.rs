//! The errors in a user-edited file, each with its line number.

use std::fmt;
use std::path::PathBuf;

use landfall_proto::{Class, Refusal};

use crate::codes;

/// One error in a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The line, counted from 1.
    pub line: usize,
    /// The error and its remedy.
    pub refusal: Refusal,
}

/// All errors in one file, ordered by line. Never empty when returned as an error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Faults {
    /// The file.
    pub file: PathBuf,
    /// The errors.
    pub faults: Vec<Fault>,
}

impl Faults {
    /// Creates the error list for `file`, sorted by line.
    pub fn new(file: impl Into<PathBuf>, mut faults: Vec<Fault>) -> Self {
        faults.sort_by_key(|fault| fault.line);
        Self { file: file.into(), faults }
    }

    /// Returns the individual errors, each with `file:line` prefixed to its message.
    pub fn refusals(&self) -> Vec<Refusal> {
        let with_location = |fault: &Fault| {
            let mut refusal = fault.refusal.clone();
            refusal.message = format!("{}:{}: {}", self.file.display(), fault.line, refusal.message);
            refusal
        };
        self.faults.iter().map(with_location).collect()
    }
}

/// Writes one line per error: `file:line: field: problem; remedy`.
impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, fault) in self.faults.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{}:{}: {}", self.file.display(), fault.line, fault.refusal)?;
        }
        Ok(())
    }
}

impl std::error::Error for Faults {}

/// Combines all messages into one error, with the field and remedy of the first.
impl From<Faults> for Refusal {
    fn from(faults: Faults) -> Self {
        let message = faults
            .faults
            .iter()
            .map(|fault| format!("{}:{}: {}", faults.file.display(), fault.line, fault.refusal.message))
            .collect::<Vec<_>>()
            .join("\n");
        let mut refusal = Self::new(Class::Usage, codes::INVALID_FILE, message);
        if let Some(first) = faults.faults.into_iter().next() {
            refusal.field = first.refusal.field;
            refusal.remedy = first.refusal.remedy;
        }
        refusal
    }
}
