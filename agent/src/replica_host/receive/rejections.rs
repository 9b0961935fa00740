//! Errors for replicas that currently reject data because they are failed over, stopped or paused.

use landfall_api::shapes::Utc;
use landfall_proto::model::Replica;
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;

use crate::codes;
use crate::decide::vms::health::reversal_error;
use crate::node::Node;

/// Returns an error if a failover blocks data from the primary: the VM is failed over, its old disks are still being
/// imported, or the points of a cancelled failover are still being archived.
pub(super) fn failed_over_error(state: &State, replica: &Replica, node: &Node) -> Option<Refusal> {
    if state.vm(replica.vm.id).returning().is_some() {
        if let Some(fault) = reversal_error(node.failover_progress.lock().get(&replica.vm.id)) {
            return Some(fault);
        }
        let message =
            format!("the old disks of {} at the replica site are still being turned into a replica", replica.vm.name);
        return Some(
            Refusal::new(Class::Unreachable, codes::RETURNING, message).remedy("this is retried automatically"),
        );
    }
    if state.vm(replica.vm.id).must_fork_back() {
        let message = format!(
            "the replica site is still archiving the recovery points from the cancelled failover of {}",
            replica.vm.name
        );
        let refusal = Refusal::new(Class::Unreachable, codes::RETURNING, message);
        return Some(refusal.remedy("this is retried automatically"));
    }
    (state.vm(replica.vm.id).is_failed_over() || state.runs.awaits_start(replica.vm.id)).then(|| {
        Refusal::new(
            Class::Refused,
            Code::FailedOver.word(),
            format!("{} is failed over to the replica site", replica.vm.name),
        )
        .field("vm")
        .remedy(state.vm(replica.vm.id).keep_or_cancel())
    })
}

/// Returns an error if replication is stopped or paused.
pub(super) fn stopped_error(replica: &Replica) -> Option<Refusal> {
    let stopped = replica.stopped.as_ref().map(|stop| {
        Refusal::new(
            Class::Refused,
            codes::REPLICATION_STOPPED,
            format!("replication of {} is stopped: {stop:?}", replica.vm.name),
        )
        .remedy(format!(
            "run `landfall authorization add {} --storage {} --trust-group {}` at the replica's site, or pair the \
             sites again",
            replica.primary, replica.storage, replica.trust_group
        ))
    });
    stopped.or_else(|| paused_error(replica))
}

/// Returns an error if replication is paused at the replica site.
pub(crate) fn paused_error(replica: &Replica) -> Option<Refusal> {
    let message = format!(
        "replication of {} has been paused at the replica site since {}",
        replica.vm.name,
        Utc::from(replica.paused?)
    );
    let remedy = format!("to continue, run `landfall vm resume {}` at the replica's site", replica.vm.id);
    Some(Refusal::new(Class::Refused, Code::PausedAtReplica.word(), message).remedy(remedy))
}
