//! Checks a sender's disk sizes and epoch, and builds the error or redirect that a rejected sender receives.

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, SenderEpoch, VmId};
use landfall_proto::message::broker::Location;
use landfall_proto::message::data::DataAnswer;
use landfall_proto::model::{DiskSpec, Replica};
use landfall_replica::folder::ReplicaStore;
use landfall_store::state::State;

use super::{AdmittedSession, Receiver};
use crate::codes;
use crate::decide::send::disk_size::check_limits;
use crate::node::replication::{assignment, zeroes};

/// Returns the epoch under which a sender of `primary` is admitted, given the `highest` so far.
///
/// The epoch of a site's only host goes back if that host is restored from a backup. It has no other host to be fenced
/// off from, and must see the replica's points in order to notice that it is behind.
pub(super) fn sender_epoch(state: &State, primary: &Fqdn, claimed: SenderEpoch, highest: SenderEpoch) -> SenderEpoch {
    let hosts = state.peers.get(primary).map(|peer| peer.list.members.iter().filter(|member| !member.witness).count());
    if hosts == Some(1) { claimed.max(highest) } else { claimed }
}

impl Receiver {
    /// Checks that this site and all in-sync hosts are ready for any of `disks` that exceed the largest disk in
    /// `store`.
    pub(super) fn check_new_disks(&self, store: &ReplicaStore, disks: &[DiskSpec]) -> Result<(), Refusal> {
        let stored_disks = store.last_part().or(store.manifest().newest()).into_iter().flat_map(|point| &point.disks);
        let largest = stored_disks.map(|disk| disk.bytes).max().unwrap_or(0);
        let larger: Vec<DiskSpec> = disks.iter().filter(|disk| disk.bytes > largest).cloned().collect();
        let state = self.node.state();
        check_limits(&larger)?;
        state.vm(store.manifest().vm).check_selftest_size(disks)?;
        larger.iter().try_for_each(|disk| zeroes::check_local(&self.node, disk))?;
        // Other hosts precompute the hashes of empty space only for disks in the cluster's record of the replica.
        let Some(replica) = state.vm(store.manifest().vm).replica() else { return Ok(()) };
        for disk in larger.iter().filter(|disk| replica.vm.disks.contains(disk)) {
            replica.in_sync.iter().try_for_each(|member| zeroes::check_member(&self.node, *member, disk))?;
        }
        Ok(())
    }

    pub(super) fn report_rejection(&self, primary: &Fqdn, vm: VmId, refusal: &Refusal) {
        if refusal.code == codes::ZEROES_PENDING {
            return;
        }
        let logged = Refusal { message: format!("replication data for {vm}: {}", refusal.message), ..refusal.clone() };
        self.node.events.turn_away("session_refused", primary.as_str(), &logged);
    }

    /// Converts an error into the answer for the sender, which is a redirect if the replica has been reassigned.
    pub(super) fn error_answer(&self, admitted: &AdmittedSession, refusal: Refusal) -> DataAnswer {
        let state = self.node.state();
        let new_location = state
            .vm(admitted.vm)
            .replica()
            .filter(|replica| replica.receiver() != self.node.me || replica.epoch != admitted.epochs.assignment)
            .and_then(|replica| self.redirect_location(&state, replica));
        match new_location {
            Some(to) => DataAnswer::Moved(to),
            None => {
                self.report_rejection(admitted.source.site(), admitted.vm, &refusal);
                DataAnswer::Refused(refusal)
            }
        }
    }

    /// Returns the replica's location for a redirect. The test option `drop_moved_notices` hides other nodes, which
    /// forces the sender to ask this site's leader.
    pub(super) fn redirect_location(&self, state: &State, replica: &Replica) -> Option<Location> {
        let is_suppressed = self.node.config.testing.drop_moved_notices && replica.receiver() != self.node.me;
        if is_suppressed { None } else { assignment::receiver_location(state, replica).ok() }
    }
}
