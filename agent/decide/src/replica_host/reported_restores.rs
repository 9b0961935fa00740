//! Uses what the primary site has reported of a restore, as long as no recovery point has the restore's result.
//!
//! Until then, the newest point holds the state that the restore replaced, which may be the work of ransomware. If the
//! VM's host has gone back in time, the restore's undo points hold its outdated disks, even if the restore never writes.

use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::message::point::{Point, PointState};
use landfall_proto::model::{Action, BehindReport, Label, PointName, ReportedRestore};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::is_relisting;

use super::arrival_times::point_name;
use super::unusual_change::loss_note;
use crate::codes;

/// Returns true if a cancelled failover has listed the primary's last point again, as number `sequence`.
pub fn is_forked_back(state: &State, vm: VmId, sequence: u64) -> bool {
    state.vm(vm).fork().is_some_and(|fork| fork.number == sequence && fork.run.is_none() && !is_relisting(&fork))
}

/// Returns the primary's report that `vm` is behind its replica, unless `points` show that the wait has ended.
pub fn current_behind_report(state: &State, vm: VmId, points: &[Point]) -> Option<BehindReport> {
    let (report, newest) = state.vm(vm).behind_report().zip(points.last())?;
    let is_copy = |point: &Point| point.sequence <= report.newest && point.root == newest.root;
    let is_covered =
        newest.sequence <= report.newest || (is_forked_back(state, vm, newest.sequence) && points.iter().any(is_copy));
    (is_covered && !state.vm(vm).is_failed_over()).then_some(report)
}

/// Returns the restore of `vm` that replaces the state in `point`, if any.
fn restore_replacing(state: &State, vm: VmId, point: PointName) -> Option<ReportedRestore> {
    let is_forked_back = is_forked_back(state, vm, point.sequence);
    state
        .vm(vm)
        .reported_restore()
        .filter(|restore| restore.replaced == point || (is_forked_back && restore.replaced.root == point.root))
}

/// Returns true if the restore's target is known to have every disk of the point that it replaced.
fn has_all_disks(state: &State, vm: VmId, restore: &ReportedRestore) -> bool {
    let [target, replaced] = [restore.target, restore.replaced].map(|point| state.vm(vm).disks_at(point.sequence));
    target.zip(replaced).is_some_and(|(target, replaced)| {
        replaced.disks.iter().all(|disk| target.disks.iter().any(|same| same.id == disk.id))
    })
}

/// Returns the point from which `vm` starts in place of the newest of `points`, if that holds an outdated state.
pub fn preferred_point<'a>(
    state: &State,
    vm: VmId,
    points: &'a [Point],
    before: Option<UnixMillis>,
) -> Option<&'a Point> {
    restored_point(state, vm, points, before).or_else(|| newer_data(state, vm, points, before))
}

/// Returns the point with the VM's newest data, if the later `points` have the disks of a host that went back in time.
fn newer_data<'a>(state: &State, vm: VmId, points: &'a [Point], before: Option<UnixMillis>) -> Option<&'a Point> {
    let report = current_behind_report(state, vm, points).filter(|_| before.is_none() && !state.vm(vm).is_pinned())?;
    let (_, earlier) = points.split_last()?;
    earlier.iter().find(|point| point.sequence == report.point && point.state == PointState::Listed)
}

/// Returns the target of a restore that had finished by `before`. Never leaves out a disk to do so.
fn restored_point<'a>(state: &State, vm: VmId, points: &'a [Point], before: Option<UnixMillis>) -> Option<&'a Point> {
    let restore = restore_replacing(state, vm, point_name(points.last()?))?;
    let has_finished = restore.finished_at.is_some_and(|at| before.is_none_or(|before| at <= before));
    let target = points.iter().find(|point| point_name(point) == restore.target && point.state == PointState::Listed);
    target.filter(|_| has_finished && !state.vm(vm).is_pinned() && has_all_disks(state, vm, &restore))
}

/// Returns what a plan must say if it starts `vm` from `point`, and that may not be the data that an operator expects.
pub fn start_note(state: &State, vm: VmId, point: PointName) -> Option<String> {
    let site = &state.vm(vm).replica()?.primary;
    let behind = state.vm(vm).behind_report().filter(|report| report.point < report.newest);
    let behind = behind.filter(|report| (report.point..=report.newest).contains(&point.sequence));
    restore_note(state, vm, site, point).or_else(|| loss_note(state, vm, point)).or(behind.map(|report| {
        format!(
            "the VM's host at {site} went back in time; recovery point {} has the newer data, and the points after it \
             have that host's older disks",
            report.point
        )
    }))
}

fn restore_note(state: &State, vm: VmId, site: &Fqdn, point: PointName) -> Option<String> {
    let Some(restore) = restore_replacing(state, vm, point) else {
        let restore = state.vm(vm).reported_restore().filter(|restore| restore.target == point)?;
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
    if state.vm(vm).pinned_points().any(|pinned| pinned == restore.target) {
        let failover = state.vm(vm).advise(Action::Unplanned).point(target);
        note += &format!("; to start from point {target}, run {failover}");
        if !has_all_disks(state, vm, &restore) {
            note += ", which leaves out any disk that was added since";
        }
    }
    Some(note)
}

/// Fails while a restore may be writing the disks of `vm`, because the replica is then the only complete copy, and
/// while a point is held after an unusual change.
pub fn refuse_removal(state: &State, vm: VmId, now: UnixMillis, day_ms: u64) -> Result<(), Refusal> {
    if let Some(point) = state.vm(vm).change_holds(now).first().map(|hold| hold.point.sequence) {
        let message = format!("recovery point {point} of VM {vm} is held, because an unusual change followed it");
        return Err(Refusal::new(Class::Refused, codes::UNUSUAL_CHANGE, message).field("vm").remedy(format!(
            "inspect it with `landfall failover test {vm} --point {point}`; if you do not need it, run `landfall \
             point remove {vm} --point {point}`, and repeat the command"
        )));
    }
    let finished = state.vm(vm).reported_restore().filter(|restore| restore.finished_at.is_some());
    // A restore that has ended leaves its pin for a week at most.
    let is_in_use = |pin: &&Label| {
        let is_renewed = pin.until.0 > now.0.saturating_add((Label::DAYS + 1) * day_ms);
        pin.text == Label::IN_PLACE || (is_renewed && finished.is_none_or(|restore| restore.target != pin.point))
    };
    let Some(point) = state.vm(vm).restore_pins(now).find(is_in_use).map(|pin| pin.point.sequence) else {
        return Ok(());
    };
    let message = format!("a restore at the primary site may still need recovery point {point} of VM {vm}");
    Err(Refusal::new(Class::Refused, codes::SITE_RUN, message).field("vm").remedy(format!(
        "wait until `landfall site status` at the primary site shows that the restore has finished; then disable \
         replication at that site, or first run `landfall point remove {vm} --point {point}` here"
    )))
}
