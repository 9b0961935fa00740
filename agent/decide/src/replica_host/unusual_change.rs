//! Detects that a VM changes much more data than it used to, and chooses the recovery point to hold.
//!
//! Data is counted in *windows*. A window lasts an hour, and then until the next complete point, so a slow link cannot
//! spread a large change over several. All times come from this site's clock, because a primary can lie about its own.

use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::vm::UnusualChangeStatus;
use landfall_proto::display::format_size;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Action, PointName};
use landfall_proto::planted::{self, Bug};
use landfall_proto::unusual_change::{ChangeHold, ChangeStep, DataLoss, UnusualChange};
use landfall_store::State;
use landfall_store::state::{CHANGE_HISTORY_DAYS, ChangeHistory, REPLACED_POINT_MS};

use crate::codes;
use crate::failover::own_disks::overwrite_options;

/// For how many days after its first window a VM raises no warning.
const LEARNING_DAYS: u64 = 7;
/// For how many days a point is held.
pub(super) const HOLD_DAYS: u64 = 7;
/// The size up to which no window is unusual.
const FLOOR_BYTES: u64 = 1 << 30;

/// The parameters of the rule.
#[derive(Clone, Copy, Debug)]
pub struct ChangeRule {
    /// The setting `unusual_change`, or `None` if it is `off`.
    pub factor: Option<u64>,
    /// The size up to which no window is unusual.
    pub floor_bytes: u64,
    /// The length of a day.
    pub day_ms: u64,
}

/// The data that has arrived for one VM since some time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Window {
    since: UnixMillis,
    /// All of its data.
    bytes: u64,
    /// The data of its complete points, each divided by the hours of silence before it.
    completed: u64,
    /// The data since the last complete point.
    backlog: u64,
    /// The total length of the silences since the last complete point.
    silent_ms: u64,
    /// Whether data has arrived since the last complete point.
    is_receiving: bool,
    has_warned: bool,
}

/// Divides the data of one VM into windows.
#[derive(Clone, Copy, Debug)]
pub struct ChangeMeter {
    heard_at: UnixMillis,
    current: Option<Window>,
}

impl Window {
    fn size(&self, hour_ms: u64) -> u64 {
        let hourly = u128::from(self.backlog) * u128::from(hour_ms) / u128::from(self.silent_ms.max(hour_ms));
        self.completed.saturating_add(hourly as u64)
    }
}

impl ChangeMeter {
    /// Creates the meter of a VM whose data last arrived at `heard_at`.
    pub fn new(heard_at: UnixMillis) -> Self {
        Self { heard_at, current: None }
    }

    /// Records that data is arriving, so that a slow transfer is not taken for a silence. Returns the window that a
    /// silence has ended, if any.
    pub fn hear(&mut self, rule: ChangeRule, now: UnixMillis) -> Option<Window> {
        let gap = now.0.saturating_sub(std::mem::replace(&mut self.heard_at, now).0);
        let silent_ms = if gap > rule.hour_ms() { gap } else { 0 };
        let ended = self.current.take_if(|window| silent_ms > 0 && !window.is_receiving);
        let window = self.current.get_or_insert(Window { since: now, ..Window::default() });
        // The clock may have been set back.
        window.since = window.since.min(now);
        window.silent_ms = window.silent_ms.saturating_add(silent_ms);
        window.is_receiving = true;
        ended
    }

