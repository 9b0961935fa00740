//! The evidence for the monthly report, and how a host collects it.
//!
//! A VM's RPO at a moment is the age, by capture time, of the newest recovery point that had arrived. The host that sends
//! or stores the VM notes each arrival. It joins ordinary cycles into one [`Span`] with their peak age, and keeps each
//! longer gap on its own, so the target can be chosen afterwards. All times are in milliseconds.

use std::collections::BTreeMap;

use landfall_api::shapes::event::GapCause;
use landfall_proto::id::{Fqdn, MemberId, UnixMillis, VmId};
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use serde::{Deserialize, Serialize};

use crate::vms::health_rules::known_age_ms;

/// The number of finished spans in a record, which covers a day. It keeps the 11 longest gaps apart, and limits a record
/// to about 2.4 KB.
const SPANS_MAX: usize = 24;
/// The number of closed records that can wait for a full disk. The time of further ones becomes unknown.
const CLOSED_MAX: usize = 16_384;

/// What is known about the age of the newest recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Age {
    /// Points kept arriving, and this was the greatest age.
    Peak(u64),
    /// The newest point was captured at this time.
    Exact(u64),
    /// No point was newer than the one captured at this time, but it is unknown when that one arrived.
    AtLeast(u64),
    /// The VM's first point had not arrived, so it was not protected yet.
    Initial,
}

/// A period with one kind of evidence. The short names keep 400 days of them small.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The start.
    #[serde(rename = "f")]
    pub from: u64,
    /// The end, which is not part of the span.
    #[serde(rename = "u")]
    pub until: u64,
    /// The age of the newest point.
    #[serde(rename = "a")]
    pub age: Age,
    /// Why the next point was late.
    #[serde(rename = "c")]
    pub cause: GapCause,
}

impl Span {
    fn peak(self) -> Option<u64> {
        match self.age {
            Age::Peak(peak) => Some(peak),
            Age::Exact(taken_at) => Some(self.until.saturating_sub(taken_at)),
            Age::AtLeast(_) | Age::Initial => None,
        }
    }

    /// Returns the peak age of this span and `next`, if one span can replace the two.
    fn joint_peak(self, next: Self) -> Option<u64> {
        (self.until == next.from).then_some(self.peak()?.max(next.peak()?))
    }
}

/// What one host has seen of one VM, for up to a day.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The VM's UUID.
    pub vm: VmId,
    /// The VM's name.
    pub name: String,
    /// The site that the VM replicates to or from.
    pub peer: Fqdn,
    /// When replication was enabled.
    pub since: u64,
    /// When the host began to watch the VM. A replica that is enabled again keeps its `since`.
    pub watched_at: u64,
    /// When replication ended, if the host has seen that.
    pub ended_at: Option<u64>,
    /// The replication interval.
    pub interval: u64,
    /// The disk space of the replica, at the replica site.
    pub bytes: Option<u64>,
    /// When the VM last booted in a drill.
    pub proven_at: Option<u64>,
    /// The evidence, oldest first.
    pub spans: Vec<Span>,
}

impl Record {
    /// Returns a record without evidence, if `vm` is replicated between this site and another.
    pub fn current(state: &State, vm: VmId) -> Option<Self> {
        let record = state.vm(vm);
        let (since, frequency, bytes) = match record.primary() {
            Some(primary) => (primary.created_at.0, primary.frequency, None),
            None => {
                let replica = record.replica().filter(|_| record.ended_at().is_none())?;
                (replica.created_at.0, replica.frequency, replica.allocated.0.filter(|_| replica.acknowledged))
            }
        };
        let peer = record.peer().filter(|peer| state.cap() != Some(*peer) && !is_selftest(vm))?.clone();
        let (name, interval) = (record.spec()?.name.to_string(), u64::from(u32::from(frequency)) * 1000);
        let (proven_at, spans) = (record.proven().map(|proven| proven.at.0), Vec::new());
        Some(Self { vm, name, peer, since, watched_at: since, ended_at: None, interval, bytes, proven_at, spans })
    }

    /// Returns true if a report on this period needs the record. It needs every end of replication, however old.
    pub fn concerns(&self, from: u64, until: u64) -> bool {
        self.ended_at.is_some() || self.spans.iter().any(|span| span.from < until && span.until >= from)
    }

