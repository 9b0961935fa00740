//! Local sessions, in which this host replicates a failed-over VM into its own replica. The primary is not involved.

use std::sync::Arc;

use landfall_proto::id::{Epoch, Fingerprint, VmId};
use landfall_proto::message::data::Welcome;
use landfall_proto::model::{DiskSpec, Replica};
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;

use super::{AdmittedSession, Receiver};
use crate::node::replication::assignment;
use crate::node::workers::blocking::blocking;

impl Receiver {
    /// Returns the replica of `vm`. Fails unless the VM is failed over to this host at the assignment `epoch`.
    pub(super) fn local_replica<'a>(&self, state: &'a State, vm: VmId, epoch: Epoch) -> Result<&'a Replica, Refusal> {
        let is_hosted_here = |replica: &&Replica| replica.host == self.node.me && replica.epoch == epoch;
        state.vm(vm).replica().filter(is_hosted_here).filter(|_| state.vm(vm).makes_own_points()).ok_or_else(|| {
            Refusal::new(
                Class::Refused,
                Code::StaleEpoch.word(),
                format!("VM {vm} is no longer failed over to this host"),
            )
        })
    }

    pub(super) async fn admit_local(
        &self,
        key: Fingerprint,
        vm: VmId,
        epoch: Epoch,
        disks: Vec<DiskSpec>,
    ) -> Result<(AdmittedSession, Welcome), Refusal> {
        let state = self.node.state();
        let replica = self.local_replica(&state, vm, epoch)?;
        let site = state.cap().cloned().ok_or_else(|| Refusal::not_found("cluster", "of this host"))?;
        let epochs = assignment::local_sender_epochs(&state, replica)?;
        let store = self.replicas.store(replica).await?;
        let mut guard = Arc::clone(&store).lock_owned().await;
        let (this, record) = (self.clone(), replica.clone());
        // When disk space is short, prune the older recovery points on this host in favor of the VM's writes.
        let points = if self.replicas.space.lacks_space(vm) { 0 } else { replica.recovery_points };
        let (guard, prepared) = blocking(move || {
            this.replicas.apply_fork(&record, &mut guard)?;
            let prepared = this.prepare_store((vm, epochs), &mut guard, (points, &disks, &[]));
            Ok((guard, prepared.and_then(|prepared| this.replicas.space.check_shortage(vm).map(|()| prepared))))
        })
        .await?;
        let fork = state.vm(vm).fork().map(|fork| fork.number);
        let welcome = self.build_welcome(vm, epoch, guard, prepared).await?;
        Ok((
            AdmittedSession { vm, source: super::Source::Primary(site), key, epochs, store, local_fork: fork },
            welcome,
        ))
    }

    /// Returns the replica of a local session. Fails if the failover has ended or the VM was restarted from another
    /// point.
    pub(super) fn check_local_session(&self, admitted: &AdmittedSession) -> Result<Replica, Refusal> {
        let state = self.node.state();
        let replica = self.local_replica(&state, admitted.vm, admitted.epochs.assignment)?;
        if state.vm(admitted.vm).fork().map(|fork| fork.number) != admitted.local_fork {
            return Err(Refusal::new(
                Class::Refused,
                Code::StaleEpoch.word(),
                "the VM has since been restarted from another recovery point",
            ));
        }
        Ok(replica.clone())
    }
}
