//! The names of the files in a replica's folder.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use landfall_proto::id::DiskTarget;

use crate::image::qcow2::Inspected;

/// The most files that a folder is expected to have: 25 points of 256 disks, two files each, and a few more.
pub const FILES_MAX: usize = 16_384;

/// The file that says what is listed.
pub const MANIFEST: &str = "manifest";
/// The file that says what the parts above the newest point have made.
pub(super) const PARTS: &str = "parts";
/// The file whose lock says who has the replica open.
pub const LOCK: &str = "lock";
/// A change set that is being staged, or is staged.
pub const STAGED: &str = "staged.log";
/// A change set that is being applied.
pub const APPLYING: &str = "applying.log";
/// While this empty file is beside [`APPLYING`], the listed point's bases are being overwritten.
pub const REWRITING: &str = "rewriting";
/// What is known of the files, beside what they say.
pub const PROOFS: &str = "proofs";
/// How far all files are read back.
pub const SWEEP: &str = "sweep";
/// Every log whose change set may have been acknowledged once it is there whole.
pub const LOGS: [&str; 2] = [STAGED, APPLYING];

/// Counts steps of long work, so that another thread can tell a busy folder from one that hangs. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Pulse(Arc<AtomicU64>);

impl Pulse {
    /// Counts a step.
    pub fn beat(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// The steps so far.
    pub fn beats(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A replica's folder.
#[derive(Clone, Debug)]
pub struct Layout {
    folder: PathBuf,
    /// The work on it.
    pub(super) pulse: Pulse,
    pub(super) inspected: Inspected,
}

impl Layout {
    /// The folder at `folder`.
    pub fn new(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), pulse: Pulse::default(), inspected: Inspected::default() }
    }

    /// The folder itself.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// A file in it.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// The block hashes of the newest content of a disk.
    pub fn index(&self, target: &DiskTarget) -> PathBuf {
        self.path(&index_name(target))
    }

    /// The first content of a disk while it is under construction.
    pub fn filling(&self, target: &DiskTarget) -> PathBuf {
        self.path(&filling_name(target))
    }
}

/// The name of a disk's file at a point.
pub fn point_name(target: &DiskTarget, sequence: u64) -> String {
    format!("{target}-{sequence:020}.qcow2")
}

/// The name of the leaf hashes of a disk at a point.
pub fn leaves_name(target: &DiskTarget, sequence: u64) -> String {
    format!("{target}-{sequence:020}.leaves")
}

/// The name of leaf hashes that no point needs, over which the next ones of the disk are written.
pub(super) fn spare_name(target: &DiskTarget) -> String {
    format!("{target}.spare.leaves")
}

/// The disk whose leaf hashes have this name.
pub(super) fn disk_of_leaves(name: &str) -> Option<DiskTarget> {
    let (target, sequence) = name.strip_suffix(".leaves")?.rsplit_once('-')?;
    sequence.parse::<u64>().ok().and(target.parse().ok())
}

/// The name of a disk's index.
pub fn index_name(target: &DiskTarget) -> String {
    format!("{target}.index")
}

/// The name of a disk's first content under construction.
pub fn filling_name(target: &DiskTarget) -> String {
    format!("{target}.filling.qcow2")
}

/// Whether `name` is one that [`point_name`] makes.
pub fn is_point_name(name: &str) -> bool {
    name.strip_suffix(".qcow2").and_then(|rest| rest.rsplit_once('-')).is_some_and(|(target, digits)| {
        !target.is_empty() && digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit())
    })
}

/// Whether `name` stays in its folder: what a manifest or a peer names is checked with this before it is opened.
pub fn is_plain(name: &str) -> bool {
    (1..=255).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Whether a file of this name is ours to remove when nothing refers to it.
pub fn is_ours(name: &str) -> bool {
    [".qcow2", ".leaves", ".index", crate::image::durable::TEMPORARY].iter().any(|end| name.ends_with(end))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_told_apart_and_stay_in_their_folder() {
        let target: DiskTarget = "vda-1.x".parse().unwrap();
        assert!(is_point_name(&point_name(&target, 7)) && is_plain(&point_name(&target, u64::MAX)));
        assert!(!is_point_name(&filling_name(&target)) && !is_point_name("vda-7.qcow2"));
        for bad in ["", ".", "..", "../x", "/etc/passwd", "a/b", ".hidden", "a\0b"] {
            assert!(!is_plain(bad), "{bad:?}");
        }
    }
}
