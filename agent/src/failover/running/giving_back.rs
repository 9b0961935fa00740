//! A host that cannot start a VM which was handed to it bars that VM, sees that it never ran, and gives it back.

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

/// How often a start fails at least, before the VM goes back.
pub(in crate::failover) const TRIES: u32 = 3;
/// Faults that only ask for patience.
const WAITS: [&str; 4] = [codes::STILL_RUNNING, codes::VM_BUSY, codes::VM_FROZEN, codes::ENDED];

/// What this agent has seen of each run that could still be given back.
pub(in crate::failover) type FirstStarts = Arc<Mutex<BTreeMap<PromotionId, FirstStart>>>;

#[derive(Clone, Default)]
pub(in crate::failover) struct FirstStart {
    /// Whether a start may have succeeded unseen: before this agent began, or without an answer.
    is_in_doubt: bool,
    failures: u32,
    failing_since: Option<Instant>,
    /// Why it goes back, once that is proposed. A commit without an answer may still count, so no start follows.
    verdict: Option<Refusal>,
}

/// What is said of a VM that `host` gives back.
pub(in crate::failover) fn verdict(host: &NodeName, why: Refusal) -> Refusal {
    let message =
        format!("the VM failed to start on {host}, so it is being rolled back to where it ran before: {}", why.message);
    Refusal { remedy: why.remedy, ..Refusal::new(Class::Failed, codes::GIVEN_BACK, message) }
}

impl FailedOverVms {
    /// Brings the `run` of a failover up, or gives its VM back if that keeps failing.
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
                // Barred after each failure: nobody must run it unseen between two tries.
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

    /// Returns whether the start has failed for long enough. Silence is no failure.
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

    /// Bars the VM of `run`, and returns whether it has written nothing here. Its next start lifts the bar.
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
        // Only overlays can prove it afterwards.
        let mut store = self.replicas.store(&run.replica).await?.lock_owned().await;
        let Wanted { id, point, .. } = *run;
        blocking(move || store.begin_run(id, point, false).map(|folder| !folder.is_made() || folder.is_unwritten()))
            .await
    }
}
