//! Whether a VM would start on a host (R19).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::reading::Note;
use crate::Refusal;

/// What a host has found out about a VM that it may have to start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Verdict {
    /// Why it does not start.
    pub obstacle: Option<Refusal>,
    /// Why that is not known yet.
    pub pending: Option<String>,
    /// What it needs and the host lacks. Only a failover after a loss starts it without that.
    pub missing: Vec<Note>,
    /// What else would change in it. A host that cannot try says so here.
    pub notes: Vec<Note>,
    /// The memory that it takes.
    pub demand: Demand,
    /// The memory that the host has for it.
    pub supply: Supply,
}

impl Verdict {
    /// That of a check whose refusal means that the VM does not start. Any other error is passed on.
    pub fn of_check(checked: Result<(), Refusal>) -> Result<Self, Refusal> {
        match checked {
            Err(failure) if failure.class != crate::Class::Refused => Err(failure),
            checked => Ok(Self { obstacle: checked.err(), ..Self::default() }),
        }
    }

    /// One that is still to come.
    pub fn pending(why: impl Into<String>) -> Self {
        Self { pending: Some(why.into()), ..Self::default() }
    }
}

/// The memory of a VM.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Demand {
    /// How much; 0 if that is not known.
    pub bytes: u64,
    /// The size of its huge pages in KiB, if it has such.
    pub page_kib: Option<u64>,
}

/// The memory that a host has for further VMs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Supply {
    /// All of it, huge pages included; `None` if the host does not say.
    pub bytes: Option<u64>,
    /// How many huge pages are free, by their size in KiB.
    pub huge_pages: BTreeMap<u64, u64>,
}

/// How new a verdict must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Freshness {
    /// What the host has found lately will do.
    Recent,
    /// A running VM is about to be stopped: the host looks again, and repeats a trial that has failed.
    Now,
}

/// What a site says of the start of one VM. Each text names the host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Admission {
    /// Why the VM must not be stopped for this start.
    pub obstacles: Vec<Refusal>,
    /// Why it must not be stopped yet.
    pub pending: Option<Refusal>,
    /// What a person should know before.
    pub warnings: Vec<String>,
}
