//! Why a change of a VM's disks is not followed yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::{Code, Refusal};
use parking_lot::Mutex;

use crate::codes;

/// For each VM that this node sends, why the last commit of its changed description failed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Unfollowed(Arc<Mutex<BTreeMap<VmId, Refusal>>>);

impl Unfollowed {
    /// Records how a try ended; returns whether this failure is new.
    pub(crate) fn record(&self, vm: VmId, ended: &Result<(), Refusal>) -> bool {
        let before = match ended {
            Ok(()) => self.0.lock().remove(&vm),
            Err(refusal) => self.0.lock().insert(vm, refusal.clone()),
        };
        ended.as_ref().is_err_and(|refusal| before.is_none_or(|before| before.code != refusal.code))
    }

    /// Why a disk of `vm` is not followed, if it is too large.
    pub(super) fn for_its_size(&self, vm: VmId) -> Option<Refusal> {
        self.0.lock().get(&vm).filter(|refusal| refusal.code == codes::DISK_SIZE).cloned()
    }

    /// The real cause behind the sender's `fault`. A grown disk is a problem only if the change cannot be followed.
    pub(super) fn behind(&self, vm: VmId, fault: Refusal) -> Refusal {
        let grown = Code::of(&fault) == Some(Code::DiskGrowing);
        self.0.lock().get(&vm).filter(|_| grown).cloned().unwrap_or(fault)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_that_cannot_be_followed_is_told_once_and_instead_of_being_called_growing() {
        let (unfollowed, vm) = (Unfollowed::default(), VmId(uuid::Uuid::from_u128(7)));
        let refusal = |code: &str| Refusal::new(landfall_proto::Class::Failed, code, "why");
        let growing = || unfollowed.behind(vm, refusal(Code::DiskGrowing.word())).code;
        assert_eq!(growing(), Code::DiskGrowing.word());
        let failed = Err(refusal("no_quorum"));
        assert_eq!([unfollowed.record(vm, &failed), unfollowed.record(vm, &failed)], [true, false]);
        assert_eq!(growing(), "no_quorum");
        assert_eq!(unfollowed.behind(vm, refusal("connection_lost")).code, "connection_lost");
        assert!(unfollowed.record(vm, &Err(refusal("unknown_peer"))));
        assert!(!unfollowed.record(vm, &Ok(())));
        assert_eq!(growing(), Code::DiskGrowing.word());
    }
}
