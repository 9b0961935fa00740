//! Collects the statistics for a bandwidth and disk space estimate from both sites. Reads no disk data, and changes
//! nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::site::{EstimateRequest, SiteEstimate};
use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, NodeName, UnixMillis, VmId};
use landfall_proto::level::Since;
use landfall_proto::message::control::LocalVm;
use landfall_proto::message::site::{MemberAnswer, MemberRequest, SiteAnswer, SiteRequest};
use landfall_proto::message::space::{HostSpace, SiteSpace, VmUsage, Writes};
use landfall_store::State;

use super::rule;
use crate::decide::replica_host::placement::NodeState;
use crate::decide::site::estimate::{self, CountedVm, OBSERVATION_SECONDS_MIN};
use crate::node::{Node, members::member_view, network::rpc};
use crate::site::ask_node;
use crate::site::commands::resolve_all;
use crate::vms::census::collect_inventory;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;

/// Timeout for a request to a host or the other site. Missing replies are noted in the estimate.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
const HOUR_MILLIS: u64 = 3_600_000;

/// Estimates the needs of the VMs that `site protect` covers or would cover.
pub async fn estimate_site(context: &AgentContext, request: EstimateRequest) -> Result<SiteEstimate, Refusal> {
    let state = context.node.state();
    let except = resolve_all(&context.node, &request.except, None).await?;
    let is_included = |vm: VmId| match state.vm(vm).primary() {
        Some(primary) => request.to.as_ref().is_none_or(|to| primary.to == *to),
        None => !except.contains(&vm) && !state.vm(vm).is_exempt() && !state.vm(vm).replica().is_some(),
    };
    Ok(estimate_vms(context, &request, is_included).await)
}

/// Returns `doctor` advice on capacity shortfalls, for VMs that have replicated long enough for a reliable estimate.
pub async fn advice(context: &AgentContext) -> Vec<Problem> {
    let state = context.node.state();
    let cutoff = UnixMillis(context.node.outside.clock.wall().0.saturating_sub(OBSERVATION_SECONDS_MIN * 1000));
    let established = state.vms.primaries.values().filter(|primary| primary.created_at < cutoff);
    let mut advice = Vec::new();
    for site in established.map(|primary| &primary.to).collect::<BTreeSet<_>>() {
        let request = EstimateRequest { to: Some(site.clone()), ..EstimateRequest::default() };
        let is_included =
            |vm: VmId| state.vm(vm).primary().is_some_and(|primary| primary.to == *site && primary.created_at < cutoff);
        advice.extend(estimate::advice(site, &estimate_vms(context, &request, is_included).await));
    }
    advice
}

async fn estimate_vms(
    context: &AgentContext,
    request: &EstimateRequest,
    is_included: impl Fn(VmId) -> bool,
) -> SiteEstimate {
    let node = &context.node;
    let state = node.state();
    let default_points = request.recovery_points.map_or(rule::effective_points(&state), |points| points.get());
    let mut local_vms: Vec<_> = rule::permanent_vms(&collect_inventory(node).await).cloned().collect();
    local_vms.retain(|(_, local)| is_included(local.vm.id));
    local_vms.sort_by(|(_, a), (_, b)| a.vm.name.cmp(&b.vm.name));
    let fetch_usage = async |host: NodeName, local: LocalVm| {
        let id = local.vm.id;
        let host = state.cluster.member_named(&host)?.id;
        let MemberAnswer::Usage(usage) =
            ask_node(context, host, MemberRequest::Usage(id), REQUEST_TIMEOUT).await.ok()?
        else {
            return None;
        };
        let primary = state.vm(id).primary();
        let recovery_points = primary.map_or(default_points, |primary| primary.recovery_points);
        Some(CountedVm {
            id,
            name: local.vm.name.to_string(),
            usage,
            is_replicated: primary.is_some(),
            recovery_points,
        })
    };
    let requests: Vec<_> = local_vms.into_iter().map(|(host, local)| fetch_usage(host, local)).collect();
    let (answers, peer_space) = tokio::join!(join_bounded(requests), fetch_peer_space(context, request.to.as_ref()));
    let omitted_count = answers.iter().filter(|answer| answer.is_none()).count();
    let vms: Vec<CountedVm> = answers.into_iter().flatten().collect();
    let link_kbit = request.line_kbit.map(u64::from).or_else(|| average_limit(&state));
    let mut result = estimate::estimate(&vms, link_kbit, peer_space.as_ref().ok().and_then(Option::as_ref));
    result
        .notes
        .extend(peer_space.err().map(|why| format!("the free disk space at the other site is not known: {why}")));
    let why = "their hosts are unreachable";
    result
        .notes
        .extend((omitted_count > 0).then(|| format!("the estimate omits {omitted_count} of the VMs because {why}")));
    let unreachable = member_view::liveness(node).into_iter().filter(|(_, is_live)| !is_live);
    let unreachable =
        unreachable.filter_map(|(member, _)| state.cluster.members.get(&member)).filter(|member| !member.witness);
    result.notes.extend(
        unreachable
            .map(|member| format!("the estimate omits the VMs on {} because that host does not answer", member.node)),
    );
    result
}

