//! Manages the replicas stored on this node.
//!
//! [`Replicas`] is the front for other modules. Behind it, each module imports only those below it in this table, and
//! none imports the front, which `tests/tidy` checks.
//!
//! | module | main type | responsibility |
//! |---|---|---|
//! | `registration` | `Registrar` | registers replicas with the VM service, and closes those that have left |
//! | `inventory` | `Inventory` | lists, imports and deletes replica folders, and writes their records |
//! | `integrity` | `Integrity` | verifies, scrubs and repairs replicas, and follows remounts |
//! | `points` | `Points` | lists, compares, exports, pins and replays recovery points |
//! | `space` | `Space` | enforces quotas and the failover reserve, merges, and prunes when space is low |
//! | `stores` | `Stores` | opens and closes stores, counts their readers, and applies forks |
//! | `statistics` | `Statistics` | caches the points and errors of each replica |
//! | `retention` | `Retention` | tells a store which points to keep |
//! | `locations` | `Locations` | finds the folder of a current or former replica |
//! | `stored` | `ReplicaFolder` | scans folders, and protects those of other installations |
//! | `obstacles` | `Obstacles` | what would keep a replica from starting |
//! | `apply_limit` | `ApplyLimiter` | limits the change sets that are applied at once |

pub mod apply_limit;
pub mod integrity;
pub mod inventory;
mod locations;
pub mod obstacles;
pub mod points;
mod registration;
pub mod retention;
pub(crate) mod space;
mod statistics;
pub mod stored;
mod stores;

use std::ops::Deref;
use std::sync::Arc;

use self::integrity::Integrity;
use self::inventory::Inventory;
use self::points::Points;
pub use self::points::history::ExportSummary;
use self::space::Space;
pub(crate) use self::stores::has_point;
pub use self::stores::{SharedStore, Stores};
use crate::node::Node;

/// A shared handle to all replicas stored on this node. It dereferences to their [`Stores`].
#[derive(Clone)]
pub struct Replicas {
    stores: Arc<Stores>,
    pub(crate) space: Space,
    pub(crate) points: Points,
    pub(crate) integrity: Integrity,
    pub(crate) inventory: Inventory,
}

impl Deref for Replicas {
    type Target = Arc<Stores>;

    fn deref(&self) -> &Arc<Stores> {
        &self.stores
    }
}

impl Replicas {
    /// Creates the handle for `node`. Stores are opened on first use.
    pub fn new(node: Node) -> Self {
        let stores = Arc::new(Stores::new(node.clone()));
        let space = Space::new(&stores);
        let points = Points { node, stores: Arc::clone(&stores), space: space.clone() };
        Self { space, points, integrity: Integrity::new(&stores), inventory: Inventory::new(&stores), stores }
    }

    /// Starts the workers that scrub, repair and merge recovery points, and register replicas with the VM service.
    pub fn start_workers(&self) {
        self.integrity.start_scrubbing();
        self.integrity.start_repair_worker();
        self.integrity.start_remount_worker();
        self.node.start_loop("merging", &self.space, |space| async move { space.run_merge_loop().await });
        registration::start(Arc::clone(&self.stores), self.space.clone());
    }
}
