//! Finds the replica folders on the site's hosts that are not replicas of the site.

use std::collections::BTreeMap;

use landfall_proto::id::{MemberId, StorageName, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::message::space::{Leftover, LeftoverKind};
use landfall_proto::replica_record::Standing;
use landfall_proto::{Refusal, feature};
use landfall_replica::folder::removal::VmFolder;
use landfall_vm::service::VmRole;

use super::free_space::ask_live_hosts;
use crate::decide::replica_host::folder_origin::{has_trace, is_own, standing};
use crate::decide::replica_host::leftover::FileStatus;
use crate::node::Node;
use crate::node::network::answers::count_fitting;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::stored::{ReplicaFolder, size_of};
use crate::vms::context::AgentContext;

/// Returns the leftovers of this host, and of the other hosts that answer.
pub async fn list(context: &AgentContext) -> Result<Vec<Leftover>, Refusal> {
    let (state, request) = (context.node.state(), MemberRequest::Leftovers(Form));
    let is_wanted = |member: MemberId| {
        let has_storage = state.cluster.members.get(&member).is_some_and(|member| !member.witness);
        has_storage && member != context.node.me && state.cluster.level >= feature::FILES_BY_SITE
    };
    let (own, answers) =
        tokio::join!(Box::pin(list_local(context)), Box::pin(ask_live_hosts(context, &request, is_wanted)));
    let mut leftovers = own?;
    for (_, answer) in answers {
        let MemberAnswer::Leftovers(_, found) = answer else { continue };
        leftovers.extend(found);
    }
    Ok(leftovers)
}

/// Answers another host's question about this host's leftovers.
pub(in crate::site) async fn answer(context: &AgentContext) -> Result<MemberAnswer, Refusal> {
    let mut leftovers = list_local(context).await?;
    leftovers.truncate(count_fitting(&leftovers));
    Ok(MemberAnswer::Leftovers(Form, leftovers))
}

/// Returns this host's folders that are not replicas of the site, and are not deleted automatically.
async fn list_local(context: &AgentContext) -> Result<Vec<Leftover>, Refusal> {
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
