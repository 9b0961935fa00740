//! Finds the VMs that a cancelled failover has left off at every site, and implements `site start`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::run::{SiteStart, SiteStarted, StartedVm};
use landfall_api::shapes::vm::VmStart;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::site::{CancelledFailover, MemberAnswer, MemberRequest, SiteAnswer, SiteRequest};
use landfall_proto::model::{Action, FailoverTime};
use landfall_proto::{Class, Refusal, feature};
use landfall_store::State;
use tokio::time::{sleep, timeout};

use super::commands::resolve_all;
use super::names::pick_peer;
use super::{ask_node, minutes};
use crate::codes;
use crate::decide::site::left_off::{cancelled_failovers, is_kept_off, may_be_left_off, off_since, was_in_use};
use crate::node::network::answers::{count_fitting, unexpected_response_error};
use crate::node::{network::rpc, quorum::confirm};
use crate::vms::actions::power::set_power;
use crate::vms::context::AgentContext;
use crate::vms::extension::claims;
use crate::vms::requests::join_bounded;

/// How long a host may take to report its run log.
const HOST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the other site may take to ask its hosts.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

fn cancelled_here(context: &AgentContext, home: &Fqdn) -> Vec<CancelledFailover> {
    let mut cancelled = cancelled_failovers(&context.node.state(), home, context.node.outside.clock.wall());
    cancelled.truncate(count_fitting(&cancelled));
    cancelled
}

/// Returns the VM of a `failover` that `site` has cancelled, if every host confirms that it has not run since.
async fn confirm_off(context: &AgentContext, site: &Fqdn, failover: CancelledFailover) -> Option<VmId> {
    let (node, state, vm) = (&context.node, context.node.state(), failover.vm);
    let now = node.outside.clock.wall();
    let should_run =
        was_in_use(&state, &failover, now, node.config.testing.day_ms()) && !is_kept_off(&state, &failover, now);
    if !may_be_left_off(&state, vm, site) || !should_run {
        return None;
    }
    let ended = FailoverTime::At(UnixMillis(now.0.saturating_sub(failover.ended_ms_ago)));
    // The VM may have run on any host, and been moved since.
    let hosts = state.cluster.members.values().filter(|member| !member.witness);
    let answers = hosts.map(|host| ask_node(context, host.id, MemberRequest::Activity(vm, ended), HOST_TIMEOUT));
    let is_idle = |answer: &Result<MemberAnswer, Refusal>| matches!(answer, Ok(MemberAnswer::Activity(log)) if !log.is_running && log.ran_millis == 0);
    join_all(answers.collect::<Vec<_>>()).await.iter().all(is_idle).then_some(vm)
}

async fn confirm_all(context: &AgentContext, site: &Fqdn, cancelled: Vec<CancelledFailover>) -> Vec<VmId> {
    let checks: Vec<_> = cancelled.into_iter().map(|failover| Box::pin(confirm_off(context, site, failover))).collect();
    join_bounded(checks).await.into_iter().flatten().collect()
}

/// Answers the site `from`, which reports the failovers that it has `cancelled`.
pub(super) async fn answer(
    context: &AgentContext,
    from: &Fqdn,
    cancelled: Vec<CancelledFailover>,
) -> Result<SiteAnswer, Refusal> {
    // The caller may start VMs on the strength of this answer, so it must not miss a new failover.
    if !cancelled_here(context, from).is_empty() {
        confirm::catch_up(&context.node).await?;
    }
    let left_off = confirm_all(context, from, cancelled).await;
    Ok(SiteAnswer::LeftOff(Form, left_off, cancelled_here(context, from)))
}