    /// Counts the `bytes` of a batch or of a complete point, after [`ChangeMeter::hear`]. Returns a warning, still
    /// without its point, if they make the window unusual. A window raises at most one.
    pub fn count(
        &mut self,
        rule: ChangeRule,
        history: Option<&ChangeHistory>,
        (bytes, is_batch): (u64, bool),
        now: UnixMillis,
    ) -> Option<UnusualChange> {
        let window = self.current.as_mut()?;
        if !(is_batch && planted::is(Bug::BatchesNotCounted)) {
            window.bytes = window.bytes.saturating_add(bytes);
            window.backlog = window.backlog.saturating_add(bytes);
        }
        let size = window.size(rule.hour_ms());
        if !is_batch {
            *window = Window { completed: size, backlog: 0, silent_ms: 0, is_receiving: false, ..*window };
        }
        let history = history.filter(|history| rule.learns_until(history).is_some_and(|until| until <= now))?;
        let today = now.0 / rule.day_ms;
        let recent = history.maxima.range(today.saturating_sub(CHANGE_HISTORY_DAYS)..=today);
        let previous_maximum = recent.map(|(_, bytes)| *bytes).max().unwrap_or(0);
        if window.has_warned || size <= previous_maximum.saturating_mul(rule.factor?).max(rule.floor_bytes) {
            return None;
        }
        window.has_warned = true;
        let until = UnixMillis(now.0.saturating_add(HOLD_DAYS * rule.day_ms));
        Some(UnusualChange { since: window.since, bytes: window.bytes, previous_maximum, point: None, until })
    }

    /// Ends and returns the current window, if it has lasted an hour and its last point is complete.
    pub fn end_window(&mut self, rule: ChangeRule, now: UnixMillis) -> Option<Window> {
        self.current.take_if(|window| !window.is_receiving && now.0.saturating_sub(window.since.0) >= rule.hour_ms())
    }
}

impl ChangeRule {
    /// Returns the rule of this site. `floor_bytes` is for tests.
    pub fn of(state: &State, day_ms: u64, floor_bytes: Option<u64>) -> Self {
        let factor = state.resolved_settings().unusual_change;
        let floor_bytes = floor_bytes.unwrap_or(FLOOR_BYTES);
        Self { factor, floor_bytes, day_ms }
    }

    fn hour_ms(self) -> u64 {
        (self.day_ms / 24).max(1)
    }

    fn learns_until(self, history: &ChangeHistory) -> Option<UnixMillis> {
        history.since.map(|since| UnixMillis(since.0.saturating_add(LEARNING_DAYS * self.day_ms)))
    }

    /// Returns the step that records `window`, which ended at `now`, unless that day has had one as large.
    pub fn measure(self, history: Option<&ChangeHistory>, window: Window, now: UnixMillis) -> Option<ChangeStep> {
        let (day, bytes) = (now.0 / self.day_ms, window.size(self.hour_ms()));
        let maximum = history.and_then(|history| history.maxima.get(&day));
        maximum.is_none_or(|maximum| bytes > *maximum).then_some(ChangeStep::Measure {
            since: window.since,
            day,
            bytes,
        })
    }

    /// Returns the newest of `points` that arrived at least an hour before the window that began at `since`, or else
    /// the oldest that precedes it. `points` has each point's arrival time, and is sorted oldest first.
    pub fn point_to_hold(
        self,
        points: &[(PointName, UnixMillis)],
        since: UnixMillis,
    ) -> Option<(PointName, UnixMillis)> {
        let well_before = points.iter().rfind(|(_, at)| at.0.saturating_add(self.hour_ms()) <= since.0);
        well_before.or_else(|| points.iter().find(|(_, at)| *at <= since)).copied()
    }

    /// Returns the notes of `vm show`: the warning, or else the held points, and whether the VM is still being learned.
    pub fn notes(self, state: &State, vm: VmId, now: UnixMillis) -> Vec<String> {
        let mut notes: Vec<String> = match finding(state, vm, now) {
            Some(finding) => vec![format!("{}; {}", finding.message, finding.remedy)],
            None => state.vm(vm).change_holds(now).iter().map(describe_hold).collect(),
        };
        let until = state.vm(vm).change_history().and_then(|history| self.learns_until(history));
        if self.factor.is_some() && state.vm(vm).replica().is_some() && until.is_none_or(|until| now < until) {
            let end = until.map_or_else(|| "after its first week".to_owned(), |until| format!("at {}", Utc(until)));
            notes.push(format!(
                "this site is learning how much the VM changes; detection of unusual changes starts {end}"
            ));
        }
        notes
    }
}

fn describe_hold(hold: &ChangeHold) -> String {
    let end = hold.to_hold().until.map_or("a week after `vm acknowledge`".to_owned(), |until| Utc(until).to_string());
    format!("point {}, from {}, is held until {end}", hold.point.sequence, Utc(hold.arrived_at))
}

