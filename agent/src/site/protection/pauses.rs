//! Implements `vm pause` and `vm disable`, which can wait until the VM's disks are released for other programs. Also
//! ends timed pauses.

use std::time::Duration;

use landfall_api::shapes::values::{WaitSeconds, timed_out};
use landfall_api::shapes::vm::{VmDetail, VmDisabled, VmPause, VmSelector};
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::site::MemberRequest;
use landfall_proto::model::{Command, SiteChange};
use landfall_proto::{Class, Refusal};
use landfall_vm::standstill::Standstill;
use tokio::time::{sleep, timeout};

use crate::codes;
use crate::node::members::member_view;
use crate::node::workers::Wake;
use crate::site::ask_node;
use crate::vms::actions::relationships;
use crate::vms::actions::replication_control::{self, record_event};
use crate::vms::context::AgentContext;
use crate::vms::status::show;

/// How often the leader checks for expired pauses.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the VM's host is asked whether it has released the disks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long `vm disable --wait` waits for the removal of the bitmaps.
const REMOVAL_DEADLINE: Duration = Duration::from_secs(20);

/// Pauses the replication of a VM at this site.
pub async fn pause(context: &AgentContext, vm: &VmSelector, request: VmPause) -> Result<VmDetail, Refusal> {
    // Only the sending site can tell when the VM's disks are released.
    let id = match request.wait() {
        Some(_) => replication_control::sending_record(context, vm).await?.vm.id,
        None => replication_control::resolve_replicated(context, vm).await?,
    };
    let timed = |time: WaitSeconds| Command::Site(Box::new(SiteChange::PauseFor(id, u64::from(time) * 1000)));
    context.node.proposer.commit(request.for_seconds.map_or(Command::Pause(id), timed)).await?;
    record_event(context, id, "replication_paused", "had its replication paused at this site");
    if let Some(wait) = request.wait() {
        let release = if request.drop_bitmaps { MemberRequest::DropBitmaps(id) } else { MemberRequest::IsFree(id) };
        retry_while_paused(context, id, release, wait).await?;
    }
    let mut detail = show(context, &id.into()).await?;
    let state = context.node.state();
    if request.for_seconds.is_some() && state.vm(id).paused_since().is_some() && state.vm(id).paused_until().is_none() {
        detail
            .notes
            .insert(0, "replication was already paused indefinitely, so --for does not end the pause".to_owned());
    }
    Ok(detail)
}