/// Returns the VMs that are off both here and at `peer`. Asks that site only if a VM is known to be off.
async fn find(context: &AgentContext, peer: &Fqdn) -> Result<Vec<VmId>, Refusal> {
    let state = context.node.state();
    let mut cancelled = cancelled_here(context, peer);
    // A site that does not answer cannot have reported that its VMs are off.
    cancelled.retain(|failover| off_since(state.vm(failover.vm)).is_some() || context.monitor.is_cut_off(peer));
    if cancelled.is_empty() && !state.vms.primaries.keys().any(|vm| may_be_left_off(&state, *vm, peer)) {
        return Ok(Vec::new());
    }
    let unknown = |class: Class, code: &str, why: &str| {
        Refusal::new(class, code, format!("{peer} {why}, so it is not known whether the VMs run there"))
            .remedy("start each VM that runs nowhere with `landfall vm start VM`")
    };
    if state.level_with(peer) < feature::IDLE_VMS {
        return Err(unknown(Class::Refused, codes::OLDER_VERSION, "or this site still has hosts of an older version"));
    }
    let question = rpc::site(SiteRequest::LeftOff(Form, cancelled.clone()));
    let answer = timeout(PEER_TIMEOUT, context.ask_peer_unless_cut_off(peer, &question, PEER_TIMEOUT)).await.ok();
    let answer = answer.filter(|answer| !answer.as_ref().is_err_and(|why| why.code == codes::PEER_UNREACHABLE));
    let answer = answer.ok_or_else(|| unknown(Class::Unreachable, codes::PEER_UNREACHABLE, "does not answer"))??;
    let SiteAnswer::LeftOff(_, mut vms, cancelled_there) = answer else {
        return Err(unexpected_response_error(peer.as_str()));
    };
    vms.retain(|vm| cancelled.iter().any(|failover| failover.vm == *vm));
    vms.extend(confirm_all(context, peer, cancelled_there).await);
    Ok(vms)
}

fn in_boot_order(state: &State, vms: impl IntoIterator<Item = VmId>) -> Vec<StartedVm> {
    let describe = |uuid: VmId| {
        let vm = state.vm(uuid);
        Some(StartedVm { uuid, name: vm.spec()?.name.to_string(), order: vm.boot().order, fault: None })
    };
    let mut vms: Vec<StartedVm> = vms.into_iter().filter_map(describe).collect();
    vms.sort_by(|a, b| (a.order, &a.name, a.uuid).cmp(&(b.order, &b.name, b.uuid)));
    vms.dedup();
    vms
}

async fn names_for(context: &AgentContext, peer: &Fqdn) -> (Fqdn, Option<Vec<String>>) {
    let (state, now) = (context.node.state(), context.node.outside.clock.wall());
    let vms = match context.monitor.unreachable_since(peer) {
        // A site that has been silent since before the cancellation cannot report that its VMs are off.
        Some(since) => {
            let is_unheard = |failover: &CancelledFailover| {
                failover.ended_ms_ago <= now.0.saturating_sub(since.0) && off_since(state.vm(failover.vm)).is_none()
            };
            let was_off = context.monitor.lock().left_off.get(peer).cloned().unwrap_or_default();
            let cancelled = cancelled_here(context, peer).into_iter();
            let there = cancelled.filter(|failover| is_unheard(failover) || was_off.contains(&failover.vm));
            let here = was_off.iter().copied().filter(|vm| may_be_left_off(&state, *vm, peer));
            there.map(|failover| failover.vm).chain(here).collect()
        }
        None => match find(context, peer).await {
            Ok(vms) => {
                context.monitor.lock().left_off.insert(peer.clone(), vms.clone());
                vms
            }
            // That site cannot tell at all, or its refusal is a problem of its own.
            Err(why) if why.code == codes::OLDER_VERSION || context.monitor.is_cut_off(peer) => Vec::new(),
            Err(_) => return (peer.clone(), None),
        },
    };
    (peer.clone(), Some(in_boot_order(&state, vms).into_iter().map(|vm| vm.name).collect()))
}

/// Returns the names of the VMs that are left off, for each peer and in boot order. `None` means unknown.
pub(super) async fn names(context: &AgentContext) -> BTreeMap<Fqdn, Option<Vec<String>>> {
    let state = context.node.state();
    let queries: Vec<_> = state.peers.keys().map(|peer| Box::pin(names_for(context, peer))).collect();
    join_all(queries).await.into_iter().collect()
}

