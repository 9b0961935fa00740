//! Keeps a failback from replacing a version of a VM that may be in production, and shows both versions in its plan.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::site::RunPlan;
use landfall_proto::model::{Action, Goal, SiteRun};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::choice_remedy;

use crate::codes;
use crate::decide::site::summarize_names;
use crate::decide::vms::versions::has_run_shorter;
use crate::vms::actions::failover::split_brain::ask_peer_to_yield;
use crate::vms::context::AgentContext;
use crate::vms::requests::join_bounded;
use crate::vms::versions::{self, Comparison};

/// The comparisons of the VMs of a failback with their old copies.
pub(in crate::site) struct OldCopies(BTreeMap<VmId, Comparison>);

impl OldCopies {
    /// Compares the VMs of `run`. Do this before other checks, whose blockers depend on the other site's verdict.
    pub(in crate::site) async fn compare(context: &AgentContext, run: &SiteRun) -> Self {
        let compare = async |vm| (vm, Box::pin(versions::compare(context, vm, &run.peer)).await);
        let rows = run.taking_part().filter(|_| run.goal == Goal::Failback);
        Self(join_bounded(rows.map(|row| compare(row.vm)).collect()).await.into_iter().collect())
    }

    /// Adds the comparisons to `plan`, whose other checks are complete. Fails if a VM has a second version.
    ///
    /// The report of a suspect site cannot stop a failback (invariant R17). It is shown as a warning instead, and the
    /// operator must have confirmed with this site's name (`keeps_own`), which gives the other version up.
    pub(in crate::site) async fn apply(
        self,
        context: &AgentContext,
        plan: &mut RunPlan,
        keeps_own: bool,
        dry_run: bool,
    ) -> Result<(), Refusal> {
        let state = context.node.state();
        let reported = plan.blockers.extract_if(.., |blocker| blocker.code == codes::SECOND_VERSION);
        let mut split: BTreeSet<VmId> = reported.filter_map(|blocker| blocker.field?.parse().ok()).collect();
        split.extend(self.0.iter().filter(|(_, comparison)| comparison.second.is_some()).map(|(vm, _)| *vm));
        split.retain(|vm| self.0.contains_key(vm));
        let (recovered, trusted): (Vec<VmId>, Vec<VmId>) =
            split.into_iter().partition(|vm| state.vm(*vm).is_recovered());
        let (here, peer) = (state.cap().unwrap_or(&plan.run.peer).clone(), plan.run.peer.clone());
        if let Some(first) = trusted.first() {
            // A plan would suggest that the failback only needs a confirmation.
            let lines = self.0.get(first).into_iter().flat_map(|comparison| &comparison.lines);
            let details = lines.map(|line| format!(". {}: {line}", names(&plan.run, &[*first]))).collect::<String>();
            let message = format!(
                "a failback would replace the version of {} at {peer}, which may be in production (split brain){details}",
                names(&plan.run, &trusted)
            );
            let is_ours_longer = match self.0.get(first).map(|comparison| comparison.activities.as_slice()) {
                Some([(_, ours), (_, theirs)]) => {
                    has_run_shorter(theirs, ours, context.node.config.testing.minute_ms())
                }
                _ => false,
            };
            let remedy = if is_ours_longer { choice_remedy(&here, &peer) } else { choice_remedy(&peer, &here) };
            return Err(Refusal::new(Class::Refused, codes::SECOND_VERSION, message).remedy(remedy));
        }
        self.describe(&state, plan, dry_run);
        if recovered.is_empty() {
            return Ok(());
        }
        let report = format!(
            "{peer} reports that its version of {} may be in production (split brain). The failback replaces that \
             version, and what it has written remains only as a branch",
            names(&plan.run, &recovered)
        );
        if dry_run || !plan.blockers.is_empty() {
            plan.warnings
                .push(format!("{report}. To keep it, run {} here instead.", Action::SiteResolve.bare().keep(&peer)));
            return Ok(());
        }
        if !keeps_own {
            return Err(Refusal::new(Class::Refused, codes::SECOND_VERSION, report)
                .remedy(format!("{}; or confirm the failback with --name {here}", choice_remedy(&here, &peer))));
        }
        let give_up = async |vm: VmId| match state.vm(vm).old_copy_at(&peer).zip(state.peers.get(&peer)) {
            Some((old, peer)) => ask_peer_to_yield(context, peer, vm, (old.back.id, old.parent, old.back.point)).await,
            None => Ok(()),
        };
        join_bounded(recovered.into_iter().map(give_up).collect()).await.into_iter().collect()
    }

    fn describe(self, state: &State, plan: &mut RunPlan, dry_run: bool) {
        let mut errors = self.0.values().filter_map(|comparison| comparison.error.as_ref());
        plan.blockers.extend(errors.next().map(|why| {
            let message = format!("cannot tell whether the VMs also ran at {}: {}", plan.run.peer, why.message);
            Refusal { message, ..why.clone() }.remedy("repeat the command once `landfall status` shows no error there")
        }));
        for row in plan.run.vms.iter_mut().filter(|_| dry_run) {
            let Some(comparison) = self.0.get(&row.vm).filter(|comparison| !comparison.lines.is_empty()) else {
                continue;
            };
            plan.notes.extend(comparison.lines.iter().map(|line| (row.vm, line.clone())));
            // The time tells the plan's reader that the old copy's later writes go into a branch.
            let point_time =
                state.vm(row.vm).failover().and_then(|own| own.started_at.0.checked_sub(own.loss.known_millis()?));
            row.progress.taken_at = Some(point_time.map_or(plan.run.begun_at, UnixMillis));
        }
    }
}

/// Returns true if `run` is a failback that must be confirmed with this site's name.
pub(in crate::site) fn overrules_suspect_site(state: &State, run: &SiteRun) -> bool {
    run.goal == Goal::Failback
        && run.taking_part().any(|row| state.vm(row.vm).is_recovered() && state.vm(row.vm).awaits_choice())
}

fn names(run: &SiteRun, vms: &[VmId]) -> String {
    summarize_names(&vms.iter().filter_map(|vm| Some(run.row(*vm)?.name.to_string())).collect::<Vec<_>>())
}
