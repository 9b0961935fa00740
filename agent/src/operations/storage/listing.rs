//! Implements `storage list`, which lists the replica files on the site's hosts.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_api::shapes::storage::{SilentNode, StorageList, StoredReplica, StoredState};
use landfall_proto::Refusal;
use landfall_proto::id::NodeName;
use landfall_proto::message::control::{FilesUse, StoredFiles};
use landfall_proto::model::Member;
use landfall_store::State;

use crate::decide::vms::selection::{listed_names, replica_owner};
use crate::node::network::rpc;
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

#[cfg(test)]
mod tests {
    use landfall_proto::id::VmId;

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