    fn is_same_replication(&self, other: &Self) -> bool {
        (self.since, &self.peer) == (other.since, &other.peer)
    }

    /// Returns the greatest age that counts as an ordinary cycle.
    fn usual_age(&self) -> u64 {
        self.interval + (self.interval / 2).max(30_000)
    }

    /// Adds `span`, and joins the two neighbours with the lowest peak if they are ordinary or the record is full.
    fn push(&mut self, span: Span) {
        self.spans.push(span);
        let pairs = self.spans.windows(2).enumerate();
        let lowest = pairs.filter_map(|(index, pair)| Some((pair[0].joint_peak(pair[1])?, index))).min();
        if let Some((peak, index)) =
            lowest.filter(|(peak, _)| *peak <= self.usual_age() || self.spans.len() > SPANS_MAX)
        {
            let from = self.spans.remove(index).from;
            self.spans[index] = Span { from, age: Age::Peak(peak), cause: GapCause::Cycles, ..self.spans[index] };
        }
        self.spans.truncate(SPANS_MAX);
    }
}

/// Returns the VMs that this site sends or stores.
pub fn replicated_vms(state: &State) -> impl Iterator<Item = VmId> {
    state.vms.primaries.keys().chain(state.vms.replicas.keys()).copied()
}

/// Returns the host that learns of each new point of `vm`: its sender, or else its replica host.
pub fn recording_host(state: &State, vm: VmId) -> Option<MemberId> {
    let record = state.vm(vm);
    record.primary().map_or_else(|| Some(record.replica()?.receiver()), |primary| primary.sender)
}

/// Returns the newest intact point that has come from the other site. Those of a failed-over VM are on the same site as
/// the VM, so they would not survive its loss.
pub fn newest_received<'a>(state: &State, vm: VmId, points: &'a [Point]) -> Option<&'a Point> {
    points.iter().rfind(|point| point.state == PointState::Listed && !state.vm(vm).is_own_point(point.sequence))
}

/// Returns the reason for which the committed state keeps `vm` from getting points.
pub fn committed_cause(state: &State, vm: VmId) -> Option<GapCause> {
    let record = state.vm(vm);
    let stop = record.primary().map_or_else(|| record.replica()?.stopped.as_ref(), |primary| primary.stopped.as_ref());
    let causes = [
        (record.is_pinned() || record.is_leaving_or_branched(), GapCause::FailedOver),
        (record.gone_since().is_some(), GapCause::VmGone),
        (record.paused_since().is_some() || record.is_paused_at_peer() || stop.is_some(), GapCause::Paused),
    ];
    causes.into_iter().find_map(|(applies, cause)| applies.then_some(cause))
}

/// The open record of one VM.
#[derive(Debug)]
struct Watch {
    record: Record,
    /// The capture time of the newest point, and whether the clocks agreed well enough to tell its age.
    newest: Option<(u64, bool)>,
    /// When the wait for the next point began, or the record if that is later.
    waits_since: u64,
    /// Why that wait is long.
    cause: GapCause,
    /// When this host last knew that the VM was its own to watch.
    confirmed_at: u64,
    /// Whether the host has seen the VM without any point.
    was_empty: bool,
}

impl Watch {
    /// Returns the wait for the next point, up to `until`.
    fn wait(&self, until: u64) -> Option<Span> {
        let (taken_at, _) = self.newest.filter(|(_, is_dated)| *is_dated && self.waits_since <= until)?;
        Some(Span { from: self.waits_since, until, age: Age::Exact(taken_at), cause: self.cause })
    }

    fn snapshot(&self, until: u64) -> Record {
        let mut record = self.record.clone();
        record.spans.extend(self.wait(until));
        record
    }

    fn observe(&mut self, point: &Point, now: u64) {
        let (taken_at, age) = (point.taken_at.0, known_age_ms(point.taken_at, UnixMillis(now)));
        let is_late = age.is_some_and(|age| age > self.record.usual_age());
        let span = match self.newest {
            Some((known, _)) if known == taken_at => return,
            Some(_) => self.wait(now),
            None if self.was_empty && point.sequence == 1 => {
                Some(Span { from: self.record.since, until: now, age: Age::Initial, cause: self.cause })
            }
            // The host has restarted or taken over, and knows only that no later point has arrived.
            None => {
                let cause = if is_late { self.cause.max(GapCause::HostDown) } else { self.cause };
                age.and(Some(Span { from: taken_at, until: now, age: Age::AtLeast(taken_at), cause }))
            }
        };
        if let Some(span) = span {
            self.record.push(span);
        }
        // The first point after an outage was often captured before it, so the same cause keeps the RPO high.
        self.cause = span.filter(|_| is_late).map(|span| span.cause).unwrap_or_default();
        (self.newest, self.waits_since) = (Some((taken_at, age.is_some())), now);
    }
}

