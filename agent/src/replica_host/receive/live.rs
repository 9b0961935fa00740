//! What a failback needs from the sender when no recovery point fits, and the VM's own disks are read instead.

use std::ops::DerefMut;

use async_trait::async_trait;
use landfall_proto::Refusal;
use landfall_proto::id::{Root, VmId};
use landfall_proto::message::rounds::OfferedPoint;
use landfall_proto::model::PointName;
use landfall_replica::internal::RoundSource;
use landfall_store::state::Outbound;

/// Disks that offer one state until this is dropped.
pub type LockedSource = Box<dyn DerefMut<Target = dyn RoundSource + Send> + Send>;

/// Serves rounds from the disks of VMs that have failed over to this host.
#[async_trait]
pub trait LiveRounds: Send + Sync {
    /// Commits that the failback of `vm` reads its disks, if it must.
    async fn serve_disks_if_full(&self, vm: VmId) -> Result<(), Refusal>;

    /// Opens the next round, or again the one that is `wanted`.
    async fn open_live(&self, vm: VmId, outbound: Outbound, wanted: Option<PointName>)
    -> Result<OfferedPoint, Refusal>;

    /// The disks of `vm`, as long as they offer the state `root`.
    async fn live_disks_at(&self, vm: VmId, root: Root) -> Result<LockedSource, Refusal>;

    /// A session has ended, so nothing more is read of `vm`.
    async fn release_live(&self, vm: VmId);
}
