//! A host's record of when its VMs ran.
//!
//! A site learns of an unplanned failover only when the link returns, perhaps weeks later. By then, nothing else shows
//! whether a VM kept running, or was off and merely started with its host. The record needs no quorum and no other site.
//!
//! It has two sources. The hypervisor's events cover the time in which Landfall is down. Observations are needed too,
//! because a power cut causes no event: a period without a stop ends at the last evidence from its boot.

use std::collections::BTreeMap;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{FailoverTime, VersionActivity};
use landfall_vm::run_events::{HostTime, RunEvent, RunEventKind};
use serde::{Deserialize, Serialize};

/// The most periods that are retained for one VM. A VM that restarts daily is a second version long before that.
const PERIODS_MAX: usize = 32;
/// Observations that are at most this far apart belong to one period. A report can be this much older than an event.
const CONTINUOUS_MILLIS: u64 = 3_000;
/// How long a VM must have outlasted the start of a failover to have run through it. Covers a stop that is observed late.
const OUTLASTING_MILLIS: u64 = 5_000;
/// How soon after its host's boot a VM must start to count as started by that boot. Allows for slow storage, a cluster
/// manager, and many VMs that start in turn.
const BOOT_MILLIS: u64 = 600_000;

/// The periods in which the VMs of one host ran, by that host's wall clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunLog {
    /// The boot of the host in which the VMs were last observed.
    boot_id: String,
    /// When that boot began, by the clock as it was last set.
    booted_at: Option<UnixMillis>,
    observed_at: UnixMillis,
    /// The end of the last period in which the host was up, but its VMs were not observed.
    unobserved_until: UnixMillis,
    vms: BTreeMap<VmId, VmLog>,
    /// False until this process has made an observation.
    #[serde(skip)]
    is_observing: bool,
    /// The VMs that were just found to have stopped while nobody observed them.
    #[serde(skip)]
    found_stopped: Vec<VmId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct VmLog {
    /// Oldest first.
    periods: Vec<Period>,
    /// The VM service's number for the last period, while that period continues.
    open_run: Option<u64>,
    /// The capture time of the last point that this host has replicated to another site.
    replicated_at: Option<UnixMillis>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Period {
    from: UnixMillis,
    /// When the host had booted. Versions before 0.8.0 did not record that.
    booted_at: Option<UnixMillis>,
    /// When the VM was last seen running.
    to: UnixMillis,
    /// If nobody saw the VM stop: when it was noticed that the period had ended.
    ended_by: Option<UnixMillis>,
    /// False if the VM was already running when observation began, and its uptime has not been asked for since.
    is_dated: bool,
    /// The guest's write counter when its replication stopped, and at the last sample.
    counters: Option<(u64, u64)>,
}

/// One VM as the VM service reports it.
#[derive(Clone, Copy, Debug)]
pub struct ObservedVm {
    /// The VM.
    pub vm: VmId,
    /// The VM service's number for the VM's current run, or `None` if the VM is off.
    pub run: Option<u64>,
    /// The capture time of the last point that another site has acknowledged, if this host sends the VM.
    pub replicated_at: Option<UnixMillis>,
}

/// The counters of a running VM.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// How long ago the VM started.
    pub uptime_millis: u64,
    /// How much the guest has written since then.
    pub written_bytes: u64,
}

impl RunLog {
    /// Records the `vms` that the host has at `now`, and the `events` since the last call if the hypervisor records any.
    /// Returns true if a VM has started or stopped.
    ///
    /// Without events, a pause of more than `gap_millis` is recorded as a gap, unless the host was restarted.
    pub fn observe(
        &mut self,
        now: &HostTime,
        vms: &[ObservedVm],
        events: Option<Vec<RunEvent>>,
        gap_millis: u64,
    ) -> bool {
        let (is_first, has_events) = (self.observed_at == UnixMillis(0), events.is_some());
        let (mut writes, mut events): (Vec<_>, Vec<_>) =
            events.into_iter().flatten().partition(|event| event.kind == RunEventKind::Written);
        let rank = |event: &RunEvent| (event.at.boot_id != self.boot_id, event.at.boot_id == now.boot_id);
        events.sort_by_cached_key(|event| (rank(event), event.at.boot_id.clone(), event.at.uptime, event.kind));
        events.iter().for_each(|event| self.record_event(event));

        let is_same_boot = self.follow_host(now);
        writes.sort_by_key(|write| write.at.wall);
        writes.iter().rev().for_each(|write| self.record_last_write(write.vm, write.at.wall));
        let pause = now.wall.0.saturating_sub(self.observed_at.0);
        let is_continuous = self.is_observing && is_same_boot && pause <= CONTINUOUS_MILLIS;
        if is_first || (is_same_boot && !has_events && pause > gap_millis) {
            self.unobserved_until = now.wall;
        }
        self.observed_at = now.wall;
        self.is_observing = true;

        let mut were_open: BTreeMap<VmId, u64> =
            self.vms.iter_mut().filter_map(|(vm, log)| Some((*vm, log.open_run.take()?))).collect();
        let mut has_started = false;
        for observed in vms {
            let log = self.vms.entry(observed.vm).or_default();
            log.note_replication(observed.replicated_at);
            let last_run = were_open.get(&observed.vm).copied();
            let is_same_run = last_run == observed.run || (has_events && observed.run.is_some());
            let continues = last_run.is_some() && (is_continuous || is_same_run);
            if let Some(period) = log.periods.last_mut().filter(|_| last_run.is_some() && !continues) {
                period.ended_by = Some(now.wall);
                self.found_stopped.extend(observed.run.is_none().then_some(observed.vm));
            }
            let Some(run) = observed.run else { continue };
            were_open.remove(&observed.vm);
            match log.periods.last_mut().filter(|_| continues) {
                Some(period) => period.to = period.to.max(now.wall),
                None => log.begin(now.wall, self.booted_at, is_continuous),
            }
            log.open_run = Some(run);
            has_started |= !continues;
        }
        has_started || !were_open.is_empty() || !events.is_empty() || !writes.is_empty()
    }

