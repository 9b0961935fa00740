//! `site status`: protection, memory and runs, for each peer.

use landfall_api::shapes::readiness::SiteOverview;
use landfall_api::shapes::run::NodeMemory;
use landfall_api::shapes::site::{SitePeer, SiteStatus};
use landfall_proto::model::{Peer, Replica};
use landfall_store::State;

use super::{protecting, room};
use crate::decide::site;
use crate::decide::site::{capacity, readiness, run_view};
use crate::node::sight;
use crate::vms::context::AgentContext;
use crate::vms::status::census::name;
use crate::vms::status::{list, notes};

/// How the site stands.
pub async fn status(context: &AgentContext) -> SiteStatus {
    let unprotected = protecting::unprotected(&context.node).await;
    let state = context.node.state();
    let peers: Vec<SitePeer> = state.peers.values().map(|peer| of_peer(context, &state, peer)).collect();
    let (next, protection) =
        (site::next(&state, &peers, &unprotected), state.site.protection.as_ref().map(protecting::shown));
    SiteStatus { protection, unprotected, peers, next }
}

/// The same with the verdicts.
pub async fn with_verdicts(context: &AgentContext) -> SiteOverview {
    let (status, vms, short_room, notes) = tokio::join!(
        status(context),
        Box::pin(list(context)),
        Box::pin(room::findings(context)),
        notes::collect(&context.node, None)
    );
    let state = context.node.state();
    let notes: Vec<_> = notes.into_iter().map(|(_, note)| note).collect();
    let seen = readiness::Seen { state: &state, site: &status, vms: &vms, short_room: &short_room, notes: &notes };
    SiteOverview { readiness: seen.verdicts(), host_loss: seen.host_loss(), status }
}

/// What `replicas` would take of each node, and the names of those that would not fit.
pub(super) fn memory<'a>(
    context: &AgentContext,
    state: &State,
    replicas: impl IntoIterator<Item = &'a Replica>,
) -> (Vec<NodeMemory>, Vec<String>) {
    let offers = sight::offers(&context.node);
    let fit = capacity::fit(state, replicas, &offers);
    let taken = fit.taken.iter().filter(|(_, (bytes, _))| *bytes > 0).filter_map(|(member, (needed_bytes, _))| {
        Some(NodeMemory {
            node: name(state, *member),
            needed_bytes: *needed_bytes,
            offered_bytes: (*offers.get(member)?)?.memory,
        })
    });
    (taken.collect(), fit.left_over.iter().filter_map(|vm| Some(state.vm(*vm).spec()?.name.to_string())).collect())
}

fn of_peer(context: &AgentContext, state: &State, peer: &Peer) -> SitePeer {
    let (cap, now) = (&peer.list.cap, context.node.outside.clock.wall());
    let (silent_since, mut replicas) = (context.watch.silent_since(cap), capacity::in_order(state, cap));
    let failed_over = replicas.iter().filter(|replica| state.vm(replica.vm.id).is_failed_over()).count() as u32;
    let received = replicas.len() as u32 - failed_over;
    let off_since = |replica: &Replica| state.site.plans.get(&replica.vm.id)?.profile.off_since;
    replicas.retain(|replica| {
        off_since(replica).is_none_or(|since| now.0.saturating_sub(since.0) < context.node.config.testing.day_ms())
    });
    let (memory, without_memory) = memory(context, state, replicas);
    let shown = |(number, run)| run_view::status(state, Some(number), run, silent_since);
    let mut status = SitePeer {
        cluster: peer.cluster.clone(),
        cap: cap.clone(),
        silent_since: silent_since.map(Into::into),
        sent: state.primaries.values().filter(|primary| primary.to == *cap).count() as u32,
        received,
        failed_over,
        unprotected: state.site.unprotected.get(cap).into_iter().flatten().map(ToString::to_string).collect(),
        memory,
        without_memory,
        run: state
            .site
            .active()
            .find(|(_, run)| run.peer == *cap)
            .or_else(|| state.site.runs_with(cap).next())
            .map(shown),
        drill: site::last_drill(state, cap).map(shown),
        drill_overdue_since: site::overdue_since(state, cap, now).map(Into::into),
        next: None,
    };
    status.next = site::next_with(state, &status);
    status
}
