//! Decides where a replica goes when its host is dead, or is up but cannot store incoming changes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_proto::id::{MemberId, StorageName, VmId};
use landfall_proto::message::control::StagingFaults;
use landfall_proto::model::Replica;
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;

use crate::replica_host::placement::allocated_bytes;

/// Largest initial replication that is restarted elsewhere immediately. A 50 Mbit/s link transfers about this much
/// during the usual wait for a lost host.
const QUICK_RECOPY_BYTES_MAX: u64 = 5 << 30;

/// How long to wait before a replica is reassigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReassignTimeouts {
    /// A replica host that is up but cannot store changes for this long is replaced as if it were dead.
    pub down_after: Duration,
    /// Delay before a replica with no surviving copy is sent again.
    pub without_copy: Duration,
}

/// The health of the nodes that could host a replica.
#[derive(Clone, Debug, Default)]
pub struct NodeConditions {
    /// Members that are up.
    pub up: BTreeSet<MemberId>,
    /// Members considered dead, and since when.
    pub down: BTreeMap<MemberId, Time>,
    /// The storage failures of members that are up.
    pub staging_failures: BTreeMap<MemberId, StagingFailures>,
    /// Members that flap. They take over only if no other member has the data.
    pub quarantined: BTreeSet<MemberId>,
}

/// The failures that prevent one member from storing changes, each with its start time. A storage location's failure
/// affects all replicas in it; a replica's failure affects only that replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StagingFailures {
    /// The failing storage locations.
    pub storage: BTreeMap<StorageName, Time>,
    /// The failing replicas that the member receives.
    pub replicas: BTreeMap<VmId, Time>,
}

impl StagingFailures {
    /// Replaces the recorded failures with `faults`. A continuing failure keeps its start time.
    pub fn update(&mut self, faults: &StagingFaults, now: Time) {
        let since = |before: Option<&Time>| before.copied().unwrap_or(now);
        self.storage = faults.storage.iter().map(|(name, _)| (name.clone(), since(self.storage.get(name)))).collect();
        self.replicas = faults.replicas.iter().map(|(vm, _)| (*vm, since(self.replicas.get(vm)))).collect();
    }

    /// Returns when the member became unable to store changes for `replica`.
    pub fn since(&self, replica: &Replica) -> Option<Time> {
        let (storage_failure, replica_failure) =
            (self.storage.get(&replica.storage), self.replicas.get(&replica.vm.id));
        storage_failure.into_iter().chain(replica_failure).min().copied()
    }
}

impl NodeConditions {
    /// Returns when `member`, which is up, became unable to store changes for `replica`.
    fn failing_since(&self, member: MemberId, replica: &Replica) -> Option<Time> {
        self.staging_failures.get(&member).and_then(|failures| failures.since(replica))
    }
}

/// The action to take for a replica whose host has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reassignment {
    /// This member has every acknowledged byte and takes over.
    Assign(MemberId),
    /// No available member has the data, so initial replication restarts on another node.
    Seed {
        /// The failed member, which must not be chosen.
        instead_of: MemberId,
    },
}

/// Decides whether to reassign `replica` now. Placement chooses the target of a new initial replication.
pub fn reassign(
    replica: &Replica,
    nodes: &NodeConditions,
    timeouts: ReassignTimeouts,
    now: Time,
) -> Option<Reassignment> {
    let most_stable = |members: &mut dyn Iterator<Item = &MemberId>| {
        members.copied().min_by_key(|member| (nodes.quarantined.contains(member), *member))
    };
    let is_healthy = |member: &MemberId| nodes.up.contains(member) && nodes.failing_since(*member, replica).is_none();
    if replica.seeding.is_some() {
        // A returning member takes the replica back, because its data was acknowledged and the partial copy was not.
        if let Some(returned) = most_stable(&mut replica.in_sync.iter().filter(|member| is_healthy(member))) {
            return Some(Reassignment::Assign(returned));
        }
    }
    let receiver = replica.receiver();
    let gone_since =
        nodes.down.get(&receiver).copied().or_else(|| {
            nodes.failing_since(receiver, replica).filter(|since| now.since(*since) >= timeouts.down_after)
        })?;
    let candidates = if planted::is(Bug::RehomedToAnyNode) { &nodes.up } else { &replica.in_sync };
    if let Some(copy) = most_stable(&mut candidates.iter().filter(|member| **member != receiver && is_healthy(member)))
    {
        return Some(Reassignment::Assign(copy));
    }
    let has_timed_out = now.since(gone_since) >= timeouts.without_copy || planted::is(Bug::RehomedWithoutPatience);
    // A large initial replication may have run for days, and must survive a reboot of its host.
    let is_initial_replication = !replica.acknowledged || replica.seeding == Some(receiver);
    let is_cheap_to_restart = is_initial_replication && allocated_bytes(replica) <= QUICK_RECOPY_BYTES_MAX;
    (has_timed_out || is_cheap_to_restart).then_some(Reassignment::Seed { instead_of: receiver })
}

