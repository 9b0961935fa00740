//! Implements `storage list` and `storage remove`, which list replica files and delete those no longer needed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::events::Happening;
use landfall_api::shapes::places::SilentNode;
use landfall_api::shapes::storage::{StorageList, StorageRemoved, StoredReplica, StoredState};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{NodeName, VmId};
use landfall_proto::message::control::{FilesUse, StoredFiles};
use landfall_proto::model::Member;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::leftover::remove as remove_folder;
use landfall_store::State;

use crate::codes;
use crate::decide::replica_host::leftover::{FileStatus, LeftoverSummary};
use crate::node::blocking::blocking;
use crate::node::no_quorum::no_quorum_error;
use crate::node::{confirm, rpc};
use crate::replica_host::replicas::inventory::stored::ReplicaFolder;
use crate::vms::context::AgentContext;
use crate::vms::status::census::query_live_member;

/// How long a node may take to scan its storage.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists the replicas stored on all hosts of the site, largest first.
pub(super) async fn list(context: &AgentContext) -> Result<StorageList, Refusal> {
    let state = context.node.state();
    let hosts = state.members.values().filter(|member| !member.witness);
    let requests = hosts.map(|member| async { (member.node.clone(), fetch_stored_files(context, member).await) });
    Ok(merge_reports(&state, join_all(requests).await))
}

/// Fetches the list of replica files on `member`, page by page.
async fn fetch_stored_files(context: &AgentContext, member: &Member) -> Result<Vec<StoredFiles>, String> {
    let (mut all, mut after) = (Vec::new(), None);
    loop {
        let (page, more) = if member.id == context.node.me {
            context.replicas.list_stored_page(after).await.map_err(|refusal| refusal.message)?
        } else {
            query_live_member(&context.node, member, &rpc::stored(after), SCAN_TIMEOUT).await?
        };
        let last = page.last().map(|files| files.vm);
        all.extend(page);
        // Also stop if the cursor does not advance, so that a repeated page cannot cause an endless loop.
        if !more || last <= after {
            return Ok(all);
        }
        after = last;
    }
}

/// Merges the hosts' reports into one list, noting the hosts that could not be queried.
fn merge_reports(state: &State, reports: Vec<(NodeName, Result<Vec<StoredFiles>, String>)>) -> StorageList {
    let (mut replicas, mut silent_nodes) = (Vec::new(), Vec::new());
    for (node, stored) in reports {
        match stored {
            Ok(stored) => replicas.extend(stored.into_iter().map(|files| replica_row(state, node.clone(), files))),
            Err(reason) => silent_nodes.push(SilentNode { node, reason }),
        }
    }
    replicas.sort_by(|a, b| (b.bytes, a.uuid, &a.node).cmp(&(a.bytes, b.uuid, &b.node)));
    StorageList { replicas, not_asked: silent_nodes.iter().map(|silent| silent.node.clone()).collect(), silent_nodes }
}

fn replica_row(state: &State, node: NodeName, files: StoredFiles) -> StoredReplica {
    let (stored_state, reason) = match files.usage {
        FilesUse::Needed(why) => (StoredState::InUse, Some(why)),
        FilesUse::Superseded => (StoredState::Superseded, None),
        FilesUse::Ended => (StoredState::Ended, None),
    };
    let committed_name = state.replicas.get(&files.vm).map(|replica| replica.vm.name.to_string());
    StoredReplica {
        node,
        uuid: files.vm,
        name: committed_name.or(files.name),
        storage: files.storage,
        path: files.path.into(),
        bytes: files.bytes,
        unchanged_since: files.changed.map(Into::into),
        state: stored_state,
        reason,
    }
}

