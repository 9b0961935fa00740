//! The preflight check for older agents, which call [`VmService::can_run_with`](crate::VmService::can_run_with) instead
//! of [`VmService::admit`](crate::VmService::admit). They expect an error, not a verdict, and read the notes later.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;

use super::Replicas;
use crate::admission::{self, Candidate, Freshness};
use crate::launching::{self, Starter};
use crate::service::Terms;

impl Replicas {
    /// Fails if a registered replica cannot run here with everything it needs. Afterwards,
    /// [`Replicas::notes`] reports what a failover would change.
    pub async fn can_run(&self, vm: VmId, command: &[String], terms: &Terms) -> Result<(), Refusal> {
        if let Starter::Program(command) = Starter::of(command) {
            return Err(launching::needs_directory_error(command));
        }
        let Some(folder) = self.replica_dir(vm).await? else { return Ok(()) };
        let verdict = self
            .cached_preflight(vm, &Candidate::new(command.to_vec(), terms.clone(), folder, Freshness::Recent))
            .await?;
        self.set_notes(vm, admission::forecast(&verdict)).await?;
        admission::refusal(&verdict).map_or(Ok(()), Err)
    }
}
