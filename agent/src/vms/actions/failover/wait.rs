//! Implements `--wait`: polls until a committed failover step has taken effect.

use std::time::Duration;

use landfall_api::shapes::failure::ErrorBody;
use landfall_api::shapes::next::Need;
use landfall_api::shapes::values::{Step, WaitSeconds, timed_out};
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{Action, DepartureState, FailoverId, FailoverStep, Side};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use tokio::time::{Instant, sleep};

use crate::codes;
use crate::decide::failover::paused_error;
use crate::failover::admission::remote_state::{RemoteState, query_remote_state};
use crate::failover::test_vm_id;
use crate::node::network::peers::ask_peer;
use crate::node::network::rpc;
use crate::vms::census::collect_inventory;
use crate::vms::context::AgentContext;
use crate::vms::status::failover_status::{basic_status, test_leftovers};
use crate::vms::status::replicated_status;

/// The polling interval.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Codes of errors that resolve without operator action.
const TRANSIENT_CODES: [&str; 5] = [
    codes::NODE_SILENT,
    codes::VM_SERVICE_SILENT,
    codes::VM_SERVICE_UNREACHABLE,
    codes::LIBVIRT_SILENT,
    codes::DAMAGED,
];

/// How long a test VM may keep failing to start before the wait fails. Allows for several attempts.
const TEST_START_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits until `step` has taken effect. `test_host` is the host that ran the VM's test failover before the step.
pub(super) async fn wait_for_step(
    context: &AgentContext,
    vm: VmId,
    step: &FailoverStep,
    test_host: Option<MemberId>,
    wait: WaitSeconds,
) -> Result<(), Refusal> {
    let deadline = Instant::now() + wait.duration();
    let (mut waiting_for, mut failing_since) = (None, None);
    loop {
        let state = context.node.state();
        let status = basic_status(context, vm).await;
        let (record, current_step) = (state.vm(vm), Step::of(&status.step));
        let is_runnable = record.spec().is_some_and(|spec| !spec.launch.command.is_empty());
        let is_done = match step {
            // In these phases the status describes the real VM, so look for the test VM directly.
            FailoverStep::Test { id, .. } if record.is_failed_over() || record.is_leaving_or_branched() => {
                is_test_vm_ready(context, *id, is_runnable).await
            }
            FailoverStep::Unplanned { .. } if state.vm(vm).rewinds_to().is_some() => false,
            FailoverStep::Test { .. } | FailoverStep::Unplanned { .. } => {
                current_step == Some(if is_runnable { Step::Running } else { Step::Stopped })
            }
            FailoverStep::EndTest { id } => {
                waiting_for = test_leftovers(context, test_host.unwrap_or(context.node.me), vm, *id).await;
                waiting_for.is_none()
            }
            FailoverStep::Depart { id } => {
                waiting_for = departure_wait_reason(context, &state, vm, *id).await?;
                waiting_for.is_none()
            }
            FailoverStep::Recall { .. } => record.departure().is_none(),
            FailoverStep::Withdraw { .. } | FailoverStep::Abandon { .. } | FailoverStep::GiveUp { .. } => {
                // Also wait until the primary's last point is the newest again, unless the replica host is lost.
                let is_given_up = matches!(step, FailoverStep::GiveUp { .. });
                !record.is_failed_over() && (is_given_up || !state.vm(vm).must_fork_back())
            }
            FailoverStep::Reverse { .. } => record.primary().is_some_and(|primary| primary.sender.is_some()),
            FailoverStep::Decide { .. } => !record.is_right_unknown() || record.primary().is_some(),
            FailoverStep::Resolve { keep: Side::Here, .. } => record.rival().is_none(),
            FailoverStep::Resolve { .. } => record.rival().is_none() || record.has_given_way(),
            // This site's version was kept. Replication cannot be reversed until the other site's VM is off.
            FailoverStep::Start { .. } => {
                waiting_for = Some("the VM is still running at the other site".to_owned());
                !runs_at_primary(context, &state, vm).await
            }
            _ => true,
        };
        if is_done {
            return Ok(());
        }
        let is_recall_too_late = matches!(step, FailoverStep::Recall { .. }) && current_step == Some(Step::Departed);
        if is_recall_too_late {
            return Err(already_taken_over_error(vm));
        }
        let is_test = matches!(step, FailoverStep::Test { .. });
        // An unreachable node may return soon, but a node that refuses to start the VM needs an operator.
        let is_start_failure = |error: &&ErrorBody| {
            is_test && current_step.is_some_and(Step::is_starting) && !TRANSIENT_CODES.contains(&error.code.as_str())
        };
        let error = status.fault.as_ref().filter(is_start_failure);
        failing_since = error.map(|_| failing_since.unwrap_or_else(Instant::now));
        if let Some(error) = error.filter(|_| failing_since.is_some_and(|since| since.elapsed() >= TEST_START_TIMEOUT))
        {
            return Err(test_not_started_error(vm, error));
        }
        if Instant::now() >= deadline {
            let next = replicated_status(context, vm, false).await.and_then(|view| view.next);
            let awaited = next.filter(|next| next.need == Need::Waiting).map(|next| next.sentence);
            let why = status.fault.map(|error| error.message).or(awaited).or(waiting_for);
            let why = why.unwrap_or_else(|| format!("the failover is in the state '{}'", status.step));
            return Err(timed_out("the command was accepted, and the agents are still working on it", &why, wait));
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns whether the VM of the test `id` exists and is running, or is stopped if it is not runnable.
async fn is_test_vm_ready(context: &AgentContext, id: FailoverId, is_runnable: bool) -> bool {
    collect_inventory(&context.node).await.vms.get(&test_vm_id(id)).is_some_and(|(_, test)| test.running == is_runnable)
}

fn already_taken_over_error(vm: VmId) -> Refusal {
    let message = "the other site has already taken the VM over";
    Refusal::new(Class::Refused, codes::DEPARTED, message)
        .field("vm")
        .remedy(format!("run {} at the other site, which saves the VM's changes as a branch", Action::Cancel.of(vm)))
}

fn test_not_started_error(vm: VmId, error: &ErrorBody) -> Refusal {
    let remedy_prefix = error.remedy.as_ref().map(|remedy| format!("{remedy}. ")).unwrap_or_default();
    Refusal::new(Class::Failed, codes::TEST_NOT_STARTED, format!("the test VM does not start: {}", error.message))
        .field("vm")
        .remedy(format!("{remedy_prefix}Landfall keeps retrying until you run `landfall failover test {vm} --stop`"))
}

async fn runs_at_primary(context: &AgentContext, state: &State, vm: VmId) -> bool {
    let Some(peer) = state.vm(vm).replica().and_then(|replica| state.peers.get(&replica.primary)) else {
        return false;
    };
    matches!(ask_peer(&context.node, peer, &rpc::runs(vm)).await, Ok(Ok(Some(true))))
}

/// Returns what a planned failover is still waiting for, or `None` once the VM runs at the other site. Fails if the
/// failover was rolled back.
async fn departure_wait_reason(
    context: &AgentContext,
    state: &State,
    vm: VmId,
    id: FailoverId,
) -> Result<Option<String>, Refusal> {
    // Replication may already be reversed, which implies that the VM runs at the other site.
    let Some(primary) = state.vm(vm).primary() else { return Ok(None) };
    let remote_state = || query_remote_state(&context.node, state, primary);
    let departure = state.vm(vm).departure().filter(|departure| departure.id == id);
    let Some(departure) = departure else {
        let message =
            format!("{} did not take over {}, so the VM is running at this site again", primary.to, primary.vm.name);
        return Err(match paused_error(primary).map_or(remote_state().await, RemoteState::Kept) {
            RemoteState::Kept(why) => Refusal { message: format!("{message}: {}", why.message), ..why },
            _ => Refusal::new(Class::Failed, codes::TAKEN_BACK, message)
                .remedy(format!("run `landfall event tail` at {} to see the reason", primary.to)),
        });
    };
    if !matches!(departure.state, DepartureState::Departed(_)) {
        return Ok(Some(format!("{} has not taken the VM over yet", primary.to)));
    }
    if primary.vm.launch.command.is_empty() {
        return Ok(None);
    }
    Ok(match remote_state().await {
        RemoteState::Runs | RemoteState::Untold => None,
        RemoteState::Off => Some(format!("the VM is starting at {}", primary.to)),
        RemoteState::Kept(why) => Some(why.to_string()),
        RemoteState::Silent => Some(format!("{} has not confirmed that the VM is running", primary.to)),
    })
}
