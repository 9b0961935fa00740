//! Counts how often each other member becomes unreachable, and quarantines members that flap.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, NodeName, Position, UnixMillis};
use landfall_proto::seam::Time;
use landfall_store::state::Table;

use crate::codes;
use crate::decide::cluster::flapping::{Change, Flapping, Quarantine, Quarantined};
use crate::node::workers::Wake;
use crate::node::{Node, member_view};

/// How often member liveness is sampled. Gossip does not update faster than this.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct Memory {
    flapping: Flapping,
    restored: Option<Table<MemberId, Position>>,
    before: BTreeMap<MemberId, Quarantine>,
}

/// Starts the flap detector. It records an event when a quarantine starts or ends, at most a few times an hour.
pub fn start(node: &Node) {
    node.start_worker("flapping", Wake::every(CHECK_INTERVAL), node, |node, memory| Box::pin(check(node, memory)));
}

async fn check(node: &Node, memory: &mut Memory) {
    let Memory { flapping, restored, before } = memory;
    let (state, now) = (node.state(), node.outside.clock.now());
    let mut changes = flapping.update(now, node.me, &member_view::live(node));
    let restored = restored.get_or_insert_with(|| state.restored.clone());
    if state.restored != *restored {
        for (member, at) in state.restored.iter().filter(|(member, at)| restored.get(member) != Some(*at)) {
            tracing::debug!(%member, %at, "an operator has ended a host's quarantine");
            changes.extend(flapping.forgive(*member).then_some(Change::Ended(*member)));
        }
        *restored = state.restored.clone();
    }
    let held = flapping.quarantined();
    if held != *before {
        let wall = node.outside.clock.wall();
        node.quarantines.hold(held.iter().map(|(id, one)| (*id, report_of(*id, one, now, wall))).collect());
        *before = held;
    }
    for change in changes {
        tell(node, change);
    }
}

fn report_of(member: MemberId, held: &Quarantine, now: Time, wall: UnixMillis) -> Quarantined {
    let left = |until: Time| u64::try_from(until.since(now).as_millis()).unwrap_or(u64::MAX);
    let until = held.until.map(|until| UnixMillis(wall.0.saturating_add(left(until))));
    Quarantined { member, losses: held.losses, steady_seconds: held.needs.as_secs(), until }
}

fn tell(node: &Node, change: Change) {
    let (Change::Began(member) | Change::Ended(member) | Change::Excused(member)) = change;
    let Some(name) = node.state().members.get(&member).map(|member| member.node.clone()) else { return };
    let happening = match (change, node.quarantines.held().get(&member)) {
        (Change::Excused(_), _) => {
            tracing::info!(node = %name, "a host was lost while this agent was stalled or had no majority: that does not count toward quarantine");
            return;
        }
        (Change::Began(_), Some(held)) => {
            Happening::warning(codes::NODE_QUARANTINED, format!("{name} is quarantined: it {}", held.reason()))
        }
        _ => Happening::info("quarantine_ended", format!("{name} is no longer quarantined")),
    };
    node.events.record(happening.node(&name));
}

/// Returns the members that the leader has quarantined, as far as this node knows.
pub fn known(node: &Node) -> Vec<(NodeName, Quarantined)> {
    let state = node.state();
    let Some(owner) = state.claim.map(|claim| claim.member) else { return Vec::new() };
    let reported = match owner == node.me {
        true => node.quarantines.reported(node.owner.acting().is_some()),
        false => {
            let view = node.view.borrow();
            let seen = view.get(&owner).filter(|seen| seen.live);
            seen.and_then(|seen| seen.facts.as_ref()).map(|facts| facts.quarantined.clone()).unwrap_or_default()
        }
    };
    let named = |held: Quarantined| Some((state.members.get(&held.member)?.node.clone(), held));
    reported.into_iter().filter_map(named).collect()
}
