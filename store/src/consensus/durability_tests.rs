//! A leader syncs its entries while they are on their way to the followers: what that gains, and that a power cut in
//! between takes nothing that was announced to anybody. What the others answer for is on their disks first.

use std::time::Duration;

use landfall_proto::model::Command;
use openraft::CommittedLeaderId;
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::task::JoinHandle;

use super::test_cluster::{Lab, ONE, founding};
use super::*;

/// Longer than a start takes to show who leads, and far shorter than an election.
const SHOWN: Duration = Duration::from_millis(100);

/// Whether `id`, which has just started, leads without an election.
async fn goes_on(lab: &Lab, id: MemberId) -> bool {
    tokio::time::sleep(SHOWN).await;
    lab.node(id).status().is_leader
}

fn transfers(node: &Consensus) -> usize {
    node.state().resolved_settings().maximum_active_transfers
}

/// Three nodes of which the third is cut off, and an entry that sets 99: the second node has it on disk, the leader's own
/// sync hangs.
async fn half_committed(seed: u64) -> (Lab, [MemberId; 3], JoinHandle<Result<Applied, ProposeError>>) {
    let (lab, all) = Lab::with_three_voters(seed, true).await;
    let [one, two, three] = all;
    lab.set(one, 5).await;
    lab.wait_converged(&all).await;
    lab.isolate(three, true);
    lab.node(three).set_elections(false);
    let before = lab.node(one).status().last_log;
    lab.kv(one).hang(true);
    let changes = [("maximum_active_transfers".to_owned(), Some("99".to_owned()))].into();
    let command = Command::Set { changes, expect: None, by: "test".to_owned() };
    let (node, at) = (lab.node(one), lab.clock.wall());
    let proposal = Proposal { request: None, at, term: node.state().term(), command };
    let asked = tokio::spawn(async move { node.propose(proposal).await });
    let has = |lab: &Lab, index| {
        lab.kv(two).durable().contains_key([&b"log/"[..], &u64::to_be_bytes(index)].concat().as_slice())
    };
    let index = before.unwrap() + 1;
    lab.wait_until("entry on the second host's disk", |lab| has(lab, index)).await;
    // Long enough for heartbeats, which must not announce that it is committed either.
    tokio::time::sleep(Duration::from_secs(3)).await;
    assert!(!asked.is_finished(), "answered before the leader's own copy is on its disk");
    for id in [one, two] {
        assert_eq!((transfers(&lab.node(id)), lab.node(id).status().applied), (5, before), "{id} has applied it");
    }
    (lab, all, asked)
}

#[tokio::test(start_paused = true)]
async fn entry_commits_only_after_leader_has_synced_it() {
    let (lab, all, asked) = half_committed(20).await;
    lab.kv(all[0]).hang(false);
    assert!(asked.await.unwrap().unwrap().answer.is_ok());
    lab.isolate(all[2], false);
    lab.wait_converged(&all).await;
    assert!(all.iter().all(|id| transfers(&lab.node(*id)) == 99));
}

