//! Implements `storage remove`, which deletes this host's folders of a replica that is no longer needed.
//!
//! Every folder is checked before the first is deleted. Branches and failover images may be the only copy of their data,
//! so they are deleted only if the operator has agreed to that, and the site no longer has the VM in any role.

use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::storage::StorageRemoved;
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{Epoch, Fqdn, VmId};
use landfall_proto::message::site::MemberAnswer;
use landfall_proto::model::{Action, FailoverId};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{self, Evidence};
use landfall_replica::folder::Manifest;
use landfall_replica::folder::leftover::remove as remove_folder;
use landfall_replica::folder::removal::VmFolder;
use landfall_store::State;
use landfall_vm::service::VmRole;
use tokio::time::{sleep, timeout};

use crate::codes;
use crate::decide::replica_host::leftover::FileStatus;
use crate::decide::site::peer_removal::is_left_by;
use crate::decide::vms::selection::{Candidate, replica_owner, select};
use crate::latest::Latest;
use crate::node::quorum::confirm;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::stored::{self, ReplicaFolder};
use crate::vms::census::collect_inventory;
use crate::vms::context::AgentContext;

/// The remedy for files that a VM uses.
const DETACH_REMEDY: &str = "undefine that VM, or shut it down and point its definition to copies of its disks \
     and UEFI variables, then repeat the command";

/// How long this host may take to release a replica that has just been removed. Unregistering it takes a request to the
/// VM service, and shows only in that service's next report.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The folders of one VM that the site no longer needs.
struct Removal {
    vm: VmId,
    /// Each folder with the manifest that was checked. A folder that a copy has replaced needs none.
    folders: Vec<(VmFolder, Option<Manifest>)>,
    /// The epoch of the VM's replica when the folders were checked.
    epoch: Option<Epoch>,
}

impl Removal {
    fn found(&self) -> Vec<VmFolder> {
        self.folders.iter().map(|(folder, _)| folder.clone()).collect()
    }
}

fn replica_epoch(state: &State, vm: VmId) -> Option<Epoch> {
    state.vm(vm).replica().map(|replica| replica.epoch)
}

/// Deletes the files of one replica from this host. Fails if they may still be needed, or include guest writes.
pub(crate) async fn remove(context: &AgentContext, vm: &VmSelector) -> Result<StorageRemoved, Refusal> {
    let removal = Box::pin(check(context, vm, false)).await?;
    reserve_and_execute(context, vm, removal).await
}

/// Like [`remove`], but also deletes the branches and failover images of a retired VM.
pub(crate) async fn purge(context: &AgentContext, vm: &VmSelector, dry_run: bool) -> Result<StorageRemoved, Refusal> {
    let removal = Box::pin(check(context, vm, true)).await?;
    if dry_run { execute(context, vm, removal, true).await } else { reserve_and_execute(context, vm, removal).await }
}

/// Like [`purge`], but only if each of the VM's folders on this host records that it came from `site`.
pub(in crate::site) async fn purge_of_site(
    context: &AgentContext,
    vm: VmId,
    site: &Fqdn,
) -> Result<MemberAnswer, Refusal> {
    confirm::catch_up(&context.node).await?;
    let found = context.replicas.inventory.find_folders(vm..=vm).await?;
    let state = context.node.state();
    let doubt = found.folders.iter().find(|folder| !is_left_by(&state, folder, site));
    let doubt = doubt.map(|folder| format!("{} is not recorded as a replica from {site}", folder.path));
    if let Some(why) = doubt.or(found.unlisted.into_iter().next()) {
        return Err(Refusal::new(Class::Refused, codes::IN_USE, why)
            .remedy(format!("check the files, and run `landfall storage remove {vm}` on that host")));
    }
    Ok(MemberAnswer::Freed(purge(context, &VmSelector::from(vm), false).await?.freed_bytes))
}

