//! Implements `peer remove`, which unpairs a site and, with `--delete-replicas`, deletes what it has stored here.
//!
//! The site is unpaired first, so that it can place no new replica. Each replica is then removed as by `vm disable`,
//! and its files as by `storage remove`. No progress is committed: each folder records its site, so a repeated command
//! finds what is left.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::peer::{PeerPurge, PeerPurged, PeerRemoved};
use landfall_api::shapes::vm::NamedVm;
use landfall_proto::id::{Fqdn, PrimaryPattern, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{Command, Outcome};
use landfall_proto::{Class, Refusal, feature};
use landfall_store::State;
use uuid::Uuid;

use super::{ask_node, names};
use crate::codes;
use crate::decide::replica_host::reported_restores::refuse_removal;
use crate::decide::site::peer_removal::{check_removable, held_points, is_left_by, replicas_from};
use crate::decide::vms::condition::known_site_name;
use crate::node::network::answers::unexpected_response_error;
use crate::node::{Node, quorum::confirm};
use crate::replica_host::imports::{FolderSurvey, survey};
use crate::vms::census::member_name;
use crate::vms::context::AgentContext;

/// How long a host may take to list one page of its folders, or the branches of one VM.
const LIST_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a host may take to delete one VM's files. Freeing terabytes on hard disks takes minutes.
const DELETE_TIMEOUT: Duration = Duration::from_secs(600);

/// Unpairs a site, and returns the VMs that stopped replicating as a result.
pub async fn unpair(node: &Node, cap: Fqdn) -> Result<PeerRemoved, Refusal> {
    let before = node.state();
    let (outcome, _) = node.proposer.commit(Command::Unpair(cap.clone())).await?;
    let stopped = match outcome {
        Outcome::Stopped(vms) => vms,
        _ => Vec::new(),
    };
    let name = |vm| {
        let name = before.vm(vm).replica().map(|replica| &replica.vm.name);
        name.or_else(|| before.vm(vm).primary().map(|primary| &primary.vm.name)).map(ToString::to_string)
    };
    let stopped = stopped.into_iter().map(|vm| NamedVm { uuid: vm, name: name(vm).unwrap_or_default() }).collect();
    node.events.record(
        Happening::warning(
            "peer_removed",
            format!("no longer paired with {cap}; to pair again, run `landfall peer invite`"),
        )
        .with("cap", &cap),
    );
    Ok(PeerRemoved { cap, stopped })
}

/// Unpairs a site, and deletes its authorization and replicas. Files that cannot be deleted do not stop the others.
pub async fn purge(context: &AgentContext, request: PeerPurge) -> Result<PeerPurged, Refusal> {
    let node = &context.node;
    confirm::catch_up(node).await?;
    if node.state().cluster.level < feature::FILES_BY_SITE {
        let message = "--delete-replicas needs Landfall 0.8.0 on every host of this site";
        return Err(Refusal::new(Class::Refused, codes::OLDER_VERSION, message)
            .remedy("upgrade the older hosts; run `landfall node list` to see the versions"));
    }
    let found = find_folders(node).await;
    let state = node.state();
    let site = resolve_site(&state, &request.site, &found)?;
    check_removable(&state, &site, node.retention_clock.now(), node.config.testing.day_ms())?;
    let mut result = describe(context, &state, &site, found, request.dry_run).await;
    if request.dry_run {
        return Ok(result);
    }
    names::confirm_site(&state, &site, request.name.as_deref(), request.yes)?;
    let repeat = format!("run `landfall peer remove {site} --delete-replicas` to finish the removal");
    end_replication(node, &site).await.map_err(|why| match why.remedy.clone() {
        Some(first) => why.remedy(format!("{first}; then {repeat}")),
        None => why.remedy(repeat),
    })?;
    delete_files(context, &site, &mut result).await;
    Ok(result)
}

async fn find_folders(node: &Node) -> FolderSurvey {
    let state = node.state();
    let hosts = state.cluster.members.values().filter(|member| !member.witness);
    survey(node, hosts, VmId(Uuid::nil())..=VmId(Uuid::max()), LIST_TIMEOUT).await
}

/// Returns the other site that `text` names. An interrupted removal may have left only its CAP, in its folders.
fn resolve_site(state: &State, text: &str, found: &FolderSurvey) -> Result<Fqdn, Refusal> {
    let recorded = found.copies.values().flatten().filter_map(|(_, folder)| folder.home.as_ref());
    let sites: BTreeSet<&Fqdn> = recorded.chain(state.vm_records().known_sites()).collect();
    let by_cap = sites.iter().copied().find(|cap| cap.as_str().eq_ignore_ascii_case(text));
    if let Some(site) = by_cap.or(names::find_site(state, text)).filter(|site| Some(*site) != state.cap()) {
        return Ok(site.clone());
    }
    let mut remedy = "run `landfall peer list` to see the paired sites".to_owned();
    let unpaired = names::join_caps(sites.iter().copied().filter(|cap| !state.peers.contains(cap)));
    remedy.extend((!unpaired.is_empty()).then(|| format!(", or give the CAP of an unpaired one: {unpaired}")));
    remedy.extend(found.gaps.iter().map(|gap| format!("; {gap}")));
    Err(Refusal::not_found("site", text).remedy(remedy))
}

/// Lists the VMs of `site`, and those of their data that may exist nowhere else.
async fn describe(
    context: &AgentContext,
    state: &State,
    site: &Fqdn,
    found: FolderSurvey,
    dry_run: bool,
) -> PeerPurged {
    let name = known_site_name(state, site).map_or_else(|| site.to_string(), ToString::to_string);
    let mut result = PeerPurged { remaining: found.gaps, ..PeerPurged::new(site.clone(), name, dry_run) };
    let mut vms = BTreeMap::new();
    for replica in replicas_from(state, site) {
        vms.insert(replica.vm.id, replica.vm.name.to_string());
        result.held.extend(held_points(state, replica, context.node.retention_clock.now()));
    }
    let folders = Vec::from_iter(found.copies.into_values().flatten().filter(|(_, one)| is_left_by(state, one, site)));
    for (host, folder) in folders {
        let recorded = folder.name.map_or_else(|| folder.vm.to_string(), |name| name.to_string());
        let (name, on) = (vms.entry(folder.vm).or_insert(recorded).clone(), member_name(state, host));
        result.held.extend(folder.has_images.then(|| format!("{name}: the images of a failover on {on}")));
        match ask_node(context, host, MemberRequest::Branches(folder.vm), LIST_TIMEOUT).await {
            Ok(MemberAnswer::Branches(branches)) => {
                result.held.extend(branches.iter().map(|branch| format!("{name}: branch {} on {on}", branch.id)));
            }
            _ => result.held.push(format!("{name}: any branches on {on}, which has not listed them")),
        }
    }
    result.vms = vms.into_iter().map(|(uuid, name)| NamedVm { uuid, name }).collect();
    result.vms.sort_by(|left, right| left.name.cmp(&right.name));
    result
}

/// Commits those steps of the removal of `site` that are still missing.
async fn end_replication(node: &Node, site: &Fqdn) -> Result<(), Refusal> {
    if node.state().peers.contains(site) {
        unpair(node, site.clone()).await?;
    }
    // A wildcard entry serves other sites too, and stays.
    let entry: PrimaryPattern = site.as_str().parse()?;
    if node.state().trust.authorization.contains(&entry) {
        node.proposer.commit(Command::Deauthorize(entry)).await?;
    }
    loop {
        confirm::catch_up(node).await?;
        let state = node.state();
        let Some(replica) = replicas_from(&state, site).next().cloned() else { return Ok(()) };
        let vm = replica.vm.id;
        refuse_removal(&state, vm, node.retention_clock.now(), node.config.testing.day_ms())?;
        node.proposer.commit(Command::RemoveReplica { vm, primary: None }).await?;
        let message = format!("{} is no longer replicated, because {site} was removed", replica.vm.name);
        node.events.record(Happening::info("replication_disabled", message).vm(vm).with("cap", site));
    }
}

/// Has each host delete its files of the VMs of `site`, and records the outcome in `result`.
async fn delete_files(context: &AgentContext, site: &Fqdn, result: &mut PeerPurged) {
    // List the folders again, because the site could add some until it was unpaired.
    let found = find_folders(&context.node).await;
    let state = context.node.state();
    let mut targets = BTreeMap::<_, BTreeMap<VmId, String>>::new();
    for (host, folder) in found.copies.values().flatten() {
        let listed = result.vms.iter().find(|vm| vm.uuid == folder.vm);
        // The host refuses a folder that records no site, and that refusal tells the operator about it.
        if is_left_by(&state, folder, site) || (listed.is_some() && folder.home.is_none()) {
            let name = listed.map_or_else(|| folder.vm.to_string(), |vm| vm.name.clone());
            targets.entry(*host).or_default().insert(folder.vm, name);
        }
    }
    result.remaining = found.gaps;
    for (host, vms) in targets {
        let on = member_name(&state, host);
        for (vm, name) in vms {
            let answer = ask_node(context, host, MemberRequest::RemoveFiles(Form, vm, site.clone()), DELETE_TIMEOUT);
            let why = match answer.await {
                Ok(MemberAnswer::Freed(bytes)) => {
                    result.freed_bytes = result.freed_bytes.saturating_add(bytes);
                    continue;
                }
                Ok(_) => unexpected_response_error("the host"),
                Err(why) => why,
            };
            if why.class == Class::Unreachable {
                result.remaining.push(format!("the files of {name}, and of any further VMs, on {on}: {}", why.message));
                break;
            }
            let remedy = why.remedy.map(|remedy| format!("; {remedy}")).unwrap_or_default();
            result.remaining.push(format!("the files of {name} on {on}: {}{remedy}", why.message));
        }
    }
}
