//! Nodes that were off until their certificates expired. Their keys and the member list are enough to rejoin.

use std::time::Duration;

use landfall_agent::cluster::membership::renewal::has_expired;
use landfall_api::shapes::cluster::ClusterRotateCa;
use landfall_api::shapes::operations::Operations;
use landfall_kit::sim::Weather;

use crate::seeds::each_seed;
use crate::world::{NODES, World};

const DAY: i64 = 24 * 3600 * 1000;

/// The deadline for a leader: a few seconds for a new certificate, then an election.
const RETURN_DEADLINE: Duration = Duration::from_secs(30);

/// The last node.
const WITNESS: usize = NODES - 1;

/// The whole site was off for three weeks, and one of its two data nodes returns last.
async fn long_site_shutdown(seed: u64) -> String {
    let mut world = World::with_witness(seed, Weather::CALM).await;
    world.pass(Duration::from_secs(2)).await;
    for at in 0..NODES {
        world.kill(at).await;
    }
    (0..NODES).for_each(|at| world.set_date(at, 21 * DAY));
    world.restart(WITNESS).await;
    world.pass(Duration::from_secs(5)).await;
    assert!(has_expired(&world.node(WITNESS)), "no running node can issue a certificate");
    world.restart(1).await;
    world.until("owner with the witness's vote", RETURN_DEADLINE, |world| world.owner() == Some(1)).await;
    assert!(!has_expired(&world.node(WITNESS)));
    world.restart(0).await;
    let follows = |world: &World| world.node(0).state().applied == world.node(1).state().applied;
    world.until("return of the last host", RETURN_DEADLINE, follows).await;
    world.check();
    world.trace()
}

#[test]
fn site_with_expired_certificates_elects_leader_once_majority_is_back() {
    let test = "expired_certificates::site_with_expired_certificates_elects_leader_once_majority_is_back";
    each_seed(test, 2, long_site_shutdown);
}

/// A witness is removed while it is off. It still has its key, but the member list does not.
async fn removed(seed: u64) -> String {
    let mut world = World::with_witness(seed, Weather::CALM).await;
    world.pass(Duration::from_secs(2)).await;
    let name = world.node(WITNESS).name.clone();
    world.kill(WITNESS).await;
    let owner = world.owner().expect("the cluster has a leader");
    Box::pin(world.agent(owner).clone().node_remove(name, None)).await.unwrap();
    (0..NODES).for_each(|at| world.set_date(at, 14 * DAY));
    world.restart(WITNESS).await;
    world.pass(RETURN_DEADLINE * 3).await;
    assert!(has_expired(&world.node(WITNESS)), "seed {seed}: a removed member got a certificate");
    world.check();
    world.trace()
}

#[test]
fn removed_member_cannot_renew_its_certificate() {
    each_seed("expired_certificates::removed_member_cannot_renew_its_certificate", 2, removed);
}

/// A witness was off during a CA rotation. It considers its certificate valid, but no other node accepts it.
async fn retired(seed: u64) -> String {
    let mut world = World::with_witness(seed, Weather::CALM).await;
    world.pass(Duration::from_secs(2)).await;
    world.kill(WITNESS).await;
    let agent = world.agent(world.owner().expect("the cluster has a leader")).clone();
    let rotate = |finish| ClusterRotateCa { finish, ..ClusterRotateCa::default() };
    Box::pin(agent.cluster_rotate_ca(rotate(false))).await.unwrap();
    let renewed =
        |world: &World| world.node(0).state().trust.ca.rotation.as_ref().is_some_and(|begun| begun.renewed.len() == 2);
    world.until("new certificates", RETURN_DEADLINE, renewed).await;
    Box::pin(agent.cluster_rotate_ca(rotate(true))).await.unwrap();
    world.restart(WITNESS).await;
    let follows = |world: &World| world.node(WITNESS).state().applied == world.node(0).state().applied;
    world.until("return of the witness", RETURN_DEADLINE * 5, follows).await;
    world.check();
    world.trace()
}

#[test]
fn member_offline_during_ca_rotation_gets_certificate_from_new_ca() {
    let test = "expired_certificates::member_offline_during_ca_rotation_gets_certificate_from_new_ca";
    each_seed(test, 2, retired);
}
