//! Compares two recovery points of a replica on this node.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::control::{DIFFERENCE_RANGES_MAX, DiskDifference};
use landfall_replica::folder::diff;

use super::Points;
use crate::node::workers::blocking::blocking;

impl Points {
    /// Returns the differences between the recovery points `from` and `to` by disk, listing at most `limit` ranges.
    pub async fn diff_points(&self, vm: VmId, from: u64, to: u64, limit: u32) -> Result<Vec<DiskDifference>, Refusal> {
        let read_guard = self.stores.read_guard(vm);
        let store = self.stores.store(&self.stores.find_replica(vm).await?).await?;
        let store = store.lock().await;
        let (from_point, to_point) = (store.pin(Some(from))?, store.pin(Some(to))?);
        drop(store);
        blocking(move || {
            let differences = diff::difference(&from_point, &to_point, limit.min(DIFFERENCE_RANGES_MAX) as usize);
            drop(read_guard);
            differences
        })
        .await
    }
}
