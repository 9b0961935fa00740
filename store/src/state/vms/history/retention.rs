//! The recovery points that are retained by date or by label. All times come from this site's clock.
//!
//! *Kept points* are the daily and weekly points, which the primary site cannot delete. Operators and restores create
//! labels. A restore's target and the newest point before it have labels in reserved slots, so a compromised primary can
//! hold only a few points, and cannot evict other labels (invariant R17).

use landfall_proto::id::{Epoch, MemberId, UnixMillis, VmId};
use landfall_proto::model::{Dating, KeptPoint, Label, PointName, RecoveryStep, Replica};
use landfall_proto::replica_record::Fork;
use landfall_proto::{Class, Refusal};

use crate::state::table::check_limit;
use crate::state::vms::errors::{failover_changed_error, reassigned_error};
use crate::state::vms::record::Vms;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};
use crate::{codes, limits};

/// The maximum number of labelled points per VM. Each adds one layer to the VM's overlay chains.
const MAX_LABELS: usize = 8;

/// The maximum number of labels that operators may create. The rest are reserved for undoing restores.
const MAX_OPERATOR_LABELS: usize = 5;

/// Fails if `labels` has reached its limit. Labels are never evicted, because each may be the only way to roll back.
/// `undoes` means that the new label is for undoing a restore, so the lower limit for operators does not apply.
pub fn check_label_limit(vm: VmId, labels: &[Label], undoes: bool) -> Result<(), Refusal> {
    let labels: Vec<&Label> = labels.iter().filter(|label| !is_reserved(label)).collect();
    let operator_labels = || labels.iter().filter(|label| !label.undoes);
    let (count, first) = match labels.len() {
        _ if !undoes && operator_labels().count() >= MAX_OPERATOR_LABELS => {
            (MAX_OPERATOR_LABELS, operator_labels().next())
        }
        MAX_LABELS.. => (MAX_LABELS, labels.first()),
        _ => return Ok(()),
    };
    let oldest = first.map_or(0, |label| label.point.sequence);
    let message = format!("the VM has reached the limit of {count} labelled points; the oldest is point {oldest}");
    Err(Refusal::new(Class::Refused, codes::TOO_MANY_LABELS, message).remedy(format!(
        "list them with `landfall point list {vm}`, then remove one at the replica site with `landfall point \
         remove {vm} --point N`"
    )))
}

pub(super) const TARGET_LABEL: &str = "the target of a restore";

pub(super) const PREVIOUS_LABEL: &str = "the last point before a restore";

/// Has a single slot of its own, so that a new VM never displaces a point that the original needs.
const SOURCE_LABEL: &str = "the source of `vm restore --as`";

/// The maximum number of labels per VM with each of the other reserved texts.
const RESERVED_SLOTS: usize = 2;

/// Returns true if `label` uses a slot that is reserved for restores.
pub(crate) fn is_reserved(label: &Label) -> bool {
    [TARGET_LABEL, PREVIOUS_LABEL, SOURCE_LABEL].contains(&label.text.as_str())
}

/// Returns true if `fork` relists a restore's target. Other forks to the primary always follow a failover's fork.
pub fn is_relisting(fork: &Fork) -> bool {
    fork.run.is_none() && fork.first == fork.number
}

impl<'a> VmRecord<'a> {
    /// Returns the kept points of the VM with their sequence numbers, oldest first.
    pub fn kept_points(self) -> impl DoubleEndedIterator<Item = (u64, &'a KeptPoint)> {
        self.vms.kept.range((self.id, 0)..=(self.id, u64::MAX)).map(|((_, sequence), point)| (*sequence, point))
    }

    /// Returns the kept point numbered `sequence`, if any.
    pub fn kept_point(self, sequence: u64) -> Option<&'a KeptPoint> {
        self.vms.kept.get(&(self.id, sequence))
    }

    /// Returns the kept point with the number and root hash of `point`. A rebuilt replica can reuse numbers.
    pub fn kept_as(self, point: PointName) -> Option<&'a KeptPoint> {
        self.kept_point(point.sequence).filter(|kept| kept.root == point.root)
    }

    /// Returns the arrival time of each point of the VM, or `None` if the replica host has not reported any.
    pub fn dates(self) -> Option<&'a [(PointName, UnixMillis)]> {
        self.point_dates().map(Vec::as_slice)
    }

    /// The labels of the VM that have not expired, oldest first.
    pub fn labels(self, now: UnixMillis) -> impl Iterator<Item = &'a Label> {
        self.all_labels().into_iter().flatten().filter(move |label| now < label.until)
    }

    /// Returns the points pinned by restores of the VM, in the order they were pinned.
    pub fn pinned_points(self) -> impl Iterator<Item = PointName> {
        self.all_labels().into_iter().flatten().filter(|label| label.text == TARGET_LABEL).map(|label| label.point)
    }

    /// Returns the points that the VM's primary site may download.
    pub fn readable_points(self) -> impl Iterator<Item = PointName> {
        let sources = self.all_labels().into_iter().flatten().filter(|label| label.text == SOURCE_LABEL);
        self.pinned_points().chain(sources.map(|label| label.point))
    }

    /// Returns the labels that pin a point for a restore of the VM at `now`, including those of older versions.
    pub fn restore_pins(self, now: UnixMillis) -> impl Iterator<Item = &'a Label> {
        self.labels(now).filter(|label| [TARGET_LABEL, Label::IN_PLACE].contains(&label.text.as_str()))
    }
}