/// Collects the records of the VMs that one host sends or stores.
#[derive(Debug, Default)]
pub struct Recorder {
    watches: BTreeMap<VmId, Watch>,
    /// The records that are complete and wait to be stored, oldest first.
    pub closed: Vec<Record>,
}

impl Recorder {
    /// Returns true if `vm` has an open record.
    pub fn watches(&self, vm: VmId) -> bool {
        self.watches.contains_key(&vm)
    }

    /// Notes the `newest` point of the VM whose [current](Record::current) record is given.
    pub fn observe(&mut self, current: Record, newest: Option<&Point>, now: u64) {
        let watch = self.watch(current, now);
        match newest {
            Some(point) => watch.observe(point, now),
            None => watch.was_empty = true,
        }
    }

    /// Notes what delays the next point. `newest` may be out of date, so it counts only if no point was observed.
    pub fn review(&mut self, current: Record, newest: Option<&Point>, cause: GapCause, now: u64) {
        let watch = self.watch(current, now);
        watch.cause = watch.cause.max(cause);
        if let (None, Some(point)) = (watch.newest, newest) {
            watch.observe(point, now);
        }
    }

    /// Closes the records of the VMs that another host has taken over from `me`, or whose replication has ended.
    pub fn release(&mut self, state: &State, me: MemberId, now: u64) {
        let has_ended = |record: &Record| {
            Record::current(state, record.vm).is_none_or(|current| !current.is_same_replication(record))
        };
        // Those from before a restart may have ended at any time since.
        for record in self.closed.iter_mut().filter(|record| record.ended_at.is_none() && has_ended(record)) {
            record.ended_at = Some(now);
        }
        for (vm, has_ended) in Vec::from_iter(self.watches.iter().map(|(vm, watch)| (*vm, has_ended(&watch.record)))) {
            if has_ended || recording_host(state, vm).is_some_and(|host| host != me) {
                self.stop_watching(vm, has_ended);
            }
        }
    }

    /// Closes the record of `vm` at the time when it was last confirmed.
    pub(super) fn stop_watching(&mut self, vm: VmId, has_ended: bool) {
        let Some(watch) = self.watches.remove(&vm) else { return };
        let ended_at = has_ended.then_some(watch.confirmed_at);
        self.close(Record { ended_at, ..watch.snapshot(watch.confirmed_at) });
    }

    /// Returns the open records as they would be if they were closed now.
    pub fn open_records(&self, now: u64) -> Vec<Record> {
        self.watches.values().map(|watch| watch.snapshot(now)).filter(|record| !record.spans.is_empty()).collect()
    }

    /// Closes all records, and continues with new ones.
    pub fn close_all(&mut self, now: u64) {
        self.open_records(now).into_iter().for_each(|record| self.close(record));
        for watch in self.watches.values_mut() {
            (watch.record.spans, watch.waits_since, watch.confirmed_at) = (Vec::new(), now, now);
        }
    }

    fn close(&mut self, record: Record) {
        if self.closed.len() < CLOSED_MAX {
            self.closed.push(record);
        }
    }

    fn watch(&mut self, current: Record, now: u64) -> &mut Watch {
        if self.watches.get(&current.vm).is_some_and(|watch| !watch.record.is_same_replication(&current)) {
            self.stop_watching(current.vm, true);
        }
        let watch = self.watches.entry(current.vm).or_insert_with(|| Watch {
            record: Record { watched_at: now, ..current.clone() },
            newest: None,
            waits_since: now,
            cause: GapCause::default(),
            confirmed_at: now,
            was_empty: false,
        });
        let (watched_at, spans) = (watch.record.watched_at, std::mem::take(&mut watch.record.spans));
        (watch.record, watch.confirmed_at) = (Record { watched_at, spans, ..current }, now);
        watch
    }
}
