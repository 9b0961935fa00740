//! Decides which replicas move off a drained node, where they go, and which must remain.
//!
//! A replica that the node receives is reassigned, in one commit, to a suitable member of its in-sync set (the nodes
//! with all acknowledged data). If there is none, it is copied to a node chosen as for a new replica. A second copy on
//! the drained node is replaced by [`crate::replica_host::copies`], which treats that node as unavailable. VMs that run
//! on the node are not moved.

use std::collections::BTreeSet;

use landfall_proto::id::MemberId;
use landfall_proto::model::Replica;

use crate::replica_host::copies::takeover_obstacle;
use crate::replica_host::placement;
use crate::replica_host::placement::{Candidate, NodeState, PlacementRequest};

/// The action needed to move one replica off a drained node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DrainAction {
    /// The drained node has no copy of the replica.
    None,
    /// Make this node the replica host: immediately if it has a copy, otherwise after copying the replica.
    Hold(MemberId),
    /// Restart initial replication on this node, because there is no data to copy yet.
    Fill(MemberId),
    /// The replica is already being moved.
    UnderWay,
    /// The replica cannot be moved, for the given reason.
    Stays(String),
}

/// Uses of a replica that prevent it from being moved.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReplicaUsage {
    /// Whether the VM is failed over.
    pub failed_over: bool,
    /// Whether a test failover of the VM is running.
    pub tested: bool,
    /// Whether the VM's old disks on this node are being imported into the replica.
    pub returning: bool,
}

/// Decides how to move `replica` off the drained `member`. `down` lists the members considered dead, and `seed` drives
/// the random choice among suitable nodes.
pub fn drain_action(
    replica: &Replica,
    member: MemberId,
    candidates: &[Candidate],
    down: &BTreeSet<MemberId>,
    usage: ReplicaUsage,
    seed: [u8; 32],
) -> DrainAction {
    let is_receiver = replica.receiver() == member;
    if !is_receiver && !replica.in_sync.contains(&member) {
        return DrainAction::None;
    }
    if usage.failed_over {
        let reason = match is_receiver {
            true => {
                "the VM is failed over and running on that host; add --restart to shut it down and start it on \
                 another host"
            }
            false => "the VM is failed over, so its copies are not moved",
        };
        return DrainAction::Stays(reason.to_owned());
    }
    let is_up = |candidate: &Candidate| candidate.state == NodeState::Up && !down.contains(&candidate.member);
    let is_suitable =
        |candidate: &&Candidate| is_up(candidate) && takeover_obstacle(candidate, &replica.storage).is_none();
    let others = || candidates.iter().filter(|candidate| candidate.member != member);
    if !is_receiver {
        return match choose_target(replica, others().filter(|node| !replica.in_sync.contains(&node.member)), down, seed)
        {
            _ if replica.joiner.is_some() => DrainAction::UnderWay,
            Ok(_) => DrainAction::UnderWay,
            Err(why) => DrainAction::Stays(format!("no other host can take this copy ({why})")),
        };
    }
    if usage.tested {
        return DrainAction::Stays(
            "a test failover of the VM is running; stop it first with `landfall failover test VM --stop`".to_owned(),
        );
    }
    if usage.returning {
        return DrainAction::Stays("the VM's old disks on that host are being turned into a replica".to_owned());
    }
    if replica.handover.is_some() {
        return DrainAction::UnderWay;
    }
    let has_nothing_to_copy = replica.seeding == Some(member) || !replica.acknowledged;
    if let Some(successor) = others().find(|node| replica.in_sync.contains(&node.member) && is_suitable(node))
        && replica.acknowledged
    {
        return DrainAction::Hold(successor.member);
    }
    let nodes_without_copy = others().filter(|node| !replica.in_sync.contains(&node.member));
    match choose_target(replica, nodes_without_copy, down, seed) {
        Ok(to) if has_nothing_to_copy => DrainAction::Fill(to),
        Ok(to) => DrainAction::Hold(to),
        Err(why) => DrainAction::Stays(format!("no other host can take the replica ({why})")),
    }
}

/// Returns the replica host if it is not `member`, is up and has all acknowledged data. In that case, shutting down
/// `member` neither loses data nor stalls replication.
pub fn other_healthy_host(
    replica: &Replica,
    member: MemberId,
    candidates: &[Candidate],
    down: &BTreeSet<MemberId>,
) -> Option<MemberId> {
    let receiver = replica.receiver();
    let is_up = candidates.iter().any(|node| node.member == receiver && node.state == NodeState::Up)
        && !down.contains(&receiver);
    (receiver != member && is_up && replica.acknowledged && replica.in_sync.contains(&receiver)).then_some(receiver)
}