/// Waits until this host has closed and unregistered the former replica of `vm`. That happens only after the commit
/// which removes the replica, and until then its files look as if a VM used them.
async fn wait_until_released(context: &AgentContext, vm: VmId) {
    let node = &context.node;
    let is_registered =
        || node.registered.latest().contains_key(&vm) || node.vms.vm(vm).is_some_and(|vm| vm.role == VmRole::Replica);
    let released = async {
        while node.state().vm(vm).peer().is_none() && (is_registered() || context.replicas.is_open(vm).await) {
            sleep(RELEASE_POLL_INTERVAL).await;
        }
    };
    // The checks that follow say what still uses the files.
    _ = timeout(RELEASE_TIMEOUT, released).await;
}

/// Finds and checks the folders to delete. `is_agreed` is true if the operator accepts the loss of guest writes.
async fn check(context: &AgentContext, selector: &VmSelector, is_agreed: bool) -> Result<Removal, Refusal> {
    let node = &context.node;
    let replicas = &context.replicas;
    // A commit that this host has not applied yet may have put the replica back into use.
    if !confirm::is_current(node).await {
        return Err(no_quorum_error());
    }
    let vm = resolve_stored_vm(&node.state(), selector, &replicas.inventory.list_stored().await?)?;
    wait_until_released(context, vm).await;
    let state = node.state();
    let listed = replicas.inventory.list_stored().await?;
    let is_retired = state.vm(vm).peer().is_none();
    // The branches of a VM that is still replicated are discarded one by one.
    let discards_writes = is_agreed && is_retired;
    let mut found = find_folders(context, vm).await?;
    let first = found.first().cloned().ok_or_else(|| no_files_error(selector))?;
    found.retain(|folder| !folder.is_replaced || discards_writes);
    if found.is_empty() {
        let remedy = if is_retired { agree_remedy(vm) } else { discard_remedy(vm) };
        return Err(in_use_error(selector, &first, "the files include a branch").remedy(remedy));
    }
    let mut folders = Vec::new();
    for folder in &found {
        if folder.is_replaced {
            folders.push((folder.clone(), None));
            continue;
        }
        let entry = listed.iter().find(|(entry, _)| entry.folder == folder.path);
        let (entry, status) = entry.ok_or_else(|| busy_error(selector, folder))?;
        let status = if discards_writes { replicas.inventory.status_if_discarded(&state, entry) } else { *status };
        if let FileStatus::Used(why) = status {
            let remedy = in_use_remedy(&state, entry, folder.has_guest_writes() && !discards_writes);
            return Err(in_use_error(selector, folder, why).remedy(remedy));
        }
        folders.push((folder.clone(), Some(entry.manifest.clone().ok_or_else(|| busy_error(selector, folder))?)));
    }
    if let Some(folder) = found.iter().find(|folder| folder.has_guest_writes()) {
        refuse_defined_elsewhere(context, selector, vm, folder).await?;
    }
    Ok(Removal { vm, folders, epoch: replica_epoch(&state, vm) })
}

/// Returns the evidence that permits `removal`. Fails if a VM on this host uses its files.
async fn check_unused(context: &AgentContext, selector: &VmSelector, removal: &Removal) -> Result<Evidence, Refusal> {
    let (replicas, vm) = (&context.replicas, removal.vm);
    let evidence = replicas.discarded_folders(vm, removal.found()).await.map_err(|why| match why.code.as_str() {
        evidence::IN_USE => {
            let message = format!("cannot remove the files of {selector}: {}", why.message);
            Refusal::new(Class::Refused, codes::IN_USE, message).field("vm").remedy(DETACH_REMEDY)
        }
        _ => why,
    })?;
    // Asking the VM service and the other hosts can take seconds.
    let is_busy = replica_epoch(&context.node.state(), vm) != removal.epoch || replicas.has_readers(vm);
    if let Some((folder, _)) = removal.folders.first().filter(|_| is_busy) {
        return Err(busy_error(selector, folder));
    }
    Ok(evidence)
}

