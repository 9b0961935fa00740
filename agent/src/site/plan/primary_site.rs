//! Checks whether the VMs of a site failover may still run at their primary site.

use landfall_api::shapes::Utc;
use landfall_proto::id::Fqdn;
use landfall_proto::message::site::RunPlan;
use landfall_proto::model::RunStep;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::internal::{awaits_start, choices_of};
use tokio::time::Instant;

use super::failover::leave_out;
use crate::codes;
use crate::decide::failover::peer_vm::{PeerVmState, describe_refusal, refused_error};
use crate::node::network::peers::{self, NoAnswer};
use crate::node::{Node, network::peer_contact};
use crate::vms::actions::storage_checks::remote_disk_damage;
use crate::vms::context::AgentContext;
use crate::vms::join_bounded;

/// Checks whether `site` is up and accepts this host.
pub(super) async fn probe_site(node: &Node, state: &State, site: &Fqdn) -> Result<(), NoAnswer> {
    let peer = state.peers.get(site).ok_or_else(|| NoAnswer::Unreachable(Refusal::not_found("peer", site.as_str())))?;
    peers::probe(node, peer).await
}

/// Asks the primary site which VMs still run there and, unless forced, skips those VMs to avoid split brain.
pub(super) async fn check_primary_site(context: &AgentContext, state: &State, plan: &mut RunPlan) {
    let (node, site, asked_at) = (&context.node, plan.run.peer.clone(), Instant::now());
    if !state.peers.contains(&site) {
        return plan.warnings.push(format!(
            "{site} is not paired, so Landfall cannot ask it whether these VMs are running. Make sure that they are \
             off there, or they will run at both sites (split brain)."
        ));
    }
    let move_remedy = format!(
        "run `landfall site failover {site}` at that site to move the VMs without data loss; with --force they \
         would run at both sites (split brain)"
    );
    if matches!(probe_site(node, state, &site).await, Err(NoAnswer::Unreachable(_))) {
        let since = context
            .monitor
            .unreachable_since(&site)
            .map_or("does not answer".to_owned(), |since| format!("has been unreachable since {}", Utc(since)));
        plan.warnings.push(format!(
            "{site} {since}. Make sure that the site is down. If only the link has failed, these VMs will run at \
             both sites (split brain)."
        ));
        if !choices_of(state, &plan.run).may_run_twice && peer_contact::is_peer_alive(node, &site, asked_at).await {
            let message = format!(
                "{site} does not answer requests, but it just sent data to this site, so its VMs may still be \
                 running"
            );
            plan.blockers.push(Refusal::new(Class::Refused, codes::PRIMARY_HEARD, message).remedy(move_remedy));
        }
        return;
    }
    let (site, force) = (&site, choices_of(state, &plan.run).may_run_twice);
    let would_start = |vm| !state.has_vm_itself(vm) || awaits_start(state, vm).is_some();
    let waiting = plan.run.vms.iter_mut().filter(|row| row.progress.step == RunStep::Waiting && would_start(row.vm));
    let queries = waiting.map(|row| async {
        (tokio::join!(peers::query_vm_state(node, site, row.vm), remote_disk_damage(node, site, row.vm)), row)
    });
    for ((is_running, damage), row) in join_bounded(queries.collect()).await {
        let note = match is_running {
            PeerVmState::Running if !force => {
                let running =
                    Refusal::new(Class::Refused, codes::PRIMARY_RUNS, format!("the VM is still running at {site}"))
                        .remedy(&move_remedy);
                leave_out(row, damage.unwrap_or(running));
                continue;
            }
            PeerVmState::Running => {
                format!("the VM is still running at {site} and will run at both sites (split brain)")
            }
            PeerVmState::Refused(why) if !force => {
                leave_out(row, refused_error(site, &why));
                continue;
            }
            PeerVmState::Refused(why) => describe_refusal(site, &why),
            PeerVmState::Off => damage.map_or_else(
                || {
                    format!(
                        "the VM is shut off, but {site} is reachable, so a planned failover from that site would \
                     lose nothing"
                    )
                },
                |why| why.message,
            ),
            PeerVmState::Unknown | PeerVmState::Unreachable => format!(
                "{site} is reachable, but cannot tell whether the VM is running; make sure that the VM is off at \
                 that site"
            ),
        };
        plan.notes.push((row.vm, note));
    }
}
