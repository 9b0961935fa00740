//! Records each guest's network configuration at its home site, for the replica site's mapping rules to translate.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::model::{Primary, SiteChange};
use landfall_vm::service::{VmReport, VmState};
use tokio::time::Instant;

use crate::decide::failover::guest_answers::{GuestNetworkReports, ReportAction};
use crate::node::Node;
use crate::node::workers::Wake;
use crate::site::minutes;

/// How often to check whether a guest is due to be queried.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The polling state of one running guest.
struct GuestPoll {
    due: Instant,
    /// The number of queries since the answer last changed. Each doubles the interval, up to 64 minutes.
    unchanged_count: u32,
    answers: GuestNetworkReports,
}

/// Starts the worker that queries the guests of the VMs replicated by this host.
pub(in crate::site) fn start(node: &Node) {
    let wake = Wake::every(CHECK_INTERVAL);
    node.start_worker("guest-networks", wake, node, |node, polls| Box::pin(poll_guests(node, polls)));
}

async fn poll_guests(node: &Node, polls: &mut BTreeMap<(VmId, u64), GuestPoll>) {
    let (state, Some(reports)) = (node.state(), node.vms.vms()) else { return };
    if node.vms.defines_vms().await != Ok(true) {
        return;
    }
    let should_poll = |report: &&VmReport| {
        let is_sent = state.vm(report.vm.id).primary().is_some_and(|primary| primary.sender == Some(node.me));
        let is_running = report.state == VmState::Running;
        is_sent && is_running && state.vm(report.vm.id).is_home() && !report.vm.adapters.is_empty()
    };
    let mut previous = std::mem::take(polls);
    for run in reports.iter().filter(should_poll).map(|report| (report.vm.id, report.run)) {
        let mut poll = previous.remove(&run).unwrap_or(GuestPoll {
            due: Instant::now(),
            unchanged_count: 0,
            answers: GuestNetworkReports::default(),
        });
        // Query each guest after it starts even if there are no mapping rules, which may be added during a disaster.
        let has_no_rules = |primary: &Primary| state.peers.has_rules.get(&primary.to) == Some(&false);
        let is_settled = poll.answers.are_complete() && state.vm(run.0).primary().is_some_and(has_no_rules);
        if poll.due <= Instant::now() && !is_settled {
            query_guest(node, run.0, &mut poll).await;
            poll.due = Instant::now() + minutes(node, 1 << poll.unchanged_count.min(6));
            poll.unchanged_count += 1;
        }
        polls.insert(run, poll);
    }
}

async fn query_guest(node: &Node, vm: VmId, poll: &mut GuestPoll) -> Option<()> {
    let network = node.vms.service().ok()?.guest_network(vm).await.ok()??;
    let state = node.state();
    let action = poll.answers.add(network, state.vm(vm).guest_network());
    if action != ReportAction::Unchanged {
        poll.unchanged_count = 0;
    }
    let ReportAction::Record(network) = action else { return None };
    node.proposer.commit_change(SiteChange::GuestNetworks(state.cap()?.clone(), vec![(vm, network)])).await.ok()
}
