//! Labelled recovery points, which operators and restores create, and the retention of the rewind journal.

use std::time::Duration;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Label, PointName};
use landfall_proto::{Class, Refusal};

use super::restore_targets::is_reserved;
use super::{Entry, SiteState, State};
use crate::codes;

/// The maximum number of labelled points per VM. Each adds one layer to the VM's overlay chains.
const MAX_LABELS: usize = 8;
/// The maximum number of labels that operators may create. The rest are reserved for undoing restores.
const MAX_OPERATOR_LABELS: usize = 5;

/// Fails if `labels` has reached its limit. Labels are never evicted, because each may be the only way to roll back.
/// `undoes` means that the new label is for undoing a restore, so the lower limit for operators does not apply.
pub fn check_room_for_label(vm: VmId, labels: &[Label], undoes: bool) -> Result<(), Refusal> {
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

impl SiteState {
    /// The labels of `vm` that have not expired, oldest first.
    pub fn labels_of(&self, vm: VmId, now: UnixMillis) -> impl Iterator<Item = &Label> {
        self.labels.get(&vm).into_iter().flatten().filter(move |label| now < label.until)
    }

    pub(super) fn remove_labels(&mut self, vm: VmId, points: &[PointName]) {
        if let Some(labels) = self.labels.edit(&vm) {
            labels.retain(|label| !points.contains(&label.point));
        }
    }
}

impl State {
    /// Returns the retention of the rewind journal (the `rewind` setting), if enabled.
    pub fn rewind_span(&self) -> Option<Duration> {
        self.resolved_settings().rewind
    }

    pub(super) fn add_label(&mut self, entry: Entry, vm: VmId, label: &Label) -> Result<(), Refusal> {
        self.require_replica(vm)?;
        Label::check(&label.text, label.until.0.saturating_sub(entry.at.0) / 1000)?;
        let mut labels: Vec<Label> = self.site.labels_of(vm, entry.at).cloned().collect();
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
        check_room_for_label(vm, &labels, label.undoes)?;
        labels.push(Label { until, ..label.clone() });
        self.site.labels.put(vm, labels);
        Ok(())
    }
}
