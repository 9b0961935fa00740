//! The results of preflight checks: whether a VM would start on a host (R19 in ARCHITECTURE.md).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::reading::Note;
use crate::Refusal;

/// The result of a host's preflight check for a VM that the host may have to start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Verdict {
    /// The reason that the VM cannot start.
    pub obstacle: Option<Refusal>,
    /// The reason that the result is not available yet.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub pending: Option<String>,
    /// Resources that the VM needs and the host lacks. Only an unplanned failover starts the VM without them.
    pub missing: Vec<Note>,
    /// Other changes that the VM would undergo, or a note that the host cannot run the check.
    pub notes: Vec<Note>,
    /// The memory that the VM needs.
    pub demand: Demand,
    /// The memory available on the host.
    pub supply: Supply,
}

impl Verdict {
    /// Converts the result of a check. An error of class `Refused` becomes the obstacle; other errors are returned.
    pub fn of_check(check_result: Result<(), Refusal>) -> Result<Self, Refusal> {
        match check_result {
            Err(failure) if failure.class != crate::Class::Refused => Err(failure),
            check_result => Ok(Self { obstacle: check_result.err(), ..Self::default() }),
        }
    }

    /// Returns a verdict for a check that has not finished.
    pub fn pending(why: impl Into<String>) -> Self {
        Self { pending: Some(why.into()), ..Self::default() }
    }
}

/// A VM's memory requirement.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// The size in bytes, or 0 if unknown.
    pub bytes: u64,
    /// The huge page size in KiB, if the VM uses huge pages.
    pub page_kib: Option<u64>,
}

/// The memory that a host has for further VMs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Supply {
    /// The total in bytes, including huge pages, or `None` if the host does not report it.
    pub bytes: Option<u64>,
    /// How many huge pages are free, by their size in KiB.
    pub huge_pages: BTreeMap<u64, u64>,
}

/// How new a verdict must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Freshness {
    /// A recent cached result is sufficient.
    Recent,
    /// A running VM is about to be stopped, so the host must check again and retry a failed preflight check.
    Now,
}

/// A site's assessment of whether it can start a VM. Each message names the host concerned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Admission {
    /// The problems that would prevent the start, so the VM must not be stopped where it runs now.
    pub obstacles: Vec<Refusal>,
    /// Why the assessment is not complete, so the VM must not be stopped yet.
    pub pending: Option<Refusal>,
    /// Warnings to show to the operator beforehand.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub warnings: Vec<String>,
}
