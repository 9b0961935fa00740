//! Ends a failover that is cancelled, or whose branch gives way to another one.

use landfall_api::events::Happening;
use landfall_api::shapes::words::Step;
use landfall_proto::Refusal;
use landfall_proto::model::FailoverStep;

use super::Failover;
use super::runs::Wanted;
use crate::node::blocking::blocking;

impl Failover {
    /// Stops a failed-over VM, makes it a replica again, discards what it wrote or keeps it as a branch, and says so by
    /// commit.
    pub(super) async fn take_back(&self, run: &Wanted, keep: bool) -> Result<(), Refusal> {
        let vm = run.replica.vm.id;
        self.step(vm, Step::Stopping, Some(vm));
        let service = self.node.vms.service()?;
        self.stop(service.as_ref(), vm).await?;
        self.register(run, run.replica.vm.clone(), None, &self.terms(&run.replica).await?).await?;
        let store = self.replicas.store(&run.replica).await?;
        let (id, mut guard) = (run.id, store.lock_owned().await);
        blocking(move || if keep { guard.retain_branch(id) } else { guard.end_run(id) }).await?;
        self.commit(vm, FailoverStep::Withdrawn { id }).await?;
        let what = if keep { "kept as a branch" } else { "discarded" };
        let message = format!("the failover of {} is cancelled: what it wrote is {what}", run.replica.vm.name);
        self.node.events.record(Happening::info("failover_cancelled", message).vm(vm).node(&self.node.name));
        Ok(())
    }
}
