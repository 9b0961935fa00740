//! Uses what the primary site has reported of a restore, as long as no recovery point has the restore's result.
//!
//! Until then, the newest point holds the state that the restore replaced, which may be the work of ransomware.

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::internal::ReportedRestore;
use landfall_proto::message::point::{Point, PointState};
use landfall_proto::model::{Label, PointName};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::internal::{is_relisting, pinned_points, reported_restore, restore_pins};

use super::arrival_times::point_name;
use crate::codes;

/// Returns the restore of `vm` that replaces the state in `point`, if any.
fn restore_replacing(state: &State, vm: VmId, point: PointName) -> Option<ReportedRestore> {
    // A cancelled failover lists the primary's last point again under a new number.
    let is_forked_back = state
        .fork_of(vm)
        .is_some_and(|fork| fork.number == point.sequence && fork.run.is_none() && !is_relisting(&fork));
    reported_restore(state, vm)
        .filter(|restore| restore.replaced == point || (is_forked_back && restore.replaced.root == point.root))
}

/// Returns true if the restore's target is known to have every disk of the point that it replaced.
fn has_all_disks(state: &State, vm: VmId, restore: &ReportedRestore) -> bool {
    let [target, replaced] = [restore.target, restore.replaced].map(|point| state.site.disks_at(vm, point.sequence));
    target.zip(replaced).is_some_and(|(target, replaced)| {
        replaced.disks.iter().all(|disk| target.disks.iter().any(|same| same.id == disk.id))
    })
}

/// Returns the point from which `vm` starts in place of the newest of `points`: the target of a restore that had
/// finished by `before`. Never leaves out a disk to do so.
pub fn restored_point<'a>(
    state: &State,
    vm: VmId,
    points: &'a [Point],
    before: Option<UnixMillis>,
) -> Option<&'a Point> {
    let restore = restore_replacing(state, vm, point_name(points.last()?))?;
    let has_finished = restore.finished_at.is_some_and(|at| before.is_none_or(|before| at <= before));
    let target = points.iter().find(|point| point_name(point) == restore.target && point.state == PointState::Listed);
    target.filter(|_| has_finished && !state.vm(vm).is_pinned() && has_all_disks(state, vm, &restore))
}

/// Returns what a plan must say if it starts `vm` from `point`, and a restore has replaced or chosen that point.
pub fn start_note(state: &State, vm: VmId, point: PointName) -> Option<String> {
    let site = &state.replicas.get(&vm)?.primary;
    let Some(restore) = restore_replacing(state, vm, point) else {
        let restore = reported_restore(state, vm).filter(|restore| restore.target == point)?;
        return restore.finished_at.map(|_| {
            format!(
                "{site} restored the VM to recovery point {}; the newer point {} has the state that the restore \
                 replaced",
                point.sequence, restore.replaced.sequence
            )
        });
    };
    let target = restore.target.sequence;
    let outcome = match restore.finished_at {
        Some(_) => format!("{site} restored the VM to recovery point {target}, but has not replicated the result"),
        None => format!("{site} began to restore the VM to recovery point {target}, and has not reported the result"),
    };
    let mut note = format!("{outcome}; point {} has the state from before that restore", point.sequence);
    if pinned_points(state, vm).any(|pinned| pinned == restore.target) {
        note += &format!("; to start from point {target}, run `landfall failover unplanned {vm} --point {target}`");
        if !has_all_disks(state, vm, &restore) {
            note += ", which leaves out any disk that was added since";
        }
    }
    Some(note)
}

/// Fails while a restore may be writing the disks of `vm`, because the replica is then the only complete copy.
pub fn refuse_removal(state: &State, vm: VmId, now: UnixMillis, day_ms: u64) -> Result<(), Refusal> {
    let finished = reported_restore(state, vm).filter(|restore| restore.finished_at.is_some());
    // A restore that has ended leaves its pin for a week at most.
    let is_in_use = |pin: &&Label| {
        let is_renewed = pin.until.0 > now.0.saturating_add((Label::DAYS + 1) * day_ms);
        pin.text == Label::IN_PLACE || (is_renewed && finished.is_none_or(|restore| restore.target != pin.point))
    };
    let Some(point) = restore_pins(state, vm, now).find(is_in_use).map(|pin| pin.point.sequence) else { return Ok(()) };
    let message = format!("a restore at the primary site may still need recovery point {point} of VM {vm}");
    Err(Refusal::new(Class::Refused, codes::SITE_RUN, message).field("vm").remedy(format!(
        "wait until `landfall site status` at the primary site shows that the restore has finished; then disable \
         replication at that site, or first run `landfall point remove {vm} --point {point}` here"
    )))
}
