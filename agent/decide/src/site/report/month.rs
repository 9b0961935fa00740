//! Computes the monthly report from the records of a site's hosts. Records may overlap, repeat or be missing. Time counts
//! as met or missed only where one of them shows that.

use std::collections::{BTreeMap, BTreeSet};

use landfall_api::shapes::Utc;
use landfall_api::shapes::event::{
    GapCause, MissingHost, Month, MonthQuery, MonthReport, ReportedDay, ReportedRun, ReportedVm, RpoGap,
};
use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_store::State;
use landfall_store::settings::Zone;

use super::month_html;
use super::records::{Age, Record, Span, replicated_vms};
use crate::site::run_view::run_status;
use crate::vms::selection::refuse_several;

const DAY_MS: u64 = 24 * 3600 * 1000;
/// The default target, unless two intervals of a VM are longer.
const DEFAULT_TARGET_MS: u64 = 15 * 60 * 1000;

/// The site and the period that a report covers.
#[derive(Clone, Debug)]
pub struct Scope {
    /// The other site.
    pub peer: Fqdn,
    /// When the month began.
    pub from: u64,
    /// When the month ended, or the present time.
    pub until: u64,
    month: Month,
    zone: Zone,
    /// The start of each day.
    days: Vec<u64>,
    target_ms: Option<u64>,
}

/// What the site's hosts have stored about a [`Scope`].
#[derive(Debug, Default)]
pub struct Evidence {
    /// The records of the VMs.
    pub records: Vec<Record>,
    /// The runs that have ended.
    pub runs: Vec<ReportedRun>,
    /// The hosts that could not be asked.
    pub missing: Vec<MissingHost>,
}

fn utc(time: u64) -> Utc {
    Utc(UnixMillis(time))
}

impl Scope {
    /// Resolves `query`. Fails if it could mean several sites, or if the month has not begun.
    pub fn new(state: &State, query: MonthQuery, now: UnixMillis) -> Result<Self, Refusal> {
        let MonthQuery { month, peer, rpo_seconds } = query;
        let sites = peer.as_ref().map_or_else(|| state.vm_records().known_sites(), |peer| vec![peer]);
        refuse_several(sites.iter().copied())?;
        let no_peer_error =
            || Refusal::invalid("peer", "", "no site is paired; specify a former site's CAP with --peer");
        let peer = sites.first().copied().ok_or_else(no_peer_error)?.clone();

        let zone = state.resolved_settings().auto_resync.zone;
        // The second step corrects the first if the zone's offset changes between the two times.
        let step = |local: u64, guess: u64| (local + guess).saturating_sub(zone.local(UnixMillis(guess)).0);
        let midnight = |day: u64| month.0.0.0 + day * DAY_MS;
        let day_count = (28..31).find(|day| Month(utc(midnight(*day))).to_string() != month.to_string()).unwrap_or(31);
        let mut days = Vec::from_iter((0..=day_count).map(midnight).map(|local| step(local, step(local, local))));
        // The last second is left out, so that a small difference between the hosts' clocks is not unknown time.
        let (from, until) = (days[0], days.pop().unwrap_or_default().min((now.0 / 1000).saturating_sub(1) * 1000));
        if from > until {
            return Err(Refusal::invalid("month", &month.to_string(), "specify a month that has begun"));
        }
        Ok(Self { peer, from, until, month, zone, days, target_ms: rpo_seconds.map(|rpo| rpo.saturating_mul(1000)) })
    }

