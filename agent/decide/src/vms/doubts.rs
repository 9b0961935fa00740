//! Adds to a VM's health the cases in which Landfall has kept data because it could not tell what an operator wants.

use landfall_api::shapes::doctor::Problem;
use landfall_proto::id::VmId;
use landfall_proto::message::control::Point;
use landfall_proto::model::Replica;
use landfall_store::State;

use super::reason::Verdict;
use crate::codes;
use crate::replica_host::reported_restores::current_behind_report;
use crate::send::behind;

/// Adds a warning for each disk of the primary `vm` that is replicated although it has the name of an excluded disk.
pub fn with_reused_names(state: &State, vm: VmId, verdict: Verdict) -> Verdict {
    let Some(exclusions) = state.vm(vm).exclusions() else { return verdict };
    verdict.with(exclusions.reused.iter().map(|name| {
        let message = format!("{name} is no longer the disk that was excluded under that name, so it is replicated");
        let [include, exclude] = ["include", "exclude"].map(|verb| format!("landfall vm set {vm} --{verb} {name}"));
        let remedy = format!("run `{include}` to confirm that, or `{exclude}` to exclude this disk too");
        Problem::warning(codes::EXCLUDED_NAME_REUSED, vm, message, remedy).try_first(include)
    }))
}

/// Adds the primary site's report that it is behind `replica`, unless the wait has ended.
pub fn with_behind_report(state: &State, replica: &Replica, points: &[Point], verdict: Verdict) -> Verdict {
    let vm = replica.vm.id;
    let Some(report) = current_behind_report(state, vm, points) else { return verdict };
    let message = format!(
        "replication waits, because the VM's host at {} is older than the replica, which has newer data in recovery \
         point {}. Was that host restored from a backup?",
        replica.primary, report.point
    );
    let remedy = behind::remedy(vm, report.point, Some(&replica.primary));
    // The commands must run at the other site, so neither is offered as the command to paste here.
    let problem =
        Problem::critical(codes::BEHIND_REPLICA, vm, message, remedy).try_first(format!("landfall point list {vm}"));
    Verdict::new(verdict.state, [problem]).with(verdict.details)
}
