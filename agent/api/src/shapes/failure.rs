//! The JSON format of all errors: `{"error": {class, code, message, field, remedy}}`.

use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

/// An error as returned by the API and printed by the command line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Failure {
    /// The details of the error.
    pub error: ErrorBody,
}

/// The details of an error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ErrorBody {
    /// The class, which decides the exit code and the HTTP status.
    pub class: Class,
    /// A stable identifier for scripts, such as `stale_epoch`.
    pub code: String,
    /// A human-readable description, including any invalid value.
    pub message: String,
    /// The field that caused the error.
    pub field: Option<String>,
    /// How to fix the error.
    pub remedy: Option<String>,
}

impl ErrorBody {
    /// Returns the message, followed by the remedy if there is one.
    pub fn with_remedy(&self) -> String {
        self.remedy.iter().fold(self.message.clone(), |message, remedy| format!("{message}; {remedy}"))
    }
}

impl From<Refusal> for ErrorBody {
    fn from(refusal: Refusal) -> Self {
        let Refusal { class, code, message, field, remedy } = refusal;
        Self { class, code, message, field, remedy }
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self { error: refusal.into() }
    }
}

impl From<Failure> for Refusal {
    fn from(failure: Failure) -> Self {
        let ErrorBody { class, code, message, field, remedy } = failure.error;
        Self { class, code, message, field, remedy }
    }
}
