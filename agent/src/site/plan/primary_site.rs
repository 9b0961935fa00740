//! Checks whether the VMs of a site failover may still run at their primary site or at their third site.

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::message::site::RunPlan;
use landfall_proto::model::{RunStep, RunVm, SiteRun};
use landfall_store::State;

use super::failover::leave_out;
use crate::node::network::peers::{self, NoAnswer};
use crate::node::{Node, network::peer_contact};
use crate::vms::actions::failover::primary::{PrimaryCheck, UnplannedFailover};
use crate::vms::actions::failover::start_verification;
use crate::vms::context::AgentContext;
use crate::vms::extension::plan_checks;
use crate::vms::requests::join_bounded;

/// How many VMs are verified while the site does not answer. More would slow down those that boot first.
const EARLY_VERIFICATIONS: usize = 8;

/// Checks whether `site` is up and accepts this host.
pub(super) async fn probe_site(node: &Node, state: &State, site: &Fqdn) -> Result<(), NoAnswer> {
    let peer = state.peers.get(site).ok_or_else(|| NoAnswer::Unreachable(Refusal::not_found("peer", site.as_str())))?;
    peers::probe(node, peer).await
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
    let (run, force) = (&plan.run, state.runs.choices_of(&plan.run).may_run_twice);
    let would_start = |row: &&RunVm| !state.vm(row.vm).has_vm_itself() || state.vm(row.vm).awaits_start().is_some();
    let starting = || run.taking_part().filter(would_start);
    let captured =
        starting().map(|row| (row.vm, row.progress.taken_at.filter(|_| run.options.before.is_none()))).collect();
    let vms: Vec<VmId> = starting().filter(|row| row.progress.step == RunStep::Waiting).map(|row| row.vm).collect();
    let move_command = &format!("site failover {}", run.peer);
    let primary =
        UnplannedFailover { site: &run.peer, vms: &vms, subject: "these VMs", move_command, force }.check(context);
    let (mut checks, (primary, _)) = tokio::join!(
        Box::pin(plan_checks::check_failovers(&context.node, &captured, force)),
        peer_contact::while_unanswered(Box::pin(primary), Box::pin(verify_first_points(context, run, dry_run))),
    );
    let mut verdicts = match primary {
        PrimaryCheck::Answered(verdicts) => verdicts,
        PrimaryCheck::Silent { warning, blocker } => {
            plan.warnings.push(warning);
            plan.blockers.extend(blocker);
            Default::default()
        }
    };
    for row in plan.run.vms.iter_mut().filter(|row| row.progress.step == RunStep::Waiting) {
        let check = checks.remove(&row.vm).unwrap_or_default();
        match (verdicts.remove(&row.vm).transpose(), check.blocker) {
            (Err(why), _) | (_, Some(why)) => leave_out(row, why),
            (Ok(note), None) => plan.notes.extend(note.into_iter().chain(check.warnings).map(|note| (row.vm, note))),
        }
    }
}
