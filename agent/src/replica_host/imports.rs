//! Finds the replica folders on all hosts of the site, and imports a VM's folder when its home site asks for the VM.
//!
//! A reinstalled site may be paired before anybody runs `storage import`. It must then neither start an empty replica
//! over the old one, nor tell the home site that a failover has ended.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{Fqdn, MemberId, VmId};
use landfall_proto::message::broker::Place;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{Member, SiteChange};
use landfall_proto::replica_record::{FoundFolder, ImportReport, ImportRequest, ImportStep, Standing};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::UNKNOWN_HOME;

use crate::codes;
use crate::decide::replica_host::folder_origin::{has_trace, newest_copy};
use crate::node::network::answers::unexpected_response_error;
use crate::node::{Node, members::member_view, network::rpc};

/// How long a host may take to look for one VM's folders. A placement must be answered within a few seconds.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a host may take to check and commit a folder. It reads no disk data.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(60);

/// The replica folders of a site.
#[derive(Debug, Default)]
pub(crate) struct FolderSurvey {
    /// The copies of each VM, with their hosts.
    pub(crate) copies: BTreeMap<VmId, Vec<(MemberId, FoundFolder)>>,
    /// The hosts and storage locations that could not be listed, each as a sentence.
    pub(crate) gaps: Vec<String>,
}

/// Asks `hosts` for their folders of the VMs in `range`.
pub(crate) async fn survey(
    node: &Node,
    hosts: impl Iterator<Item = &Member>,
    range: RangeInclusive<VmId>,
    deadline: Duration,
) -> FolderSurvey {
    let range = &range;
    let requests = hosts.map(|host| async move { (host, list_host(node, host.id, range.clone(), deadline).await) });
    let mut survey = FolderSurvey::default();
    for (host, listed) in join_all(requests).await {
        let (folders, unlisted) = listed.unwrap_or_else(|why| (Vec::new(), vec![why.message]));
        survey.gaps.extend(unlisted.into_iter().map(|why| format!("the storage of {} is unknown: {why}", host.node)));
        folders.into_iter().for_each(|folder| survey.copies.entry(folder.vm).or_default().push((host.id, folder)));
    }
    survey
}

async fn list_host(
    node: &Node,
    host: MemberId,
    range: RangeInclusive<VmId>,
    deadline: Duration,
) -> Result<(Vec<FoundFolder>, Vec<String>), Refusal> {
    let (mut first, mut folders) = (*range.start(), Vec::new());
    loop {
        let question = rpc::member(MemberRequest::Folders { first, last: *range.end() });
        let MemberAnswer::Folders(page) = question.ask_member(node, host, deadline, codes::NODE_UNREACHABLE).await?
        else {
            return Err(unexpected_response_error("the host"));
        };
        let last = page.folders.last().map(|folder| folder.vm).filter(|last| page.has_more && *last >= first);
        folders.extend(page.folders);
        match last.and_then(|last| last.0.as_u128().checked_add(1)) {
            Some(next) => first = VmId(uuid::Uuid::from_u128(next)),
            None => return Ok((folders, page.unlisted)),
        }
    }
}

/// Asks `host` to import one of its folders.
pub(crate) async fn import_on(node: &Node, host: MemberId, request: ImportRequest) -> Result<ImportReport, Refusal> {
    let question = rpc::member(MemberRequest::Import(Box::new(request)));
    match question.ask_member(node, host, IMPORT_TIMEOUT, codes::NODE_UNREACHABLE).await? {
        MemberAnswer::Imported(report) => Ok(report),
        _ => Err(unexpected_response_error("the host")),
    }
}

/// Commits a change to the import of `vm`.
pub(crate) async fn amend(node: &Node, vm: VmId, step: ImportStep) -> Result<(), Refusal> {
    node.proposer.commit_change(SiteChange::Import(vm, step)).await
}

