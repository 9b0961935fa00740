//! Collects the statistics for a bandwidth and disk space estimate from both sites. Reads no disk data, and changes
//! nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::shapes::doctor::Finding;
use landfall_api::shapes::estimate::{EstimateRequest, SiteEstimate};
use landfall_proto::id::{Fqdn, NodeName, UnixMillis, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::control::LocalVm;
use landfall_proto::message::room::{HostRoom, SiteRoom, VmUsage, Writes};
use landfall_proto::message::site::{MemberAnswer, MemberRequest, SiteAnswer, SiteRequest};
use landfall_proto::{Refusal, feature};
use landfall_store::State;

use super::rule;
use crate::codes;
use crate::decide::replica_host::placement::NodeState;
use crate::decide::site::estimate::{self, CountedVm, TELLING_SECONDS};
use crate::node::{Node, member_view, question};
use crate::site::commands::resolve_all;
use crate::site::run::batching::in_turns;
use crate::site::{ask_node, ask_peer};
use crate::vms::context::AgentContext;
use crate::vms::status::census::census;

/// Timeout for a request to a host or the other site. Missing replies are noted in the estimate.
const DEADLINE: Duration = Duration::from_secs(4);
const HOUR_MILLIS: u64 = 3_600_000;

/// Estimates the needs of the VMs that `site protect` covers or would cover.
pub async fn of_site(context: &AgentContext, request: EstimateRequest) -> Result<SiteEstimate, Refusal> {
    let state = context.node.state();
    let except = resolve_all(&context.node, &request.except).await?;
    let counts = |vm: VmId| match state.primaries.get(&vm) {
        Some(primary) => request.to.as_ref().is_none_or(|to| primary.to == *to),
        None => !except.contains(&vm) && !state.site.exempt.contains(&vm) && !state.replicas.contains(&vm),
    };
    Ok(of_vms(context, &request, counts).await)
}

/// Returns `doctor` advice on capacity shortfalls, for VMs that have replicated long enough for a reliable estimate.
pub async fn advice(context: &AgentContext) -> Vec<Finding> {
    let state = context.node.state();
    let since = UnixMillis(context.node.outside.clock.wall().0.saturating_sub(TELLING_SECONDS * 1000));
    let old = state.primaries.values().filter(|primary| primary.created_at < since);
    let mut advice = Vec::new();
    for site in old.map(|primary| &primary.to).collect::<BTreeSet<_>>() {
        let mut request = EstimateRequest::default();
        request.to = Some(site.clone());
        let counts = |vm: VmId| state.primaries.get(&vm).is_some_and(|one| one.to == *site && one.created_at < since);
        advice.extend(estimate::advice(site, &of_vms(context, &request, counts).await));
    }
    advice
}

async fn of_vms(context: &AgentContext, request: &EstimateRequest, counts: impl Fn(VmId) -> bool) -> SiteEstimate {
    let node = &context.node;
    let state = node.state();
    let usual_points = request.recovery_points.map_or(rule::usual_points(&state), |points| points.get());
    let mut found: Vec<(NodeName, LocalVm)> = census(node).await.local.into_values().collect();
    found.retain(|(_, local)| {
        counts(local.vm.id) && local.fault.as_ref().is_none_or(|fault| fault.code != codes::TEST_VM)
    });
    found.sort_by(|(_, one), (_, other)| one.vm.name.cmp(&other.vm.name));
    let count = async |host: NodeName, local: LocalVm| {
        let id = local.vm.id;
        let host =
            Some(state.member_named(&host)?.id).filter(|host| *host == node.me || state.level >= feature::ESTIMATES)?;
        let MemberAnswer::Usage(_, usage) =
            ask_node(context, host, MemberRequest::Usage(Form, id), DEADLINE).await.ok()?
        else {
            return None;
        };
        let primary = state.primaries.get(&id);
        let recovery_points = primary.map_or(usual_points, |primary| primary.recovery_points);
        Some(CountedVm {
            id,
            name: local.vm.name.to_string(),
            usage,
            is_replicated: primary.is_some(),
            recovery_points,
        })
    };
    let asked: Vec<_> = found.into_iter().map(|(host, local)| count(host, local)).collect();
    let (answers, there) = tokio::join!(in_turns(asked), room_at(node, request.to.as_ref()));
    let uncounted = answers.iter().filter(|answer| answer.is_none()).count();
    let vms: Vec<CountedVm> = answers.into_iter().flatten().collect();
    let line_kbit = request.line_kbit.map(u64::from).or_else(|| average_limit(&state));
    let mut sums = estimate::estimate(&vms, line_kbit, there.as_ref().ok().and_then(Option::as_ref));
    sums.notes.extend(there.err().map(|why| format!("the free disk space at the other site is not known: {why}")));
    let why = "their hosts are unreachable, or a host of this site runs an older version of Landfall";
    sums.notes.extend((uncounted > 0).then(|| format!("the estimate omits {uncounted} of the VMs because {why}")));
    let silent = member_view::live(node).into_iter().filter(|(_, is_live)| !is_live);
    let silent = silent.filter_map(|(member, _)| state.members.get(&member)).filter(|member| !member.witness);
    sums.notes.extend(
        silent.map(|member| format!("the estimate omits the VMs on {} because that host does not answer", member.node)),
    );
    sums
}

/// Returns the site's bandwidth limit in kbit/s, averaged over a week, or `None` if any hour is unlimited.
fn average_limit(state: &State) -> Option<u64> {
    let limit = &state.resolved_settings().bandwidth_limit;
    let hourly = (0..7 * 24).map(|hour| limit.at(UnixMillis(hour * HOUR_MILLIS)).kbit().map(u64::from));
    Some(hourly.sum::<Option<u64>>()? / (7 * 24))
}

async fn room_at(node: &Node, site: Option<&Fqdn>) -> Result<Option<SiteRoom>, String> {
    let Some(site) = site else { return Ok(None) };
    if node.state().peers.get(site).is_some_and(|peer| peer.list.level.0 < feature::ESTIMATES) {
        return Err("that site runs an older version of Landfall".to_owned());
    }
    match ask_peer(node, site, &question::site(SiteRequest::Room(Form)), DEADLINE).await.map_err(|why| why.message)? {
        SiteAnswer::Room(_, room) => Ok(Some(room)),
        _ => Err("that site sent an unexpected response".to_owned()),
    }
}

/// Returns the free space on each host for replicas from the site `primary`, capped by that site's quota.
pub(in crate::site) fn room_for(node: &Node, primary: &Fqdn) -> Result<SiteRoom, Refusal> {
    let state = node.state();
    let storage = state.permit(primary)?.storage;
    let quota = state.allowance(primary).quota.0.unwrap_or(u64::MAX);
    let candidates = member_view::candidates(node, VmId(uuid::Uuid::nil()));
    let usable = candidates.into_iter().filter(|one| one.state == NodeState::Up && !one.drained);
    let hosts = usable.filter_map(|one| {
        let room = one.rooms.iter().find(|room| room.name == storage)?;
        Some(HostRoom { node: one.node, free_bytes: room.free_bytes.min(quota) })
    });
    Ok(SiteRoom { copies: state.resolved_settings().copies as u32, hosts: hosts.collect() })
}

/// Returns the disk sizes and write statistics of a VM on this host.
pub(in crate::site) async fn usage_here(context: &AgentContext, vm: VmId) -> Result<VmUsage, Refusal> {
    let (load, indexes) = context.failover.disks.load_and_indexes(vm).await?;
    let writes = match sent(context, vm) {
        Some(sent) => Some(sent),
        None => context.node.vms.service()?.disk_writes(vm).await?.map(|counted| Writes {
            bytes: load.disks.iter().filter_map(|disk| counted.bytes.get(&disk.disk.target)).sum(),
            seconds: counted.seconds,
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
fn sent(context: &AgentContext, vm: VmId) -> Option<Writes> {
    let counted = context.senders.figures(vm)?.statistics;
    let seconds = context.node.outside.clock.wall().0.saturating_sub(counted.since.0) / 1000;
    (counted.cycles > 0 && seconds >= TELLING_SECONDS).then_some(Writes {
        bytes: counted.bytes,
        seconds,
        are_sent: true,
    })
}
