//! Durability of log entries and votes. A leader syncs its entries in parallel with replication, and a power loss in
//! between must not lose a committed entry. Followers sync before they answer.

use std::time::Duration;

use landfall_proto::model::Command;
use openraft::CommittedLeaderId;
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::task::JoinHandle;

use super::test_cluster::{ONE, TestCluster, founding};
use super::*;

/// Long enough for a restarted node to report leadership, and much shorter than an election.
const STARTUP_WAIT: Duration = Duration::from_millis(100);

/// Whether `id`, which has just started, leads without an election.
async fn resumes_leadership(cluster: &TestCluster, id: MemberId) -> bool {
    tokio::time::sleep(STARTUP_WAIT).await;
    cluster.node(id).status().is_leader
}

fn transfers(node: &Consensus) -> usize {
    node.state().resolved_settings().maximum_active_transfers
}

/// Creates three nodes, the third isolated, and proposes the value 99. The second node has synced the entry, while the
/// leader's sync hangs.
async fn half_committed(seed: u64) -> (TestCluster, [MemberId; 3], JoinHandle<Result<Applied, ProposeError>>) {
    let (cluster, all) = TestCluster::with_three_voters(seed, true).await;
    let [one, two, three] = all;
    cluster.set(one, 5).await;
    cluster.wait_converged(&all).await;
    cluster.isolate(three, true);
    cluster.node(three).set_elections(false);
    let before = cluster.node(one).status().last_log;
    cluster.kv(one).hang(true);
    let changes = [("maximum_active_transfers".to_owned(), Some("99".to_owned()))].into();
    let command = Command::Set { changes, expect: None, by: "test".to_owned() };
    let (node, at) = (cluster.node(one), cluster.clock.wall());
    let proposal = Proposal { request: None, at, term: node.state().term(), command };
    let asked = tokio::spawn(async move { node.propose(proposal).await });
    let has = |cluster: &TestCluster, index| {
        cluster.kv(two).durable().contains_key([&b"log/"[..], &u64::to_be_bytes(index)].concat().as_slice())
    };
    let index = before.unwrap() + 1;
    cluster.wait_until("entry on the second host's disk", |cluster| has(cluster, index)).await;
    // Long enough for heartbeats, which must not announce that it is committed either.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!asked.is_finished(), "answered before the leader's own copy is on its disk");
    for id in [one, two] {
        assert_eq!(
            (transfers(&cluster.node(id)), cluster.node(id).status().applied),
            (5, before),
            "{id} has applied it"
        );
    }
    (cluster, all, asked)
}

#[tokio::test(start_paused = true)]
async fn entry_commits_only_after_leader_has_synced_it() {
    let (cluster, all, asked) = half_committed(20).await;
    cluster.kv(all[0]).hang(false);
    assert!(asked.await.unwrap().unwrap().answer.is_ok());
    cluster.isolate(all[2], false);
    cluster.wait_converged(&all).await;
    assert!(all.iter().all(|id| transfers(&cluster.node(*id)) == 99));
}

