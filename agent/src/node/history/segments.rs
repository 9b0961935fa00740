//! The files of the event history: a log of JSON lines for each [`EventLog`].
//!
//! Each log has its own size limit, so a flood of other events cannot displace a request. A log is a folder of segments,
//! which are named by their number and the retention time at which they were begun. Only whole segments are deleted,
//! and only when an event is appended, so an idle host writes nothing.

use std::io::{self, ErrorKind};

use landfall_api::shapes::event::{RUN_ENDED_KIND, StoredEvent};
use landfall_proto::id::UnixMillis;
use landfall_proto::message::site::{EventCursor, EventLog, EventPage};
use landfall_store::files::Files;

const DAY_MS: u64 = 24 * 3600 * 1000;
/// How long events are kept: enough to compare a month with the same month of the previous year.
const RETENTION_MS: u64 = 400 * DAY_MS;
/// How long a segment takes events, unless it reaches the 1 MiB of a small file first.
const SEGMENT_SPAN_MS: u64 = 7 * DAY_MS;

/// The limits of an event's texts in bytes, and of its number of fields. They keep its JSON below 40 KiB.
const MESSAGE_MAX: usize = 2000;
const FIELD_MAX: usize = 400;
const FIELDS_MAX: usize = 32;
/// The size at which a page ends. With its last event, it still fits a control frame.
const PAGE_BYTES: usize = 32 * 1024;

#[derive(Clone, Copy)]
struct Segment {
    folder: &'static str,
    number: u64,
    begun_at: u64,
}

impl Segment {
    fn path(self) -> String {
        format!("{}/{:010}-{}.jsonl", self.folder, self.number, self.begun_at)
    }
}

fn folder(log: EventLog) -> &'static str {
    match log {
        EventLog::Other => "events/other",
        EventLog::Requests => "events/requests",
        EventLog::Rpo => "events/rpo",
    }
}

/// Returns the number of segments in `log`, and so its size in MiB. The retention period needs 59 that are not full.
/// The records of 500 VMs need about 80, and nearly all if every record is full.
pub(super) fn segments_max(log: EventLog) -> usize {
    if log == EventLog::Rpo { 512 } else { 64 }
}

/// Lists the segments in `folder`, oldest first.
fn list(files: &dyn Files, folder: &'static str) -> io::Result<Vec<Segment>> {
    let parse = |name: &String| {
        let (number, begun_at) = name.strip_suffix(".jsonl")?.split_once('-')?;
        Some(Segment { folder, number: number.parse().ok()?, begun_at: begun_at.parse().ok()? })
    };
    Ok(files.list(folder)?.iter().filter_map(parse).collect())
}

/// Cuts an event's texts, which may come from another site, and replaces their control characters.
fn clean(stored: &mut StoredEvent) {
    let cut = |text: &mut String, max: usize| {
        *text = text[..text.floor_char_boundary(max)].replace(char::is_control, " ");
    };
    let event = &mut stored.event;
    event.fields = std::mem::take(&mut event.fields).into_iter().take(FIELDS_MAX).collect();
    cut(&mut event.message, MESSAGE_MAX);
    for text in event.fields.values_mut().chain([&mut event.kind]).chain(&mut stored.vm_name) {
        cut(text, FIELD_MAX);
    }
}

/// Appends an event to its log. The monthly report lists runs, so their results are kept like requests.
pub(super) fn append(files: &dyn Files, mut stored: StoredEvent, now: Option<UnixMillis>) -> io::Result<()> {
    let is_kept = stored.event.is_request() || stored.event.kind == RUN_ENDED_KIND;
    clean(&mut stored);
    // The line break comes first, so that a line which a power cut or a full disk has torn does not spoil this one.
    let line = format!("\n{}", serde_json::to_string(&stored)?);
    append_lines(files, if is_kept { EventLog::Requests } else { EventLog::Other }, &line, now)
}

