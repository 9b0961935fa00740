//! Counts how often each other member becomes unreachable, and quarantines members that flap.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, NodeName, Position, UnixMillis};
use landfall_proto::seam::Time;
use landfall_store::state::Table;

use crate::codes;
use crate::decide::cluster::flapping::{FlapDetector, Quarantine, QuarantineEvent, QuarantineReport};
use crate::latest::Latest;
use crate::node::workers::Wake;
use crate::node::{Node, members::member_view};

/// How often member liveness is sampled. Gossip does not update faster than this.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct WorkerState {
    flapping: FlapDetector,
    restored: Option<Table<MemberId, Position>>,
    published: BTreeMap<MemberId, Quarantine>,
}

/// Starts the flap detector. It records an event when a quarantine starts or ends, at most a few times an hour.
pub fn start(node: &Node) {
    node.start_worker("flapping", Wake::every(CHECK_INTERVAL), node, |node, worker_state| {
        Box::pin(update_quarantines(node, worker_state))
    });
}

async fn update_quarantines(node: &Node, worker_state: &mut WorkerState) {
    let WorkerState { flapping, restored, published } = worker_state;
    let (state, now) = (node.state(), node.outside.clock.now());
    let mut changes = flapping.update(now, node.me, &member_view::liveness(node));
    let restored = restored.get_or_insert_with(|| state.cluster.restored.clone());
    if state.cluster.restored != *restored {
        for (member, at) in state.cluster.restored.iter().filter(|(member, at)| restored.get(member) != Some(*at)) {
            tracing::debug!(%member, %at, "an operator has ended a host's quarantine");
            changes.extend(flapping.reset_member(*member).then_some(QuarantineEvent::Ended(*member)));
        }
        *restored = state.cluster.restored.clone();
    }
    let quarantined = flapping.quarantined();
    if quarantined != *published {
        let wall = node.outside.clock.wall();
        node.quarantines
            .replace(quarantined.iter().map(|(id, entry)| (*id, quarantine_report(*id, entry, now, wall))).collect());
        *published = quarantined;
    }
    for change in changes {
        report_change(node, change);
    }
}

fn quarantine_report(member: MemberId, quarantine: &Quarantine, now: Time, wall: UnixMillis) -> QuarantineReport {
    let remaining_ms = |until: Time| u64::try_from(until.since(now).as_millis()).unwrap_or(u64::MAX);
    let until = quarantine.until.map(|until| UnixMillis(wall.0.saturating_add(remaining_ms(until))));
    QuarantineReport { member, losses: quarantine.losses, steady_seconds: quarantine.required_uptime.as_secs(), until }
}

fn report_change(node: &Node, change: QuarantineEvent) {
    let (QuarantineEvent::Began(member) | QuarantineEvent::Ended(member) | QuarantineEvent::Excused(member)) = change;
    let Some(name) = node.state().cluster.members.get(&member).map(|member| member.node.clone()) else { return };
    let event = match (change, node.quarantines.snapshot().get(&member)) {
        (QuarantineEvent::Excused(_), _) => {
            tracing::info!(node = %name, "a host was lost while this agent was stalled or had no majority: that does not count toward quarantine");
            return;
        }
        (QuarantineEvent::Began(_), Some(quarantine)) => Happening::warning(
            codes::NODE_QUARANTINED,
            format!(
                "{name} is quarantined: it {}; it keeps its replicas but gets no new ones until it stays up; check \
                 its network and `journalctl -u landfall` there",
                quarantine.reason()
            ),
        ),
        _ => Happening::info("quarantine_ended", format!("{name} is no longer quarantined")),
    };
    node.events.record(event.node(&name));
}

/// Returns the members that the leader has quarantined, as far as this node knows.
pub fn quarantined_nodes(node: &Node) -> Vec<(NodeName, QuarantineReport)> {
    let state = node.state();
    let Some(owner) = state.cluster.leadership.map(|leader| leader.member) else { return Vec::new() };
    let view = node.view.latest();
    let reports = match view.get(&owner).filter(|status| status.live).and_then(|status| status.facts.as_ref()) {
        _ if owner == node.me => node.quarantines.announcements(node.owner.active_term().is_some()),
        facts => facts.map(|facts| facts.quarantined.clone()).unwrap_or_default(),
    };
    let with_name = |entry: QuarantineReport| Some((state.cluster.members.get(&entry.member)?.node.clone(), entry));
    reports.into_iter().filter_map(with_name).collect()
}