impl VmRecords<'_> {
    /// Returns `replica` with the VM specification saved for point `sequence`, if that is a kept point.
    pub fn replica_as_of(self, replica: &Replica, sequence: u64) -> Replica {
        let vm = self.vm(replica.vm.id).kept_point(sequence).map_or(&replica.vm, |point| &point.vm);
        Replica { vm: vm.clone(), ..replica.clone() }
    }

    /// Returns `replica` with the VM specification saved for `point`, if a kept point matches its number and hash.
    pub fn replica_of_point(self, replica: &Replica, point: PointName) -> Replica {
        let is_kept = self.vm(replica.vm.id).kept_as(point).is_some();
        if is_kept { self.replica_as_of(replica, point.sequence) } else { replica.clone() }
    }
}

impl Vms {
    /// Records that point `sequence` was the newest at time `at`. Stores it as a kept point if `kept` is given, and
    /// releases the kept points whose numbers are in `drop`.
    pub fn arrive(&mut self, vm: VmId, (sequence, at): (u64, UnixMillis), kept: Option<KeptPoint>, drop: &[u64]) {
        drop.iter().for_each(|sequence| _ = self.kept.take(&(vm, *sequence)));
        if let Some(kept) = kept.filter(|_| !self.kept.contains(&(vm, sequence))) {
            self.kept.put((vm, sequence), kept);
        }
        let arrivals = self.arrivals.edit_or_default(vm);
        arrivals.drain(..arrivals.len().saturating_sub(limits::ARRIVALS - 1));
        arrivals.push((sequence, at));
    }
}

