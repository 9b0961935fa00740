//! Keeps second copies of each replica on other nodes, and forwards every change set to them.
//!
//! | module | runs on | purpose |
//! |---|---|---|
//! | `owner` | the leader | adds and removes copies to match the `copies` setting |
//! | `forwarding` | the replica host | forwards a change set as it arrives, and waits until each copy has staged it |
//! | `commit` | the replica host | decides when a recovery point may be listed and acknowledged |
//! | `second_copy` | each other node with a copy | stages change sets, and applies them on request |
//!
//! The *in-sync set* contains the nodes that have all acknowledged data. A node joins it by copying the replica (see
//! `transfer`). While the proposal to add the node is in flight, the replica host already treats it as a member
//! ([`PendingCopies`]).
//!
//! Because of forwarding, each change set crosses the link between the sites only once. After a reversal, the in-sync
//! set starts with the node that had the VM's disks, once those are imported as a recovery point.

pub mod commit;
pub mod forwarding;
pub mod owner;
pub mod second_copy;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::Replica;
use landfall_proto::planted::{self, Bug};
use parking_lot::Mutex;

/// How long a second copy may delay the primary. A copy that lags or stalls for this long is removed from the in-sync
/// set before anything is acknowledged without it.
pub const COPY_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks the nodes that are joining an in-sync set, and the replicas whose copies may have missed an apply request.
#[derive(Clone, Debug, Default)]
pub struct PendingCopies(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    joining: BTreeMap<VmId, BTreeSet<MemberId>>,
    unnotified: BTreeSet<VmId>,
}

impl PendingCopies {
    fn with_lock<T>(&self, work: impl FnOnce(&mut Inner) -> T) -> T {
        work(&mut self.0.lock())
    }

    /// Treats `member` as in sync while the proposal to add it is in flight.
    pub fn add_joiner(&self, vm: VmId, member: MemberId) {
        self.with_lock(|inner| inner.joining.entry(vm).or_default().insert(member));
    }

    /// Stops treating `member` as joining, once the proposal to add it is answered and applied here. From then on,
    /// only the committed in-sync set counts.
    pub fn remove_joiner(&self, vm: VmId, member: MemberId) {
        self.with_lock(|inner| {
            if let Some(joining) = inner.joining.get_mut(&vm) {
                joining.remove(&member);
                if joining.is_empty() {
                    inner.joining.remove(&vm);
                }
            }
        });
    }

    /// Records that a second copy of `vm` may have missed an apply request.
    pub fn mark_unnotified(&self, vm: VmId) {
        self.with_lock(|inner| inner.unnotified.insert(vm));
    }

    /// Returns true if a second copy of `vm` may have missed an apply request, and clears the flag.
    pub fn take_unnotified(&self, vm: VmId) -> bool {
        self.with_lock(|inner| inner.unnotified.remove(&vm))
    }

    /// Returns the nodes, other than the replica host `me`, that must stage a change set before it is acknowledged.
    pub fn required_copies(&self, replica: Option<&Replica>, me: MemberId) -> BTreeSet<MemberId> {
        let Some(replica) = replica else { return BTreeSet::new() };
        if replica.receiver() != me || replica.host != me {
            // A node that is receiving a new full copy has no recovery point in common with the other nodes.
            return BTreeSet::new();
        }
        let mut joining = self.with_lock(|inner| inner.joining.get(&replica.vm.id).cloned().unwrap_or_default());
        joining.retain(|_| !planted::is(Bug::JoinerNotWaitedFor));
        replica.in_sync.iter().copied().chain(joining).filter(|member| *member != me).collect()
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Epoch, UnixMillis};
    use landfall_proto::model::{Frequency, VmSpec};

    use super::*;

    /// A joiner is added to the in-sync set while a change set is in flight, and the answer is lost. The tests of the
    /// committed state check that a late command admits no host.
    #[test]
    fn joining_replica_host_must_acknowledge_writes_while_its_admission_is_undecided() {
        let (pending, vm) = (PendingCopies::default(), VmId(uuid::Uuid::from_u128(7)));
        let (me, joiner) = (MemberId::from_number(1), MemberId::from_number(2));
        let mut replica = Replica {
            vm: VmSpec {
                id: vm,
                name: "vm".parse().unwrap(),
                disks: vec![],
                adapters: vec![],
                launch: Default::default(),
            },
            primary: "p.contoso.com".parse().unwrap(),
            trust_group: "T".parse().unwrap(),
            storage: "default".parse().unwrap(),
            frequency: Frequency::HalfMinute,
            recovery_points: 0,
            host: me,
            in_sync: [me].into(),
            epoch: Epoch::from_number(9),
            seeding: None,
            acknowledged: true,
            handover: None,
            joiner: None,
            stopped: None,
            created_at: UnixMillis(0),
            paused: None,
            tested_at: None,
            allocated: Default::default(),
        };
        assert_eq!(pending.required_copies(Some(&replica), me), [].into());
        pending.add_joiner(vm, joiner);
        assert_eq!(pending.required_copies(Some(&replica), me), [joiner].into(), "whatever is in flight waits for it");
        // Refused: it is not in the set, and was not in it at any time.
        pending.remove_joiner(vm, joiner);
        assert_eq!(pending.required_copies(Some(&replica), me), [].into());
        // Committed, and the answer lost: both ways of knowing hold until the answer is there, then what is committed.
        pending.add_joiner(vm, joiner);
        replica.in_sync.insert(joiner);
        assert_eq!(pending.required_copies(Some(&replica), me), [joiner].into());
        pending.remove_joiner(vm, joiner);
        assert_eq!(pending.required_copies(Some(&replica), me), [joiner].into());
        // If another host holds the replica or is being seeded, this host requires no copies.
        assert_eq!(pending.required_copies(Some(&replica), joiner), [].into());
        replica.seeding = Some(MemberId::from_number(3));
        assert_eq!(pending.required_copies(Some(&replica), me), [].into());
    }
}
