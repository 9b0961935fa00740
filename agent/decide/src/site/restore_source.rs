//! Decides which site's recovery points `vm restore` uses, and whether the same restore is already in progress.

use landfall_api::shapes::Utc;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;

/// The failover or move that brought a VM to this site, which still has the VM's earlier recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// When the VM arrived.
    pub at: UnixMillis,
    /// The recovery point from which the VM started, if known.
    pub from: Option<u64>,
    /// Whether the VM is still failed over, meaning that replication has not been reversed.
    pub is_failed_over: bool,
}

/// Returns how `vm` arrived, or `None` if it is replicated from its home or does not run at this site.
pub fn arrival(state: &State, vm: VmId) -> Option<Arrival> {
    let record = state.vm(vm);
    if let Some(failover) = record.failover().filter(|failover| !failover.state.is_over()) {
        return Some(Arrival { at: failover.started_at, from: Some(failover.point.sequence), is_failed_over: true });
    }
    let primary = record.primary().filter(|_| record.lineage().is_some() && !record.is_home())?;
    let stay = state.vm(vm).present_stay();
    let at = stay.map_or(primary.created_at, |stay| stay.since);
    Some(Arrival { at, from: stay.map(|stay| stay.from), is_failed_over: false })
}

impl Arrival {
    /// Returns true if a restore uses this site's points. `before` is `None` for a restore by point number.
    pub fn uses_local_points(&self, before: Option<UnixMillis>) -> bool {
        self.is_failed_over || before.is_some_and(|time| time < self.at)
    }

    /// Fails if `time` is at or after the VM's arrival, so that no earlier recovery point covers it.
    pub fn check_before_arrival(&self, vm: VmId, time: UnixMillis) -> Result<(), Refusal> {
        let Some(from) = self.from.filter(|_| time >= self.at) else { return Ok(()) };
        let message = format!(
            "the VM has been failed over since {}, and no recovery point covers the requested time",
            Utc(self.at)
        );
        let remedy = format!("run `landfall vm restore {vm} --point {from}` to go back to the start of the failover");
        Err(Refusal::new(Class::Refused, codes::NO_POINT, message).field("before").remedy(remedy))
    }
}

/// Returns the run that is already restoring `vm` to this `point` or time. Fails if a different restore must end first.
pub fn matching_restore(
    state: &State,
    vm: VmId,
    point: Option<u64>,
    before: Option<UnixMillis>,
) -> Result<Option<u64>, Refusal> {
    let mut restores = state.runs.active().filter(|(_, run)| run.goal.is_restore());
    let Some((number, run, row)) = restores.find_map(|(number, run)| Some((number, run, run.row(vm)?))) else {
        return Ok(None);
    };
    let active_point = row.progress.point.map_or(0, |point| point.sequence);
    if point.map_or(run.options.before == before, |point| point == active_point) {
        return Ok(Some(number));
    }
    if state.vm(vm).restore_that_gives_way().is_some() {
        return Ok(None);
    }
    let message = format!("{} is already being restored to point {active_point} (run {number})", row.name);
    let remedy = format!(
        "run `landfall vm restore {vm} --point {active_point}` to follow that restore, and repeat this command once \
         it has ended"
    );
    Err(Refusal::new(Class::Refused, codes::OTHER_OPTIONS, message).remedy(remedy))
}

/// Returns the error for a recovery point whose content has changed since the plan was made (invariant R16).
pub fn changed_content_error(number: u64) -> Refusal {
    let message = format!("recovery point {number} no longer has the content that it had when it was selected");
    Refusal::new(Class::Refused, codes::OTHER_CONTENT, message)
        .field("point")
        .remedy("run `landfall point list VM` and select a recovery point again")
}
