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
    /// Moves `names` in `folder`, files and folders, those that are there and in this order, into a folder of their own
    /// beside them, called `aside`; nothing where there are none. Each is in one place or the other, whatever happens.
    fn set_aside(&self, folder: &Path, names: &[&str], aside: &str) -> Result<PathBuf, Refusal>;
}
