//! Stores the records of each VM's RPO, from which `site report --month` is computed.
//!
//! A record is open for up to a day, and is then appended to a log of its own. Meanwhile one file has all open records.
//! It is replaced every hour, and its records count as closed after a restart.

use std::io;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::control::Point;
use landfall_proto::message::site::{EventCursor, EventLog, EventPage};
use landfall_proto::model::Primary;
use landfall_store::State;
use landfall_store::files::{Files, SECRET};
use landfall_store::limits::FILE_BYTES;
use parking_lot::Mutex;

use super::segments;
use crate::decide::site::report::records::{Record, Recorder, newest_received, recording_host};
use crate::node::Node;

const OPEN_RECORDS: &str = "events/rpo-open.jsonl";
/// The number of records that are appended with one sync. They leave at most 4 % of a segment unused.
const BATCH_LEN: usize = 16;
/// The segment number under which a page has the records that are not in the log yet.
const UNSTORED: u64 = u64::MAX;

/// This host's records that are not in the log yet.
#[derive(Default)]
pub struct RpoRecords {
    /// Collects the records. Read the committed state only after locking it, so that it sees the states in order.
    pub recorder: Mutex<Recorder>,
    is_loaded: Mutex<bool>,
}

/// Returns the record of `vm` without evidence, with the interval that is in effect.
pub fn current_record(node: &Node, state: &State, vm: VmId) -> Option<Record> {
    let record = Record::current(state, vm)?;
    let interval = node.config.testing.interval.map_or(record.interval, |interval| interval.as_millis() as u64);
    Some(Record { interval, ..record })
}

/// Notes the `points` that this host stores for `vm`.
pub fn observe_stored(node: &Node, vm: VmId, points: &[Point]) {
    observe(node, vm, |state| state.vm(vm).primary().is_none().then(|| newest_received(state, vm, points)));
}

/// Notes the `newest` point that the replica site has acknowledged to the sender of `primary`.
pub fn observe_acknowledged(node: &Node, primary: &Primary, newest: Option<&Point>) {
    let vm = primary.vm.id;
    observe(node, vm, |state| state.vm(vm).primary().filter(|committed| committed.to == primary.to).map(|_| newest));
}

/// Notes the point that `newest` returns. That returns `None` if its points are not those of the VM's replication.
fn observe<'a>(node: &Node, vm: VmId, newest: impl FnOnce(&State) -> Option<Option<&'a Point>>) {
    let mut recorder = node.history.rpo.recorder.lock();
    let state = node.state();
    if recording_host(&state, vm) == Some(node.me)
        && let Some((current, newest)) = current_record(node, &state, vm).zip(newest(&state))
    {
        recorder.observe(current, newest, node.outside.clock.wall().0);
    }
}

/// Parses the lines of a page, and skips those that are damaged.
pub fn parse_page(lines: &[u8]) -> Vec<Record> {
    lines.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok()).collect()
}

fn to_lines(records: &[Record]) -> io::Result<String> {
    records.iter().map(|record| Ok(format!("\n{}", serde_json::to_string(record)?))).collect()
}

impl RpoRecords {
    /// Takes over the records that were open when the agent last ran. Only the first successful call does anything.
    pub(super) fn load(&self, files: &dyn Files) -> io::Result<()> {
        let mut is_loaded = self.is_loaded.lock();
        if !*is_loaded {
            let records = parse_page(&files.read(OPEN_RECORDS)?.unwrap_or_default());
            self.recorder.lock().closed.extend(records);
            *is_loaded = true;
        }
        Ok(())
    }

    /// Appends the closed records to the log, and saves the open ones. Calls must not overlap.
    pub(super) fn save(&self, files: &dyn Files, now: u64, retention_time: Option<UnixMillis>) -> io::Result<()> {
        self.load(files)?;
        let mut open = to_lines(&self.recorder.lock().open_records(now))?;
        if open.len() as u64 > FILE_BYTES {
            self.recorder.lock().close_all(now);
            open.clear();
        }
        let closed = self.recorder.lock().closed.clone();
        for batch in closed.chunks(BATCH_LEN) {
            segments::append_lines(files, EventLog::Rpo, &to_lines(batch)?, retention_time)?;
            self.recorder.lock().closed.drain(..batch.len());
        }
        match open.is_empty() {
            true => files.remove(OPEN_RECORDS).map(drop),
            false => files.write(OPEN_RECORDS, open.as_bytes(), SECRET),
        }
    }