/// Returns true if the cluster keeps its quorum without `member`. Each voter is paired with whether it is reachable.
pub fn has_quorum_without(member: MemberId, voters: &[(MemberId, bool)]) -> bool {
    let remaining_voters = voters.iter().filter(|(voter, is_reachable)| *is_reachable && *voter != member).count();
    remaining_voters * 2 > voters.len()
}

/// Chooses a node for the replica from `candidates`, or returns why none is suitable.
fn choose_target<'a>(
    replica: &Replica,
    candidates: impl Iterator<Item = &'a Candidate>,
    down: &BTreeSet<MemberId>,
    seed: [u8; 32],
) -> Result<MemberId, String> {
    let mut candidates: Vec<Candidate> = candidates.cloned().collect();
    for candidate in candidates.iter_mut().filter(|candidate| down.contains(&candidate.member)) {
        candidate.state = NodeState::Down;
    }
    let request = PlacementRequest::for_replica(replica, None);
    let (chosen, passed_over) = placement::choose_node(&candidates, &request, seed);
    chosen.ok_or_else(|| match passed_over.is_empty() {
        true => "there is none".to_owned(),
        false => placement::format_reasons(&passed_over),
    })
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Position, UnixMillis};
    use landfall_proto::model::{Handover, Joiner};
    use proptest::prelude::*;

    use super::*;

    fn id(number: u64) -> MemberId {
        MemberId::from_number(number)
    }

    fn candidate(number: u64) -> Candidate {
        Candidate { drained: number == 1, ..placement::candidate(number) }
    }

    fn replica(host: u64, in_sync: &[u64]) -> Replica {
        Replica {
            host: id(host),
            in_sync: in_sync.iter().map(|number| id(*number)).collect(),
            acknowledged: true,
            storage: "default".parse().unwrap(),
            ..crate::replica_host::copies::sample()
        }
    }

    fn action_for(replica: &Replica, candidates: &[Candidate], usage: ReplicaUsage) -> DrainAction {
        drain_action(replica, id(1), candidates, &BTreeSet::new(), usage, [7; 32])
    }

    #[test]
    fn drain_prefers_in_sync_host_over_making_a_new_copy() {
        let all = [candidate(1), candidate(2), candidate(3)];
        assert_eq!(action_for(&replica(1, &[1, 3]), &all, ReplicaUsage::default()), DrainAction::Hold(id(3)));
        assert_eq!(action_for(&replica(2, &[2, 3]), &all, ReplicaUsage::default()), DrainAction::None);
        // If the in-sync host is unavailable, another host makes a copy.
        let ill = [candidate(1), candidate(2), Candidate { drained: true, ..candidate(3) }];
        assert_eq!(action_for(&replica(1, &[1, 3]), &ill, ReplicaUsage::default()), DrainAction::Hold(id(2)));
        let down = BTreeSet::from([id(3)]);
        assert_eq!(
            drain_action(&replica(1, &[1, 3]), id(1), &all, &down, ReplicaUsage::default(), [7; 32]),
            DrainAction::Hold(id(2))
        );
    }

    #[test]
    fn drain_restarts_unfinished_initial_replication_on_another_host() {
        let all = [candidate(1), candidate(2)];
        let begun = Replica { acknowledged: false, ..replica(1, &[1]) };
        assert_eq!(action_for(&begun, &all, ReplicaUsage::default()), DrainAction::Fill(id(2)));
        let filling = Replica { seeding: Some(id(1)), ..replica(9, &[9]) };
        assert_eq!(action_for(&filling, &all, ReplicaUsage::default()), DrainAction::Fill(id(2)));
    }

    #[test]
    fn replica_that_cannot_be_drained_stays_with_a_reason() {
        let all = [candidate(1), candidate(2)];
        let alone = [candidate(1), Candidate { witness: true, ..candidate(9) }];
        let usages = [
            (ReplicaUsage { failed_over: true, ..ReplicaUsage::default() }, "failed over"),
            (ReplicaUsage { tested: true, ..ReplicaUsage::default() }, "test failover"),
            (ReplicaUsage { returning: true, ..ReplicaUsage::default() }, "turned into a replica"),
        ];
        for (usage, word) in usages {
            let DrainAction::Stays(why) = action_for(&replica(1, &[1, 2]), &all, usage) else { panic!("{word}") };
            assert!(why.contains(word), "{why}");
        }
        let DrainAction::Stays(why) = action_for(&replica(1, &[1]), &alone, ReplicaUsage::default()) else { panic!() };
        assert!(why.contains("r9: ") && why.contains("witness"), "{why}");
        let DrainAction::Stays(why) = action_for(&replica(1, &[1]), &all[..1], ReplicaUsage::default()) else {
            panic!()
        };
        assert!(why.contains("there is none"), "{why}");
        let DrainAction::Stays(why) = action_for(&replica(2, &[1, 2]), &all, ReplicaUsage::default()) else { panic!() };
        assert!(why.contains("this copy"), "{why}");
    }

    #[test]
    fn host_may_shut_down_only_if_replicas_and_quorum_survive_without_it() {
        let all = [candidate(1), candidate(2)];
        let kept = |replica: &Replica, down: &[u64]| {
            other_healthy_host(replica, id(1), &all, &down.iter().map(|number| id(*number)).collect())
        };
        assert_eq!(kept(&replica(2, &[1, 2]), &[]), Some(id(2)));
        assert_eq!(kept(&replica(1, &[1, 2]), &[]), None, "it receives the replica itself");
        assert_eq!(kept(&replica(2, &[1]), &[]), None, "the other one lacks something");
        assert_eq!(kept(&replica(2, &[1, 2]), &[2]), None, "the other one is gone");
        let voters = |answer: [bool; 3]| [1, 2, 3].map(id).into_iter().zip(answer).collect::<Vec<_>>();
        assert!(
            has_quorum_without(id(1), &voters([true; 3])) && has_quorum_without(id(1), &voters([false, true, true]))
        );
        assert!(!has_quorum_without(id(1), &voters([true, true, false])));
        assert!(!has_quorum_without(id(1), &voters([true; 3])[..2]), "of two voters each one is needed");
        assert!(has_quorum_without(id(9), &voters([true; 3])), "no voter at all");
    }

    #[test]
    fn host_drain_waits_for_replica_move_or_copy_in_progress() {
        let all = [candidate(1), candidate(2), candidate(3)];
        let handover = Some(Handover { to: id(3), since: UnixMillis(0), begun: Position::default() });
        assert_eq!(
            action_for(&Replica { handover, ..replica(1, &[1]) }, &all, ReplicaUsage::default()),
            DrainAction::UnderWay
        );
        let joiner = Some(Joiner { member: id(3), begun: Position::default() });
        assert_eq!(
            action_for(&Replica { joiner, ..replica(2, &[1, 2]) }, &all[..2], ReplicaUsage::default()),
            DrainAction::UnderWay
        );
        assert_eq!(action_for(&replica(2, &[1, 2]), &all, ReplicaUsage::default()), DrainAction::UnderWay);
    }

    proptest! {
        #[test]
        fn drain_moves_replicas_only_to_healthy_hosts(
            host in 1u64..5,
            others in prop::collection::btree_set(1u64..5, 0..4),
            acknowledged in any::<bool>(),
            ill in prop::collection::btree_set(2u64..5, 0..3),
            lost in prop::collection::btree_set(2u64..5, 0..3),
            seed in any::<[u8; 32]>(),
        ) {
            let mut candidates: Vec<Candidate> = (1..5).map(candidate).collect();
            for one in candidates.iter_mut().filter(|one| ill.contains(&one.member.number())) {
                one.vm_service_fault = Some("it is stopped".to_owned());
            }
            let in_sync: Vec<u64> = others.into_iter().chain([host]).filter(|_| acknowledged).collect();
            let replica = Replica { acknowledged, ..replica(host, &in_sync) };
            let down: BTreeSet<MemberId> = lost.iter().map(|number| id(*number)).collect();
            let tied = drain_action(&replica, id(1), &candidates, &down, ReplicaUsage::default(), seed);
            prop_assert_eq!(tied == DrainAction::None, host != 1 && !in_sync.contains(&1));
            if let DrainAction::Hold(to) | DrainAction::Fill(to) = tied {
                prop_assert!(to != id(1) && !ill.contains(&to.number()) && !down.contains(&to), "{}", to);
            }
        }
    }
}
