//! The reasons for which a site's committed state keeps a point.

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Hold, HoldReason, RunStep};
use landfall_store::State;

use super::take_over;

/// Why the point `sequence` of `vm` stays. A day has `day_ms`.
pub fn committed(state: &State, vm: VmId, sequence: u64, now: UnixMillis, day_ms: u64) -> Vec<Hold> {
    let record = state.vm(vm);
    let waiting = state.site.run_of(vm).filter(|(_, row)| row.progress.step == RunStep::Waiting);
    let uses = [
        (HoldReason::Test, record.test.map(|test| test.point)),
        (HoldReason::Failover, record.promotion.map(|promotion| promotion.point)),
        (HoldReason::Failover, state.rewinds_to(vm)),
        (HoldReason::Run, waiting.and_then(|(_, row)| row.progress.point)),
    ];
    let used = uses.into_iter().filter(|(_, point)| point.is_some_and(|point| point.sequence == sequence));
    let mut holds: Vec<Hold> = used.map(|(reason, _)| reason.undated()).collect();
    if let Some(kept) = state.site.kept(vm, sequence) {
        let days = state.resolved_settings().keep_days + 1;
        holds.push(HoldReason::Kept.until(UnixMillis(kept.at.0.saturating_add(days * day_ms))));
    }
    for label in state.site.labels_of(vm, now).filter(|label| label.point.sequence == sequence) {
        holds.push(if label.undoes { HoldReason::Undo } else { HoldReason::Label }.until(label.until));
    }
    for (_, at) in state.replaced.get(&vm).into_iter().flatten().filter(|(point, _)| *point == sequence) {
        let until = take_over::retained_until(*at);
        holds.extend((now < until).then_some(HoldReason::Replaced.until(until)));
    }
    holds
}

/// Says of a point's number whether a failover has left it behind, and the VM has come back without it.
pub fn abandoned(state: &State, vm: VmId) -> impl Fn(u64) -> bool + use<> {
    let stays = state.own_stays(vm);
    move |sequence| stays.iter().any(|stay| stay.next.is_some() && stay.abandons(sequence))
}
