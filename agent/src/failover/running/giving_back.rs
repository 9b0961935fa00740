//! Rolls back a handover when the new host cannot start the VM. The host locks the VM, confirms that it never ran, and
//! returns it to where it ran before.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::NodeName;
use landfall_proto::model::{PromotionId, StayChange};
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::runs::Wanted;
use crate::codes;
use crate::decide::vms::verb::change_command;
use crate::failover::running::FailedOverVms;
use crate::node::blocking::blocking;

/// Minimum number of failed starts before the VM is rolled back.
pub(in crate::failover) const TRIES: u32 = 3;
/// Error codes of temporary conditions, which do not count as failed starts.
const WAITS: [&str; 4] = [codes::STILL_RUNNING, codes::VM_BUSY, codes::VM_FROZEN, codes::ENDED];

/// The start attempts of each run that can still be rolled back.
pub(in crate::failover) type FirstStarts = Arc<Mutex<BTreeMap<PromotionId, FirstStart>>>;

#[derive(Clone, Default)]
pub(in crate::failover) struct FirstStart {
    /// Whether a start may have succeeded unnoticed, either before this agent started or in a call that timed out.
    is_in_doubt: bool,
    failures: u32,
    failing_since: Option<Instant>,
    /// The reason for the rollback, once proposed. No start may follow, because an unanswered proposal may be
    /// committed.
    verdict: Option<Refusal>,
}

/// Returns the error for a VM that is rolled back because it failed to start on `host`.
pub(in crate::failover) fn verdict(host: &NodeName, why: Refusal) -> Refusal {
    let message =
        format!("the VM failed to start on {host}, so it is being rolled back to where it ran before: {}", why.message);
    Refusal { remedy: why.remedy, ..Refusal::new(Class::Failed, codes::GIVEN_BACK, message) }
}

impl FailedOverVms {
    /// Starts the failed-over VM of `run`, or rolls the handover back if starting keeps failing.
    pub(in crate::failover) async fn bring_up_or_give_back(&self, run: &Wanted) -> Result<(), Refusal> {
        let vm = run.replica.vm.id;
        if !self.node.state().may_give_back(vm) {
            return Box::pin(self.bring_up(run.clone())).await;
        }
        let unknown = FirstStart { is_in_doubt: self.has_made_images(run).await?, ..FirstStart::default() };
        let mut seen = self.first_starts.lock().entry(run.id).or_insert(unknown).clone();
        let why = match &seen.verdict {
            Some(why) => why.clone(),
            None => {
                let Err(why) = Box::pin(self.bring_up(run.clone())).await else { return Ok(()) };
                let is_hopeless = self.count_failure(&mut seen, &why);
                self.first_starts.lock().insert(run.id, seen.clone());
                // Lock the VM after each failure, so that nobody can run it unnoticed between attempts.
                let is_unstarted = self.bar_unstarted(run).await == Ok(true);
                if !is_hopeless || !is_unstarted {
                    return Err(why);
                }
                let verdict = verdict(&self.node.name, why);
                self.first_starts.lock().insert(run.id, FirstStart { verdict: Some(verdict.clone()), ..seen });
                verdict
            }
        };
        let message = format!("{}: {why}", run.replica.vm.name);
        self.node.proposer.commit(change_command(vm, run.id, StayChange::GiveBack(Box::new(why)))).await?;
        self.node.events.record(Happening::warning(codes::GIVEN_BACK, message).vm(vm).node(&self.node.name));
        Ok(())
    }

    /// Records a failed start, and returns true if it is time to roll back. Timeouts do not count as failures.
    fn count_failure(&self, seen: &mut FirstStart, why: &Refusal) -> bool {
        // Without its files, nothing shows whether the VM has run.
        let is_unknown = why.class == Class::Unreachable || why.code == codes::RUN_LOST;
        seen.is_in_doubt |= is_unknown;
        if is_unknown || WAITS.contains(&why.code.as_str()) {
            return false;
        }
        seen.failures += 1;
        let patience = Duration::from_millis(self.node.config.testing.minute_ms() / 4);
        seen.failing_since.get_or_insert_with(Instant::now).elapsed() >= patience && seen.failures >= TRIES
    }

    /// Locks the VM of `run` unless it is running, and returns true if it has written nothing on this host. The next
    /// start attempt unlocks it.
    pub(super) async fn bar_unstarted(&self, run: &Wanted) -> Result<bool, Refusal> {
        let vm = run.replica.vm.id;
        if self.local.runs_now(vm).await? {
            return Ok(false);
        }
        self.local.lock(vm, true).await?;
        if self.local.runs_now(vm).await? {
            return Ok(false);
        }
        let is_certain = self.first_starts.lock().get(&run.id).is_some_and(|seen| !seen.is_in_doubt);
        if is_certain && !self.was_started(vm, run.id).await? {
            return Ok(true);
        }
        // Otherwise, only untouched overlays can prove that the VM never ran.
        let mut store = self.replicas.store(&run.replica).await?.lock_owned().await;
        let Wanted { id, point, .. } = *run;
        blocking(move || store.begin_run(id, point, false).map(|folder| !folder.is_made() || folder.is_unwritten()))
            .await
    }
}