/// Appends `lines` at the retention time `now`. Without that time, nothing expires. Ordinary events are not synced.
pub(super) fn append_lines(files: &dyn Files, log: EventLog, lines: &str, now: Option<UnixMillis>) -> io::Result<()> {
    let (is_durable, now) = (log != EventLog::Other, now.unwrap_or_default().0);
    let segments = list(files, folder(log))?;
    let last = segments.last().copied();
    if let Some(last) = last.filter(|last| now.saturating_sub(last.begun_at) < SEGMENT_SPAN_MS) {
        match files.append(&last.path(), lines.as_bytes(), is_durable) {
            Err(error) if error.kind() == ErrorKind::FileTooLarge => {}
            result => return result,
        }
    }
    for (index, segment) in segments.iter().enumerate() {
        // A segment's events are all older than the next segment.
        let has_expired = segments.get(index + 1).is_some_and(|next| now.saturating_sub(next.begun_at) > RETENTION_MS);
        if has_expired || segments.len() - index >= segments_max(log) {
            files.remove(&segment.path())?;
        }
    }
    let (number, begun_at) = last.map_or((0, now), |last| (last.number.saturating_add(1), now.max(last.begun_at)));
    files.append(&Segment { folder: folder(log), number, begun_at }.path(), lines.as_bytes(), is_durable)
}

/// Parses the lines of a page, and skips those that are damaged.
pub fn parse_page(lines: &[u8]) -> Vec<StoredEvent> {
    let events = lines.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice(line).ok());
    let mut events: Vec<StoredEvent> = events.collect();
    events.iter_mut().for_each(clean);
    events
}

/// Reads a page of events.
pub(super) fn read_page(files: &dyn Files, page: &EventPage) -> io::Result<(Vec<u8>, Option<EventCursor>)> {
    let is_selected = |stored: StoredEvent| {
        page.since.is_none_or(|since| stored.event.at.0 >= since)
            && page.until.is_none_or(|until| stored.event.at.0 < until)
            && page.peer.as_ref().is_none_or(|peer| stored.peers.contains(peer))
    };
    read_lines(files, page, |line| serde_json::from_slice(line).is_ok_and(is_selected))
}

