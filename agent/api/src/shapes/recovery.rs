//! Restore and failback requests with the options for working around damaged or full storage.

use std::path::PathBuf;

use landfall_proto::id::Fqdn;
use std::mem::take;

use serde::{Deserialize, Serialize};

use super::rewind::VmRestore;
use super::run::RunRequest;

/// The request of `site failback`, with all options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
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

impl From<RunRequest> for FailbackStart {
    fn from(mut run: RunRequest) -> Self {
        Self {
            overcommit: take(&mut run.overcommit),
            to: run.to.take(),
            with: take(&mut run.with),
            run,
            ..Self::default()
        }
    }
}

/// The request of `vm restore`, with all options.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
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
