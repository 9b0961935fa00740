//! Checks whether the VM may still run at its primary site, in which case an unplanned failover causes split brain.

use landfall_proto::id::Fqdn;
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use super::PreparedAction;
use crate::codes;
use crate::decide::failover::peer_vm::{PeerVmState, describe_refusal, refused_error};
use crate::decide::operations::unreachable_peer;
use crate::decide::vms::claims::marked_note;
use crate::decide::vms::namesake;
use crate::node::network::peer_contact::ask_and_listen;
use crate::node::network::peers;
use crate::vms::actions::storage_checks::remote_disk_damage;
use crate::vms::context::AgentContext;

/// Asks the primary site whether the VM is running, and adds a warning or a blocker to the plan.
pub(super) async fn check_primary_site(
    context: &AgentContext,
    state: &State,
    replica: &Replica,
    force: bool,
    prepared: &mut PreparedAction,
) {
    let (site, name) = (&replica.primary, &replica.vm.name);
    prepared.plan.warnings.extend(crate::vms::actions::storage_checks::last_images_note(state, replica.vm.id));
    prepared.plan.warnings.extend(namesake::failover_warning(state, replica.vm.id));
    if !state.peers.contains(site) {
        return prepared.plan.warnings.push(format!(
            "{site} is not paired, so Landfall cannot ask it whether the VM is running; make sure that the VM is off \
             at that site, or it will run at both sites"
        ));
    }
    let refusal = |code, message| Refusal::new(Class::Refused, code, message).field("vm");
    let question = peers::query_vm_state(&context.node, site, replica.vm.id);
    let must_listen = |runs: &PeerVmState| !force && matches!(runs, PeerVmState::Unreachable);
    let (runs, is_heard) = ask_and_listen(&context.node, site, question, must_listen).await;
    let damage = if matches!(runs, PeerVmState::Running | PeerVmState::Off) && !force {
        remote_disk_damage(&context.node, site, replica.vm.id).await
    } else {
        None
    };
    let verdict = match runs {
        PeerVmState::Running if force => {
            Ok(format!("the VM is still running at {site} and will run at both sites (split brain)"))
        }
        PeerVmState::Running => {
            Err(refusal(codes::PRIMARY_RUNS, format!("{name} is still running at {site}, which is reachable")).remedy(
                "run `landfall failover planned VM` at the primary site; with --force, the VM runs at both sites \
                 (split brain)",
            ))
        }
        PeerVmState::Off => Ok(marked_note(&context.node.state(), replica.vm.id, site).unwrap_or_else(|| {
            format!("the VM is off, but {site} is reachable, so a planned failover from that site would lose no data")
        })),
        PeerVmState::Refused(why) if force => Ok(describe_refusal(site, &why)),
        PeerVmState::Refused(why) => Err(refused_error(site, &why)),
        PeerVmState::Unknown => Ok(format!(
            "{site} is reachable, but cannot tell whether the VM is running; make sure that the VM is off at \
             that site"
        )),
        PeerVmState::Unreachable if is_heard => {
            let message = format!(
                "{site} does not answer requests, but it just sent data to this site, so {name} may still be running"
            );
            Err(refusal(codes::PRIMARY_HEARD, message).remedy(
                "run `landfall failover planned VM` at the primary site; if you know that the VM is down, add \
                 --force",
            ))
        }
        PeerVmState::Unreachable => {
            estimate_loss_if_dead(context, site, prepared);
            Ok(format!(
                "{site} does not answer; make sure that the VM is off at that site, or it will run at both sites"
            ))
        }
    };
    // If the primary's disks are damaged, do not suggest a planned failover.
    let verdict = match damage {
        Some(why) => verdict.map(|_| why.message.clone()).map_err(|runs| Refusal {
            message: format!("{}; {}", runs.message, why.message),
            remedy: why.remedy,
            ..runs
        }),
        None => verdict,
    };
    match verdict {
        Ok(warning) => prepared.plan.warnings.push(warning),
        // First in the list, so that an operator who forces past another blocker sees it.
        Err(blocker) => prepared.blockers.insert(0, blocker),
    }
}

/// Estimates the data loss on the assumption that `site` failed when it became unreachable.
pub(super) fn estimate_loss_if_dead(context: &AgentContext, site: &Fqdn, prepared: &mut PreparedAction) {
    let point_and_outage = prepared.chosen_point.as_ref().zip(context.monitor.unreachable_since(site));
    prepared.choice.if_died =
        point_and_outage.and_then(|(point, since)| unreachable_peer::loss_if_died(point.taken_at, since));
    prepared.plan.loss_if_died = prepared.choice.if_died.map(Into::into);
}