    /// Builds the report. Fails if nothing at all is known about the other site.
    pub fn report(&self, state: &State, evidence: Evidence) -> Result<MonthReport, Refusal> {
        let Evidence { records, runs, missing } = evidence;
        let current = replicated_vms(state).filter_map(|vm| Record::current(state, vm));
        let mut by_vm: BTreeMap<VmId, Vec<Record>> = BTreeMap::new();
        for record in records.into_iter().chain(current).filter(|record| record.peer == self.peer) {
            by_vm.entry(record.vm).or_default().push(record);
        }
        let is_known = state.vm_records().known_sites().contains(&&self.peer) || !by_vm.is_empty();
        let Some(site) = state.cap().filter(|_| is_known || !missing.is_empty()).cloned() else {
            let refusal = Refusal::not_found("peer", self.peer.as_str());
            return Err(refusal.remedy("run `landfall peer list` to see the paired sites"));
        };
        let in_month = by_vm.values().flatten().filter(|record| !record.spans.is_empty());
        let in_month = in_month.filter(|record| record.ended_at.is_none_or(|end| end > self.from));
        let default_target = in_month.map(|record| 2 * record.interval).fold(DEFAULT_TARGET_MS, u64::max);
        let target = self.target_ms.unwrap_or(default_target);

        let mut days =
            Vec::from_iter(self.days.iter().map(|day| ReportedDay { from: utc(*day), ..Default::default() }));
        let mut vms = Vec::from_iter(by_vm.values().filter_map(|records| self.vm(records, target, &mut days)));
        vms.sort_by(|one, other| one.name.cmp(&other.name));
        let mut report = MonthReport {
            month: self.month.to_string(),
            time_zone: self.zone.to_string(),
            site,
            peer: self.peer.clone(),
            from: utc(self.from),
            until: utc(self.until),
            rpo_seconds: target / 1000,
            vms,
            days,
            runs: self.runs(state, runs),
            missing,
            html: String::new(),
        };
        report.html = month_html::render(&report, self.zone);
        Ok(report)
    }

    /// Merges the runs that have `ended` with those of the committed state, which knows their latest results.
    fn runs(&self, state: &State, ended: Vec<ReportedRun>) -> Vec<ReportedRun> {
        let committed = state.runs.runs_with(&self.peer).filter(|(_, run)| !state.vm_records().is_selftest_run(run));
        let committed =
            committed.map(|(id, run)| ReportedRun::new(run_status(state, Some(id), run, None), run.peer.clone()));
        let runs = ended.into_iter().chain(committed);
        let runs = runs.filter(|run| run.peer == self.peer && (self.from..self.until).contains(&run.begun_at.0.0));
        let mut latest = BTreeMap::new();
        latest.extend(runs.map(|run| ((run.begun_at, run.id), run)));
        latest.into_values().collect()
    }

    /// Computes one VM's figures, and adds them to `days`. Returns `None` if it was not protected in the month.
    fn vm(&self, records: &[Record], target: u64, days: &mut [ReportedDay]) -> Option<ReportedVm> {
        let spans = || records.iter().flat_map(|record| &record.spans);
        let (mut met, mut missed, mut total, mut worst) = (0_u64, 0_u64, 0_u64, None::<(u64, Span)>);
        for (from, until, evidence) in self.protected_periods(records) {
            let (met_ms, missed_ms) = evidence.map_or((0, 0), |span| judge(span.age, from, until, target));
            (met, missed, total) = (met + met_ms, missed + missed_ms, total + until - from);
            let day = &mut days[self.days.partition_point(|day| *day <= from) - 1];
            day.has_unknown |= met_ms + missed_ms < until - from;
            let Some(span) = evidence else { continue };
            let peak = age_at(span.age, until);
            day.worst_seconds = day.worst_seconds.max(Some(peak.div_ceil(1000)));
            if worst.is_none_or(|(worst, _)| peak > worst) {
                worst = Some((peak, if span.age == Age::Peak(peak) { span } else { Span { until, ..span } }));
            }
        }
        let worst_gap = worst.map(|(peak, span)| {
            let (from, cause) = match span.age {
                Age::Exact(taken_at) | Age::AtLeast(taken_at) => {
                    let parts =
                        spans().filter(|part| [Age::Exact(taken_at), Age::AtLeast(taken_at)].contains(&part.age));
                    (taken_at, parts.map(|part| part.cause).fold(span.cause, GapCause::max))
                }
                Age::Peak(_) | Age::Initial => (span.from, span.cause),
            };
            RpoGap { seconds: peak.div_ceil(1000), from: utc(from), until: utc(span.until), cause }
        });
        let end_in_month =
            |record: &&Record| record.spans.iter().filter(|span| span.from < self.until).map(|span| span.until).max();
        let latest = records.iter().max_by_key(end_in_month)?;
        Some(ReportedVm {
            uuid: latest.vm,
            name: latest.name.clone(),
            met_seconds: met / 1000,
            missed_seconds: missed.div_ceil(1000),
            unknown_seconds: (total - met - missed).div_ceil(1000),
            met_percent: (met * 10_000).checked_div(total)? as f64 / 100.0,
            worst_gap,
            proven_at: records
                .iter()
                .filter_map(|record| record.proven_at)
                .filter(|at| *at < self.until)
                .max()
                .map(utc),
            stored_bytes: latest.bytes.filter(|_| end_in_month(&latest).is_some()),
        })
    }

