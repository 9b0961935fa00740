//! Keeps the plan at both sites before the night: each node says what its VMs need, and the owner passes that on.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::site::{BootSet, VmBoot};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{Fqdn, UnixMillis, VmId, VmName};
use landfall_proto::message::site::SiteRequest;
use landfall_proto::model::{Attachment, Boot, Profile, SiteChange, SiteRun, VmPlan};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_vm::service::{VmReport, VmRole, VmState};
use landfall_vm::site::{GuestQuestion, VmResources};
use tokio::time::{Instant, sleep};

use super::{RUNS_SINCE, ask_peer, commit, is_new_enough, minutes, protecting};
use crate::decide::capacity::Offer;
use crate::failover::last_written;
use crate::node::answers::fits;
use crate::node::blocking::blocking;
use crate::node::levels::known_everywhere;
use crate::node::{Node, question};
use crate::vms::parts::Parts;
use crate::vms::status::census::resolve;

/// How often a change is looked for.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the other site may take.
const DEADLINE: Duration = Duration::from_secs(5);
/// After so long everything is looked up and sent again.
const REFRESH: Duration = Duration::from_secs(3600);

/// `vm set --order --port`, at either site. The other one is asked first, so that both have the same plan.
pub async fn set_boot(parts: &Parts, vm: &VmSelector, request: BootSet) -> Result<VmBoot, Refusal> {
    let (node, state) = (&parts.node, parts.node.state());
    known_everywhere(node, "a boot order", RUNS_SINCE)?;
    let record = state.vm(resolve(node, vm).await?);
    let (spec, peer) = record.spec().zip(record.peer()).ok_or_else(|| {
        let refusal = Refusal::new(Class::NotFound, "not_replicated", format!("{vm} is not replicated")).field("vm");
        refusal.remedy("protect it first: `landfall site protect`")
    })?;
    let before = state.site.boot(spec.id);
    let port = request.port.map_or(before.port, |port| Some(port).filter(|port| *port > 0));
    let boot = Boot { order: request.order.unwrap_or(before.order), port };
    boot.check()?;
    // At night the order must be changeable without the dead site.
    if is_new_enough(node, peer) && parts.watch.silent_since(peer).is_none() {
        ask_peer(node, peer, &question::site_done(SiteRequest::Boot(spec.id, boot)), DEADLINE).await?;
    }
    commit(node, SiteChange::Boot(spec.id, boot)).await?;
    Ok(VmBoot { uuid: spec.id, name: spec.name.to_string(), order: boot.order, port })
}

/// Works out what this node offers, and commits what has changed of the VMs that it sends.
pub(super) async fn observe(parts: &Parts) {
    let (node, mut rhythm) = (&parts.node, parts.node.rhythm(CHECK_INTERVAL));
    let Ok(service) = node.vms.service() else { return };
    let (mut before, mut due, mut asked) = (Vec::new(), Instant::now(), BTreeMap::new());
    loop {
        rhythm.tick().await;
        let (state, Some(reports)) = (node.state(), node.vms.vms()) else { continue };
        let is_sent = |vm: VmId| state.primaries.get(&vm).is_some_and(|primary| primary.sender == Some(node.me));
        let own = || reports.iter().filter(|report| matches!(report.role, VmRole::Primary | VmRole::FailedOver));
        let now: Vec<_> = own().map(|report| (report.vm.id, report.state, is_sent(report.vm.id))).collect();
        if now == before && Instant::now() < due {
            continue;
        }
        let Ok(resources) = service.resources().await else { continue };
        let running: BTreeSet<VmId> = own().filter(|one| one.state == VmState::Running).map(|one| one.vm.id).collect();
        let taken = resources.vms.iter().filter(|vm| running.contains(&vm.vm)).map(|vm| vm.memory).sum();
        *node.vms.offer.lock() = (resources.memory > 0).then(|| Offer::of(resources.memory, taken, resources.threads));
        asked.retain(|vm, _| running.contains(vm));
        for report in own().filter(|report| is_sent(report.vm.id)) {
            let (vm, known) = (report.vm.id, state.site.plans.get(&report.vm.id).map(|plan| &plan.profile));
            let has_run = before.iter().any(|(id, state, _)| (*id, *state) == (vm, VmState::Running));
            let needs = resources.vms.iter().find(|needs| needs.vm == vm);
            let mut profile = profile(node, report, needs, known, has_run).await;
            if report.state == VmState::Running {
                look_up_addresses(node, vm, &mut profile, asked.entry(vm).or_insert((Instant::now(), 0))).await;
            }
            if known.map_or(profile != Profile::default(), |known| *known != profile) {
                drop(commit(node, SiteChange::Profile(vm, profile)).await);
            }
        }
        (before, due) = (now, Instant::now() + minutes(node, 1));
    }
}

