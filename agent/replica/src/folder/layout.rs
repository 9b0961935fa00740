//! The names of the files in a replica's folder.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use landfall_proto::id::{DiskTarget, Root};

use crate::image::qcow2::InspectionCache;
use crate::image::{durable, index::hash_log};

/// Maximum expected number of files in a folder: three for each of 256 disks in 25 points, plus a margin.
pub const FILES_MAX: usize = 24_576;

/// The file that lists the recovery points.
pub const MANIFEST: &str = "manifest";
/// The file that describes the parts (batches) applied on top of the newest point.
pub(super) const PARTS: &str = "parts";
/// The file that records where a change set of an initial replication writes straight into the base images.
pub(super) const TAILS: &str = "tails";
/// The lock file held by the process that has the replica open.
pub const LOCK: &str = "lock";
/// The log of a change set that is being staged or is fully staged.
pub const STAGED: &str = "staged.log";
/// The log of a change set that is being applied.
pub const APPLYING: &str = "applying.log";
/// An empty marker file. Together with [`APPLYING`], it means that the base images are being overwritten in place.
pub const REWRITING: &str = "rewriting";
/// The verification results and file stamps.
pub const PROOFS: &str = "proofs";
/// The progress of the background scrub.
pub const SWEEP: &str = "sweep";
/// The change set logs. If either is complete, its change set may have been acknowledged to the sender.
pub const LOGS: [&str; 2] = [STAGED, APPLYING];

/// A progress counter that lets another thread tell a busy folder from a hung one. Clones share the count.
#[derive(Clone, Debug, Default)]
pub struct Pulse(Arc<AtomicU64>);

impl Pulse {
    /// Records one step of progress.
    pub fn beat(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of steps so far.
    pub fn beats(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Builds the paths of the files in a replica's folder.
#[derive(Clone, Debug)]
pub struct Layout {
    folder: PathBuf,
    /// The progress counter for work on this folder.
    pub(super) pulse: Pulse,
    pub(super) validated_files: InspectionCache,
}

impl Layout {
    /// Creates the layout of the replica in `folder`.
    pub fn new(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), pulse: Pulse::default(), validated_files: InspectionCache::default() }
    }

    /// Returns the folder's path.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the path of the file `name` in the folder.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// Returns the path of a disk's index: the block hashes of its newest content.
    pub fn index(&self, target: &DiskTarget) -> PathBuf {
        self.path(&index_name(target))
    }

    /// Returns the path of a disk's image during initial replication.
    pub fn filling(&self, target: &DiskTarget) -> PathBuf {
        self.path(&filling_name(target))
    }
}

/// Returns the file name of a disk's image at a point.
pub fn point_name(target: &DiskTarget, sequence: u64) -> String {
    format!("{target}-{sequence:020}.qcow2")
}

/// Returns the file name of a disk's leaf hashes at a point.
pub fn leaves_name(target: &DiskTarget, sequence: u64) -> String {
    format!("{target}-{sequence:020}.leaves")
}

/// Returns the name of the hash log that belongs to the leaf hash file `leaves`.
pub(super) fn hash_log_name(leaves: &str) -> String {
    format!("{leaves}{}", hash_log::SUFFIX)
}

/// Returns the name of a disk's unused leaf hash file, which the next point recycles.
pub(super) fn spare_leaves_name(target: &DiskTarget) -> String {
    format!("{target}.spare.leaves")
}

/// Returns the name of the leaf hash file that was rebuilt from a disk's content with the hash `root`.
pub(super) fn rebuilt_leaves_name(target: &DiskTarget, root: Root) -> String {
    format!("{target}.{:016x}.rebuilt.leaves", u64::from_be_bytes(std::array::from_fn(|at| root.0[at])))
}

/// Parses the disk target from the name of a leaf hash file.
pub(super) fn parse_leaves_name(name: &str) -> Option<DiskTarget> {
    let (target, sequence) = name.strip_suffix(".leaves")?.rsplit_once('-')?;
    sequence.parse::<u64>().ok().and(target.parse().ok())
}

/// Returns the file name of a disk's index.
pub fn index_name(target: &DiskTarget) -> String {
    format!("{target}.index")
}

/// Returns the file name of a disk's image during initial replication.
pub fn filling_name(target: &DiskTarget) -> String {
    format!("{target}.filling.qcow2")
}

/// Returns true if `name` has the format of [`point_name`].
pub fn is_point_name(name: &str) -> bool {
    name.strip_suffix(".qcow2").and_then(|rest| rest.rsplit_once('-')).is_some_and(|(target, digits)| {
        !target.is_empty() && digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit())
    })
}

/// Returns true if `name` cannot escape its folder. Every name from a manifest or peer is checked before use.
pub fn is_plain(name: &str) -> bool {
    (1..=255).contains(&name.len())
        && !name.starts_with('.')
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
}

/// Returns true if the store may delete a file with this name once nothing refers to it.
pub fn is_ours(name: &str) -> bool {
    [".qcow2", ".leaves", ".index", hash_log::SUFFIX, durable::TEMPORARY].iter().any(|suffix| name.ends_with(suffix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_point_file_names_are_recognized_and_unsafe_names_are_rejected() {
        let target: DiskTarget = "vda-1.x".parse().unwrap();
        assert!(is_point_name(&point_name(&target, 7)) && is_plain(&point_name(&target, u64::MAX)));
        assert!(!is_point_name(&filling_name(&target)) && !is_point_name("vda-7.qcow2"));
        for bad in ["", ".", "..", "../x", "/etc/passwd", "a/b", ".hidden", "a\0b"] {
            assert!(!is_plain(bad), "{bad:?}");
        }
    }
}
