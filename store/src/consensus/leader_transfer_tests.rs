//! Leadership transfer: it is immediate, goes to the chosen node, and ignores messages from earlier terms.

use std::time::Duration;

use landfall_proto::model::Command;

use super::test_cluster::{ONE, TestCluster};
use super::*;

/// Much shorter than a lease, which proves that no node waited for one to expire.
const AT_ONCE: Duration = Duration::from_millis(200);

async fn transfer_leadership(cluster: &TestCluster, from: MemberId, to: MemberId) -> Result<(), ProposeError> {
    let node = cluster.node(from);
    let upto = node.status().last_log.unwrap();
    node.begin_to_yield(to).await?.finish(upto).await
}

/// Waits until `id` leads and a majority confirms it, and returns how long that took.
async fn time_until_leader(cluster: &TestCluster, id: MemberId) -> Duration {
    let begun = cluster.clock.now();
    assert_eq!(cluster.wait_for_leader(&[id]).await, id);
    cluster.clock.now().since(begun)
}

#[tokio::test(start_paused = true)]
async fn leadership_transfer_completes_without_waiting_for_lease() {
    let (cluster, all) = TestCluster::with_three_voters(21, true).await;
    let [one, two, three] = all;
    for (from, to) in [(one, three), (three, two), (two, one)] {
        cluster.wait_converged(&all).await;
        let term = cluster.node(from).status().vote_term;
        // Like the agent's leader, withhold votes for one lease.
        cluster.node(from).hold_votes_until(cluster.clock.now().after(Timing::STANDARD.lease()));
        let begun = cluster.clock.now();
        transfer_leadership(&cluster, from, to).await.unwrap();
        cluster.wait_until("the next leader", |cluster| cluster.node(to).status().is_leader).await;
        assert!(cluster.clock.now().since(begun) < AT_ONCE, "{:?}", cluster.clock.now().since(begun));
        assert_eq!(cluster.node(to).status().vote_term, term + 1, "in the very next term");
        assert!(!cluster.node(from).status().is_leader);
        cluster.claim(to).await;
        cluster.set(to, 5).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leadership_transfer_succeeds_while_one_voter_is_unreachable() {
    let (cluster, [one, two, three]) = TestCluster::with_three_voters(22, true).await;
    cluster.wait_converged(&[one, two, three]).await;
    cluster.isolate(three, true);
    cluster.node(three).set_elections(false);
    cluster.set(one, 9).await;
    cluster.wait_until("a copy", |cluster| cluster.node(one).status().followers[&two].lag == 0).await;
    transfer_leadership(&cluster, one, two).await.unwrap();
    assert!(time_until_leader(&cluster, two).await < AT_ONCE);
    cluster.claim(two).await;
    cluster.isolate(three, false);
    cluster.wait_converged(&[one, two, three]).await;
}

#[tokio::test(start_paused = true)]
async fn leadership_transfer_to_lagging_node_or_learner_is_rejected() {
    let (mut cluster, [one, two, three]) = TestCluster::with_three_voters(23, true).await;
    cluster.wait_converged(&[one, two, three]).await;
    cluster.isolate(two, true);
    cluster.node(two).set_elections(false);
    cluster.set(one, 9).await;
    let refused = cluster.node(one).begin_to_yield(two).await.map(drop);
    assert!(matches!(refused, Err(ProposeError::Busy(_))), "{refused:?}");
    let four = cluster.admit("r4", false).await;
    let refused = cluster.node(one).begin_to_yield(four).await.map(drop);
    assert!(matches!(refused, Err(ProposeError::Membership(_))), "{refused:?}");
    let refused = cluster.node(three).begin_to_yield(one).await.map(drop);
    assert!(matches!(refused, Err(ProposeError::NotLeader { .. })), "{refused:?}");
    // The leader is unchanged.
    cluster.claim(one).await;
    // The transfer also fails if the target falls behind after it has started.
    let yielding = cluster.node(one);
    let yielding = yielding.begin_to_yield(three).await.unwrap();
    cluster.isolate(three, true);
    let upto = cluster.node(one).status().last_log.unwrap() + 1;
    assert!(matches!(yielding.finish(upto).await, Err(ProposeError::Busy(_))));
    cluster.isolate(three, false);
    assert_eq!(cluster.wait_for_leader(&[one]).await, one);
}

#[tokio::test(start_paused = true)]
async fn another_leader_is_elected_promptly_if_transfer_target_is_unreachable() {
    let (cluster, all) = TestCluster::with_three_voters(24, true).await;
    let [one, two, three] = all;
    cluster.wait_converged(&all).await;
    let owner = cluster.node(one);
    let yielding = owner.begin_to_yield(two).await.unwrap();
    cluster.isolate(two, true);
    cluster.node(two).set_elections(false);
    let upto = owner.status().last_log.unwrap();
    let given = yielding.finish(upto).await;
    assert!(matches!(given, Err(ProposeError::Membership(_))), "{given:?}");
    // Like the agent's leader, let the other nodes campaign first.
    owner.set_elections(false);
    let begun = cluster.clock.now();
    let next = cluster.wait_for_leader(&[three]).await;
    assert!(cluster.clock.now().since(begun) < Timing::STANDARD.lease() * 2, "{:?}", cluster.clock.now().since(begun));
    cluster.claim(next).await;
}

#[tokio::test(start_paused = true)]
async fn stopping_node_does_not_accept_leadership_transfer() {
    let (cluster, all) = TestCluster::with_three_voters(25, true).await;
    cluster.wait_converged(&all).await;
    cluster.node(all[1]).set_succeeds(false);
    let given = transfer_leadership(&cluster, all[0], all[1]).await;
    assert!(matches!(given, Err(ProposeError::Membership(_))), "{given:?}");
    cluster.claim(cluster.wait_for_leader(&all).await).await;
}

/// Encodes a transfer message from the leader of `from_term`.
fn transfer_message(from_term: u64, from: MemberId, to: MemberId) -> Vec<u8> {
    let from = types::Vote::new_committed(from_term, from.number());
    wire::encode_one(&(from, to.number())).unwrap()
}

#[tokio::test(start_paused = true)]
async fn transfer_message_from_former_leader_is_ignored() {
    let (cluster, all) = TestCluster::with_three_voters(26, true).await;
    let [one, two, three] = all;
    cluster.wait_converged(&all).await;
    let past = cluster.node(one).status().vote_term;
    cluster.isolate(one, true);
    let next = cluster.wait_for_leader(&[two, three]).await;
    cluster.claim(next).await;
    cluster.isolate(one, false);
    cluster.wait_converged(&all).await;
    let now = cluster.node(next).status();
    assert!(now.vote_term > past);
    for at in all {
        for rpc in [Rpc::Yield, Rpc::Stand] {
            let answer = cluster.node(at).serve(rpc, &transfer_message(past, one, at)).await.unwrap();
            assert!(!wire::decode_one::<bool>(&answer).unwrap(), "{at} took a late word");
        }
    }
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!((cluster.node(next).status().vote_term, cluster.node(next).status().is_leader), (now.vote_term, true));
    // Control: the same message from the current leader is accepted.
    let answer = cluster.node(one).serve(Rpc::Stand, &transfer_message(now.vote_term, next, one)).await.unwrap();
    assert!(wire::decode_one::<bool>(&answer).unwrap());
}

#[tokio::test(start_paused = true)]
async fn leadership_transfer_target_elected_in_later_term_waits_for_old_leaders_lease() {
    let (cluster, all) = TestCluster::with_three_voters(29, true).await;
    let [one, two, three] = all;
    cluster.wait_converged(&all).await;
    // The target is asked to campaign, but its messages are lost.
    let now = cluster.node(one).status();
    cluster.isolate(two, true);
    let (asked, word) = (cluster.clock.now(), transfer_message(now.vote_term, one, two));
    assert!(wire::decode_one::<bool>(&cluster.node(two).serve(Rpc::Stand, &word).await.unwrap()).unwrap());
    let until = asked.after(Timing::STANDARD.lease());
    assert_eq!(cluster.node(two).counts_from(now.vote_term + 1), None, "the term that it was asked to stand in");
    cluster.isolate(two, false);
    cluster.isolate(one, true);
    [one, three].into_iter().for_each(|id| cluster.node(id).set_elections(false));
    cluster.wait_for_leader(&[two]).await;
    let won = cluster.node(two).status().vote_term;
    assert!(won > now.vote_term + 1);
    assert_eq!(cluster.node(two).counts_from(won), Some(until), "it counts on its lease at once");
}

#[tokio::test(start_paused = true)]
async fn step_down_triggers_election_on_leader_and_is_ignored_on_follower() {
    let (cluster, all) = TestCluster::with_three_voters(27, true).await;
    cluster.wait_converged(&all).await;
    // A leader steps down like this when it can send but not receive.
    cluster.node(ONE).step_aside().await.unwrap();
    assert!(!cluster.node(ONE).status().is_leader);
    let next = cluster.wait_for_leader(&all).await;
    cluster.claim(next).await;
    // Stepping down has no effect on a follower.
    let other = all.into_iter().find(|id| *id != next).unwrap();
    let before = cluster.node(other).status().vote_term;
    cluster.node(other).step_aside().await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!((cluster.node(next).status().is_leader, cluster.node(next).status().vote_term), (true, before));
    cluster.propose(next, Command::Probe).await;
}

#[tokio::test(start_paused = true)]
async fn time_since_leader_contact_grows_only_on_isolated_follower() {
    let (cluster, all) = TestCluster::with_three_voters(28, true).await;
    cluster.wait_converged(&all).await;
    let heard = |id: MemberId| cluster.node(id).heard_leader().map(|at| cluster.clock.now().since(at));
    assert_eq!(heard(ONE), None, "it leads");
    assert!(all[1..].iter().all(|id| heard(*id).unwrap() < Duration::from_millis(500)));
    cluster.isolate(all[2], true);
    cluster.node(all[2]).set_elections(false);
    tokio::time::sleep(Duration::from_secs(5)).await;
    assert!(heard(all[2]).unwrap() > Duration::from_secs(4), "{:?}", heard(all[2]));
}
