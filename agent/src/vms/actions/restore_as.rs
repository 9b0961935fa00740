//! `vm restore --as`: chooses a recovery point, and the host that makes it into a new VM.
//!
//! That host is the replica host if this site stores the point, and otherwise the VM's own, which has most of the data.

use landfall_api::shapes::Utc;
use landfall_api::shapes::point::{RestoreAs, RestoredAs};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::level::Form;
use landfall_proto::message::control::PointState;
use landfall_proto::message::rewind::{NewVmRequest, RewindAnswer, RewindRequest};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal, feature};

use super::exports::spawn_and_wait;
use super::points::resolve_including_former;
use super::rewind_points::{find_points_host, send_to_member};
use crate::codes;
use crate::decide::replica_host::arrival_times::point_name;
use crate::decide::replica_host::comparisons::uncompared_note;
use crate::decide::replica_host::points::damaged_error;
use crate::decide::site::restore_source;
use crate::node::network::answers::unexpected_response_error;
use crate::node::replication::rewind::{ask_replica_site, build_point};
use crate::vms::census::{collect_inventory, committed_names, member_name};
use crate::vms::context::AgentContext;

/// Makes a point of `vm` into a new VM. The work continues if the client disconnects.
pub async fn restore_as(context: &AgentContext, vm: &VmSelector, request: RestoreAs) -> Result<RestoredAs, Refusal> {
    let RestoreAs { name, from, image_dir, dry_run } = request;
    let (which, before) = (from.which()?, from.before.map(|time| time.0));
    let (node, vm) = (&context.node, resolve_including_former(context, vm).await?);
    if let Some(time) = before.filter(|time| *time > node.outside.clock.wall()) {
        return Err(Refusal::invalid("before", &Utc(time).to_string(), "specify a time in the past"));
    }
    if name.as_str().starts_with('-') {
        return Err(Refusal::invalid("as", name.as_str(), "use a name that does not begin with a hyphen"));
    }
    let state = node.state();
    let defined = collect_inventory(node).await.vms.into_values().map(|(_, local)| local.vm.name.to_string());
    if defined.chain(committed_names(&state).into_values()).any(|other| other == name.as_str()) {
        let message = format!("this site already has a VM named {}", quoted(name.as_str()));
        return Err(Refusal::new(Class::Refused, codes::VM_EXISTS, message)
            .field("as")
            .remedy("choose another name for --as; `landfall vm list` shows the names in use"));
    }
    let has_point = restore_source::arrival(&state, vm).is_some_and(|arrival| arrival.uses_local_points(before));
    let primary = state.vm(vm).primary().filter(|_| !has_point);
    let host = match primary {
        Some(primary) => primary.sender.unwrap_or(node.me),
        None => find_points_host(context, vm).await?.0,
    };
    let host_name = member_name(&state, host);
    if host != node.me && state.cluster.level < feature::RESTORE_AS {
        let message = format!("--as needs Landfall 0.8.0 on every host of this site to make a VM on {host_name}");
        return Err(Refusal::new(Class::Refused, codes::OLDER_VERSION, message)
            .remedy("upgrade the older hosts; run `landfall node list` to see the versions"));
    }
    let (point, disks) = match primary {
        Some(primary) => {
            let built = build_point(which, |request| ask_replica_site(node, primary, request)).await;
            built.map_err(|why| match why.code == codes::NOT_REPLICATING {
                true => why.remedy(format!("run this command at {}, which stores the points", primary.to)),
                false => why,
            })?
        }
        None => build_point(which, |request| send_to_member(context, host, vm, request)).await?,
    };
    if point.state == PointState::Damaged {
        return Err(damaged_error(vm, point.sequence));
    }
    let image_dir = image_dir.map(|folder| folder.to_string_lossy().into_owned());
    let is_local = primary.is_none();
    let request = NewVmRequest { name: name.clone(), point: point_name(&point), disks, is_local, image_dir, dry_run };
    let request = RewindRequest::NewVm(Form, Box::new(request));
    let make = move |context: AgentContext| async move { send_to_member(&context, host, vm, request).await };
    let RewindAnswer::NewVm(_, report) = spawn_and_wait(context, vm, None, make).await? else {
        return Err(unexpected_response_error(host_name.as_str()));
    };
    Ok(RestoredAs {
        uuid: report.id,
        name,
        node: host_name,
        point: point.sequence,
        taken_at: point.taken_at.into(),
        dir: report.folder.into(),
        needed_bytes: report.needed_bytes,
        notes: report.notes.into_iter().chain(point.is_uncompared.0.then(|| uncompared_note(point.sequence))).collect(),
    })
}
