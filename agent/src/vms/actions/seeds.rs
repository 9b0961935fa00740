//! `vm seed`: carries a VM's initial replication on a disk. Exports on the VM's host and imports on the replica host.

use landfall_proto::id::{MemberId, Root, VmId};
use landfall_proto::{Class, Refusal};

use super::exports::{self, NO_DEADLINE};
use crate::codes;
use crate::node::network::rpc;
use crate::send::seed;
use crate::vms::census::{collect_inventory, member_name, not_on_any_host_error, resolve};
use crate::vms::context::AgentContext;
use landfall_api::shapes::point::{ExportedFile, SeedAction, SeedRequest, Seeded};
use landfall_api::shapes::vm::VmSelector;

/// Exports or imports a seed.
pub async fn seed(context: &AgentContext, vm: &VmSelector, request: SeedRequest) -> Result<Seeded, Refusal> {
    let node = &context.node;
    let id = resolve(node, vm).await?;
    let is_import = request.action == SeedAction::Import;
    let member = if is_import { replica_host(context, id, vm)? } else { source_host(context, id, vm).await? };
    let folder = request.dir.to_str().map(str::to_owned);
    let folder = folder.ok_or_else(|| {
        Refusal::invalid("dir", &request.dir.to_string_lossy(), "use a directory whose path is valid UTF-8")
    })?;
    let copy = |context: AgentContext| async move {
        if member == context.node.me {
            let seed = seed::export_or_import(&context.node, &context.replicas, id, folder.into(), is_import).await?;
            return Ok((seed.taken_at, seed.files()));
        }
        rpc::seed(id, folder, is_import).ask_member(&context.node, member, NO_DEADLINE, codes::NODE_UNREACHABLE).await
    };
    let (taken_at, files) = exports::spawn_and_wait(context, id, request.wait_seconds, copy).await?;
    let file = |(target, bytes, root): (String, u64, Root)| {
        let path = request.dir.join(format!("{target}.raw"));
        Some(ExportedFile { target: target.parse().ok()?, path, bytes, root: root.into() })
    };
    let files = files.into_iter().filter_map(file).collect();
    let node = member_name(&node.state(), member);
    Ok(Seeded { uuid: id, action: request.action, node, taken_at: taken_at.into(), files })
}

/// Returns the node that receives the VM's replica.
fn replica_host(context: &AgentContext, id: VmId, vm: &VmSelector) -> Result<MemberId, Refusal> {
    let state = context.node.state();
    state.vm(id).replica().map(|replica| replica.receiver()).ok_or_else(|| {
        Refusal::new(Class::NotFound, codes::NO_REPLICA, format!("this site has no replica of {vm}"))
            .field("vm")
            .remedy(match state.vm(id).peer() {
                Some(site) => format!("run the command at the replica site, {site}"),
                None => "first run `landfall vm enable VM --to SITE --start +7d` at the primary site, then import the \
                     seed at the replica site"
                    .to_owned(),
            })
    })
}

/// Returns the node that hosts the VM.
async fn source_host(context: &AgentContext, id: VmId, vm: &VmSelector) -> Result<MemberId, Refusal> {
    let state = context.node.state();
    if state.vm(id).is_failed_over() {
        return Err(Refusal::new(
            Class::NotFound,
            codes::NOT_FOUND,
            format!("cannot export a seed of {vm} while it is failed over"),
        )
        .field("vm")
        .remedy(format!("run `landfall point export {vm} DIR` to write the VM's disks to a directory")));
    }
    let inventory = collect_inventory(&context.node).await;
    let host = inventory.vms.get(&id).and_then(|(node, _)| state.cluster.member_named(node));
    // If the VM has moved to another site, only an outdated copy remains here.
    let has_left = state.vm(id).is_released() || state.vm(id).returning().is_some();
    host.filter(|_| !has_left)
        .map(|member| member.id)
        .ok_or_else(|| not_on_any_host_error(vm).remedy("run the command at the primary site"))
}
