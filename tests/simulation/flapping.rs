//! A flapping node is quarantined until it is stable or an operator restores it.

use std::time::Duration;

use landfall_agent::cluster::owner;
use landfall_agent::decide::cluster::leader_transfer;
use landfall_agent::node::members::member_view;
use landfall_api::shapes::cluster::BrokerMove;
use landfall_api::shapes::operations::Operations;
use landfall_kit::sim::Weather;
use landfall_proto::id::{MemberId, VmId};

use crate::seeds::each_seed;
use crate::world::{NODES, OWNER_DEADLINE, World};

/// The deadline for noticing a node's loss or return, including connection timeouts.
const SEEN_DEADLINE: Duration = Duration::from_secs(60);

/// The delay until the third loss counts, plus a margin.
const SETTLED: Duration = Duration::from_secs(10);

fn live(world: &World, from: usize, member: MemberId) -> bool {
    world.node(from).view.borrow().get(&member).is_some_and(|seen| seen.live)
}

fn holds(world: &World, from: usize, member: MemberId) -> bool {
    world.node(from).quarantines.snapshot().contains_key(&member)
}

/// Isolates and reconnects a node `times` times, and waits each time until the others have noticed.
async fn flap(world: &World, at: usize, times: usize) {
    let member = world.node(at).me;
    let others: Vec<usize> = (0..NODES).filter(|other| *other != at).collect();
    for _ in 0..times {
        world.isolate(at);
        let lost = |world: &World| others.iter().all(|other| !live(world, *other, member));
        world.until("loss", SEEN_DEADLINE, lost).await;
        world.pass(Duration::from_secs(8)).await;
        world.heal(&[]);
        let seen = |world: &World| others.iter().all(|other| live(world, *other, member));
        world.until("detection of the node's return", SEEN_DEADLINE, seen).await;
        world.pass(Duration::from_secs(2)).await;
    }
}

async fn flapping_follower(seed: u64) -> String {
    let world = World::founded(seed, Weather::CALM).await;
    world.pass(Duration::from_millis(4000 + seed * 137 % 3000)).await;
    let owner = world.owner().expect("the cluster has a leader");
    let (victim, third) = ((owner + 1) % NODES, (owner + 2) % NODES);
    let (it, other) = (world.node(victim).me, world.node(third).me);
    let check_successor = |world: &World, member: MemberId| {
        let successors = owner::successor_candidates(&world.node(owner));
        leader_transfer::check_successor(successors.iter().find(|one| one.member == member).unwrap())
            .map_err(|refusal| refusal.code)
    };

    flap(&world, victim, 2).await;
    world.pass(SETTLED).await;
    assert!(
        !holds(&world, owner, it) && check_successor(&world, it) == Ok(()),
        "two losses must not cause a quarantine"
    );
    flap(&world, victim, 1).await;
    world.until("quarantine", SETTLED, |world| holds(world, owner, it) && holds(world, third, it)).await;
    assert_eq!(
        (check_successor(&world, it).unwrap_err().as_str(), check_successor(&world, other)),
        ("quarantined", Ok(()))
    );
    let candidates = member_view::placement_candidates(&world.node(owner), VmId(uuid::Uuid::nil()));
    let held: Vec<MemberId> = candidates.iter().filter(|one| one.quarantine.is_some()).map(|one| one.member).collect();
    assert_eq!(held, [it], "only the flapping node may be quarantined");
    for at in [victim, third] {
        assert!(!holds(&world, at, world.node(owner).me), "the leader must not be quarantined");
    }
    assert!(!holds(&world, victim, other));
    // Every node lists the leader's quarantines.
    let shown = |at: usize| {
        let agent = world.agent(at).clone();
        async move { agent.node_list().await.unwrap() }
    };
    world.pass(Duration::from_secs(3)).await;
    for at in 0..NODES {
        for row in Box::pin(shown(at)).await {
            let wanted = row.id == it;
            assert_eq!(row.quarantine.is_some(), wanted, "{row:?}");
            assert!(
                row.quarantine.is_none_or(|held| held.until.is_some() && held.reason.contains("went down 3 times"))
            );
        }
    }
    // A quarantined node remains a voter.
    assert_eq!(world.node(owner).consensus.status().voters.len(), NODES);

    world.pass(Duration::from_secs(240)).await;
    assert!(holds(&world, owner, it), "the quarantine ended too early");
    let free = |world: &World| (0..NODES).all(|at| !holds(world, at, it));
    world.until("end of the quarantine", Duration::from_secs(70), free).await;
    assert_eq!(check_successor(&world, it), Ok(()));

    // A second quarantine lasts longer. An operator can end it on all nodes.
    flap(&world, victim, 3).await;
    world.until("quarantine", SETTLED, |world| holds(world, owner, it) && holds(world, third, it)).await;
    assert_eq!(world.node(owner).quarantines.snapshot()[&it].steady_seconds, 600);
    let name = world.node(victim).name.clone();
    Box::pin(world.agent(third).clone().node_restore(name)).await.unwrap();
    world.until("end of the quarantine", OWNER_DEADLINE, free).await;
    assert_eq!((world.owner(), world.audit.turns().len()), (Some(owner), 1), "the owner stays");
    world.check();
    world.trace()
}

#[test]
fn flapping_node_is_quarantined_until_stable_or_restored_by_operator() {
    each_seed("flapping::flapping_node_is_quarantined_until_stable_or_restored_by_operator", 3, flapping_follower);
}

/// All followers are quarantined. A transfer to a named one is refused, but a leader that must step down finds a
/// successor.
async fn all_followers_flap(seed: u64) -> String {
    let world = World::founded(seed, Weather::CALM).await;
    world.pass(Duration::from_millis(4000 + seed * 137 % 3000)).await;
    let owner = world.owner().expect("the cluster has a leader");
    let (one, other) = ((owner + 1) % NODES, (owner + 2) % NODES);
    flap(&world, one, 3).await;
    flap(&world, other, 3).await;
    let both = |world: &World| [one, other].iter().all(|at| holds(world, owner, world.node(*at).me));
    world.until("quarantine of both", SETTLED, both).await;
    let named = BrokerMove { to: world.node(one).name.clone() };
    let refusal = Box::pin(world.agent(owner).broker_move(named)).await.unwrap_err();
    assert_eq!(refusal.code, "quarantined", "{refusal}");
    let given = Box::pin(owner::transfer_leadership(&world.node(owner), None)).await.unwrap();
    assert_eq!(world.owner().map(|at| world.node(at).me), Some(given.owner));
    assert_ne!(world.owner(), Some(owner), "leadership must move to a quarantined follower");
    world.check();
    world.trace()
}

#[test]
fn leadership_can_be_transferred_when_all_followers_are_quarantined() {
    each_seed("flapping::leadership_can_be_transferred_when_all_followers_are_quarantined", 2, all_followers_flap);
}