/// Deletes the files of one replica from this host. Fails if the files are, or may be, still needed.
pub(super) async fn remove(context: &AgentContext, vm: &VmSelector) -> Result<StorageRemoved, Refusal> {
    let node = &context.node;
    // A commit that this host has not applied yet may have put the replica back into use.
    if !confirm::is_current(node).await {
        return Err(no_quorum_error());
    }
    let stored = context.replicas.list_stored().await?;
    let id = resolve_stored_vm(vm, &stored)?;
    let (mut paths, mut freed_bytes) = (Vec::new(), 0);
    for (stored, status) in stored.into_iter().filter(|(stored, _)| stored.vm == id) {
        let folder = stored.folder;
        let in_use = |why: &str| {
            let message =
                format!("cannot remove the files of {vm} in {}, which are still needed: {why}", folder.display());
            Refusal::new(Class::Refused, codes::IN_USE, message).field("vm")
        };
        if let FileStatus::Used(why) = status {
            return Err(in_use(why).remedy(in_use_remedy(&node.state(), id)));
        }
        let Some(manifest) = stored.manifest else { continue };
        let trash_folder = context.replicas.move_for_deletion(id, folder.clone(), manifest).await?;
        let trash_folder = trash_folder
            .ok_or_else(|| in_use("another command has just opened them").remedy("try again in a moment"))?;
        freed_bytes += blocking(move || remove_folder(&trash_folder)).await?;
        let message = format!(
            "the replica files of {vm} in {} were removed from this host, as an operator asked",
            folder.display()
        );
        let event = Happening::info("replica_files_removed", message).vm(id).node(&node.name);
        node.events.record(event.with("bytes", &freed_bytes));
        paths.push(folder);
    }
    Ok(StorageRemoved { node: node.name.clone(), uuid: id, paths, freed_bytes })
}

fn in_use_remedy(state: &State, vm: VmId) -> String {
    let Some((replica, here)) = state.replicas.get(&vm).zip(state.cap()) else {
        return "delete the directory manually once no VM uses the disks in it and you no longer need the recovery \
             points"
            .to_owned();
    };
    let disable = format!("`landfall vm disable {vm}`");
    match (state.site.ended.contains(&vm), state.site.kept_of(vm).next()) {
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

/// Resolves the selector `vm` among the VMs that have files on this host.
fn resolve_stored_vm(vm: &VmSelector, stored: &[(ReplicaFolder, FileStatus)]) -> Result<VmId, Refusal> {
    let names: BTreeSet<(VmId, &str)> =
        stored.iter().map(|(stored, _)| (stored.vm, stored.name.as_deref().unwrap_or_default())).collect();
    vm.resolve(names).map_err(|refusal| match refusal.class {
        Class::NotFound => {
            let message = format!("this host has no replica files for {vm}");
            Refusal::new(Class::NotFound, codes::NOT_FOUND, message).field("vm").remedy(
                "run `landfall storage list` to find the host that has the files, and repeat the command on \
                     that host",
            )
        }
        _ => refusal,
    })
}

/// Returns the number and size of this host's leftover replicas, whose replication has ended, per storage location.
pub(super) async fn leftover_replicas(context: &AgentContext) -> Result<Vec<LeftoverSummary>, Refusal> {
    let mut totals: BTreeMap<String, (usize, u64)> = BTreeMap::new();
    for (stored, _) in
        context.replicas.list_stored().await?.into_iter().filter(|(_, status)| *status == FileStatus::Ended)
    {
        let at = totals.entry(format!("{}:{}", context.node.name, stored.storage)).or_default();
        *at = (at.0 + 1, at.1.saturating_add(stored.bytes));
    }
    Ok(totals.into_iter().map(|(at, (replicas, bytes))| LeftoverSummary { location: at, replicas, bytes }).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_replicas_of_all_nodes_are_listed_by_size_and_a_node_that_says_nothing_is_named_with_the_reason() {
        let files = |vm: u128, bytes: u64, usage: FilesUse| StoredFiles {
            vm: VmId(uuid::Uuid::from_u128(vm)),
            name: None,
            storage: "default".parse().unwrap(),
            path: format!("/srv/{vm}"),
            bytes,
            changed: None,
            usage,
        };
        let [r1, r2, r3]: [NodeName; 3] = ["r1", "r2", "r3"].map(|node| node.parse().unwrap());
        let reports = vec![
            (r1, Ok(vec![files(1, 5, FilesUse::Superseded), files(2, 9, FilesUse::Ended)])),
            (r2, Ok(vec![files(1, 7, FilesUse::Needed("it is read".to_owned()))])),
            (r3.clone(), Err("still runs 0.1.0 (level 1), which cannot say".to_owned())),
        ];
        let list = merge_reports(&State::default(), reports);
        let rows: Vec<_> = list.replicas.iter().map(|row| (row.node.as_str(), row.bytes, row.state)).collect();
        let expected =
            [("r1", 9, StoredState::Ended), ("r2", 7, StoredState::InUse), ("r1", 5, StoredState::Superseded)];
        assert_eq!(rows, expected);
        assert_eq!(list.replicas[1].reason.as_deref(), Some("it is read"));
        assert_eq!(list.not_asked, [r3]);
        assert!(list.silent_nodes[0].reason.contains("0.1.0"), "{:?}", list.silent_nodes);
    }
}