fn data_loss(state: &State, vm: VmId) -> Option<&DataLoss> {
    state.vm(vm).change_history()?.loss.0.as_ref()
}

fn describe_loss(loss: &DataLoss) -> String {
    let disks = Vec::from_iter(loss.disks.iter().map(ToString::to_string)).join(", ");
    format!("disk {disks} was replaced, or lost almost all its data, at {}", Utc(loss.since))
}

/// Returns what a plan must say if it starts `vm` from `point`, and a disk had lost its data by then.
pub fn loss_note(state: &State, vm: VmId, point: PointName) -> Option<String> {
    let (loss, held) = (data_loss(state, vm)?, *points_before_loss(state, vm).first()?);
    (point.sequence > held).then(|| {
        let failover = state.vm(vm).advise(Action::Unplanned).point(held);
        format!("{}; to start from before that, run {failover}", describe_loss(loss))
    })
}

/// Returns the points that are held because a disk of `vm` lost its data afterwards, oldest first.
fn points_before_loss(state: &State, vm: VmId) -> Vec<u64> {
    // These holds do not expire, so the time does not matter.
    let holds = state.vm(vm).change_holds(UnixMillis(0)).into_iter();
    holds.filter(|hold| hold.until == ChangeHold::UNTIL_ACKNOWLEDGED).map(|hold| hold.point.sequence).collect()
}

fn loss_finding(state: &State, vm: VmId, now: UnixMillis) -> Option<Problem> {
    let (loss, record) = (data_loss(state, vm)?, state.vm(vm));
    let (spec, holds) = (record.spec()?, state.vm(vm).change_holds(now));
    let parts = Vec::from_iter([describe_loss(loss)].into_iter().chain(holds.iter().map(describe_hold)));
    let place = record.replica().filter(|_| !record.is_failed_over()).map(|replica| format!(" at {}", replica.primary));
    let place = place.unwrap_or_default();
    let points = points_before_loss(state, vm);
    // The primary site must not be able to end this warning. But its restore may have replaced the held point's data
    // on purpose, and a restore to that point would then undo the recovery.
    let is_restored = record.labels(now).any(|label| label.undoes && label.point.sequence > loss.point.sequence);
    let goal =
        if is_restored { "only if the later restore has not brought the data back" } else { "to get the data back" };
    let mut steps = vec![match points.first() {
        Some(point) => format!(
            "{goal}, run `landfall vm restore {vm} --point {point}{}`{place}, which sets all of the VM's \
             disks back",
            overwrite_options(&loss.disks)
        ),
        None => format!("no point is held for this loss; run `landfall point list {vm}` to find an earlier one"),
    }];
    if let [_, .., latest] = points[..] {
        steps.push(format!("data was lost more than once, so use point {latest} if the first loss was repaired"));
    }
    if let Some(disk) = loss.disks.first().filter(|_| spec.disks.len() > 1) {
        steps.push(format!("if {disk} is a scratch disk, run `landfall vm set {vm} --exclude {disk}`{place}"));
    }
    steps.push(format!("to end this warning, run `landfall vm acknowledge {vm}` at {}", state.cap()?));
    Some(Problem::warning(codes::UNUSUAL_CHANGE, spec.name.to_string(), parts.join("; "), steps.join("; ")))
}

/// Returns the figures of the warning that [`finding`] describes.
pub fn warning_status(state: &State, vm: VmId, now: UnixMillis) -> Option<UnusualChangeStatus> {
    if let Some(loss) = data_loss(state, vm) {
        let earliest_end = UnixMillis(now.0.saturating_add(REPLACED_POINT_MS));
        let mut status = UnusualChangeStatus::new(Utc(loss.since), 0, 0, Utc(earliest_end));
        status.point = points_before_loss(state, vm).first().copied();
        status.emptied_disks.clone_from(&loss.disks);
        return Some(status);
    }
    let change = state.vm(vm).change_history()?.warning.filter(|change| now < change.until)?;
    let mut status =
        UnusualChangeStatus::new(Utc(change.since), change.bytes, change.previous_maximum, Utc(change.until));
    let mut held = state.vm(vm).change_holds(now).into_iter().map(|hold| hold.point);
    status.point = held.find(|held| change.point.is_some_and(|(point, _)| point == *held)).map(|point| point.sequence);
    Some(status)
}

