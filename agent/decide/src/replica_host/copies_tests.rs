//! Tests how the leader adds and removes copies of a replica.

use landfall_proto::id::{Epoch, Position, UnixMillis};
use landfall_proto::model::{Frequency, Joiner, VmSpec};
use proptest::prelude::*;

use super::*;
use crate::replica_host::placement::candidate;

fn id(number: u64) -> MemberId {
    MemberId::from_number(number)
}

fn set(numbers: &[u64]) -> BTreeSet<MemberId> {
    numbers.iter().map(|number| id(*number)).collect()
}

pub(crate) fn replica(in_sync: &[u64]) -> Replica {
    Replica {
        vm: VmSpec {
            id: VmId(uuid::Uuid::from_u128(7)),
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
        host: id(1),
        in_sync: set(in_sync),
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
    }
}

/// A replica on one node.
pub(crate) fn sample() -> Replica {
    replica(&[1])
}

#[derive(Default)]
struct TestCluster {
    candidates: Vec<Candidate>,
    down: BTreeSet<MemberId>,
    unfit: BTreeSet<MemberId>,
    resting: BTreeSet<MemberId>,
}

impl TestCluster {
    fn of(count: u64) -> Self {
        Self { candidates: (1..=count).map(candidate).collect(), ..Self::default() }
    }

    fn next(&self, replica: &Replica, wanted: usize) -> Option<Step> {
        let Self { candidates, down, unfit, resting } = self;
        next_step(replica, wanted, false, ClusterNodes { candidates, down, unfit, in_cooldown: resting }, [5; 32]).0
    }
}

#[test]
fn missing_redundant_replica_copy_is_created_only_on_an_eligible_host() {
    let mut cluster = TestCluster::of(4);
    cluster.candidates[1].witness = true;
    cluster.candidates[2].locations[0].free_bytes = 0;
    assert_eq!(cluster.next(&replica(&[1]), 2), Some(Step::Copy(id(4))));
    assert_eq!(cluster.next(&replica(&[1]), 1), None, "one is wanted");
    let TestCluster { candidates, down, unfit, resting } = &cluster;
    let site = ClusterNodes { candidates, down, unfit, in_cooldown: resting };
    let (_, report) = next_step(&replica(&[1]), 2, false, site, [5; 32]);
    let reason = |node: &str| report.iter().find(|one| one.node.as_str() == node).unwrap().reason.clone();
    assert!(reason("r2").contains("witness") && reason("r3").contains("free for replicas"), "{report:?}");
    assert!(reason("r1").contains("has it already"), "{report:?}");
    cluster.resting = set(&[4]);
    assert_eq!(cluster.next(&replica(&[1]), 2), None, "one that failed a moment ago rests");
    assert_eq!(TestCluster::of(1).next(&replica(&[1]), 2), None, "nobody else is there");
}

#[test]
fn no_redundant_replica_copy_starts_before_initial_replication_ends_or_during_a_move() {
    let cluster = TestCluster::of(3);
    let not = |change: &dyn Fn(&mut Replica)| {
        let mut replica = replica(&[1]);
        change(&mut replica);
        cluster.next(&replica, 2)
    };
    assert_eq!(not(&|replica| replica.acknowledged = false), None);
    assert_eq!(not(&|replica| replica.seeding = Some(id(2))), None);
    let handover = |to| landfall_proto::model::Handover { to, since: UnixMillis(0), begun: Position::default() };
    assert_eq!(not(&|replica| replica.handover = Some(handover(id(2)))), None);
}

#[test]
fn failed_over_replica_keeps_its_redundant_copies_and_gets_no_new_ones() {
    let cluster = TestCluster::of(3);
    let TestCluster { candidates, down, unfit, resting } = &cluster;
    let site = ClusterNodes { candidates, down, unfit, in_cooldown: resting };
    let failed_over = |replica: &Replica| next_step(replica, 2, true, site, [5; 32]).0;
    assert_eq!(failed_over(&replica(&[1])), None);
    assert_eq!(failed_over(&replica(&[1, 2, 3])), None);
    let joiner = Some(Joiner { member: id(2), begun: Position::default() });
    assert_eq!(failed_over(&Replica { joiner, ..replica(&[1]) }), Some(Step::GiveUp));
}

#[test]
fn down_host_leaves_in_sync_replica_set_unless_the_receiving_host_is_down_too() {
    let mut cluster = TestCluster::of(3);
    cluster.down = set(&[2]);
    assert_eq!(cluster.next(&replica(&[1, 2]), 2), Some(Step::Leave(id(2))));
    cluster.down = set(&[1, 2]);
    assert_eq!(cluster.next(&replica(&[1, 2]), 2), None, "whichever comes back first has everything");
    cluster.down.clear();
    cluster.candidates[0].state = NodeState::Suspect;
    assert_eq!(cluster.next(&replica(&[1]), 2), None);
}

#[test]
fn replica_copy_on_unhealthy_host_is_removed_only_after_its_replacement_is_in_sync() {
    let mut cluster = TestCluster::of(3);
    cluster.candidates[1].vm_service_fault = Some("is stopped".to_owned());
    cluster.unfit = set(&[2]);
    assert_eq!(cluster.next(&replica(&[1, 2]), 2), Some(Step::Copy(id(3))));
    assert_eq!(cluster.next(&replica(&[1, 2, 3]), 2), Some(Step::Leave(id(2))));
    cluster.candidates.truncate(2);
    assert_eq!(cluster.next(&replica(&[1, 2]), 2), None, "it is all that there is");
}

#[test]
fn replica_copy_in_progress_is_aborted_if_target_host_is_down_drained_or_not_needed() {
    let mut cluster = TestCluster::of(3);
    let joining = Replica { joiner: Some(Joiner { member: id(2), begun: Position::default() }), ..replica(&[1]) };
    assert_eq!(cluster.next(&joining, 2), None);
    assert_eq!(cluster.next(&joining, 1), Some(Step::GiveUp));
    cluster.down = set(&[2]);
    assert_eq!(cluster.next(&joining, 2), Some(Step::GiveUp));
    cluster.down.clear();
    cluster.candidates[1].drained = true;
    assert_eq!(cluster.next(&joining, 2), Some(Step::GiveUp));
}

#[test]
fn host_that_lost_its_replica_copy_gets_no_new_one_during_a_cooldown() {
    let at = |seconds| Time(Duration::from_secs(seconds));
    let (mut ledger, one) = (CopyHistory::default(), replica(&[1, 2]));
    let vm = one.vm.id;
    ledger.update([&one], at(0));
    ledger.update([&replica(&[1])], at(1));
    assert_eq!(ledger.members_in_cooldown(vm), set(&[2]));
    ledger.update([&replica(&[1])], at(10));
    assert_eq!(ledger.members_in_cooldown(vm), set(&[2]));
    ledger.update([&replica(&[1])], at(11));
    assert_eq!(ledger.members_in_cooldown(vm), set(&[]));
    // A host that finishes joining gets no cooldown; one whose copy is aborted does.
    let joining = Replica { joiner: Some(Joiner { member: id(2), begun: Position::default() }), ..replica(&[1]) };
    ledger.update([&joining], at(12));
    ledger.update([&one], at(13));
    assert_eq!(ledger.members_in_cooldown(vm), set(&[]));
    ledger.update([&joining], at(14));
    ledger.update([&replica(&[1])], at(15));
    assert_eq!(ledger.members_in_cooldown(vm), set(&[2]));

    let mut candidates = vec![candidate(1), candidate(2)];
    let patience = Duration::from_secs(5);
    candidates[1].drained = true;
    ledger.update([&one], at(20));
    assert_eq!(ledger.update_unfit(&one, &candidates, patience, at(20)), set(&[]));
    assert_eq!(ledger.update_unfit(&one, &candidates, patience, at(25)), set(&[2]));
    candidates[1].drained = false;
    assert_eq!(ledger.update_unfit(&one, &candidates, patience, at(26)), set(&[]));
    candidates[1].drained = true;
    assert_eq!(ledger.update_unfit(&one, &candidates, patience, at(27)), set(&[]), "it begins anew");
}

proptest! {
    /// The in-sync set never loses the replica host or a needed healthy host, and never gains an ineligible one.
    #[test]
    fn replica_redundancy_management_never_removes_a_needed_healthy_copy(
        count in 1u64..6, members in 0u8..32, down in 0u8..32, unfit in 0u8..32, faults in 0u8..32, wanted in 1usize..3,
        seed in any::<u64>(),
    ) {
        let bits = |mask: u8| (1..=count).filter(move |n| mask >> (n - 1) & 1 == 1);
        let in_sync: Vec<u64> = std::iter::once(1).chain(bits(members).filter(|n| *n != 1)).collect();
        let mut cluster = TestCluster::of(count);
        bits(faults).for_each(|n| cluster.candidates[n as usize - 1].drained = true);
        cluster.down = bits(down).map(id).collect();
        cluster.unfit = bits(unfit).map(id).collect();
        let replica = replica(&in_sync);
        let TestCluster { candidates, down, unfit, resting } = &cluster;
        let site = ClusterNodes { candidates, down, unfit, in_cooldown: resting };
        match next_step(&replica, wanted, false, site, *blake3::hash(&seed.to_le_bytes()).as_bytes()).0 {
            Some(Step::Leave(member)) => {
                prop_assert!(member != replica.host && replica.in_sync.contains(&member));
                prop_assert!(down.contains(&member) || replica.in_sync.len() > wanted);
            }
            Some(Step::Copy(member)) => {
                prop_assert!(!replica.in_sync.contains(&member));
                prop_assert!(!candidates.iter().any(|one| one.member == member && one.drained));
            }
            Some(Step::GiveUp) => prop_assert!(false, "nobody copies"),
            None => {}
        }
    }
}
