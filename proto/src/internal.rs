//! Items for Landfall's other crates. They are not part of the public API, and can change in any release.

use serde::{Deserialize, Serialize};

/// Something that a failback does to a VM only if an operator at its home has allowed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Consent {
    /// Store an encrypted disk without encryption.
    Unencrypted,
    /// Overwrite its images, although an unreachable host may use them.
    Overwrite,
}

/// Identifies a file on a shared file system, which each host may mount at another path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedFile {
    /// Its inode number.
    pub inode: u64,
    /// Its name, without the folder.
    pub name: String,
    /// Its modification time, in seconds and nanoseconds.
    pub modified: (i64, i64),
}

impl SharedFile {
    /// Whether both are the same file. A hard link has another name, and NFS may have cached an older time.
    pub fn matches(&self, other: &Self) -> bool {
        self.inode == other.inode && (self.name == other.name || self.modified == other.modified)
    }
}