#[tokio::test(start_paused = true)]
async fn unsynced_entry_lost_in_leader_power_failure_can_be_overwritten() {
    let (mut lab, all, asked) = half_committed(21).await;
    let [one, two, three] = all;
    lab.power_off(one).await;
    assert!(asked.await.unwrap().is_err());
    // The one node that has it is away: the other two, who are a majority, go on without it.
    lab.isolate(two, true);
    lab.isolate(three, false);
    lab.node(three).set_elections(true);
    lab.isolate(two, true);
    lab.start(one).await;
    let leader = lab.wait_for_leader(&[one, three]).await;
    lab.claim(leader).await;
    lab.set(leader, 7).await;
    lab.isolate(two, false);
    lab.wait_converged(&all).await;
    let archive = lab.node(one).state().archive().unwrap();
    for id in all {
        assert_eq!(transfers(&lab.node(id)), 7);
        assert_eq!(lab.node(id).state().archive().unwrap(), archive, "byte for byte");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_lost_entries_in_power_failure_does_not_resume_its_term() {
    let (mut lab, [one, two, three], asked) = half_committed(22).await;
    let term = lab.node(one).status().vote_term;
    lab.power_off(one).await;
    assert!(asked.await.unwrap().is_err());
    lab.start(one).await;
    assert!(!goes_on(&lab, one).await, "it would give the lost entry's place to another one");
    let leader = lab.wait_for_leader(&[one, two]).await;
    assert_eq!(leader, two, "only that host has the whole log");
    assert!(lab.node(leader).status().vote_term > term);
    lab.claim(leader).await;
    lab.isolate(three, false);
    lab.wait_converged(&[one, two, three]).await;
    let archive = lab.node(one).state().archive().unwrap();
    for id in [one, two, three] {
        assert_eq!(transfers(&lab.node(id)), 99, "{id}: a majority had it, and nobody replaced it");
        assert_eq!(lab.node(id).state().archive().unwrap(), archive, "byte for byte");
    }
}

#[tokio::test(start_paused = true)]
async fn leader_and_followers_sync_in_parallel() {
    let (lab, all) = Lab::with_three_voters(23, true).await;
    let sync = Duration::from_millis(100);
    all.into_iter().for_each(|id| lab.kv(id).set_latency(sync));
    for value in 5..15 {
        let asked = lab.clock.now();
        lab.set(ONE, value).await;
        let took = lab.clock.now().since(asked);
        assert!((sync..sync + sync / 2).contains(&took), "{took:?}");
    }
    lab.wait_converged(&all).await;
}

#[tokio::test(start_paused = true)]
async fn restarted_leader_with_followers_needs_a_new_election() {
    let (mut lab, all) = Lab::with_three_voters(24, true).await;
    lab.set(ONE, 8).await;
    let term = lab.node(ONE).status().vote_term;
    // Its folder may be put back from a copy that was made meanwhile: the end of its log proves nothing.
    lab.stop(ONE).await;
    lab.start(ONE).await;
    assert!(!goes_on(&lab, ONE).await, "it would go on in its old term");
    lab.wait_for_leader(&all).await;
    lab.wait_converged(&all).await;
    assert!(lab.node(ONE).status().vote_term > term);
    assert!(all.iter().all(|id| transfers(&lab.node(*id)) == 8));
}

#[tokio::test(start_paused = true)]
async fn node_restarted_in_isolation_applies_entries_known_to_be_committed() {
    let (mut lab, all) = Lab::with_three_voters(28, true).await;
    let three = all[2];
    lab.set(ONE, 7).await;
    lab.set(ONE, 8).await;
    lab.wait_converged(&all).await;
    lab.stop(three).await;
    lab.set(ONE, 9).await;
    // Its first message is an entry, before it learns again how much counts.
    lab.start(three).await;
    lab.wait_until("the entry", |lab| lab.node(three).status().last_log == lab.node(ONE).status().last_log).await;
    lab.stop(three).await;
    lab.isolate(three, true);
    lab.start(three).await;
    lab.wait_until("what it knew", |lab| transfers(&lab.node(three)) >= 7).await;
}

#[tokio::test(start_paused = true)]
async fn single_node_resumes_leadership_immediately_after_power_loss() {
    let mut lab = Lab::new(25, true);
    lab.start(ONE).await;
    lab.node(ONE).found(BTreeSet::from([ONE])).await.unwrap();
    lab.wait_until("a first leader", |lab| lab.node(ONE).status().is_leader).await;
    lab.propose_as(ONE, None, Command::Found(Box::new(founding()))).await.unwrap().unwrap();
    lab.claim(ONE).await;
    lab.set(ONE, 6).await;
    lab.power_off(ONE).await;
    lab.start(ONE).await;
    assert!(goes_on(&lab, ONE).await, "nobody has entries that it has lost");
    lab.wait_until("what it had acknowledged", |lab| transfers(&lab.node(ONE)) == 6).await;
    // As soon as somebody follows, even without a vote, that is over.
    lab.admit("r2", false).await;
    lab.power_off(ONE).await;
    lab.start(ONE).await;
    assert!(!goes_on(&lab, ONE).await);
    lab.wait_for_leader(&[ONE]).await;
}

#[tokio::test(start_paused = true)]
async fn entry_commits_only_after_majority_has_synced_it() {
    let (lab, [one, two, three]) = Lab::with_three_voters(26, true).await;
    [two, three].into_iter().for_each(|id| lab.kv(id).hang(true));
    let proposal =
        Proposal { request: None, at: lab.clock.wall(), term: lab.node(one).state().term(), command: Command::Probe };
    let node = lab.node(one);
    let asked = tokio::spawn(async move { node.propose(proposal).await });
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(!asked.is_finished(), "counted while the leader alone has it on disk");
    lab.kv(two).hang(false);
    assert!(asked.await.unwrap().unwrap().answer.is_ok());
}

/// Whether `id` gives `candidate` its vote in `term`.
async fn votes_for(lab: &Lab, id: MemberId, candidate: MemberId, term: u64) -> bool {
    // It has had no leader for a lease, and none since it was started.
    tokio::time::sleep(Timing::STANDARD.lease() * 2).await;
    let log = LogId::new(CommittedLeaderId::new(term - 1, candidate.number()), 1_000_000);
    let request = VoteRequest::new(types::Vote::new(term, candidate.number()), Some(log));
    let answer = lab.node(id).serve(Rpc::Vote, &wire::encode_one(&request).unwrap()).await.unwrap();
    wire::decode_one::<VoteResponse<u64>>(&answer).unwrap().vote_granted
}

#[tokio::test(start_paused = true)]
async fn voter_does_not_vote_twice_in_one_term_after_power_loss() {
    let (mut lab, [one, two, three]) = Lab::with_three_voters(27, true).await;
    lab.isolate(three, true);
    lab.node(three).set_elections(false);
    assert!(votes_for(&lab, three, one, 100).await);
    assert!(!votes_for(&lab, three, two, 100).await);
    lab.power_off(three).await;
    lab.start(three).await;
    lab.node(three).set_elections(false);
    assert!(!votes_for(&lab, three, two, 100).await, "two candidates of one term have its vote");
    assert!(votes_for(&lab, three, two, 101).await);
}