/// Returns this site's VMs that are left off, and for each of `peers` that cannot add to them, why not.
async fn find_own(context: &AgentContext, peers: &[Fqdn]) -> (Vec<VmId>, Vec<Refusal>) {
    let state = context.node.state();
    let queries: Vec<_> = peers.iter().map(|peer| Box::pin(find(context, peer))).collect();
    let (mut own, mut errors) = (Vec::new(), Vec::new());
    for (peer, found) in peers.iter().zip(join_all(queries).await) {
        let (here, there): (Vec<VmId>, Vec<VmId>) =
            found.iter().flatten().partition(|vm| state.vm(**vm).primary().is_some());
        own.extend(here);
        errors.extend(found.err());
        if !there.is_empty() {
            let message = format!("this site has only replicas of the VMs that are off at {peer}");
            let remedy = format!("run {}", Action::SiteStart.bare().at(peer));
            errors.push(Refusal::new(Class::Refused, codes::VM_IS_REPLICA, message).remedy(remedy));
        }
    }
    (own, errors)
}

/// Starts `vm` like `vm start`, unless it is no longer `left_off` or its third site may run it.
async fn start_vm(context: &AgentContext, vm: VmId, left_off: &[VmId]) -> Result<(), Refusal> {
    let views = claims::ask_afresh(&context.node, &[vm], |_, _| true).await;
    if !left_off.contains(&vm) || !views.values().all(|view| view.report.as_ref().is_ok_and(|it| it.claim.is_none())) {
        let remedy = format!(
            "check each replica site with `landfall status`; if the VM runs nowhere, run `landfall vm start {}`",
            context.node.state().vm(vm).argument()
        );
        return Err(
            Refusal::new(Class::Refused, codes::VM_LOCKED, "the VM is not known to be off everywhere").remedy(remedy)
        );
    }
    set_power(context, &vm.into(), Some(VmStart::default())).await.map(drop)
}

/// Starts this site's VMs that are left off, one boot group after the other.
pub async fn start(context: &AgentContext, request: SiteStart) -> Result<SiteStarted, Refusal> {
    let node = &context.node;
    confirm::catch_up(node).await?;
    let (except, state) = (resolve_all(node, &request.except, request.peer.as_ref()).await?, node.state());
    let peers = match &request.peer {
        Some(peer) => vec![pick_peer(&state, Some(peer), "peer", |_| true)?],
        None => state.peers.keys().cloned().collect(),
    };
    let (found, errors) = find_own(context, &peers).await;
    if let Some(error) = errors.first().filter(|_| found.is_empty()) {
        return Err(error.clone());
    }
    let mut vms = in_boot_order(&state, found.into_iter().filter(|vm| !except.contains(vm)));
    let groups: Vec<&mut [StartedVm]> = vms.chunk_by_mut(|a, b| a.order == b.order).collect();
    let mut boot_time = Duration::ZERO;
    for group in groups {
        if request.dry_run {
            break;
        }
        sleep(std::mem::take(&mut boot_time)).await;
        // Another site may have failed the VMs over while the previous group was booting.
        let (left_off, _) = find_own(context, &peers).await;
        let starts: Vec<_> = group.iter().map(|vm| Box::pin(start_vm(context, vm.uuid, &left_off))).collect();
        let results = join_bounded(starts).await;
        for (vm, result) in group.iter_mut().zip(results) {
            // A guest gets the time that it took in its last drill, or else a minute, and never more.
            let proven = state.vm(vm.uuid).proven().map(|proven| Duration::from_millis(proven.after_ms));
            boot_time = boot_time.max(proven.unwrap_or(Duration::MAX).min(minutes(node, result.is_ok().into())));
            vm.fault = result.err().map(Into::into);
        }
    }
    Ok(SiteStarted { vms, warnings: errors.iter().map(ToString::to_string).collect() })
}
