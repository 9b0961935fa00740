//! What a VM service knows about where a disk's image has come from. The agent uses it to recognize an excluded disk.

use std::path::PathBuf;

use landfall_proto::id::DiskTarget;
use serde::{Deserialize, Serialize};

/// The image of one disk, and the images from which it descends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DiskOrigin {
    /// The disk's name in the VM.
    pub target: DiskTarget,
    /// The image's path in the VM's definition, even if the image is missing or cannot be replicated.
    pub path: PathBuf,
    /// The image's backing files, nearest first.
    #[serde(default)]
    pub backing: Vec<PathBuf>,
    /// The sources of the block copies of this disk since it was attached to the running VM.
    #[serde(default)]
    pub copied_from: Vec<PathBuf>,
}

impl DiskOrigin {
    /// Describes a disk of which only the path is known.
    pub fn new(target: DiskTarget, path: PathBuf) -> Self {
        Self { target, path, backing: Vec::new(), copied_from: Vec::new() }
    }
}