impl VmEditor<'_> {
    /// Records arrival times, never overwriting one. A report from a former replica host is ignored, so that it does
    /// not fail the rest of the batch.
    pub(crate) fn record_point_dates(&mut self, host: MemberId, Dating { vm, epoch, add, drop }: &Dating) {
        if !self.vms.replicas.get(vm).is_some_and(|replica| replica.host == host && replica.epoch == *epoch) {
            return;
        }
        let mut dates = self.vm(*vm).dates().unwrap_or_default().to_vec();
        dates.retain(|(point, _)| !drop.contains(&point.sequence) || self.vm(*vm).is_lost_label(point));
        for (point, at) in add {
            if dates.len() < limits::dates(self.site.level) && dates.iter().all(|(dated_point, _)| dated_point != point)
            {
                dates.push((*point, *at));
            }
        }
        self.vms.dates.put(*vm, dates);
    }

    pub(crate) fn record_arrival(
        &mut self,
        (vm, epoch): (VmId, Epoch),
        point: PointName,
        keep: bool,
        drop: &[u64],
    ) -> Result<(), Refusal> {
        let replica = self.vm(vm).require_replica()?;
        if replica.epoch != epoch {
            return Err(reassigned_error(replica, epoch).remedy("if a command failed with this error, repeat it"));
        }
        let kept = KeptPoint { root: point.root, at: self.entry.at, vm: replica.vm.clone() };
        if keep {
            let retained_count = self.vm(vm).kept_points().filter(|(sequence, _)| !drop.contains(sequence)).count();
            check_limit(retained_count, limits::RECOVERY_POINTS.into(), "kept points")?;
        }
        self.vms.arrive(vm, (point.sequence, self.entry.at), keep.then_some(kept), drop);
        Ok(())
    }

    pub(crate) fn remove_labels(&mut self, vm: VmId, points: &[PointName]) {
        if let Some(labels) = self.vms.labels.edit(&vm) {
            labels.retain(|label| !points.contains(&label.point));
        }
    }

    pub(crate) fn add_label(&mut self, vm: VmId, label: &Label) -> Result<(), Refusal> {
        self.vm(vm).require_replica()?;
        Label::check(&label.text, label.until.0.saturating_sub(self.entry.at.0) / 1000)?;
        let mut labels: Vec<Label> = self.vm(vm).labels(self.entry.at).cloned().collect();
        // A resumed restore labels the same content again.
        let is_same = |old: &Label| {
            let is_same_point = old.point == label.point || (label.undoes && old.point.root == label.point.root);
            is_same_point && old.text == label.text
        };
        let until = labels.iter().filter(|old| is_same(old)).map(|old| old.until).fold(label.until, Ord::max);
        labels.retain(|old| !is_same(old));
        if is_reserved(label) {
            return Err(Refusal::invalid(
                "label",
                &label.text,
                "choose a different label; this one is reserved for restores",
            ));
        }
        check_label_limit(vm, &labels, label.undoes)?;
        labels.push(Label { until, ..label.clone() });
        self.vms.labels.put(vm, labels);
        Ok(())
    }

    pub(crate) fn apply_recovery_step(&mut self, vm: VmId, step: RecoveryStep) -> Result<(), Refusal> {
        self.vm(vm).require_replica()?;
        match step {
            RecoveryStep::Pin(point, until) => self.pin_restore_target(vm, point, until),
            RecoveryStep::Relist { epoch, from, number, previous, until } => {
                let replica = self.vm(vm).require_replica_epoch(epoch)?;
                let is_receiving = replica.paused.is_none() && replica.seeding.is_none() && replica.handover.is_none();
                let is_in_failover = self.vm(vm).is_pinned()
                    || self.vm(vm).first_own_point().is_some()
                    || self.vms.last_images.contains(&vm);
                if !is_receiving
                    || is_in_failover
                    || number <= previous.sequence
                    || self.vm(vm).pinned_points().all(|pinned| pinned != from)
                {
                    return Err(failover_changed_error(vm));
                }
                if self.vm(vm).labels(self.entry.at).all(|label| label.point.root != previous.root) {
                    self.label_previous_point(vm, previous, until)?;
                }
                self.inherit_disks(vm, from.sequence, number);
                self.vms.forks.put(vm, Fork { from, number, run: None, first: number, at: self.entry.wall });
            }
            RecoveryStep::ServeDisks(token, newest) => self.serve_disks(vm, token, newest)?,
            RecoveryStep::ForgetImages(branch) => self.forget_last_images(vm, branch),
            // Ignore full label slots: they must not block a restore (invariant R22), nor be evicted by it (R17).
            RecoveryStep::KeepPrevious(point, until) => drop(self.label_previous_point(vm, point, until)),
            RecoveryStep::Restore(restore) => self.vms.reported_restores.set(vm, restore),
            RecoveryStep::PinSource(_, point, until) => {
                let others = self.vm(vm).labels(self.entry.at).filter(|label| label.text != SOURCE_LABEL).cloned();
                let pin = Label { point, text: SOURCE_LABEL.to_owned(), until, undoes: false };
                let labels = others.chain((until > self.entry.at).then_some(pin)).collect();
                self.vms.labels.put(vm, labels);
            }
        }
        Ok(())
    }

    fn pin_restore_target(&mut self, vm: VmId, point: PointName, until: UnixMillis) {
        let (mut pins, others): (Vec<Label>, Vec<Label>) =
            self.vm(vm).labels(self.entry.at).cloned().partition(|label| label.text == TARGET_LABEL);
        pins.retain(|pin| pin.point != point);
        pins.extend((until > self.entry.at).then(|| Label {
            point,
            text: TARGET_LABEL.to_owned(),
            until,
            undoes: false,
        }));
        pins.drain(..pins.len().saturating_sub(RESERVED_SLOTS));
        // Drop a fork whose target is unpinned. A copy that has not applied it is out of sync and will be recopied.
        if self.vm(vm).fork().is_some_and(|fork| is_relisting(&fork) && pins.iter().all(|pin| pin.point != fork.from)) {
            self.vms.forks.take(&vm);
        }
        self.vms.labels.put(vm, [others, pins].concat());
    }

    /// Retains the content of the newest `point` until `until`. Without an undo point, it is the only recent state.
    fn label_previous_point(&mut self, vm: VmId, point: PointName, until: UnixMillis) -> Result<(), Refusal> {
        let mut labels: Vec<Label> = self.vm(vm).labels(self.entry.at).cloned().collect();
        if let Some(label) = labels.iter_mut().find(|label| label.undoes && label.point.root == point.root) {
            label.until = label.until.max(until);
        } else {
            check_limit(
                labels.iter().filter(|label| label.text == PREVIOUS_LABEL).count(),
                RESERVED_SLOTS,
                "recovery points saved before restores",
            )?;
            labels.push(Label { point, text: PREVIOUS_LABEL.to_owned(), until, undoes: true });
        }
        self.vms.labels.put(vm, labels);
        Ok(())
    }
}