async fn profile(
    node: &Node,
    report: &VmReport,
    needs: Option<&VmResources>,
    known: Option<&Profile>,
    has_run: bool,
) -> Profile {
    let now = node.outside.clock.wall();
    let off_since = match known {
        _ if report.state == VmState::Running => None,
        Some(known) => known.off_since.or(Some(now)),
        None if has_run => Some(now),
        None => {
            let images = report.images.clone();
            let written: Option<UnixMillis> = blocking(move || Ok(last_written(&images))).await.ok().flatten();
            Some(written.map_or(now, |written| written.min(now)))
        }
    };
    let attached = |(mac, network): &(String, String)| {
        let before = known.iter().flat_map(|known| &known.adapters).find(|adapter| adapter.mac == *mac);
        Attachment {
            mac: mac.clone(),
            network: network.clone(),
            addresses: before.map(|one| one.addresses.clone()).unwrap_or_default(),
        }
    };
    let (memory, processors) = needs.map_or((0, 0), |needs| (needs.memory, needs.processors));
    Profile {
        memory,
        processors,
        adapters: needs.iter().flat_map(|needs| &needs.networks).map(attached).collect(),
        off_since,
    }
    .bounded()
}

/// A guest gets its addresses soon after its start, so it is asked ever more rarely. Those that it had stay until it has others.
async fn look_up_addresses(node: &Node, vm: VmId, profile: &mut Profile, (due, count): &mut (Instant, u32)) {
    let Some(service) = node.vms.service().ok().filter(|_| !profile.adapters.is_empty() && *due <= Instant::now())
    else {
        return;
    };
    (*due, *count) = (Instant::now() + minutes(node, 1 << (*count).min(6)), *count + 1);
    let guest =
        service.guest(vm, &GuestQuestion { addresses: true, ..GuestQuestion::default() }).await.unwrap_or_default();
    for adapter in &mut profile.adapters {
        let found = guest.addresses.iter().filter(|(mac, _)| *mac == adapter.mac).map(|(_, address)| *address);
        let found: Vec<_> = found.take(4).collect();
        adapter.addresses = if found.is_empty() { std::mem::take(&mut adapter.addresses) } else { found };
    }
}

/// All that `peer` is to know, in requests that fit into a frame.
fn news(state: &State, peer: &Fqdn, unprotected: &[VmName]) -> Vec<SiteRequest> {
    let sent = || state.primaries.values().filter(|primary| primary.to == *peer).map(|primary| primary.vm.id);
    let mut plans: Vec<(VmId, VmPlan)> =
        sent().filter_map(|vm| Some((vm, state.site.plans.get(&vm)?.clone()))).collect();
    let received = state.replicas.values().filter(|replica| replica.primary == *peer).map(|replica| replica.vm.id);
    let mut proofs: Vec<_> = received.filter_map(|vm| Some((vm, *state.site.proven.get(&vm)?))).collect();
    let mut news = Vec::from_iter(sent().next().map(|_| SiteRequest::Unprotected(unprotected.to_vec())));
    while !plans.is_empty() {
        news.push(SiteRequest::Plans(plans.drain(..fits(&plans).max(1)).collect()));
    }
    while !proofs.is_empty() {
        news.push(SiteRequest::Proofs(proofs.drain(..fits(&proofs).max(1)).collect()));
    }
    news
}

/// Sends each peer what has changed, and hourly all of it, while this node is the owner.
pub(super) async fn share(parts: &Parts) {
    let (node, mut rhythm) = (&parts.node, parts.node.rhythm(CHECK_INTERVAL));
    let (mut sent, mut since) = (BTreeMap::<Fqdn, Vec<SiteRequest>>::new(), Instant::now());
    let (mut unprotected, mut counted, mut seen) = (Vec::new(), None::<(Instant, usize)>, None);
    loop {
        rhythm.tick().await;
        node.owning().await;
        let state = node.state();
        let is_fresh =
            counted.is_some_and(|(at, count)| at.elapsed() < minutes(node, 1) && count == state.primaries.len());
        if is_fresh && seen == Some(state.applied) {
            continue;
        }
        if !is_fresh && !state.primaries.is_empty() {
            let names = protecting::unprotected(node).await.into_iter().filter_map(|vm| vm.name.parse::<VmName>().ok());
            unprotected = names.take(SiteRun::VMS_MAX).collect();
            unprotected.truncate(fits(&unprotected));
        }
        counted = counted.filter(|_| is_fresh).or(Some((Instant::now(), state.primaries.len())));
        if since.elapsed() >= REFRESH {
            (sent, since) = (BTreeMap::new(), Instant::now());
        }
        let peers = state.peers.keys().filter(|peer| is_new_enough(node, peer));
        let asks: Vec<_> = peers
            .map(|peer| send(node, peer, news(&state, peer, &unprotected), sent.remove(peer).unwrap_or_default()))
            .collect();
        let outcomes = join_all(asks).await;
        seen = outcomes.iter().all(|(_, _, is_whole)| *is_whole).then_some(state.applied);
        sent = outcomes.into_iter().map(|(peer, has, _)| (peer.clone(), has)).collect();
        if seen.is_none() {
            sleep(DEADLINE).await;
        }
    }
}

/// Returns what the peer has of `news` afterwards, and whether that is all.
async fn send<'a>(
    node: &Node,
    peer: &'a Fqdn,
    news: Vec<SiteRequest>,
    had: Vec<SiteRequest>,
) -> (&'a Fqdn, Vec<SiteRequest>, bool) {
    let mut has = Vec::new();
    for request in news {
        if !had.contains(&request)
            && ask_peer(node, peer, &question::site_done(request.clone()), DEADLINE).await.is_err()
        {
            return (peer, has, false);
        }
        has.push(request);
    }
    (peer, has, true)
}
