//! What an operator has chosen or allowed for a site run.

use serde::{Deserialize, Serialize};

use crate::id::DiskTarget;
use crate::level::Since;

/// A failback action that requires the consent of an operator at the VM's home site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Consent {
    /// Store an encrypted disk without encryption.
    Unencrypted,
    /// Overwrite the VM's images, although an unreachable host may be using them.
    Overwrite,
}

/// The operator's options for a site run, committed together with the run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunChoices {
    /// A failover may start VMs that still run at their own site.
    pub may_run_twice: bool,
    /// A move may begin although memory or disk space is short.
    pub overcommit: bool,
    /// Changes too large to log first are written directly to the images, in batches.
    pub in_place: bool,
    /// A restore does not save the VM's present state.
    pub no_undo: bool,
    /// A restore may delete a damaged image.
    pub discard_damaged: bool,
    /// The folder for the images that replace damaged ones.
    pub image_dir: Option<String>,
    /// A failback does not save the old copy: the VM's images at its home site, which it overwrites.
    pub discard_old_copy: bool,
    /// The plan of a failback has announced that it reads the disks of running VMs.
    pub reads_live_disks: bool,
    /// The disks that a restore overwrites although other disks had their names at its point.
    pub overwrite: Since<10, Vec<DiskTarget>>,
}
