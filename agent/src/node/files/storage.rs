//! The storage interface for a node's own state, so that simulations can replace the disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::NodeName;
use landfall_store::files::Files;
use landfall_store::kv::Kv;

/// Opens the key-value store and the small files in a data directory.
pub trait Storage: Send + Sync + 'static {
    /// Returns true if `folder` contains a store, even a damaged one.
    fn has_store(&self, folder: &Path) -> bool;
    /// Opens the store in `folder` for the node named `owner`. A store that fails to open is left untouched.
    fn store(&self, folder: &Path, owner: &NodeName) -> Result<Arc<dyn Kv>, Refusal>;
    /// Opens `folder` for reading and writing small files.
    fn files(&self, folder: &Path) -> Result<Arc<dyn Files>, Refusal>;
    /// Moves the files or directories `names`, in order, from `folder` into its new subdirectory `aside`.
    ///
    /// Skips missing entries, and does nothing if all are missing. Each move is atomic across a crash.
    fn set_aside(&self, folder: &Path, names: &[&str], aside: &str) -> Result<PathBuf, Refusal>;
}