/// Repeats `request` on the host that sends `vm` until it succeeds. Fails if the pause ends or `wait` expires first.
async fn retry_while_paused(
    context: &AgentContext,
    vm: VmId,
    request: MemberRequest,
    wait: WaitSeconds,
) -> Result<(), Refusal> {
    let mut obstacle = None;
    let is_paused = || context.node.state().vm(vm).paused_since().is_some();
    let attempts = async {
        loop {
            match context.node.state().vm(vm).sending().and_then(|sending| sending.sender) {
                Some(host) => match ask_node(context, host, request.clone(), wait.duration()).await {
                    Ok(_) => return true,
                    Err(refusal) if is_paused() || obstacle.is_none() => obstacle = Some(refusal),
                    // Keep the earlier error: one caused by the end of the pause would hide the real obstacle.
                    Err(_) => {}
                },
                None if matches!(request, MemberRequest::IsFree(..)) => return true,
                None => {}
            }
            if !is_paused() {
                return false;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(wait.duration(), attempts).await == Ok(true) {
        return Ok(());
    }
    let no_answer = || Refusal::new(Class::Failed, codes::NO_SENDER, "the host that replicates the VM did not answer");
    let Refusal { message, remedy, .. } = obstacle.unwrap_or_else(no_answer);
    let remedy = remedy.unwrap_or_else(|| "repeat the command".to_owned());
    if !is_paused() {
        let expired = Refusal::new(
            Class::Failed,
            codes::TIMED_OUT,
            format!("the pause is over, and the VM's disks were not released in time: {message}"),
        );
        return Err(expired.remedy(format!("{remedy}; a pause ends when --for expires or someone runs `vm resume`")));
    }
    let remedy = format!("{remedy}; run `landfall vm resume {vm}` to end the pause");
    Err(timed_out("replication is paused", &message, wait).remedy(remedy))
}

/// Stops replicating a VM. With `wait`, also waits for the VM's host to remove the dirty bitmaps, which could no longer
/// be found once a transient VM stops and libvirt forgets it.
pub async fn disable(
    context: &AgentContext,
    vm: &VmSelector,
    wait: Option<WaitSeconds>,
) -> Result<VmDisabled, Refusal> {
    let node = &context.node;
    let state = node.state();
    let disabled = relationships::disable(context, vm).await?;
    let sender = state.vm(disabled.uuid).primary().and_then(|primary| primary.sender);
    let can_ask = |host: &MemberId| *host == node.me || member_view::liveness(node).get(host) == Some(&true);
    if let Some((host, wait)) = sender.filter(can_ask).zip(wait) {
        let deadline = wait.duration().min(REMOVAL_DEADLINE);
        let request = MemberRequest::DropBitmaps(disabled.uuid);
        let removal = async {
            while ask_node(context, host, request.clone(), deadline)
                .await
                .is_err_and(|why| why.class != Class::NotFound)
            {
                sleep(POLL_INTERVAL).await;
            }
        };
        // The replication has ended either way, and the host keeps trying in the background.
        _ = timeout(deadline, removal).await;
    }
    Ok(disabled)
}

/// Fails unless this host knows that `vm` is paused or no longer replicated, and has finished reading its disks.
pub(in crate::site) async fn ensure_released(context: &AgentContext, vm: VmId) -> Result<(), Refusal> {
    let node = &context.node;
    let state = node.state();
    let is_suspended = state.vm(vm).paused_since().is_some() || state.vm(vm).spec().is_none();
    if is_suspended && context.senders.is_inactive(vm) && !Standstill::is_open(node.vms.service()?, vm) {
        let released = node.vms.service()?.check_released(vm).await;
        return released.map_err(|why| Refusal { message: format!("on {}: {}", node.name, why.message), ..why });
    }
    Err(Refusal::new(Class::Failed, codes::VM_FROZEN, format!("{} is still reading the VM's disks", node.name)))
}

/// Removes the dirty bitmaps of a paused or unreplicated VM. Fails if a remaining bitmap would block a snapshot revert.
pub(in crate::site) async fn drop_bitmaps(context: &AgentContext, vm: VmId) -> Result<(), Refusal> {
    ensure_released(context, vm).await?;
    let service = context.node.vms.service()?;
    service.forget_marks(vm).await?;
    let notes = service.notes().await?;
    match notes.into_iter().find(|note| note.vm == vm && note.code == codes::INTERNAL_SNAPSHOTS) {
        Some(note) => Err(Refusal::new(Class::Failed, codes::INTERNAL_SNAPSHOTS, note.message).remedy(note.remedy)),
        None => Ok(()),
    }
}

/// Starts the worker that ends expired pauses while this host is the leader.
pub(in crate::site) fn start(context: &AgentContext) {
    let wake = Wake::after(CHECK_INTERVAL).while_owner();
    context.node.start_worker("timed-pauses", wake, context, |context, ()| Box::pin(end_expired_pauses(context)));
}

async fn end_expired_pauses(context: &AgentContext) -> Result<(), Refusal> {
    let node = &context.node;
    let state = node.state();
    for vm in Vec::from_iter(state.vms.pauses_over(node.outside.clock.wall())) {
        node.proposer.commit_change(SiteChange::EndPause(vm)).await?;
        if state.vm(vm).paused_until().is_some() && node.state().vm(vm).paused_since().is_none() {
            record_event(context, vm, "replication_resumed", "resumed replication because the timed pause expired");
        }
    }
    Ok(())
}
