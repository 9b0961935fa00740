//! Classifies the answer of the site that a VM has left, when it is asked whether it would store the VM's replica.

use landfall_proto::id::VmId;
use landfall_proto::model::FailoverState;
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;
use landfall_store::state::{Phase, VmRecord};

use crate::codes;

/// Whether the site that a VM has left would accept reverse replication.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ReversalStatus {
    /// The site did not respond.
    #[default]
    Silent,
    /// The site would accept the replica.
    Open,
    /// The site's old copy of the VM is or may be running.
    OldCopyRuns,
    /// The site refuses with this error.
    Blocked(Refusal),
}

impl ReversalStatus {
    /// Classifies the blockers that the other site reported.
    pub fn from_blockers(blockers: Vec<Refusal>) -> Self {
        let is_running =
            |blocker: &Refusal| matches!(blocker.code.as_str(), codes::PRIMARY_RUNS | codes::PRIMARY_UNKNOWN);
        // A split brain is more urgent than a missing permission.
        let can_wait =
            |blocker| matches!(Code::of(blocker), Some(Code::ReplicationDisabled | Code::UnauthorizedPrimary));
        if blockers.iter().any(is_running) && blockers.iter().all(|blocker| is_running(blocker) || can_wait(blocker)) {
            return Self::OldCopyRuns;
        }
        blockers.into_iter().find(|blocker| !is_running(blocker)).map_or(Self::Open, Self::Blocked)
    }

    /// Returns true if the next step of `vm` depends on whether replication can be reversed.
    pub fn is_relevant(vm: &VmRecord<'_>) -> bool {
        match vm.phase() {
            Phase::FailedOver { branch, state: FailoverState::Running } => !branch,
            Phase::FailedOver { state, .. } => !state.is_over(),
            _ => false,
        }
    }
}

/// Returns the error in `answer` which shows that the other site knows of a version of the VM besides its own and the
/// caller's. That site then rejects the caller's failover, and cannot resolve it.
pub fn find_dispute(answer: &Result<Vec<Refusal>, Refusal>) -> Option<Refusal> {
    match answer {
        Ok(blockers) => blockers
            .iter()
            .find(|blocker| [codes::OTHER_PEER, codes::OTHER_PROMOTION].contains(&&*blocker.code))
            .cloned(),
        // Only a site that replicates the VM with a third site refuses the question.
        Err(refusal) => Some(refusal.clone()).filter(|refusal| refusal.code == codes::NOT_ALLOWED),
    }
}

/// Returns true if a failback of the failed-over `vm` must begin with `site resolve` at its home site. `answer` is that
/// site's, if it has given one.
pub fn needs_choice(state: &State, vm: VmId, answer: Option<&Result<Vec<Refusal>, Refusal>>) -> bool {
    match answer {
        Some(Ok(blockers)) => blockers.iter().any(|blocker| blocker.code == codes::CHOICE_NEEDED),
        Some(Err(refusal)) if refusal.class != Class::Unreachable => refusal.code == codes::CHOICE_NEEDED,
        // A site that receives forwarded points is not the destination.
        _ => state.vm(vm).is_failed_over() && state.vm(vm).forwarding_site().is_some(),
    }
}
