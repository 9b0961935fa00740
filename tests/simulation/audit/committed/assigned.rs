//! Rules R3 and R13: a replica has one receiver per epoch and a primary one sender, epochs never decrease on a node,
//! and a new replica host has all acknowledged data or was seeded.

use std::collections::BTreeMap;

use landfall_proto::id::{Epoch, MemberId, SenderEpoch, VmId};
use landfall_proto::model::{Primary, Replica};
use landfall_store::State;

#[derive(Default)]
pub struct Assigned {
    receivers: BTreeMap<(VmId, Epoch), MemberId>,
    senders: BTreeMap<(VmId, SenderEpoch), MemberId>,
}

impl Assigned {
    pub fn see(&mut self, before: &State, now: &State) -> Vec<String> {
        let next = before.applied.number() + 1 == now.applied.number();
        let mut faults = Vec::new();
        for (vm, replica) in now.vms.replicas.iter() {
            faults.extend(self.received(before.vms.replicas.get(vm), replica, next));
        }
        for (vm, primary) in now.vms.primaries.iter() {
            faults.extend(self.sent(before.vms.primaries.get(vm), primary));
        }
        faults
    }

    /// Returns the violation, if any, in the change from `old` to `new`. `next` is true if they are consecutive
    /// entries.
    fn received(&mut self, old: Option<&Replica>, new: &Replica, next: bool) -> Option<String> {
        let (vm, epoch, receiver) = (new.vm.id, new.epoch, new.receiver());
        let first = *self.receivers.entry((vm, epoch)).or_insert(receiver);
        if first != receiver {
            return Some(format!("members {first} and {receiver} both receive {vm} at epoch {epoch}"));
        }
        let old = old?;
        if epoch < old.epoch {
            return Some(format!("{vm} went from epoch {} back to {epoch}", old.epoch));
        }
        (!may_follow(old, new, next)).then(|| format!("member {} holds {vm} without what was acknowledged", new.host))
    }

    fn sent(&mut self, old: Option<&Primary>, new: &Primary) -> Option<String> {
        let (vm, epoch) = (new.vm.id, new.sender_epoch);
        if let Some(sender) = new.sender {
            let first = *self.senders.entry((vm, epoch)).or_insert(sender);
            if first != sender {
                return Some(format!("members {first} and {sender} both send {vm} at epoch {epoch}"));
            }
        }
        let went_back = old.is_some_and(|old| epoch < old.sender_epoch);
        went_back.then(|| format!("the sender of {vm} went back to epoch {epoch}"))
    }
}

/// Whether the host of `new` may take over the replica. If entries were skipped, only the current in-sync set can be
/// checked.
fn may_follow(old: &Replica, new: &Replica, next: bool) -> bool {
    let moved = old.acknowledged && new.acknowledged && old.host != new.host;
    let had = if next { &old.in_sync } else { &new.in_sync };
    !moved || had.contains(&new.host) || old.seeding == Some(new.host)
}

#[test]
fn checker_detects_replica_assigned_to_two_hosts_an_unsynced_host_or_an_older_generation() {
    let golden = include_bytes!("../../../../proto/tests/golden/replica.bin");
    let length = u32::from_be_bytes(*golden.first_chunk().unwrap()) as usize;
    let mut old: Replica = landfall_proto::codec::decode(&golden[4..4 + length]).unwrap();
    let [one, two, three] = [1, 2, 3].map(MemberId::from_number);
    (old.host, old.in_sync, old.seeding, old.acknowledged) = (one, [one, two].into(), None, true);
    old.epoch = Epoch::from_number(5);
    let at = |host, epoch| Replica { host, epoch: Epoch::from_number(epoch), ..old.clone() };
    let mut seen = Assigned::default();
    assert_eq!(seen.received(None, &old, true), None);
    assert_eq!(seen.received(Some(&old), &at(two, 6), true), None);
    assert!(seen.received(Some(&old), &at(two, 5), true).unwrap().contains("both receive"));
    assert!(seen.received(Some(&old), &at(one, 4), true).unwrap().contains("back to 4"));
    assert!(seen.received(Some(&old), &at(three, 7), true).unwrap().contains("without what was acknowledged"));
    let filling = Replica { seeding: Some(three), ..at(one, 7) };
    assert_eq!(seen.received(Some(&filling), &at(three, 7), true), None, "it was filled");
}
