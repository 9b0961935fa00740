//! Queues the resyncs on this host by boot order, so that the VMs that boot first get a recovery point first.
//! Within a boot order the smallest VM goes first, so that it does not wait for hours behind a large one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::seam::Time;
use parking_lot::Mutex;

/// A VM that has read nothing for this long no longer blocks the queue, because its storage may be hung.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a VM's disks are read. A VM that gets no recovery points meanwhile goes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    Resync,
    Comparison,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    urgency: Urgency,
    boot_order: u8,
    bytes: u64,
    since: Time,
    vm: VmId,
}

/// The VMs that are resyncing or waiting to, each with the time at which it last read or waited.
#[derive(Clone, Debug, Default)]
pub struct ResyncQueue(Arc<Mutex<BTreeMap<Rank, Time>>>);

/// A VM's entry in the resync queue. Dropping it leaves the queue.
#[derive(Debug)]
pub(crate) struct Ticket {
    queue: ResyncQueue,
    rank: Rank,
}

impl ResyncQueue {
    /// Queues `vm` behind all VMs with an earlier `boot_order`, and those with the same one and no more `bytes`.
    pub(crate) fn join(&self, vm: VmId, urgency: Urgency, boot_order: u8, bytes: u64, now: Time) -> Ticket {
        let rank = Rank { urgency, boot_order, bytes, since: now, vm };
        self.0.lock().insert(rank, now);
        Ticket { queue: self.clone(), rank }
    }
}

impl Ticket {
    /// Returns true if the VM may read now. `has_read` says whether it has made progress since the last call.
    pub(super) fn has_turn(&self, has_read: bool, now: Time) -> bool {
        let mut queue = self.queue.0.lock();
        let has_turn = queue.range(..self.rank).all(|(_, last_active)| now.since(*last_active) > STALL_TIMEOUT);
        if has_read || !has_turn {
            queue.insert(self.rank, now);
        }
        has_turn
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.queue.0.lock().remove(&self.rank);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vm_with_earlier_boot_order_resyncs_first_unless_it_stalls() {
        let (order, at) = (ResyncQueue::default(), |seconds| Time::default().after(Duration::from_secs(seconds)));
        let join = |number, boot_order, seconds| {
            order.join(VmId(uuid::Uuid::from_u128(number)), Urgency::Resync, boot_order, 1, at(seconds))
        };
        let (web, mail) = (join(2, 5, 0), join(1, 5, 1));
        assert!(web.has_turn(true, at(1)) && !mail.has_turn(false, at(1)));
        let dns = join(3, 1, 2);
        assert!(dns.has_turn(true, at(3)) && !web.has_turn(true, at(3)) && !web.has_turn(false, at(12)));
        assert!(dns.has_turn(false, at(14)) && web.has_turn(false, at(14)) && !mail.has_turn(false, at(14)));
        drop((dns, web));
        assert!(mail.has_turn(false, at(15)));
    }

    #[test]
    fn smallest_vm_within_a_boot_order_resyncs_first() {
        let queue = ResyncQueue::default();
        let now = Time::default();
        let join = |number, boot_order, bytes| {
            queue.join(VmId(uuid::Uuid::from_u128(number)), Urgency::Resync, boot_order, bytes, now)
        };
        let archive = join(1, 5, 3 << 40);
        let web = join(2, 5, 20 << 30);
        assert!(web.has_turn(true, now) && !archive.has_turn(true, now));
        let database = join(3, 1, 4 << 40);
        assert!(database.has_turn(true, now) && !web.has_turn(true, now));
        let compared = queue.join(VmId(uuid::Uuid::from_u128(4)), Urgency::Comparison, 0, 1, now);
        assert!(database.has_turn(true, now) && !compared.has_turn(true, now));
    }
}