/// Returns the selected lines of a page, newest first, and where the next page begins. Reads one segment at most, so a
/// page may be empty although more follow.
pub(super) fn read_lines(
    files: &dyn Files,
    page: &EventPage,
    is_selected: impl Fn(&[u8]) -> bool,
) -> io::Result<(Vec<u8>, Option<EventCursor>)> {
    let (number, offset) = page.before.unwrap_or((u64::MAX, u64::MAX));
    let segments = list(files, folder(page.log))?;
    let Some(segment) = segments.iter().rfind(|segment| segment.number <= number) else {
        return Ok((Vec::new(), None));
    };
    let content = files.read_appended(&segment.path())?.unwrap_or_default();
    let mut end = if segment.number == number { offset.min(content.len() as u64) as usize } else { content.len() };
    let mut lines = Vec::new();
    // After a power cut, zeroes can follow the last whole line.
    for line in content[..end].rsplit(|byte| matches!(byte, b'\n' | 0)) {
        if lines.len() >= PAGE_BYTES {
            return Ok((lines, Some((segment.number, end as u64))));
        }
        end = end.saturating_sub(line.len() + 1);
        if is_selected(line) {
            lines.extend_from_slice(line);
            lines.push(b'\n');
        }
    }
    Ok((lines, segment.number.checked_sub(1).map(|previous| (previous, u64::MAX))))
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::os::unix::fs::PermissionsExt;

    use landfall_api::shapes::event::{Event, REQUEST_KIND, Severity};
    use landfall_proto::limits::CONTROL_FRAME_MAX;
    use landfall_store::files::{DiskFiles, MemoryFiles};

    use super::*;

    /// Returns an event whose ID is also its time.
    fn event(id: u64, kind: &str) -> StoredEvent {
        let (at, severity, kind, fields) = (UnixMillis(id).into(), Severity::Info, kind.to_owned(), BTreeMap::new());
        let event = Event { id, at, severity, kind, node: None, vm: None, message: "text".to_owned(), fields };
        StoredEvent { event, recorded_by: "r1".parse().unwrap(), vm_name: None, peers: BTreeSet::new() }
    }

    /// Reads all pages, and returns the IDs, oldest first.
    fn ids(files: &dyn Files, mut page: EventPage) -> Vec<u64> {
        let mut ids = Vec::new();
        loop {
            let (lines, next) = read_page(files, &page).unwrap();
            assert!(lines.len() < CONTROL_FRAME_MAX - 100, "{} bytes", lines.len());
            ids.extend(parse_page(&lines).iter().map(|stored| stored.event.id));
            page.before = next;
            if next.is_none() {
                return ids.into_iter().rev().collect();
            }
        }
    }

    fn day(number: u64) -> Option<UnixMillis> {
        Some(UnixMillis(number * DAY_MS))
    }

    #[test]
    fn events_are_kept_for_400_days_of_retention_time() {
        let files = MemoryFiles::new();
        (1..=600).for_each(|id| append(&files, event(id, "daily"), day(id)).unwrap());
        let kept = ids(&files, EventPage::default());
        assert!((186..=200).contains(&kept[0]), "the oldest is of day {}", kept[0]);
        assert_eq!(kept, Vec::from_iter(kept[0]..=600));

        // The event's own time is years ahead, and the host has no retention time.
        append(&files, event(9000 * DAY_MS, "jumped"), None).unwrap();
        assert_eq!(ids(&files, EventPage::default()).len(), kept.len() + 1);
        let range = EventPage { since: Some(UnixMillis(300)), until: Some(UnixMillis(303)), ..EventPage::default() };
        assert_eq!(ids(&files, range), [300, 301, 302]);
    }

    #[test]
    fn flood_is_limited_in_size_and_displaces_no_request() {
        let files = MemoryFiles::new();
        append(&files, event(0, REQUEST_KIND), day(1)).unwrap();
        append(&files, event(1, RUN_ENDED_KIND), day(1)).unwrap();
        let filler = vec![b' '; landfall_store::limits::FILE_BYTES as usize - 2000];
        for id in 0..100 {
            let mut flood = event(id, "flood");
            flood.event.message = "x".repeat(1000);
            append(&files, flood, day(1)).unwrap();
            let last = *list(&files, folder(EventLog::Other)).unwrap().last().unwrap();
            files.append(&last.path(), &filler, false).unwrap();
        }
        let numbers =
            Vec::from_iter(list(&files, folder(EventLog::Other)).unwrap().iter().map(|segment| segment.number));
        assert_eq!(numbers, Vec::from_iter(36..100));
        assert_eq!(ids(&files, EventPage { log: EventLog::Requests, ..EventPage::default() }), [0, 1]);
    }

    #[test]
    fn pages_of_oversized_events_fit_a_frame_and_omit_nothing() {
        let files = MemoryFiles::new();
        for id in 0..40 {
            let mut huge = event(id, "huge");
            huge.event.message = "\"".repeat(100_000);
            huge.event.fields = (0..id * 3).map(|number| (number.to_string(), "\"\u{1b}\"".repeat(300))).collect();
            append(&files, huge, day(1)).unwrap();
        }
        assert_eq!(ids(&files, EventPage::default()), Vec::from_iter(0..40));
    }

    #[test]
    fn torn_line_spoils_no_other_event_and_files_are_private() {
        let root = tempfile::tempdir().unwrap();
        let files = DiskFiles::open(root.path()).unwrap();
        append(&files, event(1, "before"), day(1)).unwrap();
        let path = list(&files, folder(EventLog::Other)).unwrap()[0].path();
        files.append(&path, b"\0\0\0\n{\"id\":2,\"at", false).unwrap();
        append(&files, event(3, "after"), day(1)).unwrap();
        assert_eq!(ids(&files, EventPage::default()), [1, 3]);
        assert_eq!(std::fs::metadata(root.path().join(path)).unwrap().permissions().mode() & 0o077, 0);
    }
}
