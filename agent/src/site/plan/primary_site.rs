//! Checks whether the VMs of a site failover may still run at their primary site or at their third site.

use landfall_api::shapes::Utc;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::site::RunPlan;
use landfall_proto::model::{RunStep, SiteRun};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::internal::{awaits_start, choices_of};

use super::failover::leave_out;
use crate::codes;
use crate::decide::failover::peer_vm::{PeerVmState, describe_refusal, refused_error};
use crate::decide::vms::claims::marked_note;
use crate::node::network::peers::{self, NoAnswer};
use crate::node::{Node, network::peer_contact};
use crate::vms::actions::failover::start_verification;
use crate::vms::actions::storage_checks::remote_disk_damage;
use crate::vms::context::AgentContext;
use crate::vms::extension::plan_checks;
use crate::vms::join_bounded;

/// How many VMs are verified while the site does not answer. More would slow down those that boot first.
const EARLY_VERIFICATIONS: usize = 8;

/// Checks whether `site` is up and accepts this host.
pub(super) async fn probe_site(node: &Node, state: &State, site: &Fqdn) -> Result<(), NoAnswer> {
    let peer = state.peers.get(site).ok_or_else(|| NoAnswer::Unreachable(Refusal::not_found("peer", site.as_str())))?;
    peers::probe(node, peer).await
}

/// Returns whether the run's primary site is unreachable, and whether it is alive nevertheless.
async fn probe_and_verify(context: &AgentContext, state: &State, run: &SiteRun, dry_run: bool) -> (bool, bool) {
    let (node, force) = (&context.node, choices_of(state, run).may_run_twice);
    let question = async { matches!(probe_site(node, state, &run.peer).await, Err(NoAnswer::Unreachable(_))) };
    let check =
        peer_contact::ask_and_listen(node, &run.peer, question, |is_unreachable: &bool| *is_unreachable && !force);
    peer_contact::while_unanswered(Box::pin(check), Box::pin(verify_first_points(context, run, dry_run))).await.0
}

/// Starts verifying the points of the VMs that boot first, so that the run finds them verified.
async fn verify_first_points(context: &AgentContext, run: &SiteRun, dry_run: bool) {
    if dry_run || run.options.skip_verify || run.options.before.is_some() {
        return;
    }
    let mut verifications = Vec::new();
    for row in &run.vms {
        if let Some(point) = row.progress.point
            && row.progress.step == RunStep::Waiting
            && verifications.len() < EARLY_VERIFICATIONS
        {
            verifications.push(start_verification(context, row.vm, point.sequence));
        }
    }
    join_bounded(verifications).await;
}

/// Asks the primary site and each VM's other replica site concurrently. Unless forced, skips the VMs that run there.
pub(super) async fn check_other_sites(context: &AgentContext, state: &State, plan: &mut RunPlan, dry_run: bool) {
    let starting =
        plan.run.taking_part().filter(|row| !state.has_vm_itself(row.vm) || awaits_start(state, row.vm).is_some());
    let is_newest = plan.run.options.before.is_none();
    let captured = starting.map(|row| (row.vm, row.progress.taken_at.filter(|_| is_newest))).collect();
    let force = choices_of(state, &plan.run).may_run_twice;
    let (mut checks, ()) = tokio::join!(
        Box::pin(plan_checks::check_failovers(&context.node, &captured, force)),
        Box::pin(check_primary_site(context, state, plan, dry_run)),
    );
    for row in plan.run.vms.iter_mut().filter(|row| row.progress.step == RunStep::Waiting) {
        let check = checks.remove(&row.vm).unwrap_or_default();
        match check.blocker {
            Some(why) => leave_out(row, why),
            None => plan.notes.extend(check.warnings.into_iter().map(|warning| (row.vm, warning))),
        }
    }
}

fn shut_off_note(state: &State, vm: VmId, site: &Fqdn) -> String {
    marked_note(state, vm, site).unwrap_or_else(|| {
        format!("the VM is shut off, but {site} is reachable, so a planned failover from that site would lose nothing")
    })
}

/// Asks the primary site which VMs still run there and, unless forced, skips those VMs to avoid split brain.
async fn check_primary_site(context: &AgentContext, state: &State, plan: &mut RunPlan, dry_run: bool) {
    let (node, site) = (&context.node, plan.run.peer.clone());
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
    let (is_unreachable, is_heard) = probe_and_verify(context, state, &plan.run, dry_run).await;
    if is_unreachable {
        let since = context
            .monitor
            .unreachable_since(&site)
            .map_or("does not answer".to_owned(), |since| format!("has been unreachable since {}", Utc(since)));
        plan.warnings.push(format!(
            "{site} {since}. Make sure that the site is down. If only the link has failed, these VMs will run at \
             both sites (split brain)."
        ));
        if is_heard {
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
            PeerVmState::Off => damage.map_or_else(|| shut_off_note(state, row.vm, site), |why| why.message),
            PeerVmState::Unknown | PeerVmState::Unreachable => format!(
                "{site} is reachable, but cannot tell whether the VM is running; make sure that the VM is off at \
                 that site"
            ),
        };
        plan.notes.push((row.vm, note));
    }
}
