//! Certificate renewal: over weeks without a change of leader, after long downtime, and after a clock reset.

use std::time::Duration;

use landfall_agent::cluster::membership::renewal::certificate_expiry;
use landfall_agent::decide::cluster::renewal::is_due;
use landfall_kit::sim::{WALL_START, Weather};
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Link;
use landfall_proto::id::UnixMillis;
use landfall_proto::model::Command;

use crate::seeds::each_seed;
use crate::world::{NODES, World};

const DAY: i64 = 24 * 3600 * 1000;

/// A node checks its certificate every minute, and reconnecting may take a few more seconds.
const RENEWAL_DEADLINE: Duration = Duration::from_secs(90);

fn end(world: &World, at: usize) -> UnixMillis {
    certificate_expiry(&world.node(at)).unwrap()
}

async fn renewed(world: &World, nodes: &[usize]) {
    world
        .until("new certificates", RENEWAL_DEADLINE, |world| {
            nodes.iter().all(|at| !is_due(world.node(*at).outside.clock.wall(), end(world, *at)))
        })
        .await;
}

/// Whether a node follows the leader, with everything applied.
fn follows(world: &World, at: usize) -> bool {
    let Some(owner) = world.owner() else { return false };
    let (node, owner) = (world.node(at), world.node(owner));
    node.consensus.status().leader == Some(owner.me) && node.state().applied == owner.state().applied
}

/// The open Raft connections.
fn entries(world: &World) -> Vec<Link> {
    let links = (0..NODES).flat_map(|at| world.node(at).calls.endpoint(Alpn::Raft).links());
    links.filter(|link| link.alpn() == Alpn::Raft).collect()
}

async fn weeks(seed: u64) -> String {
    let mut world = World::founded(seed, Weather::CALM).await;
    world.pass(Duration::from_secs(2)).await;
    let first = world.owner().expect("the cluster has a leader");
    // Four weeks in eight steps: every certificate is renewed, and the leader does not change.
    let open = entries(&world);
    assert!(open.len() >= NODES, "{open:?}");
    for step in 1..=8 {
        (0..NODES).for_each(|at| world.set_date(at, step * 4 * DAY));
        renewed(&world, &[0, 1, 2]).await;
        assert!(open.iter().all(|link| !link.is_closed()), "seed {seed}: a session was dropped in step {step}");
    }
    drop(open);
    world.pass(Duration::from_secs(5)).await;
    assert_eq!((world.owner(), world.audit.turns().len()), (Some(first), 1), "{:?}", world.audit.turns());

    // One node is down for a month, and issues its own certificate when it returns.
    let offline = (first + 1) % NODES;
    world.kill(offline).await;
    for step in 9..=16 {
        (0..NODES).for_each(|at| world.set_date(at, step * 4 * DAY));
        let awake: Vec<usize> = (0..NODES).filter(|at| *at != offline).collect();
        renewed(&world, &awake).await;
    }
    world.restart(offline).await;
    world.until("return of the node that was down", RENEWAL_DEADLINE, |world| follows(world, offline)).await;

    // One node boots with its clock at 1970, and takes the time from its log.
    let clock_reset = (first + 2) % NODES;
    world.kill(clock_reset).await;
    world.pass(RENEWAL_DEADLINE).await;
    world.set_date(clock_reset, -(WALL_START.0 as i64));
    world.restart(clock_reset).await;
    world.until("return of the node with the reset clock", RENEWAL_DEADLINE, |world| follows(world, clock_reset)).await;
    world.check();
    world.trace()
}

#[test]
fn certificates_renew_for_weeks_and_after_long_downtime_or_clock_reset() {
    let test = "certificates::certificates_renew_for_weeks_and_after_long_downtime_or_clock_reset";
    each_seed(test, 2, weeks);
}

/// A witness lacks the CA's key, so it requests its certificates, even after the last one has expired.
async fn witness(seed: u64) -> String {
    const WITNESS: usize = NODES - 1;
    let mut world = World::with_witness(seed, Weather::CALM).await;
    world.pass(Duration::from_secs(2)).await;
    let before = end(&world, WITNESS);
    (0..NODES).for_each(|at| world.set_date(at, 4 * DAY));
    renewed(&world, &[0, 1, WITNESS]).await;
    assert!(end(&world, WITNESS) > before);

    world.kill(WITNESS).await;
    (0..NODES).for_each(|at| world.set_date(at, 14 * DAY));
    renewed(&world, &[0, 1]).await;
    world.restart(WITNESS).await;
    world.until("return of the witness", RENEWAL_DEADLINE, |world| follows(world, WITNESS)).await;
    world.check();
    world.trace()
}

#[test]
fn witness_renews_its_certificate_even_after_expiry() {
    let test = "certificates::witness_renews_its_certificate_even_after_expiry";
    each_seed(test, 2, witness);
}

/// Clocks, certificates and logs are all days ahead. One node starts before the clocks are corrected, and the witness
/// afterwards.
async fn corrected_clock(seed: u64) -> String {
    const WITNESS: usize = NODES - 1;
    let mut world = World::with_witness(seed, Weather::CALM).await;
    world.pass(Duration::from_secs(2)).await;
    (0..NODES).for_each(|at| world.set_date(at, 4 * DAY));
    renewed(&world, &[0, 1, 2]).await;
    let leader = world.owner().expect("the cluster has a leader");
    world.node(leader).proposer.commit(Command::Probe).await.unwrap();
    world.pass(Duration::from_secs(2)).await;

    let restarted = (leader + 1) % WITNESS;
    world.kill(restarted).await;
    world.restart(restarted).await;
    world.until("return of the restarted node", RENEWAL_DEADLINE, |world| follows(world, restarted)).await;
    world.kill(WITNESS).await;
    (0..NODES).for_each(|at| world.set_date(at, 0));
    world.restart(WITNESS).await;
    renewed(&world, &[0, 1]).await;
    // For five minutes, the witness takes its clock for one that has not been set yet.
    world.pass(Duration::from_secs(300)).await;
    renewed(&world, &[WITNESS]).await;
    world.until("return of the witness", RENEWAL_DEADLINE, |world| follows(world, WITNESS)).await;
    world.check();
    world.trace()
}

#[test]
fn certificate_is_renewed_once_a_clock_that_was_ahead_at_startup_is_corrected() {
    let test = "certificates::certificate_is_renewed_once_a_clock_that_was_ahead_at_startup_is_corrected";
    each_seed(test, 1, corrected_clock);
}