    /// Returns the lines of a page, and where the next page begins. The first pages come from memory, so a report is up to
    /// date without a write.
    pub(super) fn read_page(
        &self,
        files: &dyn Files,
        page: &EventPage,
        now: u64,
    ) -> io::Result<(Vec<u8>, Option<EventCursor>)> {
        let is_selected = |record: &Record| {
            record.concerns(page.since.map_or(0, |since| since.0), page.until.map_or(u64::MAX, |until| until.0))
                && page.peer.as_ref().is_none_or(|peer| record.peer == *peer)
        };
        let (UNSTORED, end) = page.before.unwrap_or((UNSTORED, u64::MAX)) else {
            return segments::read_lines(files, page, |line| {
                serde_json::from_slice::<Record>(line).is_ok_and(|record| is_selected(&record))
            });
        };
        self.load(files)?;
        let mut records = {
            let recorder = self.recorder.lock();
            [recorder.open_records(now), recorder.closed.clone()].concat()
        };
        records.retain(is_selected);
        let end = end.min(records.len() as u64) as usize;
        let start = end.saturating_sub(BATCH_LEN);
        let next = if start > 0 { (UNSTORED, start as u64) } else { (UNSTORED - 1, u64::MAX) };
        Ok((to_lines(&records[start..end])?.into_bytes(), Some(next)))
    }
}

#[cfg(test)]
mod tests {
    use landfall_api::shapes::event::GapCause;
    use landfall_proto::id::Root;
    use landfall_proto::limits::CONTROL_FRAME_MAX;
    use landfall_proto::message::control::{Consistency, PointState};
    use landfall_store::files::MemoryFiles;

    use super::*;

    const START: u64 = 1_796_083_200_000;
    const HOUR: u64 = 3_600_000;

    fn record(vm: u128) -> Record {
        let (vm, name) = (VmId(uuid::Uuid::from_u128(vm)), "a-vm-with-a-fairly-long-name".to_owned());
        let (peer, bytes, proven_at) = ("branch-office.example.com".parse().unwrap(), Some(1 << 40), Some(START));
        let (since, interval, spans) = (START, 30_000, Vec::new());
        Record { vm, name, peer, since, watched_at: since, ended_at: None, interval, bytes, proven_at, spans }
    }

    fn deliver(records: &RpoRecords, vm: u128, at: u64) {
        let point = Point {
            sequence: 2,
            taken_at: UnixMillis(at),
            consistency: Consistency::Crash,
            bytes: 0,
            root: Root([0; 32]),
            copies: Vec::new(),
            state: PointState::Listed,
            stays: true,
            verified_at: None,
            is_uncompared: Default::default(),
        };
        records.recorder.lock().observe(record(vm), Some(&point), at);
    }

    fn read_all(records: &RpoRecords, files: &dyn Files, now: u64) -> Vec<Record> {
        let (mut page, mut all) = (EventPage { log: EventLog::Rpo, ..EventPage::default() }, Vec::new());
        loop {
            let (lines, next) = records.read_page(files, &page, now).unwrap();
            assert!(lines.len() < CONTROL_FRAME_MAX - 100, "{} bytes", lines.len());
            all.extend(parse_page(&lines));
            page.before = next;
            if next.is_none() {
                return all;
            }
        }
    }

    #[test]
    fn crash_loses_only_the_time_since_the_last_save() {
        let (files, before) = (MemoryFiles::new(), RpoRecords::default());
        (0..40).for_each(|vm| deliver(&before, vm, START));
        before.save(&files, START + HOUR, None).unwrap();
        assert!(files.list("events/rpo").unwrap().is_empty(), "an open record is not appended");
        let ends = |records: Vec<Record>| Vec::from_iter(records.iter().map(|record| record.spans[1].until));
        assert_eq!(ends(read_all(&before, &files, START + 2 * HOUR)), [START + 2 * HOUR; 40]);

        let after = RpoRecords::default();
        assert_eq!(ends(read_all(&after, &files, START + 3 * HOUR)), [START + HOUR; 40]);
        after.save(&files, START + 3 * HOUR, None).unwrap();
        assert_eq!(files.read(OPEN_RECORDS).unwrap(), None);
        assert_eq!(ends(read_all(&RpoRecords::default(), &files, START + 4 * HOUR)), [START + HOUR; 40]);
    }

    #[test]
    fn days_on_which_every_cycle_of_500_vms_is_late_fit_the_log_400_times() {
        let (files, records) = (MemoryFiles::new(), RpoRecords::default());
        for vm in 0..500 {
            for at in (0..30).map(|cycle| START + cycle * HOUR / 2) {
                deliver(&records, vm, at);
                records.recorder.lock().review(record(vm), None, GapCause::Unreachable, at);
            }
        }
        records.save(&files, START + 24 * HOUR, None).unwrap();
        let sizes = files.list("events/rpo").unwrap().into_iter();
        let bytes: usize = sizes.map(|name| files.read(&format!("events/rpo/{name}")).unwrap().unwrap().len()).sum();
        let room = (segments::segments_max(EventLog::Rpo) as u64 - 1) * FILE_BYTES / 100 * 96;
        assert!((FILE_BYTES..room / 400).contains(&(bytes as u64)), "a day has {bytes} bytes");
        assert!(files.list("events/other").unwrap().is_empty());
        assert_eq!(read_all(&RpoRecords::default(), &files, START).len(), 500);
    }
}
