//! The sessions in which this host sends a failed-over VM into its own replica. No primary has a say in them.

use std::sync::Arc;

use landfall_proto::id::{Epoch, Fingerprint, VmId};
use landfall_proto::message::data::Welcome;
use landfall_proto::model::{DiskSpec, Replica};
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;

use super::{Admitted, Receiver};
use crate::node::assignment;
use crate::node::blocking::blocking;

impl Receiver {
    /// The replica of `vm`, as long as this host sends the VM into it at the assignment `epoch`.
    pub(super) fn own_replica<'a>(&self, state: &'a State, vm: VmId, epoch: Epoch) -> Result<&'a Replica, Refusal> {
        let is_mine = |replica: &&Replica| replica.holder == self.node.me && replica.epoch == epoch;
        state.replicas.get(&vm).filter(is_mine).filter(|_| state.makes_own_points(vm)).ok_or_else(|| {
            Refusal::new(
                Class::Refused,
                Code::StaleEpoch.word(),
                format!("VM {vm} is no longer failed over to this host"),
            )
        })
    }

    pub(super) async fn admit_own(
        &self,
        key: Fingerprint,
        vm: VmId,
        epoch: Epoch,
        disks: Vec<DiskSpec>,
    ) -> Result<(Admitted, Welcome), Refusal> {
        let state = self.node.state();
        let replica = self.own_replica(&state, vm, epoch)?;
        let site = state.cap().cloned().ok_or_else(|| Refusal::not_found("cluster", "of this host"))?;
        let epochs = assignment::own_epochs(&state, replica)?;
        let store = self.replicas.store(replica).await?;
        let mut guard = Arc::clone(&store).lock_owned().await;
        let (this, own) = (self.clone(), replica.clone());
        // The VM's writes come first, so its older points on this host give way.
        let points = if self.replicas.lacks_room(vm) { 0 } else { replica.recovery_points };
        let (guard, stood) = blocking(move || {
            this.replicas.follow_fork(&own, &mut guard)?;
            let stood = this.stand((vm, epochs), &mut guard, (points, &disks, &[]));
            Ok((guard, stood.and_then(|stood| this.replicas.check_share(vm).map(|()| stood))))
        })
        .await?;
        let fork = state.fork_of(vm).map(|fork| fork.number);
        let welcome = self.welcome(vm, epoch, guard, stood).await?;
        Ok((Admitted { vm, primary: site, key, epochs, store, own_since: fork }, welcome))
    }

    /// Refuses an own session once its run is over.
    pub(super) fn check_own(&self, admitted: &Admitted) -> Result<Replica, Refusal> {
        let state = self.node.state();
        let replica = self.own_replica(&state, admitted.vm, admitted.epochs.assignment)?;
        if state.fork_of(admitted.vm).map(|fork| fork.number) != admitted.own_since {
            return Err(Refusal::new(
                Class::Refused,
                Code::StaleEpoch.word(),
                "the VM has since been restarted from another recovery point",
            ));
        }
        Ok(replica.clone())
    }
}
