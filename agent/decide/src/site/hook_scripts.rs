//! Decides when hook scripts (`steps.d`) run, which actions wait for them, and what input they receive.

use std::collections::BTreeSet;

use landfall_api::shapes::doctor::Problem;
use landfall_proto::id::NodeName;
use landfall_proto::model::{Goal, Moment, RunStep, RunVm, SiteRun, StepFile};
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::quoted;
use landfall_store::State;
use serde_json::{Value, json};

use super::run::RunAction;
use super::run_view::vm_result;
use crate::codes;
use crate::failover::network::locally_assigned_addresses;

/// Adds the hook scripts that are due to `actions`, and removes the actions that must wait for them.
pub fn schedule_hooks(state: &State, number: u64, run: &SiteRun, mut actions: Vec<RunAction>) -> Vec<RunAction> {
    // Scripts change real systems, such as DNS.
    let is_selftest = state.vm_records().is_selftest_run(run) && !planted::is(Bug::SelftestRunsHooks);
    if is_selftest || run.cancelled || actions.iter().any(|action| matches!(action, RunAction::Cancel(_))) {
        return actions;
    }
    let is_due = |moment| !state.runs.has_stepped(number, moment);
    let has_booted =
        |row: &&RunVm| row.progress.step == RunStep::Booted && !row.progress.stays_off && row.progress.fault.is_none();
    let ready = run.vms.iter().filter(has_booted).map(|row| row.vm).filter(|vm| is_due(Moment::VmReady(*vm)));
    let ready: BTreeSet<_> = ready.collect();
    actions.retain(|action| match action {
        RunAction::End => !is_due(Moment::End),
        // Reverse replication of a VM that has moved may start while its hook scripts run.
        RunAction::Advance(vm, progress, _) if ready.contains(vm) => progress.step == RunStep::Booted,
        // The `begin` hook scripts never delay an unplanned failover.
        _ if run.goal == Goal::Failover || !is_due(Moment::Begin) => true,
        _ => action.vm().and_then(|vm| run.row(vm)).is_none_or(|row| row.progress.step != RunStep::Waiting),
    });
    if is_due(Moment::Begin) {
        actions.push(RunAction::Steps(Moment::Begin));
    } else if run.vms.iter().all(|row| row.progress.step.is_over()) {
        actions.extend(is_due(Moment::End).then_some(RunAction::Steps(Moment::End)));
    } else {
        actions.extend(ready.into_iter().map(|vm| RunAction::Steps(Moment::VmReady(vm))));
    }
    actions
}

/// Returns the JSON for a hook script's standard input. It contains no text supplied by a guest.
pub fn hook_input(state: &State, number: u64, run: &SiteRun, moment: Moment) -> Value {
    let vm_json = |row: &RunVm| {
        let addresses = locally_assigned_addresses(state, row.vm, &run.peer);
        json!({ "uuid": row.vm, "name": row.name, "addresses": addresses, "result": vm_result(&row.progress) })
    };
    let outcome = match run {
        _ if run.has_failed() => "failed",
        SiteRun { cancelled: true, .. } => "cancelled",
        _ => "ok",
    };
    let mut input = json!({ "run": number, "from": run.peer, "to": state.cap(), "result": outcome });
    match moment {
        Moment::VmReady(vm) => input["vm"] = json!(run.row(vm).map(vm_json)),
        Moment::Begin | Moment::End => input["vms"] = run.taking_part().map(vm_json).collect(),
    }
    input
}

/// Returns findings for hook scripts that are unusable or differ between `nodes`. Any node may lead during a disaster.
pub fn findings(nodes: &[(NodeName, Vec<StepFile>)]) -> Vec<Problem> {
    let mut findings = Vec::new();
    let Some((reference, reference_steps)) = nodes.iter().max_by_key(|(_, steps)| steps.len()) else { return findings };
    let content = |steps: &[StepFile]| BTreeSet::from_iter(steps.iter().map(|step| (step.name.clone(), step.hash)));
    for (node, steps) in nodes {
        for fault in steps.iter().filter_map(|step| step.fault.clone()) {
            let remedy = fault.remedy.unwrap_or_default();
            findings.push(Problem::warning(codes::STEP_UNUSABLE, node, fault.message, remedy));
        }
        let differing = &content(steps) ^ &content(reference_steps);
        let names: BTreeSet<String> = differing.iter().map(|(name, _)| quoted(name)).collect();
        if !names.is_empty() {
            let message = format!(
                "the host's hook scripts differ from those on {reference}: {}",
                Vec::from_iter(names).join(", ")
            );
            let remedy = "install the same hook scripts (`steps.d`) on every host, because whichever host leads the site \
                 runs its own";
            findings.push(Problem::warning(codes::STEPS_DIFFER, node, message, remedy.to_owned()));
        }
    }
    findings
}
