//! Locates a VM's files on this cluster's nodes: its disk images, its replica and any stale images.

use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{NodeName, VmId};
use landfall_proto::message::control::{LocalImage, VmFiles};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::Member;

use crate::node::network::rpc;
use crate::vms::census::query_live_member;
use crate::vms::context::AgentContext;
use landfall_api::shapes::storage::{NodePath, SilentNode};
use landfall_api::shapes::vm::VmDetail;

/// How long a node may take to list its files for a VM.
const FILES_DEADLINE: Duration = Duration::from_millis(1_500);

/// A node's name, and its files or the reason why it could not list them.
type NodeFiles = (NodeName, Result<VmFiles, String>);

pub(crate) async fn fetch_files(context: &AgentContext, member: &Member, vm: VmId) -> Result<VmFiles, String> {
    if member.id == context.node.me {
        return Ok(context.replicas.inventory.list_vm_files(vm).await);
    }
    query_live_member(&context.node, member, &rpc::files(vm), FILES_DEADLINE).await
}

/// Returns the images that `vm` uses on `node`, with the sizes to plan its replica by. Empty if the node cannot report
/// them.
pub(crate) async fn images_on(context: &AgentContext, node: &NodeName, vm: VmId) -> Vec<LocalImage> {
    let state = context.node.state();
    let Some(member) = state.cluster.member_named(node) else { return Vec::new() };
    if member.id == context.node.me {
        return context.replicas.inventory.estimate_images(vm).await.unwrap_or_default();
    }
    let question = rpc::member(MemberRequest::EstimateImages(vm));
    match query_live_member(&context.node, member, &question, FILES_DEADLINE).await {
        Ok(MemberAnswer::Images(images)) => images,
        // The node is too old or too slow for an estimate. The files' own sizes differ only if they are compressed.
        _ => fetch_files(context, member, vm).await.map(|files| files.images).unwrap_or_default(),
    }
}

/// Adds the locations of the VM's files to `detail`.
pub(crate) async fn add_to_detail(context: &AgentContext, detail: &mut VmDetail) {
    let (state, vm) = (context.node.state(), detail.status.uuid);
    let hosts = state.cluster.members.values().filter(|member| !member.witness);
    let queries = hosts.map(|member| async { (member.node.clone(), fetch_files(context, member, vm).await) });
    merge_reports(join_all(queries).await, &context.node.name, detail);
}

/// Merges the nodes' reports into `detail`. If several nodes have an image, the VM's own host takes precedence.
fn merge_reports(reports: Vec<NodeFiles>, me: &NodeName, detail: &mut VmDetail) {
    let preferred = [&detail.status.primary_host, &detail.status.replica_host].into_iter().flatten();
    let preferred: Vec<String> = preferred.cloned().collect();
    for (node, files) in reports {
        let files = match files {
            Ok(files) => files,
            Err(reason) => {
                detail.silent_nodes.push(SilentNode { node, reason });
                continue;
            }
        };
        for LocalImage { target, path, .. } in files.images {
            let disk = detail.disks.iter_mut().find(|disk| disk.target == target);
            if let Some(disk) =
                disk.filter(|disk| disk.path.is_none() || preferred.iter().any(|preferred| preferred == node.as_str()))
            {
                (disk.path, disk.node) = (Some(path.into()), Some(node.clone()));
            }
        }
        if node == *me {
            detail.replica_folder = files.replica.as_ref().map(Into::into);
            detail.stale_disks = files.stale.iter().map(Into::into).collect();
        }
        let node_path = |path: String| NodePath { node: node.clone(), path: path.into() };
        detail.replica_folders.extend(files.replica.map(node_path));
        detail.stale_images.extend(files.stale.into_iter().map(node_path));
    }
}

#[cfg(test)]
mod tests {
    use landfall_api::shapes::samples;

    use super::*;

    #[test]
    fn vm_details_list_files_per_host_and_name_unresponsive_hosts() {
        let mut shown = samples::vm_detail();
        (shown.status.primary_host, shown.status.replica_host) = (Some("p2".to_owned()), None);
        (shown.disks[0].path, shown.disks[0].node) = (None, None);
        (shown.replica_folders, shown.stale_images, shown.silent_nodes) = Default::default();
        let image = |path: &str| {
            let (target, format) = (shown.disks[0].target.clone(), "raw".parse().unwrap());
            LocalImage { target, path: path.to_owned(), format, allocated: None }
        };
        let there = VmFiles { images: vec![image("/p2/disk")], replica: None, stale: Vec::new() };
        let left = VmFiles { images: vec![image("/p1/disk")], replica: Some("/r".into()), stale: vec!["/old".into()] };
        let [p1, p2, p3]: [NodeName; 3] = ["p1", "p2", "p3"].map(|node| node.parse().unwrap());
        let reports = vec![(p1.clone(), Ok(left)), (p2.clone(), Ok(there)), (p3.clone(), Err("is old".to_owned()))];
        merge_reports(reports.clone(), &p2, &mut shown);
        assert_eq!((shown.disks[0].path.clone(), shown.disks[0].node.clone()), (Some("/p2/disk".into()), Some(p2)));
        assert_eq!(shown.replica_folders, [NodePath { node: p1.clone(), path: "/r".into() }]);
        assert_eq!(shown.stale_images, [NodePath { node: p1.clone(), path: "/old".into() }]);
        assert_eq!(shown.silent_nodes, [SilentNode { node: p3, reason: "is old".to_owned() }]);
        assert!(shown.replica_folder.is_none() && shown.stale_disks.is_empty(), "those of the host that answers");
        merge_reports(reports, &p1, &mut shown);
        assert_eq!((shown.replica_folder, shown.stale_disks), (Some("/r".into()), vec!["/old".into()]));
    }
}
