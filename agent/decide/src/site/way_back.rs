//! Which site's points `vm restore` takes, and whether it is under way already.

use landfall_api::shapes::Utc;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;

/// How a VM has come to this site, which has its points from before that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// When.
    pub at: UnixMillis,
    /// The point that it has started from, if that is known.
    pub from: Option<u64>,
    /// Whether it is not replicated since.
    pub is_failed_over: bool,
}

/// `None` for a VM that is replicated from its home, or that does not run here.
pub fn arrival(state: &State, vm: VmId) -> Option<Arrival> {
    let record = state.vm(vm);
    if let Some(promotion) = record.promotion.filter(|promotion| !promotion.state.is_over()) {
        return Some(Arrival { at: promotion.started_at, from: Some(promotion.point.sequence), is_failed_over: true });
    }
    let primary = record.primary.filter(|_| record.lineage.is_some() && !record.is_home)?;
    let stay = state.present_stay(vm);
    let at = stay.map_or(primary.created_at, |stay| stay.since);
    Some(Arrival { at, from: stay.map(|stay| stay.from), is_failed_over: false })
}

impl Arrival {
    /// Whether the points of this site are meant by a restore to `before`, or to a number.
    pub fn may_have(&self, before: Option<UnixMillis>) -> bool {
        self.is_failed_over || before.is_some_and(|time| time < self.at)
    }

    /// Refuses a `time` that no point of this site covers.
    pub fn refuse_later(&self, vm: VmId, time: UnixMillis) -> Result<(), Refusal> {
        let Some(from) = self.from.filter(|_| time >= self.at) else { return Ok(()) };
        let message = format!(
            "the VM has been failed over since {}, and no recovery point covers the requested time",
            Utc(self.at)
        );
        let remedy = format!("run `landfall vm restore {vm} --point {from}` to go back to the start of the failover");
        Err(Refusal::new(Class::Refused, codes::NO_POINT, message).field("before").remedy(remedy))
    }
}

/// The run that restores `vm` to this `point` or time already. Refused while another restore must end first.
pub fn under_way(
    state: &State,
    vm: VmId,
    point: Option<u64>,
    before: Option<UnixMillis>,
) -> Result<Option<u64>, Refusal> {
    let mut restores = state.site.active().filter(|(_, run)| run.goal.is_restore());
    let Some((number, run, row)) = restores.find_map(|(number, run)| Some((number, run, run.row(vm)?))) else {
        return Ok(None);
    };
    let its_point = row.progress.point.map_or(0, |point| point.sequence);
    if point.map_or(run.options.before == before, |point| point == its_point) {
        return Ok(Some(number));
    }
    if state.restore_that_gives_way(vm).is_some() {
        return Ok(None);
    }
    let message = format!("{} is already being restored to point {its_point} (run {number})", row.name);
    let remedy = format!(
        "run `landfall vm restore {vm} --point {its_point}` to follow that restore, and repeat this command once \
         it has ended"
    );
    Err(Refusal::new(Class::Refused, codes::OTHER_OPTIONS, message).remedy(remedy))
}

/// The refusal for a point that is not the one of the plan (R16).
pub fn other_content(number: u64) -> Refusal {
    let message = format!("recovery point {number} no longer has the content that it had when it was selected");
    Refusal::new(Class::Refused, codes::OTHER_CONTENT, message).field("point")
}
