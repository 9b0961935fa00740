//! Remembers why changes to a VM's disk layout could not be propagated.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::{Code, Refusal};
use parking_lot::Mutex;

use crate::codes;

/// The error from the last failed layout commit of each VM that this node replicates.
#[derive(Clone, Debug, Default)]
pub(crate) struct LayoutErrors(Arc<Mutex<BTreeMap<VmId, Refusal>>>);

impl LayoutErrors {
    /// Records the result of a layout commit. Returns true if it failed with a different error code than before.
    pub(crate) fn record(&self, vm: VmId, result: &Result<(), Refusal>) -> bool {
        let previous = match result {
            Ok(()) => self.0.lock().remove(&vm),
            Err(refusal) => self.0.lock().insert(vm, refusal.clone()),
        };
        result.as_ref().is_err_and(|refusal| previous.is_none_or(|previous| previous.code != refusal.code))
    }

    /// Returns the last layout error of `vm` if it was caused by an unsupported disk size.
    pub(super) fn disk_size_error(&self, vm: VmId) -> Option<Refusal> {
        self.0.lock().get(&vm).filter(|refusal| refusal.code == codes::DISK_SIZE).cloned()
    }

    /// Replaces a sender's `DiskGrowing` error with the layout error that blocks the resize. Passes other errors
    /// through.
    pub(super) fn root_cause(&self, vm: VmId, fault: Refusal) -> Refusal {
        let is_growing = Code::of(&fault) == Some(Code::DiskGrowing);
        self.0.lock().get(&vm).filter(|_| is_growing).cloned().unwrap_or(fault)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_to_grow_replica_disk_is_reported_once_and_replaces_disk_growing_status() {
        let (unfollowed, vm) = (LayoutErrors::default(), VmId(uuid::Uuid::from_u128(7)));
        let refusal = |code: &str| Refusal::new(landfall_proto::Class::Failed, code, "why");
        let growing = || unfollowed.root_cause(vm, refusal(Code::DiskGrowing.word())).code;
        assert_eq!(growing(), Code::DiskGrowing.word());
        let failed = Err(refusal("no_quorum"));
        assert_eq!([unfollowed.record(vm, &failed), unfollowed.record(vm, &failed)], [true, false]);
        assert_eq!(growing(), "no_quorum");
        assert_eq!(unfollowed.root_cause(vm, refusal("connection_lost")).code, "connection_lost");
        assert!(unfollowed.record(vm, &Err(refusal("unknown_peer"))));
        assert!(!unfollowed.record(vm, &Ok(())));
        assert_eq!(growing(), Code::DiskGrowing.word());
    }
}