/// Returns true if the replica of `vm` was imported without its lineage, which the site `home` may supply.
pub(crate) fn awaits_confirmation(state: &State, home: &Fqdn, vm: VmId) -> bool {
    let may_be_home = |primary: &Fqdn| primary == home || primary.as_str() == UNKNOWN_HOME;
    state.vm(vm).imported().is_some_and(|import| !import.is_lineage_known)
        && state.vm(vm).replica().is_some_and(|replica| may_be_home(&replica.primary))
        && state.site().permit(home).is_ok()
}

/// Imports the folder that another installation left of `vm`, about which the site `home` has sent a request. `place`
/// is that request, if it is a placement. Does nothing if there is no such folder.
pub(crate) async fn import_for(node: &Node, home: &Fqdn, vm: VmId, place: Option<&Place>) -> Result<(), Refusal> {
    let state = node.state();
    if !is_selftest(vm) && !has_trace(&state, vm) && state.site().permit(home).is_ok() {
        import_unknown(node, &state, home, vm, place).await?;
    }
    let state = node.state();
    if awaits_confirmation(&state, home, vm) {
        // A site that asks about a failover has accepted that failover's parent.
        let lineage = place.map_or(state.vm(vm).lineage(), |place| place.lineage);
        amend(node, vm, ImportStep::Confirm(home.clone(), lineage)).await?;
    }
    Ok(())
}

async fn import_unknown(
    node: &Node,
    state: &State,
    home: &Fqdn,
    vm: VmId,
    place: Option<&Place>,
) -> Result<(), Refusal> {
    // A host that is down must not stop the replication of new VMs. Its folders are protected when it returns.
    let live = member_view::liveness(node);
    let is_asked = |host: &&Member| !host.witness && (place.is_none() || live.get(&host.id) != Some(&false));
    let mut found = survey(node, state.cluster.members.values().filter(is_asked), vm..=vm, LOOKUP_TIMEOUT).await;
    let here = state.cap().unwrap_or(home);
    if place.is_none() && !found.gaps.is_empty() {
        // The storage that cannot be listed may have a failover of the VM (R23).
        let message = format!("{here} cannot list all its storage, so it does not know whether it has the VM");
        let remedy = format!("at {here}, run `landfall storage import --dry-run` to see which storage is missing");
        return Err(Refusal::new(Class::Unreachable, codes::NODE_UNREACHABLE, message).remedy(remedy));
    }
    let mut copies = found.copies.remove(&vm).unwrap_or_default();
    let own = state.cluster.found.as_ref().map(|found| found.cluster_id);
    copies.retain(|(_, folder)| folder.newest.is_ok() && folder.installation != own);
    let Some((host, folder)) = newest_copy(&copies) else { return Ok(()) };
    let refuse = |why: &str| {
        let message = format!("{here} has recovery points of the VM from an earlier installation, but {why}");
        let remedy = format!("at {here}, run `landfall storage import --dry-run {vm}` to see what to do");
        Refusal::new(Class::Refused, codes::NOT_IMPORTED, message).field("vm").remedy(remedy)
    };
    if folder.home.as_ref().is_some_and(|recorded| recorded != home) {
        return Err(refuse("they came from another site"));
    }
    // Only a placement brings a replica back into use. For any other request, a stale folder has no answer.
    if place.is_none() && !matches!(folder.standing, Standing::Current | Standing::Local) {
        return Ok(());
    }
    let request = ImportRequest {
        vm,
        storage: folder.storage.clone(),
        home: Some(home.clone()),
        placed: place.map(|place| (place.vm.clone(), place.lineage)),
        is_trusted: false,
        dry_run: false,
    };
    match import_on(node, *host, request).await {
        Err(why) if why.class == Class::Unreachable => Err(why),
        // Another request may have imported the folder first. The error itself could reveal this site's paths.
        Err(_) if !node.state().vm(vm).is_live() => Err(refuse("they cannot be imported automatically")),
        _ => crate::node::quorum::confirm::catch_up(node).await,
    }
}