    fn record_event(&mut self, RunEvent { vm, kind, at }: &RunEvent) {
        let is_start = *kind == RunEventKind::Started;
        if self.follow_host(at) && at.wall.0 + CONTINUOUS_MILLIS < self.observed_at.0 {
            return;
        }
        // The host was up, and no VM has stopped without an event.
        let open = self.vms.values_mut().filter(|log| log.open_run.is_some()).filter_map(|log| log.periods.last_mut());
        open.for_each(|period| period.to = period.to.max(at.wall));
        self.observed_at = at.wall;
        let log = self.vms.entry(*vm).or_default();
        if is_start && log.open_run.is_none() {
            log.begin(at.wall, self.booted_at, true);
        }
        // The next observation has the run's number.
        log.open_run = is_start.then_some(0);
    }

    /// Ends all periods if the host has rebooted before `now`, and returns false in that case. If its clock has stepped,
    /// moves the periods of this boot along, since the step would otherwise count as time in which the VMs ran.
    fn follow_host(&mut self, now: &HostTime) -> bool {
        let uptime = u64::try_from(now.uptime.as_millis()).unwrap_or(u64::MAX);
        let booted_at = UnixMillis(now.wall.0.saturating_sub(uptime));
        if self.boot_id != now.boot_id {
            for (vm, log) in &mut self.vms {
                if let Some((_, period)) = log.open_run.take().zip(log.periods.last_mut()) {
                    period.ended_by = Some(now.wall);
                    self.found_stopped.push(*vm);
                }
            }
            (self.boot_id, self.booted_at) = (now.boot_id.clone(), Some(booted_at));
            return false;
        }
        let before = *self.booted_at.get_or_insert(booted_at);
        if booted_at.0.abs_diff(before.0) >= CONTINUOUS_MILLIS / 2 {
            let shift = |time: &mut UnixMillis| time.0 = time.0.saturating_add(booted_at.0).saturating_sub(before.0);
            let periods = self.vms.values_mut().flat_map(|log| &mut log.periods);
            for period in periods.filter(|period| period.booted_at == Some(before)) {
                let others = period.ended_by.iter_mut().chain(&mut period.booted_at);
                [&mut period.from, &mut period.to].into_iter().chain(others).for_each(shift);
            }
            shift(&mut self.observed_at);
            self.booted_at = Some(booted_at);
        }
        true
    }

    /// Returns, once, the VMs that have stopped unobserved. Their images may show when that was.
    pub fn take_found_stopped(&mut self) -> Vec<VmId> {
        std::mem::take(&mut self.found_stopped)
    }

    /// Records that the images of `vm`, which has stopped unobserved, were last written at `time`.
    pub fn record_last_write(&mut self, vm: VmId, time: UnixMillis) {
        // A write just before the observation may be Landfall's own.
        let is_guests = |period: &&mut Period| period.ended_by.is_some_and(|by| time.0 + CONTINUOUS_MILLIS < by.0);
        let periods = self.vms.get_mut(&vm).map_or(&mut [][..], |log| &mut log.periods);
        // The VM may have started again since, or have written nothing in its last run.
        let mut unstopped = periods.iter_mut().rev().take(2).filter(|period| period.ended_by.is_some());
        if let Some(period) = unstopped.next().filter(is_guests) {
            let counters = period.counters.filter(|_| time <= period.to);
            *period = Period { to: period.to.max(time), ended_by: None, counters, ..*period };
        }
    }

    /// Returns the running VMs whose start is unknown, or whose writes are not replicated according to `is_diverging`.
    pub fn vms_to_sample(&self, is_diverging: impl Fn(VmId) -> bool) -> Vec<VmId> {
        let is_undated = |log: &VmLog| log.periods.last().is_some_and(|period| !period.is_dated);
        let running = self.vms.iter().filter(|(_, log)| log.open_run.is_some());
        running.filter(|(vm, log)| is_undated(log) || is_diverging(**vm)).map(|(vm, _)| *vm).collect()
    }

