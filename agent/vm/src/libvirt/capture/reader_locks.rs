//! Per-VM locks that admit one reader at a time. A second reader waits instead of failing, because the first may be a
//! replication sender that has just been replaced.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::codes;

/// The set of VMs that are currently locked.
#[derive(Clone, Debug, Default)]
pub(in crate::libvirt) struct VmLocks(watch::Sender<BTreeSet<VmId>>);

/// The exclusive right to read a VM or change its bitmaps. Released on drop.
#[derive(Debug)]
pub(in crate::libvirt) struct VmGuard(VmLocks, VmId);

impl VmLocks {
    /// Locks `vm`, waiting at most `max_wait`.
    pub(in crate::libvirt) async fn acquire(&self, vm: VmId, max_wait: Duration) -> Result<VmGuard, Refusal> {
        let mut locked = self.0.subscribe();
        let acquired = async {
            while !self.0.send_if_modified(|locked| locked.insert(vm)) {
                drop(locked.wait_for(|locked| !locked.contains(&vm)).await);
            }
            VmGuard(self.clone(), vm)
        };
        timeout(max_wait, acquired).await.map_err(|_| {
            Refusal::new(
                Class::Failed,
                codes::VM_FROZEN,
                format!("another Landfall operation is already reading the disks of VM {vm}"),
            )
            .field("vm")
            .remedy("try again when that operation has ended")
        })
    }
}

/// Builds the error for a read that is rejected because `vm` is shutting down.
pub(super) fn shutdown_error(vm: VmId) -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::VM_SHUTS_DOWN,
        format!("VM {vm} is not replicated while Landfall waits for its shutdown"),
    )
    .field("vm")
    .remedy("no action is needed; the wait lasts at most two minutes")
}

impl Drop for VmGuard {
    fn drop(&mut self) {
        self.0.0.send_modify(|locked_vms| _ = locked_vms.remove(&self.1));
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::poll;

    use super::*;

    #[tokio::test]
    async fn second_reader_waits_for_vm_lock_or_fails_with_zero_timeout() {
        let (turns, [web, mail]) = (VmLocks::default(), [1, 2].map(|number| VmId(uuid::Uuid::from_u128(number))));
        let first = turns.acquire(web, Duration::ZERO).await.unwrap();
        let _other = turns.acquire(mail, Duration::ZERO).await.unwrap();
        assert_eq!(turns.acquire(web, Duration::ZERO).await.unwrap_err().code, "vm_frozen");
        let mut second = pin!(turns.acquire(web, Duration::from_secs(3600)));
        assert!(poll!(&mut second).is_pending());
        drop(first);
        let _second = second.await.unwrap();
        assert!(turns.acquire(web, Duration::ZERO).await.is_err());
    }
}