    /// Divides the time for which a VM was protected into periods within one day, each with its best evidence, if any.
    fn protected_periods(&self, records: &[Record]) -> Vec<(u64, u64, Option<Span>)> {
        let mut spans = Vec::from_iter(records.iter().flat_map(|record| &record.spans).copied());
        spans.sort_by_key(|span| span.from);
        let changes = self.protection_changes(records);
        let bounds = spans.iter().flat_map(|span| [span.from, span.until]).chain(changes.keys().copied());
        let bounds = bounds.chain(self.days.iter().copied()).chain([self.until]);
        let bounds = Vec::from_iter(BTreeSet::from_iter(bounds.map(|time| time.clamp(self.from, self.until))));

        let (mut spans, mut changes) = (spans.into_iter().peekable(), changes.into_iter().peekable());
        let (mut active, mut periods, mut is_protected) = (Vec::<Span>::new(), Vec::new(), false);
        // A point that was captured at this time or later is known to have arrived.
        let mut arrived = 0;
        for (from, until) in bounds.windows(2).map(|pair| (pair[0], pair[1])) {
            active.extend(std::iter::from_fn(|| spans.next_if(|span| span.from <= from)));
            arrived = active.iter().filter_map(|span| arrived_by(span, from)).fold(arrived, u64::max);
            active.retain(|span| span.until > from);
            while let Some((_, begins)) = changes.next_if(|(time, _)| *time <= from) {
                is_protected = begins;
            }
            is_protected |= active.iter().any(|span| arrived_by(span, from).is_some());
            let evidence = active.iter().filter_map(|span| match span.age {
                // Its host did not know that another had taken over.
                Age::Exact(taken_at) | Age::AtLeast(taken_at) if taken_at < arrived => None,
                Age::AtLeast(taken_at) if taken_at == arrived => Some(Span { age: Age::Exact(taken_at), ..*span }),
                Age::Initial => None,
                _ => Some(*span),
            });
            let best = evidence.min_by_key(|span| (matches!(span.age, Age::AtLeast(_)), age_at(span.age, until)));
            let is_initial = active.iter().any(|span| span.age == Age::Initial && arrived <= span.from);
            periods.extend((is_protected && !is_initial).then_some((from, until, best)));
        }
        periods
    }

    /// Returns when a VM's replication began (true) and ended (false).
    fn protection_changes(&self, records: &[Record]) -> BTreeMap<u64, bool> {
        // Without any evidence, an old end does not show that a VM which is replicated now stayed unprotected.
        let has_evidence = records.iter().flat_map(|record| &record.spans).any(|span| span.until >= self.from);
        let holds = |record: &&Record| {
            has_evidence || !records.iter().any(|other| other.ended_at.is_none() && other.since == record.since)
        };
        let mut changes = BTreeMap::new();
        changes.extend(records.iter().flat_map(|record| [(record.since, true), (record.watched_at, true)]));
        changes.extend(records.iter().filter(holds).filter_map(|record| Some((record.ended_at?, false))));
        changes
    }
}

/// Returns the capture time of a point that `span` shows to have arrived by `time`, or an earlier time.
fn arrived_by(span: &Span, time: u64) -> Option<u64> {
    match span.age {
        Age::Exact(taken_at) => Some(taken_at),
        Age::Peak(peak) => Some(span.until.min(time).saturating_sub(peak)),
        Age::AtLeast(_) | Age::Initial => None,
    }
}

fn age_at(age: Age, time: u64) -> u64 {
    match age {
        Age::Peak(peak) => peak,
        Age::Exact(taken_at) | Age::AtLeast(taken_at) => time.saturating_sub(taken_at),
        Age::Initial => 0,
    }
}

/// Returns how much of a period has met `target`, and how much has missed it. The rest is unknown.
fn judge(age: Age, from: u64, until: u64, target: u64) -> (u64, u64) {
    let late = |taken_at: u64| until - taken_at.saturating_add(target).clamp(from, until);
    match age {
        Age::Peak(peak) if peak <= target => (until - from, 0),
        Age::Exact(taken_at) => (until - from - late(taken_at), late(taken_at)),
        Age::AtLeast(taken_at) => (0, late(taken_at)),
        Age::Peak(_) | Age::Initial => (0, 0),
    }
}