/// Returns the warning about `vm`, unless it was acknowledged or has expired.
pub fn finding(state: &State, vm: VmId, now: UnixMillis) -> Option<Problem> {
    loss_finding(state, vm, now)
        .or_else(|| volume_finding(state, vm, now))
        .map(|problem| Problem { vms: vec![vm], ..problem })
}

fn volume_finding(state: &State, vm: VmId, now: UnixMillis) -> Option<Problem> {
    let change = state.vm(vm).change_history()?.warning.filter(|change| now < change.until)?;
    // The primary site can cause a reversal, which must not end the warning.
    let name = state.vm(vm).spec()?.name.to_string();
    let holds = state.vm(vm).change_holds(now);
    let own_hold = holds.iter().find(|hold| change.point.is_some_and(|(point, _)| point == hold.point));
    let mut parts = vec![format!(
        "{name} changed {} since {}; its previous maximum was {}",
        format_size(change.bytes),
        Utc(change.since),
        format_size(change.previous_maximum)
    )];
    parts.extend(own_hold.is_none().then(|| "no recovery point could be held for this change".to_owned()));
    parts.extend(holds.iter().map(describe_hold));
    let inspect = match own_hold.or(holds.last()) {
        Some(hold) if !state.vm(vm).replica().is_some() => {
            format!("run `landfall point export {vm} DIR --point {}` to inspect that point", hold.point.sequence)
        }
        Some(hold) => {
            format!("run `landfall failover test {vm} --point {}` to inspect that point", hold.point.sequence)
        }
        None => format!("run `landfall failover test {vm}` to inspect the VM"),
    };
    let remedy = format!("{inspect}; if the change was expected, run `landfall vm acknowledge {vm}`");
    Some(Problem::warning(codes::UNUSUAL_CHANGE, name, parts.join("; "), remedy))
}