/// Returns a member whose second copy of `replica` has been failing for at least `down_after`.
pub fn failed_copy(
    replica: &Replica,
    nodes: &NodeConditions,
    timeouts: ReassignTimeouts,
    now: Time,
) -> Option<MemberId> {
    let mut copies = replica.in_sync.iter().copied().filter(|member| *member != replica.host);
    copies.find(|member| {
        nodes.failing_since(*member, replica).is_some_and(|since| now.since(since) >= timeouts.down_after)
    })
}

#[cfg(test)]
mod tests {
    use landfall_proto::model::DiskSpec;
    use proptest::prelude::*;

    use super::*;

    fn at(ms: u64) -> Time {
        Time(Duration::from_millis(ms))
    }

    fn id(number: u64) -> MemberId {
        MemberId::from_number(number)
    }

    fn replica(host: u64, in_sync: &[u64], seeding: Option<u64>, acknowledged: bool) -> Replica {
        Replica {
            host: id(host),
            in_sync: in_sync.iter().map(|n| id(*n)).collect(),
            seeding: seeding.map(id),
            acknowledged,
            ..crate::replica_host::copies::sample()
        }
    }

    fn timeouts() -> ReassignTimeouts {
        ReassignTimeouts { down_after: Duration::from_secs(5), without_copy: Duration::from_secs(900) }
    }

    #[test]
    fn replica_of_down_host_moves_at_once_to_in_sync_host_but_full_resend_waits_for_timeout() {
        let nodes = |up: &[u64], down: &[(u64, u64)]| NodeConditions {
            up: up.iter().map(|n| id(*n)).collect(),
            down: down.iter().map(|(n, since)| (id(*n), at(*since))).collect(),
            staging_failures: BTreeMap::new(),
            ..NodeConditions::default()
        };
        let two = replica(1, &[1, 2], None, true);
        assert_eq!(
            reassign(&two, &nodes(&[2, 3], &[(1, 0)]), timeouts(), at(5_000)),
            Some(Reassignment::Assign(id(2)))
        );
        let one = replica(1, &[1], None, true);
        assert_eq!(reassign(&one, &nodes(&[2], &[(1, 0)]), timeouts(), at(899_999)), None);
        assert_eq!(
            reassign(&one, &nodes(&[2], &[(1, 0)]), timeouts(), at(900_000)),
            Some(Reassignment::Seed { instead_of: id(1) })
        );
        let fresh = replica(1, &[], None, false);
        assert_eq!(
            reassign(&fresh, &nodes(&[2], &[(1, 0)]), timeouts(), at(5_000)),
            Some(Reassignment::Seed { instead_of: id(1) })
        );
        let seeding = replica(1, &[1], Some(2), true);
        assert_eq!(reassign(&seeding, &nodes(&[1, 2], &[]), timeouts(), at(0)), Some(Reassignment::Assign(id(1))));
    }

    #[test]
    fn large_initial_replication_waits_for_its_down_host_before_restarting() {
        let nodes = NodeConditions { up: [id(2)].into(), down: [(id(1), at(0))].into(), ..NodeConditions::default() };
        for mut filling in [replica(1, &[], None, false), replica(3, &[3], Some(1), true)] {
            filling.vm.disks = vec![DiskSpec { target: "vda".parse().unwrap(), bytes: 2 << 40 }];
            filling.allocated.0 = Some(1 << 40);
            let elsewhere = Some(Reassignment::Seed { instead_of: id(1) });
            assert_eq!(reassign(&filling, &nodes, timeouts(), at(899_999)), None);
            assert_eq!(reassign(&filling, &nodes, timeouts(), at(900_000)), elsewhere);
            filling.allocated.0 = Some(1 << 30);
            assert_eq!(reassign(&filling, &nodes, timeouts(), at(5_000)), elsewhere);
        }
    }

    fn faults(storage: &[&str], replicas: &[u128]) -> StagingFaults {
        StagingFaults::new(
            storage.iter().map(|name| (name.parse().unwrap(), "read-only".to_owned())),
            replicas.iter().map(|vm| (VmId(uuid::Uuid::from_u128(*vm)), "damaged".to_owned())),
        )
    }