/// Returns the site's bandwidth limit in kbit/s, averaged over a week, or `None` if any hour is unlimited.
pub(super) fn average_limit(state: &State) -> Option<u64> {
    let limit = &state.resolved_settings().bandwidth_limit;
    let hourly = (0..7 * 24).map(|hour| limit.at(UnixMillis(hour * HOUR_MILLIS)).kbit().map(u64::from));
    Some(hourly.sum::<Option<u64>>()? / (7 * 24))
}

async fn fetch_peer_space(context: &AgentContext, site: Option<&Fqdn>) -> Result<Option<SiteSpace>, String> {
    let Some(site) = site else { return Ok(None) };
    let question = rpc::site(SiteRequest::Space);
    match context.ask_peer_unless_cut_off(site, &question, REQUEST_TIMEOUT).await.map_err(|why| why.message)? {
        SiteAnswer::Space(space) => Ok(Some(space)),
        _ => Err("that site sent an unexpected response".to_owned()),
    }
}

/// Returns the free space on each host for replicas from the site `primary`, capped by that site's quota.
pub(in crate::site) fn available_space(node: &Node, primary: &Fqdn) -> Result<SiteSpace, Refusal> {
    let state = node.state();
    let storage = state.site().permit(primary)?.storage;
    let quota = state.trust.allowance(primary).quota.0.unwrap_or(u64::MAX);
    let candidates = member_view::placement_candidates(node, VmId(uuid::Uuid::nil()));
    let usable = candidates.into_iter().filter(|candidate| candidate.state == NodeState::Up && !candidate.drained);
    let hosts = usable.filter_map(|candidate| {
        let location = candidate.locations.iter().find(|location| location.name == storage)?;
        Some(HostSpace { node: candidate.node, free_bytes: location.free_bytes.min(quota) })
    });
    Ok(SiteSpace {
        copies: state.resolved_settings().copies as u32,
        hosts: hosts.collect(),
        keep_days: Since(Some(state.resolved_settings().keep_days)),
    })
}

/// Returns the disk sizes and write statistics of a VM on this host.
pub(in crate::site) async fn local_usage(context: &AgentContext, vm: VmId) -> Result<VmUsage, Refusal> {
    let (load, indexes) = context.failover.disks.measure_vm_and_indexes(vm).await?;
    let writes = match replicated_writes(context, vm) {
        Some(sent) => Some(sent),
        None => context.node.vms.service()?.disk_writes(vm).await?.map(|stats| Writes {
            bytes: load.disks.iter().filter_map(|disk| stats.bytes.get(&disk.disk.target)).sum(),
            seconds: stats.seconds,
            are_sent: false,
        }),
    };
    Ok(VmUsage {
        disk_bytes: load.disks.iter().map(|disk| disk.disk.bytes).sum(),
        data_bytes: load.disks.iter().map(|disk| disk.data_bytes).sum(),
        writes,
        indexes,
    })
}

/// Returns the bytes replicated for `vm` in the current statistics window, unless the window is too short.
fn replicated_writes(context: &AgentContext, vm: VmId) -> Option<Writes> {
    let stats = context.senders.peer_sender_status(vm)?.statistics;
    let seconds = context.node.outside.clock.wall().0.saturating_sub(stats.since.0) / 1000;
    (stats.cycles > 0 && seconds >= OBSERVATION_SECONDS_MIN).then_some(Writes {
        bytes: stats.bytes,
        seconds,
        are_sent: true,
    })
}
