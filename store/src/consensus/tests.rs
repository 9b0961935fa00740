//! Consensus among real nodes: durability, lease safety and liveness.

use std::time::Duration;

use super::test_cluster::{ONE, TIMING, TestCluster};
use super::*;
use crate::state::Survivor;
use landfall_proto::model::Command;

fn transfers(node: &Consensus) -> usize {
    node.state().resolved_settings().maximum_active_transfers
}

#[tokio::test(start_paused = true)]
async fn three_nodes_elect_leader_and_converge_on_same_state() {
    let (cluster, all) = TestCluster::with_three_voters(1, true).await;
    cluster.set(ONE, 7).await;
    cluster.wait_converged(&all).await;
    let archive = cluster.node(ONE).state().archive().unwrap();
    for id in all {
        assert_eq!(transfers(&cluster.node(id)), 7);
        assert_eq!(cluster.node(id).state().archive().unwrap(), archive, "byte for byte");
        assert_eq!(cluster.node(id).status().voters, BTreeSet::from(all));
        assert_eq!(cluster.node(id).status().leader, Some(ONE));
    }
    let status = cluster.node(ONE).status();
    assert_eq!(status.followers.len(), 2);
    assert!(status.followers.values().all(|follower| follower.lag == 0), "{status:?}");
    let refused = cluster.propose_as(all[1], None, Command::Probe).await;
    assert_eq!(refused, Err(ProposeError::NotLeader { leader: Some(ONE) }));
    assert_eq!(cluster.node(all[1]).linearizable().await, Err(ProposeError::NotLeader { leader: Some(ONE) }));
}

#[tokio::test(start_paused = true)]
async fn partitioned_leader_fails_linearizable_reads_and_is_replaced() {
    let (cluster, [one, two, three]) = TestCluster::with_three_voters(2, true).await;
    cluster.isolate(one, true);
    assert_eq!(cluster.node(one).linearizable().await, Err(ProposeError::NoQuorum));
    assert!(cluster.node(one).status().is_leader, "it goes on saying that it leads: that is no authority");
    let next = cluster.wait_for_leader(&[two, three]).await;
    let term = cluster.claim(next).await;
    cluster.set(next, 9).await;
    cluster.isolate(one, false);
    cluster.wait_converged(&[one, two, three]).await;
    assert_eq!(cluster.node(one).state().term(), Some(term));
    assert_eq!(transfers(&cluster.node(one)), 9);
}

#[tokio::test(start_paused = true)]
async fn proposal_with_deposed_leaders_term_is_rejected_when_applied() {
    let (cluster, all) = TestCluster::with_three_voters(3, true).await;
    let old = cluster.node(ONE).state().term();
    cluster.isolate(ONE, true);
    let next = cluster.wait_for_leader(&all[1..]).await;
    cluster.claim(next).await;
    cluster.isolate(ONE, false);
    let answer = cluster.propose_as(next, old, Command::Probe).await.unwrap();
    assert_eq!(answer.unwrap_err().code, "stale_term");
}

#[tokio::test(start_paused = true)]
async fn node_that_missed_2000_commits_catches_up_from_snapshot() {
    let (cluster, all) = TestCluster::with_three_voters(4, true).await;
    let [_, _, three] = all;
    cluster.isolate(three, true);
    cluster.node(three).set_elections(false);
    let missed = cluster.node(three).status().last_log.unwrap();
    for number in 0..2000u64 {
        cluster.set(ONE, 1 + number % 1000).await;
    }
    let logs = cluster.kv(ONE).scan(b"log/", b"log0", usize::MAX).unwrap();
    assert!(logs.len() as u64 <= limits::SNAPSHOT_EVERY + limits::LOG_KEEP + 50, "{} entries are kept", logs.len());
    let first = u64::from_be_bytes(logs[0].0[4..].try_into().unwrap());
    assert!(first > missed + 1, "the entries that it lacks are gone from the leader's log");
    cluster.isolate(three, false);
    cluster.wait_converged(&all).await;
    let (left, right) = (cluster.node(ONE).state(), cluster.node(three).state());
    assert_eq!(left.archive().unwrap(), right.archive().unwrap(), "replayed and through a snapshot: the same bytes");
    assert!(cluster.node(three).status().snapshot.unwrap() > missed);
    let largest = cluster.net.largest_payload.load(Ordering::SeqCst);
    assert!(largest < 1 << 20, "a call of {largest} bytes");
}

