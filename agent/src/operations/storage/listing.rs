//! Implements `storage list`, which lists the replica files on the site's hosts.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::storage::{SilentNode, StorageList, StoredReplica, StoredState};
use landfall_proto::Refusal;
use landfall_proto::id::{NodeName, StorageName, VmId};
use landfall_proto::message::control::{FilesUse, StoredFiles};
use landfall_proto::model::Member;
use landfall_proto::replica_record::Standing;
use landfall_replica::folder::removal::VmFolder;
use landfall_store::State;
use landfall_vm::service::VmRole;

use crate::decide::operations::leftover_findings::{Leftover, LeftoverKind};
use crate::decide::replica_host::folder_origin::{has_trace, is_own, standing};
use crate::decide::replica_host::leftover::FileStatus;
use crate::decide::vms::selection::{listed_names, replica_owner};
use crate::node::workers::blocking::blocking;
use crate::node::{Node, network::rpc};
use crate::replica_host::replicas::stored::{ReplicaFolder, size_of};
use crate::vms::census::query_live_member;
use crate::vms::context::AgentContext;

/// How long a node may take to scan its storage.
const SCAN_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists the replicas stored on all hosts of the site, largest first.
pub(crate) async fn list(context: &AgentContext) -> Result<StorageList, Refusal> {
    let state = context.node.state();
    let hosts = state.cluster.members.values().filter(|member| !member.witness);
    let requests = hosts.map(|member| async { (member.node.clone(), fetch_stored_files(context, member).await) });
    Ok(merge_reports(&state, join_all(requests).await))
}

/// Fetches the list of replica files on `member`, page by page.
async fn fetch_stored_files(context: &AgentContext, member: &Member) -> Result<Vec<StoredFiles>, String> {
    let (mut all, mut after) = (Vec::new(), None);
    loop {
        let (page, more) = if member.id == context.node.me {
            context.replicas.inventory.list_stored_page(after).await.map_err(|refusal| refusal.message)?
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
    let (mut replicas, mut silent_nodes) = (Vec::<StoredReplica>::new(), Vec::new());
    for (node, stored) in reports {
        match stored {
            Ok(stored) => replicas.extend(stored.into_iter().map(|files| replica_row(state, node.clone(), files))),
            Err(reason) => silent_nodes.push(SilentNode { node, reason }),
        }
    }
    let names = listed_names(state, replicas.iter().filter_map(|replica| replica.site.as_ref()));
    for replica in &mut replicas {
        replica.site_name = replica.site.as_ref().and_then(|site| names.get(site)).cloned();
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
    let committed_name = state.vm(files.vm).replica().map(|replica| replica.vm.name.to_string());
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
        site: replica_owner(state, files.vm).cloned(),
        site_name: None,
    }
}

/// Returns this host's folders that are not replicas of the site, and are not deleted automatically.
pub(crate) async fn leftover_replicas(context: &AgentContext) -> Result<Vec<Leftover>, Refusal> {
    let (node, stored) = (&context.node, context.replicas.inventory.list_stored().await?);
    let state = node.state();
    let leftover = |(folder, _): (ReplicaFolder, FileStatus)| {
        let (vm, has_writes) = (folder.vm, folder.has_branches || folder.has_failover_writes);
        let has_points = folder.manifest.as_ref().is_some_and(|manifest| manifest.newest().is_some());
        let is_unknown = folder.record.is_none() && has_points && !has_trace(&state, vm);
        let is_current = standing(&state, node.me, vm, folder.record.as_ref()) == Standing::Current;
        // An adopted VM keeps the role of a failover for a moment.
        let is_adopted =
            folder.record.as_ref().is_some_and(|record| is_own(&state, record)) && !state.vm(vm).replica().is_some();
        let is_ordinary_vm = node.vms.vm(vm).is_some_and(|report| report.role == VmRole::Primary || is_adopted);
        let kind = match folder.is_foreign(&state) || is_unknown {
            true if state.vm(vm).is_live() => LeftoverKind::Duplicate,
            // The VM may run from the images in the folder.
            _ if is_ordinary_vm || state.vm(vm).primary().is_some() => return None,
            true if is_current => LeftoverKind::Importable,
            true => LeftoverKind::Stale,
            // A host of this site that was reinstalled has the only copy of its former replicas.
            false if state.vm(vm).replica().is_some() => {
                let is_orphaned = has_points && !state.vm(vm).is_live() && folder.record.is_some();
                let was_acknowledged = state.vm(vm).replica().is_some_and(|replica| replica.acknowledged);
                (is_orphaned && was_acknowledged).then_some(LeftoverKind::Importable)?
            }
            false => folder.manifest.as_ref().map(|_| LeftoverKind::Ended)?,
        };
        let name = folder.name.unwrap_or_else(|| vm.to_string());
        Some(Leftover {
            location: format!("{}:{}", node.name, folder.storage),
            kind,
            name,
            bytes: folder.bytes,
            has_writes,
        })
    };
    let mut leftovers: BTreeMap<(VmId, StorageName), Leftover> = stored
        .into_iter()
        .filter_map(|entry| Some(((entry.0.vm, entry.0.storage.clone()), leftover(entry)?)))
        .collect();
    for (key, replaced) in replaced_folders(node).await? {
        let leftover = leftovers.entry(key).or_insert_with(|| Leftover { bytes: 0, ..replaced.clone() });
        leftover.bytes = leftover.bytes.saturating_add(replaced.bytes);
        leftover.has_writes = true;
    }
    let renamed = context.replicas.inventory.list_renamed().await?.into_iter().map(|folder| Leftover {
        location: format!("{}:{}", node.name, folder.storage),
        kind: LeftoverKind::Renamed,
        name: folder.name.unwrap_or_else(|| folder.vm.to_string()),
        bytes: folder.bytes,
        has_writes: folder.has_branches,
    });
    Ok(leftovers.into_values().chain(renamed).collect())
}

/// Returns this host's folders that remain only for the branches of a VM that is no longer replicated.
async fn replaced_folders(node: &Node) -> Result<Vec<((VmId, StorageName), Leftover)>, Refusal> {
    let node = node.clone();
    blocking(move || {
        let (state, mut found) = (node.state(), Vec::new());
        for storage in &node.config.storage {
            let replaced = VmFolder::replaced_in(&storage.path).into_iter();
            for (vm, folder) in replaced.filter(|(vm, _)| state.vm(*vm).peer().is_none()) {
                // `storage remove` finds such a folder only by its UUID.
                let leftover = Leftover {
                    location: format!("{}:{}", node.name, storage.name),
                    kind: LeftoverKind::Ended,
                    name: vm.to_string(),
                    bytes: size_of(&folder),
                    has_writes: true,
                };
                found.push(((vm, storage.name.clone()), leftover));
            }
        }
        Ok(found)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_list_sorts_replicas_by_size_and_names_unresponsive_hosts_with_reason() {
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
