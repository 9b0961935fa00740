//! Rolls back a handover when the new host cannot start the VM. The host locks the VM, confirms that it never ran, and
//! returns it to where it ran before.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::model::StayChange;
use landfall_proto::{Class, Refusal};
use tokio::time::Instant;

use crate::codes;
use crate::decide::vms::verb::change_command;
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::instances::{InstanceSpec, MIN_START_ATTEMPTS, rollback_error};
use crate::node::workers::blocking::blocking;

/// Error codes of temporary conditions, which do not count as failed starts.
const TRANSIENT_CODES: [&str; 4] = [codes::STILL_RUNNING, codes::VM_BUSY, codes::VM_FROZEN, codes::ENDED];

#[derive(Clone, Default)]
pub(in crate::failover) struct StartAttempts {
    /// Whether a start may have succeeded unnoticed, either before this agent started or in a call that timed out.
    may_have_started: bool,
    failures: u32,
    failing_since: Option<Instant>,
    /// The reason for the rollback, once it is proposed. The VM must not start after that, because the rollback may be
    /// committed even if the proposal gets no answer.
    rollback_reason: Option<Refusal>,
}

impl FailedOverVms {
    /// Starts the failed-over VM of `run`, or rolls the handover back if starting keeps failing.
    pub(in crate::failover) async fn start_or_roll_back(&self, run: &InstanceSpec) -> Result<(), Refusal> {
        let vm = run.replica.vm.id;
        if !self.node.state().vm(vm).may_give_back() {
            return Box::pin(self.start_instance(run.clone())).await;
        }
        let initial =
            StartAttempts { may_have_started: self.has_created_images(run).await?, ..StartAttempts::default() };
        let mut attempts = self.start_attempts.lock().entry(run.id).or_insert(initial).clone();
        let why = match &attempts.rollback_reason {
            Some(why) => why.clone(),
            None => {
                let Err(why) = Box::pin(self.start_instance(run.clone())).await else { return Ok(()) };
                let should_roll_back = self.count_failure(&mut attempts, &why);
                self.start_attempts.lock().insert(run.id, attempts.clone());
                // Lock the VM after each failure, so that nobody can run it unnoticed between attempts.
                let is_unstarted = self.lock_if_unstarted(run).await == Ok(true);
                if !should_roll_back || !is_unstarted {
                    return Err(why);
                }
                let reason = rollback_error(&self.node.name, why);
                self.start_attempts
                    .lock()
                    .insert(run.id, StartAttempts { rollback_reason: Some(reason.clone()), ..attempts });
                reason
            }
        };
        let message = format!("{}: {why}", run.replica.vm.name);
        self.node.proposer.commit(change_command(vm, run.id, StayChange::GiveBack(Box::new(why)))).await?;
        self.node.events.record(Happening::warning(codes::GIVEN_BACK, message).vm(vm).node(&self.node.name));
        Ok(())
    }

    /// Records a failed start, and returns true if it is time to roll back. Timeouts do not count as failures.
    fn count_failure(&self, attempts: &mut StartAttempts, why: &Refusal) -> bool {
        // Without its files, nothing shows whether the VM has run.
        let may_have_run = why.class == Class::Unreachable || why.code == codes::RUN_LOST;
        attempts.may_have_started |= may_have_run;
        if may_have_run || TRANSIENT_CODES.contains(&why.code.as_str()) {
            return false;
        }
        attempts.failures += 1;
        let grace_period = Duration::from_millis(self.node.config.testing.minute_ms() / 4);
        attempts.failing_since.get_or_insert_with(Instant::now).elapsed() >= grace_period
            && attempts.failures >= MIN_START_ATTEMPTS
    }

    /// Locks the VM of `run` unless it is running, and returns true if it has written nothing on this host. The next
    /// start attempt unlocks it.
    pub(super) async fn lock_if_unstarted(&self, run: &InstanceSpec) -> Result<bool, Refusal> {
        let vm = run.replica.vm.id;
        if self.local.is_running_now(vm).await? {
            return Ok(false);
        }
        self.local.lock(vm, true).await?;
        if self.local.is_running_now(vm).await? {
            return Ok(false);
        }
        let all_starts_failed =
            self.start_attempts.lock().get(&run.id).is_some_and(|attempts| !attempts.may_have_started);
        if all_starts_failed && !self.was_started(vm, run.id).await? {
            return Ok(true);
        }
        // Otherwise, only untouched overlays can prove that the VM never ran.
        let mut store = self.replicas.store(&run.replica).await?.lock_owned().await;
        let InstanceSpec { id, point, .. } = *run;
        blocking(move || {
            store.begin_instance(id, point, false).map(|folder| !folder.is_made() || folder.is_unwritten())
        })
        .await
    }
}