#[tokio::test(start_paused = true)]
async fn acknowledged_commits_survive_power_loss_on_all_nodes() {
    let (mut cluster, all) = TestCluster::with_three_voters(5, true).await;
    for id in all {
        cluster.kv(id).set_latency(Duration::from_millis(5));
    }
    for round in 0..12u64 {
        let leader = cluster.wait_for_leader(&all).await;
        if cluster.node(leader).state().cluster.leadership.is_none_or(|leadership| leadership.member != leader) {
            cluster.claim(leader).await;
        }
        for step in 0..(3 + round % 5) {
            cluster.set(leader, 1 + round * 20 + step).await;
        }
        let acknowledged = cluster.node(leader).state();
        // Another proposal is in flight during the power loss.
        let (node, term) = (cluster.node(leader), acknowledged.term());
        let at = cluster.clock.wall();
        let under_way =
            tokio::spawn(
                async move { node.propose(Proposal { request: None, at, term, command: Command::Probe }).await },
            );
        tokio::time::sleep(Duration::from_millis(round)).await;
        for id in all {
            cluster.power_off(id).await;
        }
        let _ = under_way.await.unwrap();
        for id in all {
            cluster.start(id).await;
        }
        cluster.wait_converged(&all).await;
        for id in all {
            let state = cluster.node(id).state();
            assert_eq!(state.settings, acknowledged.settings, "round {round}");
            assert_eq!(state.cluster.members, acknowledged.cluster.members);
            assert_eq!(state.term(), acknowledged.term());
        }
    }
}

