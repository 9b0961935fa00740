//! The interface through which a failback reads a VM's live disks when there is no disk space for a recovery point.

use std::ops::DerefMut;

use async_trait::async_trait;
use landfall_proto::Refusal;
use landfall_proto::id::{Root, VmId};
use landfall_proto::message::rounds::OfferedPoint;
use landfall_proto::model::PointName;
use landfall_replica::home::sources::RoundSource;
use landfall_store::state::Outbound;

/// A lock on a VM's disks, which serve the same state until the lock is dropped.
pub type LockedSource = Box<dyn DerefMut<Target = dyn RoundSource + Send> + Send>;

/// Serves failback rounds from the disks of VMs that have failed over to this host.
#[async_trait]
pub trait LiveRounds: Send + Sync {
    /// Switches the failback of `vm` to reading the live disks if storage is too full for recovery points.
    async fn serve_disks_if_full(&self, vm: VmId) -> Result<(), Refusal>;

    /// Opens the next failback round (one pass that updates the home site's disks), or reopens the round `wanted`.
    async fn open_live(&self, vm: VmId, outbound: Outbound, wanted: Option<PointName>)
    -> Result<OfferedPoint, Refusal>;

    /// Locks the disks of `vm`. Fails unless they still serve the content with the root hash `root`.
    async fn live_disks_at(&self, vm: VmId, root: Root) -> Result<LockedSource, Refusal>;

    /// Releases the disks of `vm` at the end of a session.
    async fn release_live(&self, vm: VmId);
}
