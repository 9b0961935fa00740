//! More than one copy of a replica: which nodes get one, and how change sets reach all of them.
//!
//! | file | whose part |
//! |---|---|
//! | `owner` | the owner: has nodes copy a replica that has too few copies, and leave one that has too many |
//! | `passing` | the holder: passes a change set on while it arrives, and waits until each copy has staged it |
//! | `complete` | the holder: what must be so before a point is listed and acknowledged, also after a change of holder
//! |
//! | `keep` | every other node that has a copy: stages, and applies at the holder's word |
//!
//! A node that joins the in-sync set copies the replica in `transfer`. The holder waits for it as for a member
//! ([`Pending`]), from before it is proposed for the set until that proposal is answered.
//!
//! The line between the sites carries each change set once, since the holder passes it on. After a reversal the in-sync set begins with one member, the node
//! that had the VM's disks, once these are a point.

pub mod complete;
pub mod keep;
pub mod owner;
pub mod passing;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::Replica;
use landfall_proto::planted::{self, Bug};
use parking_lot::Mutex;

/// How long a copy may keep the primary waiting. A copy that stages this much later than the holder, or accepts nothing
/// for this long, leaves the in-sync set before anything is acknowledged without it.
pub const COPY_PATIENCE: Duration = Duration::from_secs(5);

/// Nodes whose proposal for an in-sync set is unanswered, and replicas whose copies may not know yet which points to
/// list.
#[derive(Clone, Debug, Default)]
pub struct Pending(Arc<Mutex<Inner>>);

#[derive(Debug, Default)]
struct Inner {
    joining: BTreeMap<VmId, BTreeSet<MemberId>>,
    unnotified: BTreeSet<VmId>,
}

impl Pending {
    fn with<T>(&self, work: impl FnOnce(&mut Inner) -> T) -> T {
        work(&mut self.0.lock())
    }

    /// Waits for `member` from now on.
    pub fn add(&self, vm: VmId, member: MemberId) {
        self.with(|inner| inner.joining.entry(vm).or_default().insert(member));
    }

    /// The proposal is answered and applied here: from now on the committed state decides whether to wait.
    pub fn resolve(&self, vm: VmId, member: MemberId) {
        self.with(|inner| {
            if let Some(joining) = inner.joining.get_mut(&vm) {
                joining.remove(&member);
                if joining.is_empty() {
                    inner.joining.remove(&vm);
                }
            }
        });
    }

    /// Records that a copy of `vm` may not know what to list.
    pub fn unnotified(&self, vm: VmId) {
        self.with(|inner| inner.unnotified.insert(vm));
    }

    /// Whether a copy of `vm` may not know it; from now on it counts as notified.
    pub fn take_unnotified(&self, vm: VmId) -> bool {
        self.with(|inner| inner.unnotified.remove(&vm))
    }

    /// The nodes besides the holder `me` that must have staged a change set of `replica`, as it is committed now,
    /// before it is acknowledged.
    pub fn others(&self, replica: Option<&Replica>, me: MemberId) -> BTreeSet<MemberId> {
        let Some(replica) = replica else { return BTreeSet::new() };
        if replica.receiver() != me || replica.holder != me {
            // A node that is being filled shares no content with other nodes.
            return BTreeSet::new();
        }
        let mut joining = self.with(|inner| inner.joining.get(&replica.vm.id).cloned().unwrap_or_default());
        joining.retain(|_| !planted::is(Bug::JoinerNotWaitedFor));
        replica.in_sync.iter().copied().chain(joining).filter(|member| *member != me).collect()
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Epoch, UnixMillis};
    use landfall_proto::model::{Frequency, VmSpec};

    use super::*;

    /// The schedule "a joiner is added to the in-sync set while a change set is in flight, its answer lost". That a
    /// late command admits nobody is held in the committed state's own tests.
    #[test]
    fn a_joiner_is_waited_for_from_before_it_is_proposed_until_its_own_answer() {
        let (pending, vm) = (Pending::default(), VmId(uuid::Uuid::from_u128(7)));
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
            holder: me,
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
        assert_eq!(pending.others(Some(&replica), me), [].into());
        pending.add(vm, joiner);
        assert_eq!(pending.others(Some(&replica), me), [joiner].into(), "whatever is in flight waits for it");
        // Refused: it is not in the set, and was not in it at any time.
        pending.resolve(vm, joiner);
        assert_eq!(pending.others(Some(&replica), me), [].into());
        // Committed, and the answer lost: both ways of knowing hold until the answer is there, then what is committed.
        pending.add(vm, joiner);
        replica.in_sync.insert(joiner);
        assert_eq!(pending.others(Some(&replica), me), [joiner].into());
        pending.resolve(vm, joiner);
        assert_eq!(pending.others(Some(&replica), me), [joiner].into());
        // Another node holds it, or is being filled: nothing of this node's is on all of them.
        assert_eq!(pending.others(Some(&replica), joiner), [].into());
        replica.seeding = Some(MemberId::from_number(3));
        assert_eq!(pending.others(Some(&replica), me), [].into());
    }
}
