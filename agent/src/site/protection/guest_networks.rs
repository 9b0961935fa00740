//! Records each guest's network configuration at its home site, for the replica site's mapping rules to translate.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::feature;
use landfall_proto::id::VmId;
use landfall_proto::level::Form;
use landfall_proto::model::{Primary, SiteChange};
use landfall_vm::service::{VmReport, VmState};
use tokio::time::Instant;

use crate::decide::failover::guest_answers::{Conclusion, GuestAnswers};
use crate::node::Node;
use crate::node::workers::Wake;
use crate::site::{commit, minutes};

/// How often to check whether a guest is due to be queried.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The polling state of one running guest.
struct Asked {
    due: Instant,
    /// The number of queries since the answer last changed. Each doubles the interval, up to 64 minutes.
    count: u32,
    answers: GuestAnswers,
}

/// Starts the worker that queries the guests of the VMs replicated by this host.
pub(in crate::site) fn start(node: &Node) {
    let wake = Wake::every(CHECK_INTERVAL).only_if(|state| state.level >= feature::HISTORY);
    node.start_worker("guest-networks", wake, node, |node, asked| Box::pin(learn(node, asked)));
}

async fn learn(node: &Node, asked: &mut BTreeMap<(VmId, u64), Asked>) {
    let (state, Some(reports)) = (node.state(), node.vms.vms()) else { return };
    if node.vms.defines_vms().await != Ok(true) {
        return;
    }
    let is_asked = |report: &&VmReport| {
        let is_sent = state.primaries.get(&report.vm.id).is_some_and(|primary| primary.sender == Some(node.me));
        let runs = report.state == VmState::Running;
        is_sent && runs && state.homes.contains(&report.vm.id) && !report.vm.adapters.is_empty()
    };
    let mut before = std::mem::take(asked);
    for run in reports.iter().filter(is_asked).map(|report| (report.vm.id, report.run)) {
        let mut one =
            before.remove(&run).unwrap_or(Asked { due: Instant::now(), count: 0, answers: GuestAnswers::default() });
        // Query each guest after it starts even if there are no mapping rules, which may be added during a disaster.
        let has_no_rules = |primary: &Primary| state.site.has_rules.get(&primary.to) == Some(&false);
        let is_settled = one.answers.are_complete() && state.primaries.get(&run.0).is_some_and(has_no_rules);
        if one.due <= Instant::now() && !is_settled {
            ask(node, run.0, &mut one).await;
            one.due = Instant::now() + minutes(node, 1 << one.count.min(6));
            one.count += 1;
        }
        asked.insert(run, one);
    }
}

async fn ask(node: &Node, vm: VmId, asked: &mut Asked) -> Option<()> {
    let found = node.vms.service().ok()?.guest_network(vm).await.ok()??;
    let state = node.state();
    let conclusion = asked.answers.add(found, state.site.guest_networks.get(&vm));
    if conclusion != Conclusion::Unchanged {
        asked.count = 0;
    }
    let Conclusion::Record(found) = conclusion else { return None };
    commit(node, SiteChange::GuestNetworks(Form, state.cap()?.clone(), vec![(vm, found)])).await.ok()
}