    /// Records the counters of the running `vm`, or that the VM service has none.
    pub fn record_sample(&mut self, now: UnixMillis, vm: VmId, sample: Option<Sample>, is_diverging: bool) {
        let Some(log) = self.vms.get_mut(&vm).filter(|log| log.open_run.is_some()) else { return };
        let Some(mut period) = log.periods.pop() else { return };
        if let Some(sample) = sample.filter(|_| !period.is_dated) {
            period.from = period.from.min(UnixMillis(now.0.saturating_sub(sample.uptime_millis)));
            // The VM outlived the agent or the VM service.
            let is_same_boot = |earlier: &Period| earlier.booted_at.is_none() || earlier.booted_at == self.booted_at;
            while let Some(earlier) = log.periods.pop_if(|earlier| earlier.to > period.from && is_same_boot(earlier)) {
                period = Period { from: earlier.from.min(period.from), counters: earlier.counters, ..period };
            }
        }
        if let Some(Sample { written_bytes, .. }) = sample.filter(|_| is_diverging) {
            let was_replicated = log.replicated_at.is_some_and(|at| at >= period.from);
            let first = period.counters.map_or(if was_replicated { written_bytes } else { 0 }, |(first, _)| first);
            period.counters = Some((first, written_bytes));
        }
        log.periods.push(Period { is_dated: true, ..period });
    }

    /// Returns true if any VM was running at the last observation.
    pub fn has_running_vms(&self) -> bool {
        self.vms.values().any(|log| log.open_run.is_some())
    }

    /// Forgets the VMs that last ran before `time`, unless `is_needed`.
    pub fn prune(&mut self, time: UnixMillis, is_needed: impl Fn(VmId) -> bool) {
        self.vms.retain(|vm, log| is_needed(*vm) || log.periods.last().is_some_and(|period| period.to >= time));
    }

    /// Returns what `vm` has done on this host since a failover.
    ///
    /// If only a bound of the failover's time is known, the VM has run through it if one period spans both its last
    /// replication and that bound.
    pub fn activity(&self, vm: VmId, failover: FailoverTime) -> VersionActivity {
        let log = self.vms.get(&vm);
        let (earliest, latest) = match failover {
            FailoverTime::At(time) => (Some(time), time),
            FailoverTime::Before(time) => (log.and_then(|log| log.replicated_at), time),
        };
        let mut activity = VersionActivity::default();
        let mut written = Some(0_u64);
        let mut unobserved_until = self.unobserved_until;
        for period in log.iter().flat_map(|log| &log.periods) {
            unobserved_until = unobserved_until.max(period.ended_by.unwrap_or_default());
            let is_later = earliest.is_some_and(|earliest| period.from > earliest);
            let from = if is_later { period.from } else { period.from.max(latest) };
            if period.to < from {
                continue;
            }
            let spans_failover = earliest.is_some() && !is_later && period.to.0 >= latest.0 + OUTLASTING_MILLIS;
            activity.ran_through |= spans_failover;
            activity.was_started.0 |= is_later && period.booted_at.is_none_or(|at| period.from.0 > at.0 + BOOT_MILLIS);
            activity.ran_millis += period.to.0 - from.0;
            written = written.zip(period.counters).map(|(sum, (first, last))| sum + last.saturating_sub(first));
        }
        VersionActivity {
            written_bytes: written,
            is_running: log.is_some_and(|log| log.open_run.is_some()),
            has_gaps: !activity.ran_through && (earliest != Some(latest) || unobserved_until > latest),
            ..activity
        }
    }
}

impl VmLog {
    /// Begins a period, or continues the last one if that has only just ended.
    fn begin(&mut self, now: UnixMillis, booted_at: Option<UnixMillis>, is_dated: bool) {
        let is_recent = |last: &&mut Period| last.booted_at == booted_at && now.0 < last.to.0 + CONTINUOUS_MILLIS;
        match self.periods.last_mut().filter(is_recent) {
            Some(last) => (last.to, last.ended_by) = (last.to.max(now), None),
            None => {
                self.periods.push(Period { from: now, to: now, booted_at, ended_by: None, is_dated, counters: None });
                self.periods.drain(..self.periods.len().saturating_sub(PERIODS_MAX));
            }
        }
    }

    fn note_replication(&mut self, taken_at: Option<UnixMillis>) {
        if taken_at.is_some() && taken_at != self.replicated_at {
            self.replicated_at = taken_at;
            let replicated = self.periods.iter_mut().filter(|period| Some(period.from) <= taken_at);
            replicated.for_each(|period| period.counters = None);
        }
    }
}

#[cfg(test)]
#[path = "run_log_tests.rs"]
mod tests;