/// Returns the folders of `vm` in all storage locations of this host.
async fn find_folders(context: &AgentContext, vm: VmId) -> Result<Vec<VmFolder>, Refusal> {
    let candidates = context.replicas.locations.candidate_folders(vm);
    blocking(move || {
        let found: Result<Vec<_>, Refusal> = candidates.iter().map(|(_, path)| VmFolder::find(path)).collect();
        Ok(found?.concat())
    })
    .await
}

/// Fails unless every host confirms that it does not have `vm`. A VM that has migrated over shared storage still runs
/// from the images in `folder`, which this host's VM service cannot see.
async fn refuse_defined_elsewhere(
    context: &AgentContext,
    selector: &VmSelector,
    vm: VmId,
    folder: &VmFolder,
) -> Result<(), Refusal> {
    let inventory = collect_inventory(&context.node).await;
    if let Some((host, _)) = inventory.vms.get(&vm) {
        let remedy = format!("undefine the VM if it is retired; otherwise {}", discard_remedy(vm));
        return Err(in_use_error(selector, folder, &format!("the VM is defined on {host}")).remedy(remedy));
    }
    let Some(host) = inventory.unlisted_hosts.first() else { return Ok(()) };
    let why = format!("{host} has not listed its VMs, which may use these images");
    Err(in_use_error(selector, folder, &why).remedy(format!("check {host} with `landfall node list`, then try again")))
}

/// Deletes the folders of `removal`. A VM that started on their images after the check would write to deleted files.
async fn reserve_and_execute(
    context: &AgentContext,
    selector: &VmSelector,
    removal: Removal,
) -> Result<StorageRemoved, Refusal> {
    let (vm, found) = (removal.vm, removal.found());
    let images = blocking(move || VmFolder::images(&found)).await?;
    context.failover.disks.while_reserved(vm, images, Box::pin(execute(context, selector, removal, false))).await
}

/// Deletes the folders of `removal` unless a VM uses them, or with `dry_run` only measures them.
async fn execute(
    context: &AgentContext,
    selector: &VmSelector,
    removal: Removal,
    dry_run: bool,
) -> Result<StorageRemoved, Refusal> {
    let evidence = Arc::new(Box::pin(check_unused(context, selector, &removal)).await?);
    let Removal { vm, folders, .. } = removal;
    let mut result = StorageRemoved {
        node: context.node.name.clone(),
        uuid: vm,
        paths: Vec::new(),
        freed_bytes: 0,
        branches: Vec::new(),
        failovers: Vec::new(),
    };
    for (folder, manifest) in folders {
        let checked = folder.clone();
        let evidence = Arc::clone(&evidence);
        let bytes = blocking(move || checked.require(&evidence).map(|()| stored::size_of(&checked.path))).await?;
        if !dry_run {
            let trash = match (manifest, folder.clone()) {
                (Some(manifest), own) => context.replicas.move_for_deletion(vm, own.path, manifest).await?,
                (None, replaced) => Some(blocking(move || replaced.set_aside_replaced(vm)).await?),
            };
            let trash = trash.ok_or_else(|| busy_error(selector, &folder))?;
            blocking(move || remove_folder(&trash)).await?;
            record_event(context, selector, vm, &folder, bytes);
        }
        result.branches.extend(ids(&folder.branches));
        result.failovers.extend(ids(&folder.failovers));
        result.freed_bytes = result.freed_bytes.saturating_add(bytes);
        result.paths.push(folder.path);
    }
    Ok(result)
}

fn ids(failovers: &[FailoverId]) -> Vec<String> {
    failovers.iter().map(ToString::to_string).collect()
}

