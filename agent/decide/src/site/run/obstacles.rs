//! Records the reason why a VM in a run is blocked, shares it between both sites, and flags long stalls.

use landfall_proto::model::{Action, Goal, Progress, RunStep, RunVm, SiteRun};
use landfall_proto::{Code, Refusal};
use landfall_store::State;

use super::{NO_TIMEOUT, RunAction, RunContext, STEP_TIMEOUT_MINUTES, advance};
use crate::codes;

/// How long an obstacle must last to raise an alert.
const STALL_MINUTES: u64 = 5;

/// An obstacle as a run records it.
struct Recorded {
    cause: Refusal,
    /// It was copied from the other site, so it must not be copied back.
    is_copy: bool,
    /// It has lasted long enough for an alert.
    is_stalled: bool,
}

/// The flags are stored as suffixes of the error code, which is all that every release keeps and forwards.
impl Recorded {
    fn decode(stored: &Refusal) -> Self {
        let mut cause = stored.clone();
        let mut take = |suffix: &str| {
            let length = cause.code.strip_suffix(suffix).map(str::len);
            length.inspect(|length| cause.code.truncate(*length)).is_some()
        };
        let (is_stalled, is_copy) = (take(".stalled"), take(".peer"));
        Self { cause, is_copy, is_stalled }
    }

    fn encode(self) -> Refusal {
        let suffixes = [if self.is_copy { ".peer" } else { "" }, if self.is_stalled { ".stalled" } else { "" }];
        Refusal { code: self.cause.code + &suffixes.concat(), ..self.cause }
    }

    fn of(progress: &Progress) -> Option<Self> {
        progress.obstacle.as_ref().map(|(stored, _)| Self::decode(stored))
    }
}

/// Returns what blocks a VM, at whichever site.
pub fn plain_obstacle(progress: &Progress) -> Option<Refusal> {
    Recorded::of(progress).map(|recorded| recorded.cause)
}

/// Returns a VM's obstacle for display. A failback itself makes the home site hand the VM over, so that wait needs no
/// remedy unless it stalls.
pub fn shown_obstacle(state: &State, run: &SiteRun, row: &RunVm) -> Option<Refusal> {
    stalled_obstacle(state, run, row).or_else(|| {
        let mut obstacle = plain_obstacle(&row.progress)?;
        if run.goal == Goal::Failback && obstacle.code == Code::NotYielded.word() {
            obstacle.remedy = None;
        }
        Some(obstacle)
    })
}

/// Returns true if `current` is the same obstacle as `recorded`. An obstacle copied from the other site counts as
/// different from a local one. Otherwise both sites would keep it forever.
pub(super) fn is_same(recorded: &Refusal, current: &Refusal) -> bool {
    let [recorded, current] = [recorded, current].map(Recorded::decode);
    (recorded.cause.code, recorded.is_copy) == (current.cause.code, current.is_copy)
}

/// Returns the obstacle in the other site's progress, marked as a copy, unless it is itself a copy.
pub(super) fn peer_obstacle(remote: &Progress) -> Option<Refusal> {
    let Recorded { cause, .. } = Recorded::of(remote).filter(|recorded| !recorded.is_copy)?;
    Some(Recorded { cause, is_copy: true, is_stalled: false }.encode())
}

/// Returns the obstacle of `row` if it is flagged as stalled. If possible, adds how to continue without the VM.
pub fn stalled_obstacle(state: &State, run: &SiteRun, row: &RunVm) -> Option<Refusal> {
    let mut obstacle = Recorded::of(&row.progress).filter(|recorded| recorded.is_stalled)?.cause;
    if run.goal.has_two_halves() && run.taking_part().count() > 1 && state.vm_records().refuse_released(run).is_ok() {
        let source_site = state.cap().filter(|_| !run.arrives).unwrap_or(&run.peer);
        let again =
            if run.goal == Goal::Move { Action::SiteFailover.of(source_site) } else { Action::SiteFailback.bare() };
        // The name may be ambiguous at the other site.
        let vm = if run.arrives { row.vm.to_string() } else { state.vm(row.vm).argument() };
        let (cancel, again) = (Action::SiteCancel.bare(), again.except(vm).at(source_site));
        let skip_hint = format!("to continue without this VM, run {cancel} and then {again}");
        obstacle.remedy = Some(obstacle.remedy.into_iter().chain([skip_hint]).collect::<Vec<_>>().join("; "));
    }
    Some(obstacle)
}

/// Returns true if the next attempt usually succeeds. A guest that shuts down ends the view of its disks, for example.
fn is_passing(error: &Refusal) -> bool {
    codes::is_transient(&error.code) || [codes::NOT_ONE_INSTANT, codes::DISK_VIEW].contains(&error.code.as_str())
}

impl RunContext<'_> {
    /// Records an obstacle that blocks a VM, and fails the VM once the obstacle has lasted for `minutes`.
    pub(super) fn block_on(&self, row: &RunVm, obstacle: &Refusal, minutes: u64) -> Option<RunAction> {
        // One VM's failure cancels the move of all, so its host gets the time to repeat the last transfer.
        let is_last_transfer = matches!(row.progress.step, RunStep::Stopping | RunStep::Stopped);
        let (mut fault, mut minutes) = (obstacle.clone(), minutes);
        if self.run.goal.has_two_halves() && is_last_transfer && is_passing(obstacle) {
            minutes = minutes.max(STEP_TIMEOUT_MINUTES);
            let vm = self.state.vm(row.vm).argument();
            fault = fault.remedy(format!(
                "the error did not pass, so no VM was moved; run `landfall vm show {vm}` to find the cause, then repeat \
                 the command"
            ));
        }
        match &row.progress.obstacle {
            Some((recorded, since)) if is_same(recorded, obstacle) => self
                .fail(row, fault)
                .filter(|_| self.has_passed(*since, minutes))
                .or_else(|| self.flag_stall(row, minutes)),
            _ => advance(row, Progress { obstacle: Some((obstacle.clone(), self.now)), ..row.progress.clone() }, None),
        }
    }

    /// Calls [`RunContext::block_on`] if there is an error. Otherwise clears the VM's obstacle.
    pub(super) fn update_obstacle(&self, row: &RunVm, fault: Option<&Refusal>, minutes: u64) -> Option<RunAction> {
        match fault {
            Some(fault) => self.block_on(row, fault, minutes),
            None => advance(row, Progress { obstacle: None, ..row.progress.clone() }, None),
        }
    }

    /// Flags a long-lasting obstacle of `row` as stalled if its timeout, `minutes`, is unlimited.
    pub(super) fn flag_stall(&self, row: &RunVm, minutes: u64) -> Option<RunAction> {
        let (stored, since) = row.progress.obstacle.as_ref()?;
        let recorded = Recorded::decode(stored);
        let is_progress =
            [codes::RETURNING, codes::UNDO_PENDING, codes::ZEROES_PENDING].contains(&recorded.cause.code.as_str());
        if minutes != NO_TIMEOUT || is_progress || recorded.is_stalled || !self.has_passed(*since, STALL_MINUTES) {
            return None;
        }
        let obstacle = Some((Recorded { is_stalled: true, ..recorded }.encode(), *since));
        advance(row, Progress { obstacle, ..row.progress.clone() }, None)
    }
}
