//! Restore and failback requests with the options for working around damaged or full storage.

use std::path::PathBuf;

use landfall_proto::id::Fqdn;
use serde::{Deserialize, Serialize};

use super::rewind::VmRestore;
use super::run::{RunRequest, RunStart, RunStatus};

/// The request of `site failback`, with all options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct FailbackStart {
    /// The VMs, the time and the confirmation.
    pub run: RunRequest,
    /// Starts VMs even if there is not enough memory.
    pub overcommit: bool,
    /// The paired site that becomes the VMs' home.
    pub to: Option<Fqdn>,
    /// This site's own VMs to move along with the failback, by name or UUID.
    pub with: Vec<String>,
    /// Writes the differences in batches if there is not enough disk space to log them all first.
    pub in_place: bool,
    /// Overwrites the old copies without saving them at the other site.
    pub discard_old_copy: bool,
}

impl From<RunStart> for FailbackStart {
    fn from(RunStart { request, overcommit, to, with }: RunStart) -> Self {
        Self { run: request, overcommit, to, with, ..Self::default() }
    }
}

/// The request of `vm restore`, with all options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RestoreStart {
    /// The point and the confirmation.
    pub restore: VmRestore,
    /// Writes the differences in batches if there is not enough disk space to log them all first.
    pub in_place: bool,
    /// Skips saving the VM's current state, so the restore cannot be undone.
    pub no_undo: bool,
    /// Deletes damaged images, to free space for the new ones.
    pub discard_damaged: bool,
    /// The folder on the VM's host for the images that replace damaged ones.
    pub image_dir: Option<PathBuf>,
    /// The disks to overwrite although other disks had their names at that point.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub overwrite: Vec<landfall_proto::id::DiskTarget>,
}

/// A [`RunStatus`] with additional results. In JSON, all fields are in one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct RunDetail {
    /// The run.
    #[serde(flatten)]
    pub run: RunStatus,
    /// The longest time from a VM's shutdown until it was ready again. Omitted if the run restarted no VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub downtime_seconds: Option<u64>,
    /// Whether the run can be cancelled by its number. Omitted if it cannot.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancellable: bool,
}

impl From<RunStatus> for RunDetail {
    fn from(run: RunStatus) -> Self {
        Self { run, downtime_seconds: None, cancellable: false }
    }
}