fn record_event(context: &AgentContext, selector: &VmSelector, vm: VmId, folder: &VmFolder, bytes: u64) {
    let mut message = format!(
        "the replica files of {selector} in {} were removed from this host, as an operator asked",
        folder.path.display()
    );
    for (what, deleted) in [("the branches", &folder.branches), ("the images of the failovers", &folder.failovers)] {
        message.extend((!deleted.is_empty()).then(|| format!("; they included {what} {}", ids(deleted).join(", "))));
    }
    let event = Happening::info("replica_files_removed", message).vm(vm).node(&context.node.name);
    context.node.events.record(event.with("bytes", &bytes));
}

fn in_use_error(vm: &VmSelector, folder: &VmFolder, why: &str) -> Refusal {
    let message =
        format!("cannot remove the files of {vm} in {}, which are still needed: {why}", folder.path.display());
    Refusal::new(Class::Refused, codes::IN_USE, message).field("vm")
}

fn busy_error(vm: &VmSelector, folder: &VmFolder) -> Refusal {
    in_use_error(vm, folder, "another command has just opened them").remedy("try again in a moment")
}

fn no_files_error(vm: &VmSelector) -> Refusal {
    Refusal::new(Class::NotFound, codes::NOT_FOUND, format!("this host has no replica files for {vm}"))
        .field("vm")
        .remedy("run `landfall storage list` to find the host that has the files, and repeat the command on that host")
}

fn agree_remedy(vm: VmId) -> String {
    format!("run `landfall storage remove {vm} --yes` to delete that data too")
}

fn discard_remedy(vm: VmId) -> String {
    let discard = Action::Discard.of(vm).branch("BRANCH");
    format!("list its branches with `landfall failover status {vm}`, and delete them with {discard}")
}

/// Returns the remedy for a folder that is needed. `keeps_writes` is true if it has guest writes that must remain.
fn in_use_remedy(state: &State, folder: &ReplicaFolder, keeps_writes: bool) -> String {
    let vm = folder.vm;
    let Some((replica, here)) = state.vm(vm).replica().zip(state.cap()) else {
        return match (&folder.manifest, keeps_writes) {
            (None, _) => "delete the directory manually once no VM uses the disks in it and you no longer need the \
                 recovery points"
                .to_owned(),
            (_, true) if state.vm(vm).primary().is_some() => {
                format!("the VM is still replicated; {}", discard_remedy(vm))
            }
            (_, true) => agree_remedy(vm),
            (_, false) => format!("if a VM on this host uses the files, {DETACH_REMEDY}; otherwise try again later"),
        };
    };
    let disable = format!("`landfall vm disable {vm}`");
    match (state.vm(vm).ended_at().is_some(), state.vm(vm).kept_points().next()) {
        (true, _) => {
            format!(
                "replication has stopped, but the VM's daily and weekly recovery points are retained; to delete \
                 them, run {disable} at this site ({here})"
            )
        }
        (false, Some(_)) => {
            format!(
                "run {disable} at {}, then again at this site ({here}) to delete the VM's daily and weekly \
                 recovery points",
                replica.primary
            )
        }
        (false, None) => format!("first run {disable} at {} to stop replicating the VM", replica.primary),
    }
}

/// Resolves the selector `vm` among the VMs that have files on this host. Accepts any UUID, because a VM may have only
/// folders that a copy has replaced.
fn resolve_stored_vm(state: &State, vm: &VmSelector, listed: &[(ReplicaFolder, FileStatus)]) -> Result<VmId, Refusal> {
    let candidates = listed.iter().map(|(entry, _)| Candidate {
        id: entry.vm,
        name: entry.name.as_deref().unwrap_or_default(),
        site: replica_owner(state, entry.vm).or(entry.record.as_ref().map(|record| &record.home)),
    });
    select(state, vm, &Vec::from_iter(candidates), None, |id| id.to_string()).or_else(|refusal| match refusal.class {
        Class::NotFound => vm.to_string().parse::<VmId>().map_err(|_| no_files_error(vm)),
        _ => Err(refusal),
    })
}
