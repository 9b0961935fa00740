//! The released method that prunes a replica after a failover without regard for the failed-over VM's own points.

use landfall_proto::Refusal;

use crate::folder::ReplicaStore;

impl ReplicaStore {
    /// Unlists all points except `sequence`, held points and those used by a test. Call once a failover is final.
    pub fn retain_only(&mut self, sequence: u64) -> Result<(), Refusal> {
        self.retain_only_and_from(sequence, u64::MAX)
    }
}