#[tokio::test(start_paused = true)]
async fn unsynced_entry_lost_in_leader_power_failure_can_be_overwritten() {
    let (mut cluster, all, asked) = half_committed(21).await;
    let [one, two, three] = all;
    cluster.power_off(one).await;
    assert!(asked.await.unwrap().is_err());
    // Isolate the only node that has the entry. The other two form a majority without it.
    cluster.isolate(two, true);
    cluster.isolate(three, false);
    cluster.node(three).set_elections(true);
    cluster.isolate(two, true);
    cluster.start(one).await;
    let leader = cluster.wait_for_leader(&[one, three]).await;
    cluster.claim(leader).await;
    cluster.set(leader, 7).await;
    cluster.isolate(two, false);
    cluster.wait_converged(&all).await;
    let archive = cluster.node(one).state().archive().unwrap();
    for id in all {
        assert_eq!(transfers(&cluster.node(id)), 7);
        assert_eq!(cluster.node(id).state().archive().unwrap(), archive, "byte for byte");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_lost_entries_in_power_failure_does_not_resume_its_term() {
    let (mut cluster, [one, two, three], asked) = half_committed(22).await;
    let term = cluster.node(one).status().vote_term;
    cluster.power_off(one).await;
    assert!(asked.await.unwrap().is_err());
    cluster.start(one).await;
    assert!(!resumes_leadership(&cluster, one).await, "it would give the lost entry's place to another one");
    let leader = cluster.wait_for_leader(&[one, two]).await;
    assert_eq!(leader, two, "only that host has the whole log");
    assert!(cluster.node(leader).status().vote_term > term);
    cluster.claim(leader).await;
    cluster.isolate(three, false);
    cluster.wait_converged(&[one, two, three]).await;
    let archive = cluster.node(one).state().archive().unwrap();
    for id in [one, two, three] {
        assert_eq!(transfers(&cluster.node(id)), 99, "{id}: a majority had it, and nobody replaced it");
        assert_eq!(cluster.node(id).state().archive().unwrap(), archive, "byte for byte");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_and_followers_sync_in_parallel() {
    let (cluster, all) = TestCluster::with_three_voters(23, true).await;
    let sync = Duration::from_millis(100);
    all.into_iter().for_each(|id| cluster.kv(id).set_latency(sync));
    for value in 5..15 {
        let asked = cluster.clock.now();
        cluster.set(ONE, value).await;
        let took = cluster.clock.now().since(asked);
        assert!((sync..sync + sync / 2).contains(&took), "{took:?}");
    }
    cluster.wait_converged(&all).await;
}

#[tokio::test(start_paused = true)]
async fn restarted_leader_with_followers_needs_a_new_election() {
    let (mut cluster, all) = TestCluster::with_three_voters(24, true).await;
    cluster.set(ONE, 8).await;
    let term = cluster.node(ONE).status().vote_term;
    // Its directory may have been restored from a backup, so it cannot trust the end of its log.
    cluster.stop(ONE).await;
    cluster.start(ONE).await;
    assert!(!resumes_leadership(&cluster, ONE).await, "it would go on in its old term");
    cluster.wait_for_leader(&all).await;
    cluster.wait_converged(&all).await;
    assert!(cluster.node(ONE).status().vote_term > term);
    assert!(all.iter().all(|id| transfers(&cluster.node(*id)) == 8));
}

#[tokio::test(start_paused = true)]
async fn node_restarted_in_isolation_applies_entries_known_to_be_committed() {
    let (mut cluster, all) = TestCluster::with_three_voters(28, true).await;
    let three = all[2];
    cluster.set(ONE, 7).await;
    cluster.set(ONE, 8).await;
    cluster.wait_converged(&all).await;
    cluster.stop(three).await;
    cluster.set(ONE, 9).await;
    // The first message after the restart is an entry, which arrives before the commit index.
    cluster.start(three).await;
    cluster
        .wait_until("the entry", |cluster| cluster.node(three).status().last_log == cluster.node(ONE).status().last_log)
        .await;
    cluster.stop(three).await;
    cluster.isolate(three, true);
    cluster.start(three).await;
    cluster.wait_until("what it knew", |cluster| transfers(&cluster.node(three)) >= 7).await;
}

#[tokio::test(start_paused = true)]
async fn single_node_resumes_leadership_immediately_after_power_loss() {
    let mut cluster = TestCluster::new(25, true);
    cluster.start(ONE).await;
    cluster.node(ONE).found(BTreeSet::from([ONE])).await.unwrap();
    cluster.wait_until("a first leader", |cluster| cluster.node(ONE).status().is_leader).await;
    cluster.propose_as(ONE, None, Command::Found(Box::new(founding()))).await.unwrap().unwrap();
    cluster.claim(ONE).await;
    cluster.set(ONE, 6).await;
    cluster.power_off(ONE).await;
    cluster.start(ONE).await;
    assert!(resumes_leadership(&cluster, ONE).await, "nobody has entries that it has lost");
    cluster.wait_until("what it had acknowledged", |cluster| transfers(&cluster.node(ONE)) == 6).await;
    // With any follower, even a learner, a restart requires an election.
    cluster.admit("r2", false).await;
    cluster.power_off(ONE).await;
    cluster.start(ONE).await;
    assert!(!resumes_leadership(&cluster, ONE).await);
    cluster.wait_for_leader(&[ONE]).await;
}

#[tokio::test(start_paused = true)]
async fn entry_commits_only_after_majority_has_synced_it() {
    let (cluster, [one, two, three]) = TestCluster::with_three_voters(26, true).await;
    [two, three].into_iter().for_each(|id| cluster.kv(id).hang(true));
    let proposal = Proposal {
        request: None,
        at: cluster.clock.wall(),
        term: cluster.node(one).state().term(),
        command: Command::Probe,
    };
    let node = cluster.node(one);
    let asked = tokio::spawn(async move { node.propose(proposal).await });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!asked.is_finished(), "counted while the leader alone has it on disk");
    cluster.kv(two).hang(false);
    assert!(asked.await.unwrap().unwrap().answer.is_ok());
}

/// Whether `id` gives `candidate` its vote in `term`.
async fn votes_for(cluster: &TestCluster, id: MemberId, candidate: MemberId, term: u64) -> bool {
    // Wait until any leader's lease has expired, including the one assumed at startup.
    tokio::time::sleep(Timing::STANDARD.lease() * 2).await;
    let log = LogId::new(CommittedLeaderId::new(term - 1, candidate.number()), 1_000_000);
    let request = VoteRequest::new(types::Vote::new(term, candidate.number()), Some(log));
    let answer = cluster.node(id).serve(Rpc::Vote, &wire::encode_one(&request).unwrap()).await.unwrap();
    wire::decode_one::<VoteResponse<u64>>(&answer).unwrap().vote_granted
}

#[tokio::test(start_paused = true)]
async fn voter_does_not_vote_twice_in_one_term_after_power_loss() {
    let (mut cluster, [one, two, three]) = TestCluster::with_three_voters(27, true).await;
    cluster.isolate(three, true);
    cluster.node(three).set_elections(false);
    assert!(votes_for(&cluster, three, one, 100).await);
    assert!(!votes_for(&cluster, three, two, 100).await);
    cluster.power_off(three).await;
    cluster.start(three).await;
    cluster.node(three).set_elections(false);
    assert!(!votes_for(&cluster, three, two, 100).await, "two candidates of one term have its vote");
    assert!(votes_for(&cluster, three, two, 101).await);
}
