//! The replica site's side of a restore: pins the target point, and lists it again as the newest point.
//!
//! The target and the previous newest point are held by labels with reserved slots. A compromised primary can therefore
//! hold only a few points, and cannot evict other labels (invariant R17).

use landfall_proto::Refusal;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Label, PointName, RecoveryStep, ReportedRestore};

use super::forks::{Fork, failover_changed_error};
use super::{Entry, State};

const TARGET_LABEL: &str = "the target of a restore";
const PREVIOUS_LABEL: &str = "the last point before a restore";
/// The maximum number of labels per VM with each reserved text.
const RESERVED_SLOTS: usize = 2;

/// Returns true if `label` uses a slot that is reserved for restores.
pub(super) fn is_reserved(label: &Label) -> bool {
    [TARGET_LABEL, PREVIOUS_LABEL].contains(&label.text.as_str())
}

/// Returns the points pinned by restores of `vm`, in the order they were pinned.
pub fn pinned_points(state: &State, vm: VmId) -> impl Iterator<Item = PointName> {
    state.site.labels.get(&vm).into_iter().flatten().filter(|label| label.text == TARGET_LABEL).map(|label| label.point)
}

/// Returns the labels that pin a point for a restore of `vm` at `now`, including those of older versions.
pub fn restore_pins(state: &State, vm: VmId, now: UnixMillis) -> impl Iterator<Item = &Label> {
    state.site.labels_of(vm, now).filter(|label| [TARGET_LABEL, Label::IN_PLACE].contains(&label.text.as_str()))
}

/// Returns the latest restore of `vm` that its primary site has reported. A recovery point may have followed it.
pub fn reported_restore(state: &State, vm: VmId) -> Option<ReportedRestore> {
    state.site.reported_restores.get(&vm).copied()
}

/// Returns true if `fork` relists a restore's target. Other forks to the primary always follow a failover's fork.
pub fn is_relisting(fork: &Fork) -> bool {
    fork.run.is_none() && fork.first == fork.number
}

impl State {
    pub(super) fn apply_recovery_step(&mut self, entry: Entry, vm: VmId, step: RecoveryStep) -> Result<(), Refusal> {
        self.require_replica(vm)?;
        match step {
            RecoveryStep::Pin(point, until) => self.pin_restore_target(entry, vm, point, until),
            RecoveryStep::Relist { epoch, from, number, previous, until } => {
                let replica = self.require_replica_epoch(vm, epoch)?;
                let is_receiving = replica.paused.is_none() && replica.seeding.is_none() && replica.handover.is_none();
                let is_in_failover = self.vm(vm).is_pinned()
                    || self.first_own_point(vm).is_some()
                    || self.site.last_images.contains(&vm);
                if !is_receiving
                    || is_in_failover
                    || number <= previous.sequence
                    || pinned_points(self, vm).all(|pinned| pinned != from)
                {
                    return Err(failover_changed_error(vm));
                }
                if self.site.labels_of(vm, entry.at).all(|label| label.point.root != previous.root) {
                    self.label_previous_point(entry, vm, previous, until)?;
                }
                self.inherit_disks(entry, vm, from.sequence, number);
                self.site.forks.put(vm, Fork { from, number, run: None, first: number, at: entry.wall });
            }
            RecoveryStep::ServeDisks(token, newest) => self.serve_disks(vm, token, newest)?,
            RecoveryStep::ForgetImages(branch) => self.forget_last_images(vm, branch),
            // Ignore full label slots: they must not block a restore (invariant R22), nor be evicted by it (R17).
            RecoveryStep::KeepPrevious(point, until) => drop(self.label_previous_point(entry, vm, point, until)),
            RecoveryStep::Restore(restore) => self.site.reported_restores.set(vm, restore),
        }
        Ok(())
    }

    fn pin_restore_target(&mut self, entry: Entry, vm: VmId, point: PointName, until: UnixMillis) {
        let (mut pins, others): (Vec<Label>, Vec<Label>) =
            self.site.labels_of(vm, entry.at).cloned().partition(|label| label.text == TARGET_LABEL);
        pins.retain(|pin| pin.point != point);
        pins.extend((until > entry.at).then(|| Label { point, text: TARGET_LABEL.to_owned(), until, undoes: false }));
        pins.drain(..pins.len().saturating_sub(RESERVED_SLOTS));
        // Drop a fork whose target is unpinned. A copy that has not applied it is out of sync and will be recopied.
        if self.fork_of(vm).is_some_and(|fork| is_relisting(&fork) && pins.iter().all(|pin| pin.point != fork.from)) {
            self.site.forks.take(&vm);
        }
        self.site.labels.put(vm, [others, pins].concat());
    }

    /// Retains the content of the newest `point` until `until`. Without an undo point, it is the only recent state.
    fn label_previous_point(
        &mut self,
        entry: Entry,
        vm: VmId,
        point: PointName,
        until: UnixMillis,
    ) -> Result<(), Refusal> {
        let mut labels: Vec<Label> = self.site.labels_of(vm, entry.at).cloned().collect();
        if let Some(label) = labels.iter_mut().find(|label| label.undoes && label.point.root == point.root) {
            label.until = label.until.max(until);
        } else {
            Self::check_limit(
                labels.iter().filter(|label| label.text == PREVIOUS_LABEL).count(),
                RESERVED_SLOTS,
                "recovery points saved before restores",
            )?;
            labels.push(Label { point, text: PREVIOUS_LABEL.to_owned(), until, undoes: true });
        }
        self.site.labels.put(vm, labels);
        Ok(())
    }
}

#[cfg(test)]
#[path = "restore_targets_tests.rs"]
mod tests;