    #[test]
    fn storage_fault_reassigns_only_affected_replicas() {
        let here = replica(1, &[1, 2], None, true);
        let mut other = here.clone();
        other.vm.id = VmId(uuid::Uuid::from_u128(8));
        let mut elsewhere = here.clone();
        elsewhere.storage = "fast".parse().unwrap();
        let mut unable = StagingFailures::default();
        let moved = |unable: &StagingFailures, replica: &Replica| {
            let unable = BTreeMap::from([(id(1), unable.clone())]);
            let nodes = NodeConditions {
                up: BTreeSet::from([id(1), id(2)]),
                staging_failures: unable,
                ..NodeConditions::default()
            };
            reassign(replica, &nodes, timeouts(), at(5_000)) == Some(Reassignment::Assign(id(2)))
        };
        unable.update(&faults(&[], &[7]), at(0));
        assert!(moved(&unable, &here) && !moved(&unable, &other));
        unable.update(&faults(&["default"], &[]), at(0));
        assert!(moved(&unable, &here) && moved(&unable, &other) && !moved(&unable, &elsewhere));
        unable.update(&faults(&[], &[]), at(1_000));
        assert!(!moved(&unable, &here));
        // A fault that clears and returns starts a new timeout.
        unable.update(&faults(&[], &[7]), at(2_000));
        unable.update(&faults(&["fast"], &[7]), at(4_000));
        assert!(!moved(&unable, &here));
        assert_eq!((unable.since(&here), unable.since(&elsewhere)), (Some(at(2_000)), Some(at(2_000))));
        assert_eq!(unable.since(&other), None);
    }

    #[test]
    fn host_that_cannot_define_the_replica_vm_does_not_take_over_the_replica() {
        let two = replica(1, &[1, 2], None, true);
        let mut unable = StagingFailures::default();
        unable.update(&faults(&[], &[7]), at(0));
        let mut nodes = NodeConditions {
            up: BTreeSet::from([id(2)]),
            down: BTreeMap::from([(id(1), at(0))]),
            staging_failures: BTreeMap::from([(id(2), unable.clone())]),
            ..NodeConditions::default()
        };
        assert_eq!(reassign(&two, &nodes, timeouts(), at(5_000)), None);
        unable.update(&faults(&[], &[8]), at(0));
        nodes.staging_failures.insert(id(2), unable);
        assert_eq!(reassign(&two, &nodes, timeouts(), at(5_000)), Some(Reassignment::Assign(id(2))));
    }

    #[test]
    fn quarantined_host_takes_over_a_replica_only_if_no_other_live_host_is_in_sync() {
        let three = replica(1, &[1, 2, 3], None, true);
        let mut nodes = NodeConditions {
            up: BTreeSet::from([id(2), id(3)]),
            down: BTreeMap::from([(id(1), at(0))]),
            quarantined: BTreeSet::from([id(2)]),
            ..NodeConditions::default()
        };
        assert_eq!(reassign(&three, &nodes, timeouts(), at(5_000)), Some(Reassignment::Assign(id(3))));
        nodes.up.remove(&id(3));
        assert_eq!(reassign(&three, &nodes, timeouts(), at(5_000)), Some(Reassignment::Assign(id(2))));
    }

    proptest! {
        /// A new replica host must come from the in-sync set.
        #[test]
        fn replica_is_reassigned_only_to_live_in_sync_host(
            host in 1u64..5, set in 0u8..16, up in 0u8..16, unable in 0u8..16, seeding in 0u64..5,
            acknowledged in any::<bool>(), now in 0u64..2_000_000
        ) {
            let bits = |mask: u8| (1..5u64).filter(move |n| mask >> (n - 1) & 1 == 1);
            let members: Vec<u64> = bits(set).collect();
            let replica = replica(host, &members, Some(seeding).filter(|s| *s > 0), acknowledged);
            let nodes = NodeConditions {
                up: bits(up).map(id).collect(),
                down: (1..5).filter(|n| !bits(up).any(|u| u == *n)).map(|n| (id(n), at(0))).collect(),
                staging_failures: bits(unable)
                    .map(|n| (id(n), StagingFailures { storage: [(replica.storage.clone(), at(0))].into(), ..StagingFailures::default() }))
                    .collect(),
                ..NodeConditions::default()
            };
            if let Some(Reassignment::Assign(to)) = reassign(&replica, &nodes, timeouts(), at(now)) {
                prop_assert!(replica.in_sync.contains(&to) && nodes.up.contains(&to));
                prop_assert!(!nodes.staging_failures.contains_key(&to));
            }
        }
    }
}
