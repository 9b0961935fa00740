//! Ends the replication of a self-test's VM, on request or when its lifetime is over.
//!
//! One commit deletes the VM's rows, in any phase and at either site. The other site gets a notice and does the same.
//! `failover::cleanup::selftest_cleanup` then deletes what each host has of the VM.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::vm::VmDisabled;
use landfall_proto::id::VmId;
use landfall_proto::model::Command;
use landfall_proto::{Class, Refusal};

use crate::cluster::owner::disable_notices;
use crate::codes;
use crate::decide::cluster::disable_notice::PeerNotice;
use crate::decide::site::selftest;
use crate::node::Node;
use crate::node::workers::Wake;

/// How often the leader looks for expired VMs.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Implements `vm disable` for the self-test VM `vm`.
pub(super) async fn disable(node: &Node, vm: VmId) -> Result<VmDisabled, Refusal> {
    let state = node.state();
    let record = state.vm(vm);
    let Some((spec, peer)) = record.spec().zip(record.peer()) else {
        return Err(Refusal::new(Class::NotFound, codes::NOT_REPLICATED, format!("VM {vm} is not replicated"))
            .field("vm")
            .remedy("to delete the VM of a self-test, run `landfall site selftest --clean` on its host"));
    };
    node.proposer.commit(Command::Disable(vm)).await?;
    let name = spec.name.to_string();
    node.events.record(Happening::info("replication_disabled", format!("{name} is no longer replicated")).vm(vm));
    let notice = Box::pin(disable_notices::notify_peer(node, vm, peer)).await;
    let replica_left = (notice != PeerNotice::Ended).then(|| {
        format!("{peer} did not confirm that it has deleted the VM; it does so two hours after the self-test began")
    });
    Ok(VmDisabled { uuid: vm, name, ends_by_itself: replica_left.is_some(), replica_left })
}

/// Starts the leader's worker that ends expired self-tests, whose command or home site may be gone.
pub(crate) fn start_expiry_worker(node: &Node) {
    let wake =
        Wake::every(CHECK_INTERVAL).while_owner().only_if(|state| state.vm_records().selftests().next().is_some());
    node.start_worker("selftest-expiry", wake, node, |node, ()| Box::pin(end_expired(node)));
}

async fn end_expired(node: &Node) {
    let expired = selftest::expired(&node.state(), node.outside.clock.wall(), node.config.testing.day_ms());
    for vm in expired {
        match node.proposer.commit(Command::Disable(vm)).await {
            Ok(_) => {
                let message =
                    format!("VM {vm}, which a self-test left behind, has expired and is no longer replicated");
                node.events.record(Happening::info("replication_disabled", message).vm(vm));
            }
            Err(refusal) => tracing::info!(%vm, %refusal, "failed to end an expired self-test; retrying"),
        }
    }
}