/// Isolates and reconnects a voter. Returns true if it became leader during the old leader's lease.
async fn second_leader_within_a_lease(seed: u64, holds: bool) -> bool {
    let (cluster, [owner, _, isolated]) = TestCluster::with_three_voters(seed, holds).await;
    let lease = Timing::STANDARD.lease();
    cluster.isolate(isolated, true);
    let mut overlap = false;
    let mut until = Time::default();
    for tick in 0..1200u32 {
        if tick == 400 {
            cluster.isolate(isolated, false);
        }
        if tick % 50 == 0 {
            let asked = cluster.clock.now();
            cluster.node(owner).hold_votes_until(asked.after(lease));
            let node = cluster.node(owner);
            if matches!(tokio::time::timeout(Duration::from_millis(300), node.linearizable()).await, Ok(Ok(_))) {
                until = asked.after(lease);
            }
        }
        overlap |= cluster.node(isolated).status().is_leader && cluster.clock.now() < until;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The vote hold expires, so a leader can eventually commit.
    let leader = cluster.wait_for_leader(&[owner, isolated]).await;
    cluster.claim(leader).await;
    overlap
}

#[tokio::test(start_paused = true)]
async fn reconnected_voter_is_never_elected_during_leader_lease() {
    for seed in 0..12 {
        assert!(!second_leader_within_a_lease(seed, true).await, "two lead within a lease, seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_vote_delay_reconnected_voter_can_be_elected_during_leader_lease() {
    let mut won = 0;
    for seed in 0..12 {
        won += u32::from(second_leader_within_a_lease(seed, false).await);
    }
    assert!(won > 0, "the test above could not fail");
}

#[tokio::test(start_paused = true)]
async fn witness_with_newest_log_leads_until_data_node_catches_up() {
    let mut cluster = TestCluster::new(6, true);
    cluster.start(ONE).await;
    cluster.node(ONE).found(BTreeSet::from([ONE])).await.unwrap();
    cluster.wait_until("a first leader", |cluster| cluster.node(ONE).status().is_leader).await;
    cluster.propose_as(ONE, None, Command::Found(Box::new(test_cluster::founding()))).await.unwrap().unwrap();
    cluster.claim(ONE).await;
    let two = cluster.admit("r2", false).await;
    let witness = cluster.admit("rw", true).await;
    cluster.node(witness).set_elections(false);
    cluster.node(ONE).change_voters(BTreeSet::from([ONE, two, witness])).await.unwrap();
    cluster.wait_converged(&[ONE, two, witness]).await;

    cluster.isolate(two, true);
    cluster.set(ONE, 42).await;
    cluster.power_off(ONE).await;
    cluster.isolate(two, false);
    tokio::time::sleep(Duration::from_secs(20)).await;
    let leads = |cluster: &TestCluster, id| cluster.node(id).status().is_leader;
    assert!(
        !leads(&cluster, two) && !leads(&cluster, witness),
        "the data host's log is too old, the witness does not stand"
    );

    cluster.node(witness).set_elections(true);
    assert_eq!(cluster.wait_for_leader(&[two, witness]).await, witness);
    cluster
        .wait_until("copy", |cluster| cluster.node(two).status().applied == cluster.node(witness).status().last_log)
        .await;
    cluster.node(witness).set_elections(false);
    cluster.node(witness).set_heartbeats(false);
    cluster.wait_until("data host that leads", |cluster| leads(cluster, two)).await;
    cluster.node(witness).set_heartbeats(true);
    cluster.claim(two).await;
    assert_eq!(transfers(&cluster.node(two)), 42);
    let refused = cluster.propose_as(two, None, Command::Lead(witness)).await.unwrap();
    assert_eq!(refused.unwrap_err().code, "witness");
}

#[tokio::test(start_paused = true)]
async fn node_with_failed_sync_reports_error_and_stops_voting() {
    let (cluster, all) = TestCluster::with_three_voters(7, true).await;
    let [one, two, three] = all;
    cluster.kv(three).fail_sync_after(0);
    cluster.set(one, 5).await;
    cluster.wait_until("fault", |cluster| cluster.node(three).status().fault.is_some()).await;
    cluster.isolate(one, true);
    tokio::time::sleep(Duration::from_secs(20)).await;
    assert!(!cluster.node(two).status().is_leader, "its only possible second vote is that of a host that has failed");
    cluster.isolate(one, false);
    cluster.wait_for_leader(&[one, two]).await;
}

#[tokio::test(start_paused = true)]
async fn raft_node_signals_fatal_error_after_storage_failure_but_not_after_shutdown() {
    let (cluster, [one, two, three]) = TestCluster::with_three_voters(7, true).await;
    cluster.kv(three).fail_sync_after(0);
    cluster.set(one, 5).await;
    cluster.node(two).shutdown().await;
    for member in [one, two, three] {
        let died = tokio::time::timeout(Duration::from_secs(20), cluster.node(member).died()).await;
        assert_eq!(died.is_ok(), member == three, "{member}: {died:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_does_not_retry_failed_follower_in_busy_loop() {
    let (cluster, [one, _, three]) = TestCluster::with_three_voters(7, true).await;
    cluster.kv(three).fail_sync_after(0);
    cluster.set(one, 5).await;
    cluster.wait_until("fault", |cluster| cluster.node(three).status().fault.is_some()).await;
    let before = cluster.net.calls.load(Ordering::SeqCst);
    tokio::time::sleep(Duration::from_secs(60)).await;
    let calls = cluster.net.calls.load(Ordering::SeqCst) - before;
    // Allow for heartbeats to two followers, plus elections that the failed node requests.
    let most = 3 * 60_000 / TIMING.heartbeat_ms;
    assert!(calls <= most, "{calls} calls in a minute, not at most {most}");
}

#[tokio::test(start_paused = true)]
async fn voters_can_be_changed_and_members_removed() {
    let (mut cluster, [one, two, three]) = TestCluster::with_three_voters(8, true).await;
    let four = cluster.admit("r4", false).await;
    cluster
        .wait_until("learner", |cluster| cluster.node(one).status().followers.get(&four).is_some_and(|f| f.lag == 0))
        .await;
    cluster.node(one).change_voters(BTreeSet::from([one, two, four])).await.unwrap();
    let status = cluster.node(one).status();
    assert_eq!((status.voters, status.learners), (BTreeSet::from([one, two, four]), BTreeSet::from([three])));
    cluster.node(one).remove(three).await.unwrap();
    cluster.node(one).remove(four).await.unwrap();
    let status = cluster.node(one).status();
    assert_eq!((status.voters, status.learners), (BTreeSet::from([one, two]), BTreeSet::new()));
    let unknown = cluster.node(one).change_voters(BTreeSet::from([one, two, MemberId::from_number(999)])).await;
    assert!(matches!(unknown, Err(ProposeError::Membership(_))), "{unknown:?}");
}

#[tokio::test(start_paused = true)]
async fn third_voter_adds_fault_tolerance_only_after_membership_change_commits() {
    let (cluster, [one, two, three]) = TestCluster::with_three_voters(31, true).await;
    cluster.node(one).change_voters(BTreeSet::from([one, two])).await.unwrap();
    assert_eq!(cluster.node(one).status().tolerates, 0);
    cluster.isolate(two, true);
    let leader = cluster.node(one);
    let change = tokio::spawn(async move { leader.change_voters(BTreeSet::from([one, two, three])).await });
    cluster.wait_until("change", |cluster| cluster.node(one).status().changing).await;
    let status = cluster.node(one).status();
    assert_eq!((status.voters.len(), status.tolerates), (3, 0), "{status:?}");
    cluster.isolate(two, false);
    change.await.unwrap().unwrap();
    assert_eq!(cluster.node(one).status().tolerates, 1);
}

#[tokio::test(start_paused = true)]
async fn replication_batches_fit_frame_limit_and_oversized_entry_is_rejected() {
    let (cluster, all) = TestCluster::with_three_voters(9, true).await;
    cluster.isolate(all[2], true);
    cluster.node(all[2]).set_elections(false);
    let large = |length: usize, value: u64| {
        let changes = [("apply_vm_limit".to_owned(), Some(value.to_string()))].into();
        Command::Set { changes, expect: None, by: "x".repeat(length) }
    };
    for value in 1..60 {
        cluster.propose(ONE, large(62 << 10, value)).await;
    }
    cluster.isolate(all[2], false);
    cluster.wait_converged(&all).await;
    let largest = cluster.net.largest_payload.load(Ordering::SeqCst);
    assert!((500 << 10..1 << 20).contains(&largest), "the largest call has {largest} bytes");
    let refused = cluster.propose_as(ONE, None, large(64 << 10, 1)).await;
    assert!(matches!(refused, Err(ProposeError::TooLarge { .. })), "{refused:?}");
}

#[tokio::test(start_paused = true)]
async fn forced_recovery_from_quorum_loss_starts_single_voter_cluster_with_same_settings() {
    let (mut cluster, [one, two, three]) = TestCluster::with_three_voters(10, true).await;
    cluster.set(one, 6).await;
    cluster.wait_converged(&[one, two, three]).await;
    let before = cluster.node(two).state();
    for id in [one, two, three] {
        cluster.power_off(id).await;
    }
    let survivor = Survivor { member: two, points: BTreeSet::new(), at: UnixMillis(9) };
    recover(Arc::new(cluster.kv(two).clone()), &survivor).await.unwrap();
    cluster.start(two).await;
    assert_eq!(cluster.wait_for_leader(&[two]).await, two);
    let state = cluster.node(two).state();
    assert_eq!((state.cluster.incarnation, state.cluster.leadership), (1, None));
    assert_eq!(state.settings.values, before.settings.values);
    assert!(state.revision() > before.revision());
    assert_eq!(cluster.node(two).status().voters, BTreeSet::from([two]));
    let term = cluster.claim(two).await;
    assert!(Some(term) > before.term());
    assert_eq!(cluster.node(two).state().cluster.members.keys().copied().collect::<Vec<_>>(), [two]);
}

#[tokio::test(start_paused = true)]
async fn crash_during_recovery_from_quorum_loss_leaves_old_or_new_cluster_state_intact() {
    let (mut cluster, [one, two, three]) = TestCluster::with_three_voters(12, true).await;
    cluster.set(one, 6).await;
    cluster.wait_converged(&[one, two, three]).await;
    for id in [one, two, three] {
        cluster.power_off(id).await;
    }
    let survivor = Survivor { member: two, points: BTreeSet::new(), at: UnixMillis(9) };
    let mut lives = Vec::new();
    for syncs in 0..3 {
        let kv = cluster.kv(two).clone();
        kv.fail_sync_after(syncs);
        let begun = recover(Arc::new(kv.clone()), &survivor).await;
        kv.cut();
        cluster.start(two).await;
        let life = cluster.node(two).state().cluster.incarnation;
        if life > 0 {
            assert_eq!(cluster.wait_for_leader(&[two]).await, two);
            cluster.claim(two).await;
            cluster.set(two, 7).await;
        }
        lives.push((begun.is_ok(), life));
        cluster.power_off(two).await;
    }
    assert_eq!(lives, [(false, 0), (false, 1), (true, 2)]);
}

#[tokio::test(start_paused = true)]
async fn same_seed_gives_same_election_history() {
    let mut traces = BTreeSet::new();
    for _ in 0..3 {
        let (cluster, all) = TestCluster::with_three_voters(11, true).await;
        let mut trace = Vec::new();
        for id in [0, 1, 2, 0] {
            cluster.isolate(all[id], true);
            tokio::time::sleep(Duration::from_millis(5700)).await;
            cluster.isolate(all[id], false);
            let leader = cluster.wait_for_leader(&all).await;
            trace.push((leader, cluster.clock.now(), all.map(|id| cluster.node(id).status().vote_term)));
        }
        traces.insert(format!("{trace:?}"));
    }
    assert_eq!(traces.len(), 1, "{traces:#?}");
}
