//! Decides how a VM's data is protected in each phase, so that user interfaces can count protected VMs.

use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::next::Phase;
use landfall_api::shapes::vm::{ReplicationState, VmProtection, VmStatus};
use landfall_proto::model::Action;
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use landfall_store::state::VmRecord;

use super::reason::Verdict;
use crate::codes;

/// Health codes which mean that no new recovery points arrive, whatever the replication state says.
const NO_NEW_POINTS: [&str; 8] = [
    codes::PAUSED,
    codes::POINT_LATE,
    codes::POINTS_STOPPED,
    codes::PRIMARY_SILENT,
    codes::PRIMARY_STUCK,
    codes::HOLDER_SILENT,
    codes::NO_SENDER,
    codes::VM_GONE,
];

/// Returns the protection of the VM whose status is `vm`.
pub fn protection(state: &State, vm: &VmStatus) -> VmProtection {
    match vm.phase {
        _ if is_selftest(vm.uuid) => VmProtection::NotApplicable,
        Some(Phase::Test) => VmProtection::NotApplicable,
        Some(Phase::Unprotected) => VmProtection::Unprotected,
        // A sender that is down or has just started does not know which points the replica has.
        Some(Phase::Sending) => replicated(vm, VmProtection::Unknown),
        Some(Phase::Receiving) if vm.state == ReplicationState::Disabled => VmProtection::Unprotected,
        Some(Phase::Receiving) => replicated(vm, VmProtection::Unprotected),
        Some(Phase::FailedOver | Phase::Reversing) => {
            let has_second_copy = state.vm(vm.uuid).makes_own_points() && vm.in_sync.len() > 1;
            match has_second_copy && vm.has_usable_point() && !lacks_new_points(vm) {
                true => VmProtection::Local,
                false => VmProtection::Unprotected,
            }
        }
        // This site's version may be in production, and nothing replicates it.
        Some(Phase::Branched) if state.vm(vm.uuid).awaits_choice() => VmProtection::Unprotected,
        Some(Phase::Branched | Phase::Left) => VmProtection::Elsewhere,
        Some(Phase::Leaving | Phase::Cancelling) => VmProtection::Moving,
        Some(Phase::Returning) => VmProtection::Pending,
        Some(Phase::RightUnknown | Phase::Other) | None => VmProtection::Unknown,
    }
}

/// Adjusts the `verdict` on a VM's replication for what an operator has done at the other site.
pub fn with_peer_decisions(vm: VmRecord<'_>, mut verdict: Verdict) -> Verdict {
    let mut note = None;
    if vm.ended_at().is_some() && !vm.is_pinned() {
        // No new point is expected, so a late one does not mean that the VM is down.
        verdict.details.retain(|detail| detail.code != codes::POINT_LATE);
        verdict.state = ReplicationState::Disabled;
    } else if let Some(site) = vm.peer().filter(|_| vm.is_paused_at_peer() && !vm.is_pinned()) {
        let remedy = format!("to continue, run {}", Action::Resume.of(vm.id).at(site));
        note = Some(Problem::new(Level::Ok, codes::PAUSED, vm.id, format!("replication is paused at {site}"), remedy));
    }
    Verdict::new(verdict.state, note).with(verdict.details)
}

fn lacks_new_points(vm: &VmStatus) -> bool {
    vm.health_details.iter().any(|detail| NO_NEW_POINTS.contains(&detail.code.as_str()))
}

/// Returns the protection of a VM that is in no failover. `without_point` applies if a point is expected but not known.
fn replicated(vm: &VmStatus, without_point: VmProtection) -> VmProtection {
    use ReplicationState::{
        InitialReplication, Moving, ReadyForInitialReplication, Replicating, Resynchronizing, Seeding,
    };
    match (vm.has_usable_point(), vm.state) {
        (false, ReadyForInitialReplication | InitialReplication | Seeding | Resynchronizing) => VmProtection::Pending,
        (false, _) => without_point,
        (true, Replicating | Moving | Resynchronizing) if !lacks_new_points(vm) => VmProtection::Protected,
        (true, _) => VmProtection::Stale,
    }
}
