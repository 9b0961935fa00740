//! The disk of a node's own state, which a simulation replaces.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::NodeName;
use landfall_store::files::Files;
use landfall_store::kv::Kv;

/// Opens the key-value store and the small files of a data folder.
pub trait Storage: Send + Sync + 'static {
    /// Whether there is a store in `folder`, whole or not.
    fn has_store(&self, folder: &Path) -> bool;
    /// The store in `folder`, which belongs to the node called `owner`. A store that does not open is left as it is.
    fn store(&self, folder: &Path, owner: &NodeName) -> Result<Arc<dyn Kv>, Refusal>;
    /// The small files in `folder`.
    fn files(&self, folder: &Path) -> Result<Arc<dyn Files>, Refusal>;
    /// Moves those of `names` that exist in `folder`, files or folders, in this order into a new folder `aside` beside
    /// them. Does nothing if none exists. After a crash each is in one place or the other.
    fn set_aside(&self, folder: &Path, names: &[&str], aside: &str) -> Result<PathBuf, Refusal>;
}
