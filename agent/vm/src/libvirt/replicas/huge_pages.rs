//! Accounts for the huge pages of VMs that are defined but not yet started. The kernel still reports these pages as
//! free, so VMs that fail over together would otherwise count the same pages.

use std::collections::BTreeMap;

use landfall_proto::id::VmId;
use tokio::sync::{Mutex, MutexGuard};

use crate::admission::Demand;

/// The claims on the huge pages of this host.
#[derive(Debug, Default)]
pub(super) struct Claims {
    claims: parking_lot::Mutex<BTreeMap<VmId, Demand>>,
    /// Held while free pages are counted, and while QEMU allocates them.
    pub(super) allocation_lock: Mutex<()>,
}

impl Claims {
    /// Subtracts the claims of all VMs except `vm` from the `free` page counts.
    pub(super) fn subtract_claims(&self, vm: VmId, free: &mut BTreeMap<u64, u64>) {
        for (_, Demand { bytes, page_kib }) in self.claims.lock().iter().filter(|(other, _)| **other != vm) {
            if let Some(size) = page_kib
                && let Some(free) = free.get_mut(size)
            {
                *free = free.saturating_sub((bytes >> 10).div_ceil(*size));
            }
        }
    }

    pub(super) fn claim(&self, vm: VmId, demand: Demand) {
        match demand.page_kib {
            Some(_) => _ = self.claims.lock().insert(vm, demand),
            None => self.release(vm),
        }
    }

    pub(super) fn release(&self, vm: VmId) {
        self.claims.lock().remove(&vm);
    }

    /// Releases the claim of a VM that is about to start. The returned guard blocks counting until it is dropped.
    pub(super) async fn begin_allocation(&self, vm: VmId) -> Option<MutexGuard<'_, ()>> {
        self.claims.lock().get(&vm)?;
        let guard = self.allocation_lock.lock().await;
        self.release(vm);
        Some(guard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn huge_pages_stay_reserved_for_vm_until_allocated() {
        let [first, second] = [1, 2].map(|number| VmId(uuid::Uuid::from_u128(number)));
        let claims = Claims::default();
        let free_for = |vm| {
            let mut free = BTreeMap::from([(2048, 100)]);
            claims.subtract_claims(vm, &mut free);
            free[&2048]
        };
        claims.claim(first, Demand { bytes: 128 << 20, page_kib: Some(2048) });
        assert_eq!([first, second].map(free_for), [100, 36]);
        let starting = claims.begin_allocation(first).await;
        assert!(claims.allocation_lock.try_lock().is_err() && claims.begin_allocation(second).await.is_none());
        drop(starting);
        assert_eq!(free_for(second), 100);
    }
}