/// Returns the warnings about all VMs.
pub fn findings(state: &State, now: UnixMillis) -> Vec<Problem> {
    state.vms.replicas.keys().chain(state.vms.primaries.keys()).filter_map(|vm| finding(state, *vm, now)).collect()
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Root;
    use landfall_proto::level::Form;
    use landfall_proto::model::{Command, FailoverId, FailoverStep, HoldReason, Label, Loss, SiteChange};
    use landfall_proto::unusual_change::Replacement;

    use super::*;
    use crate::replica_host::holds::committed_holds;
    use crate::vms::two_sites_tests::{POINT, Sites, VM, commit};

    const MIB: u64 = 1 << 20;
    const GIB: u64 = 1 << 30;
    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    const RULE: ChangeRule = ChangeRule { factor: Some(3), floor_bytes: GIB, day_ms: DAY };

    struct Vm {
        rule: ChangeRule,
        meter: ChangeMeter,
        history: ChangeHistory,
        now: u64,
        warnings: Vec<UnusualChange>,
    }

    impl Vm {
        fn new(rule: ChangeRule) -> Self {
            let meter = ChangeMeter::new(UnixMillis(0));
            Self { rule, meter, history: ChangeHistory::default(), now: 0, warnings: Vec::new() }
        }

        fn record(&mut self, window: Option<Window>) {
            let step = window.and_then(|window| self.rule.measure(Some(&self.history), window, UnixMillis(self.now)));
            if let Some(ChangeStep::Measure { since, day, bytes }) = step {
                self.history.since.get_or_insert(since);
                self.history.maxima.insert(day, bytes);
            }
        }

        /// Receives data for `minutes`, and then applies it.
        fn receive(&mut self, minutes: u64, bytes: u64, is_batch: bool) {
            for _ in 0..minutes {
                self.now += MINUTE;
                let ended = self.meter.hear(self.rule, UnixMillis(self.now));
                self.record(ended);
            }
            let now = UnixMillis(self.now);
            self.warnings.extend(self.meter.count(self.rule, Some(&self.history), (bytes, is_batch), now));
            let ended = self.meter.end_window(self.rule, now);
            self.record(ended);
        }

        /// Writes 240 MiB an hour, and a dump of `dump` each night.
        fn work(&mut self, days: u64, dump: u64) {
            for cycle in 0..days * 288 {
                self.receive(5, if cycle % 288 == 24 { dump } else { 20 * MIB }, false);
            }
        }

        /// Receives `gib` over a link that carries 2 GiB an hour.
        fn backlog(&mut self, gib: u64) {
            (0..gib).for_each(|_| self.receive(30, GIB, true));
            self.receive(1, 0, false);
        }
    }

    #[test]
    fn regular_weekly_write_peaks_and_replication_pauses_raise_no_change_rate_warning() {
        let mut vm = Vm::new(RULE);
        for _ in 0..5 {
            vm.work(3, 2 * GIB);
            vm.work(1, 9 * GIB);
            vm.work(3, 2 * GIB);
            // The data of this pause is more than three times the weekly job.
            vm.now += 5 * DAY;
            vm.backlog(38);
        }
        assert!(vm.warnings.is_empty(), "{:?}", vm.warnings);
    }

    #[test]
    fn disk_rewritten_over_saturated_link_raises_one_change_rate_warning_despite_earlier_backlog() {
        let mut vm = Vm::new(RULE);
        vm.work(8, 2 * GIB);
        vm.backlog(5);
        vm.work(1, 2 * GIB);
        assert!(vm.warnings.is_empty(), "{:?}", vm.warnings);
        vm.backlog(60);
        assert_eq!(vm.warnings.len(), 1, "the rewritten disk raised no warning");
        assert!(vm.warnings[0].bytes < 20 * GIB, "the warning does not wait for the end of the transfer");
    }

    #[test]
    fn change_rate_warning_fires_for_slow_bulk_transfer_but_not_for_backlog_after_outage() {
        let mut vm = Vm::new(RULE);
        vm.work(8, 2 * GIB);
        vm.receive(600, 20 * GIB, false);
        assert_eq!(vm.warnings.len(), 1);
        vm.now += 2 * DAY;
        vm.receive(1, 100 * GIB, false);
        assert_eq!(vm.warnings.len(), 1);
        vm.receive(5, 100 * GIB, false);
        assert_eq!(vm.warnings.len(), 2);
    }

    #[test]
    fn no_change_rate_warning_in_first_week_below_minimum_or_when_disabled() {
        let warns = |rule, days, bytes| {
            let mut vm = Vm::new(rule);
            vm.work(days, 0);
            vm.receive(5, bytes, false);
            !vm.warnings.is_empty()
        };
        assert!(warns(RULE, 8, 2 * GIB));
        assert!(!warns(RULE, 6, 2 * GIB));
        assert!(!warns(ChangeRule { floor_bytes: 3 * GIB, ..RULE }, 8, 2 * GIB));
        assert!(!warns(ChangeRule { factor: None, ..RULE }, 8, 2 * GIB));
    }

    #[test]
    fn imported_vm_gets_no_change_rate_warning_in_its_first_week() {
        for (days, warnings) in [(0, 0), (6, 0), (8, 1)] {
            let mut vm = Vm { now: 100 * DAY, meter: ChangeMeter::new(UnixMillis(100 * DAY)), ..Vm::new(RULE) };
            vm.work(days, 0);
            vm.receive(5, 9 * GIB, false);
            assert_eq!(vm.warnings.len(), warnings, "after {days} days");
        }
    }

    #[test]
    fn change_rate_peak_stays_in_baseline_for_35_days() {
        for (days, warnings) in [(31, 0), (37, 1)] {
            let mut vm = Vm::new(RULE);
            vm.work(1, 9 * GIB);
            vm.work(days, 0);
            vm.work(1, 9 * GIB);
            assert_eq!(vm.warnings.len(), warnings, "after {days} days");
        }
    }

    #[test]
    fn change_rate_warning_and_the_recovery_point_it_protects_survive_reverse_replication() {
        let [_, mut away] = Sites::new().states;
        away.cluster.level = landfall_proto::level::Level::OLDEST_LIVE;
        let (now, until, id) = (UnixMillis(DAY), UnixMillis(7 * DAY), FailoverId(1));
        let held = PointName { sequence: POINT.sequence - 1, ..POINT };
        let change =
            UnusualChange { since: now, bytes: 9 * GIB, previous_maximum: GIB, point: Some((held, now)), until };
        let warn = SiteChange::Changes(VM, ChangeStep::Warn(change));
        commit(&mut away, Command::Site(Box::new(warn))).unwrap();
        let before = finding(&away, VM, now).unwrap();
        assert!(before.remedy.contains(&format!("failover test {VM} --point 2`")), "{before:?}");

        let epoch = away.vm(VM).replica().unwrap().epoch;
        for step in [
            FailoverStep::Unplanned { epoch, id, point: POINT, loss: Loss::default(), if_died: Default::default() },
            FailoverStep::Complete { id },
            FailoverStep::Reverse { id },
            FailoverStep::Reversed { id },
        ] {
            commit(&mut away, Command::Failover { vm: VM, step: Box::new(step) }).unwrap();
        }
        assert!(away.vm(VM).primary().is_some() && !away.vm(VM).replica().is_some());
        assert_eq!(away.vm(VM).change_history().unwrap().warning, Some(change));
        assert!(committed_holds(&away, VM, held.sequence, now, DAY).contains(&HoldReason::UnusualChange.until(until)));
        let after = finding(&away, VM, now).unwrap();
        assert_eq!(after.message, before.message);
        assert!(after.remedy.contains(&format!("point export {VM} DIR --point 2`")), "{after:?}");
        assert_eq!(findings(&away, now), [after]);
    }

    #[test]
    fn warning_about_lost_data_advises_a_restore_only_conditionally_after_a_later_restore() {
        let [_, mut away] = Sites::at_level(landfall_proto::level::Level::OWN).states;
        let (now, emptied) = (UnixMillis(1), vec!["vda".parse().unwrap()]);
        let loss = Replacement { point: POINT, arrived_at: now, next: Some(POINT.sequence + 1), emptied };
        commit(&mut away, Command::Site(Box::new(SiteChange::Changes(VM, ChangeStep::Replace(Form, loss))))).unwrap();
        let mut remedy_after_label = |sequence: u64, undoes: bool| {
            let point = PointName { sequence, root: Root([sequence as u8; 32]) };
            let label = Label { point, text: "earlier".to_owned(), until: UnixMillis(DAY), undoes };
            commit(&mut away, Command::Site(Box::new(SiteChange::Label(VM, label)))).unwrap();
            finding(&away, VM, now).unwrap().remedy
        };
        let restore = format!(", run `landfall vm restore {VM} --point {} ", POINT.sequence);
        // Neither an operator's label nor a restore from before the loss has brought the data back.
        for (sequence, undoes) in [(POINT.sequence + 1, false), (POINT.sequence - 1, true)] {
            let remedy = remedy_after_label(sequence, undoes);
            assert!(remedy.starts_with(&format!("to get the data back{restore}")), "{remedy}");
        }
        let remedy = remedy_after_label(POINT.sequence + 2, true);
        let condition = "only if the later restore has not brought the data back";
        assert!(remedy.starts_with(&format!("{condition}{restore}")) && remedy.contains("vm acknowledge"), "{remedy}");
    }

    #[test]
    fn write_spike_protects_a_recovery_point_from_an_hour_earlier_or_else_the_oldest() {
        let points =
            [10, 11, 12].map(|hour| (PointName { sequence: hour, root: Root([0; 32]) }, UnixMillis(hour * HOUR)));
        let held = |since| RULE.point_to_hold(&points, UnixMillis(since)).map(|(point, _)| point.sequence);
        assert_eq!([12 * HOUR + MINUTE, 10 * HOUR + MINUTE, 9 * HOUR].map(held), [Some(11), Some(10), None]);
    }
}
