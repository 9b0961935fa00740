//! Reports when each version of a VM last ran, to help the operator resolve a split brain.

use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_store::State;
use landfall_vm::service::VmState;

use crate::codes;
use crate::failover::last_written;
use crate::node::Node;
use crate::node::workers::blocking::blocking;
use crate::site::ask_node;
use crate::vms::context::AgentContext;

/// How long a host may take to answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether `vm` is running on this host, and when its images were last written.
pub(in crate::site) async fn local_last_run(node: &Node, vm: VmId) -> Result<MemberAnswer, Refusal> {
    let Some(report) = node.vms.vm(vm) else {
        return Ok(MemberAnswer::LastRun { is_running: node.vms.service()?.is_running(vm).await?, written_at: None });
    };
    blocking(move || {
        Ok(MemberAnswer::LastRun {
            is_running: report.state == VmState::Running,
            written_at: last_written(&report.images),
        })
    })
    .await
}

/// Appends the state of this site's version of the VM to each `TAKEN_OVER` blocker, whose `field` is the VM's ID.
pub(in crate::site) async fn describe_versions(context: &AgentContext, blockers: &mut [Refusal]) {
    let state = context.node.state();
    for blocker in blockers.iter_mut().filter(|blocker| blocker.code == codes::TAKEN_OVER) {
        let vm = blocker.field.as_deref().and_then(|vm| vm.parse().ok());
        if let Some((vm, site)) = vm.zip(state.cap()) {
            blocker.message += &format!(". The version at {site} {}", describe_last_run(context, &state, vm).await);
        }
    }
}

async fn describe_last_run(context: &AgentContext, state: &State, vm: VmId) -> String {
    let record = state.vm(vm);
    let host = record.failover().map(|failover| failover.host).or(record.primary().and_then(|primary| primary.sender));
    let answer = ask_node(context, host.unwrap_or(context.node.me), MemberRequest::LastRun(vm), REQUEST_TIMEOUT).await;
    let Ok(MemberAnswer::LastRun { is_running, written_at }) = answer else {
        return "is on a host that does not report its state".to_owned();
    };
    // A volume has no modification time, so fall back to the recorded shutdown time.
    let off_since = || record.primary().and(state.vm(vm).plan()?.profile.off_since);
    match written_at.or_else(off_since) {
        _ if is_running => "is running".to_owned(),
        Some(at) => format!("last ran at {}", Utc(at)),
        None => "is off".to_owned(),
    }
}
