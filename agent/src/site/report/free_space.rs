//! Measures the replica hosts' free space, which VMs need after a failover, and each primary site's use of its quota.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::peer::QuotaUse;
use landfall_api::shapes::storage::StorageSpace;
use landfall_proto::id::{Fqdn, MemberId};
use landfall_proto::level::Form;
use landfall_proto::message::site::{FreeSpace, MemberAnswer, MemberRequest};
use landfall_proto::{Refusal, feature};
use tokio::time::timeout;

use crate::decide::replica_host::{quota, reserve};
use crate::node::members::member_view;
use crate::node::workers::blocking::blocking;
use crate::site::ask_node;
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;

/// Timeout for a host's reply. Unreachable hosts and hung disks are reported by other checks.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a finding for each storage location whose free space is below its reserve.
pub async fn findings(context: &AgentContext) -> Vec<Problem> {
    let state = context.node.state();
    let locations =
        measure(context, |member| state.vms.replicas.values().any(|replica| replica.is_kept_at(member))).await;
    locations.iter().filter_map(|(member, location)| reserve::low_space_finding(&state, *member, location)).collect()
}

/// Returns the free space and the reserve at the storage locations of all hosts that answer.
pub async fn list(context: &AgentContext) -> Vec<StorageSpace> {
    let state = context.node.state();
    let locations =
        measure(context, |member| state.cluster.members.get(&member).is_some_and(|member| !member.witness)).await;
    let describe = |(member, location): (MemberId, FreeSpace)| {
        StorageSpace::new(member_name(&state, member), location.storage, location.free, location.reserve)
    };
    locations.into_iter().map(describe).collect()
}

/// Returns the use of each paired site that has a quota. For a host that cannot be asked, it counts the committed sizes
/// of the replicas, as the enforcement does.
pub async fn quota_use(context: &AgentContext) -> BTreeMap<Fqdn, QuotaUse> {
    let state = context.node.state();
    let committed = |cap: &Fqdn| quota::usage_by_node(&state, cap, |replica| replica.allocated.0.unwrap_or_default());
    let mut sites: Vec<_> = quota::quotas(&state).map(|(cap, bytes)| (cap.clone(), bytes, committed(cap))).collect();
    let can_answer = |member: MemberId| member == context.node.me || state.cluster.level >= feature::FILES_BY_SITE;
    let is_wanted =
        |member: MemberId| can_answer(member) && sites.iter().any(|(.., usage)| usage.contains_key(&member));
    let answers = ask_live_hosts(context, &MemberRequest::QuotaUse(Form), is_wanted).await;
    for (member, answer) in answers {
        let MemberAnswer::QuotaUse(_, measured) = answer else { continue };
        for (cap, _, usage) in &mut sites {
            usage.extend(measured.iter().filter(|(site, _)| *site == *cap).map(|(_, bytes)| (member, *bytes)));
        }
    }
    let describe = |(cap, quota_bytes, usage): (Fqdn, u64, BTreeMap<MemberId, u64>)| {
        let (member, used_bytes) = usage.into_iter().max_by_key(|(_, bytes)| *bytes).unzip();
        let node = member.map(|member| member_name(&state, member));
        (cap, QuotaUse { quota_bytes, used_bytes: used_bytes.unwrap_or_default(), node })
    };
    sites.into_iter().map(describe).collect()
}

/// Answers another host's question about the use of quotas on this host.
pub(in crate::site) async fn local_quota_use(context: &AgentContext) -> Result<MemberAnswer, Refusal> {
    let space = context.replicas.space.clone();
    Ok(MemberAnswer::QuotaUse(Form, blocking(move || Ok(space.quota_use())).await?))
}

/// Asks each live host for which `is_wanted` holds about its storage locations.
async fn measure(context: &AgentContext, is_wanted: impl Fn(MemberId) -> bool) -> Vec<(MemberId, FreeSpace)> {
    let mut all = Vec::new();
    for (member, answer) in ask_live_hosts(context, &MemberRequest::Space, is_wanted).await {
        let MemberAnswer::Space(locations) = answer else { continue };
        all.extend(locations.into_iter().map(|location| (member, location)));
    }
    all
}

/// Sends `request` to each live host for which `is_wanted` holds, and returns the answers that arrive in time.
pub(super) async fn ask_live_hosts(
    context: &AgentContext,
    request: &MemberRequest,
    is_wanted: impl Fn(MemberId) -> bool,
) -> Vec<(MemberId, MemberAnswer)> {
    let query_host = async |member: MemberId| {
        let answer = timeout(REQUEST_TIMEOUT, ask_node(context, member, request.clone(), REQUEST_TIMEOUT)).await;
        Some((member, answer.ok()?.ok()?))
    };
    let live =
        member_view::liveness(&context.node).into_iter().filter(|(member, is_live)| *is_live && is_wanted(*member));
    let requests: Vec<_> = live.map(|(member, _)| query_host(member)).collect();
    join_all(requests).await.into_iter().flatten().collect()
}
