//! The agent's in-memory event log for operators. Keeps the last 1,000 events, broadcasts new ones, and
//! queues them for the host's stored history. Recording never waits for the disk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::{NodeName, VmId};
use landfall_proto::seam::Clock;
use parking_lot::Mutex;
use tokio::sync::{Notify, broadcast};

use crate::refusal_limit::RefusalLimit;
use crate::shapes::event::{Event, RECENT_MAX, Severity};

/// The number of events queued per subscriber. A slow subscriber loses the oldest, and sees a gap in the IDs.
const SUBSCRIBER_QUEUE_LEN: usize = 256;

/// The maximum number of characters of a peer name or reason in an event. Both may be controlled by the peer.
const PEER_TEXT_MAX: usize = 256;

/// How long a repeated event about a VM is suppressed. After an hour, the repetition is worth recording.
const REPEAT_WINDOW_MS: u64 = 3600 * 1000;

/// The number of events that can wait for a full or hung disk. Users' requests have as many places again, so that a
/// flood of other events cannot crowd them out.
const UNSTORED_MAX: usize = 4096;

/// The event log: recent events, and a channel for subscribers.
#[derive(Clone)]
pub struct Events {
    clock: Arc<dyn Clock>,
    history: Arc<Mutex<EventHistory>>,
    subscribers: broadcast::Sender<Event>,
    recorded: Arc<Notify>,
}

#[derive(Default)]
struct EventHistory {
    recent: VecDeque<Event>,
    unstored: VecDeque<Event>,
    /// The number of events that did not fit into `unstored`, and are not reported yet.
    lost_count: u64,
    last_id: u64,
    limit: RefusalLimit,
}

impl EventHistory {
    /// Returns true if `event` is informational and repeats the latest event about its VM. Frequent retries would
    /// otherwise push their own cause out of the log.
    fn is_repeat(&self, event: &Event) -> bool {
        let last_event = self.recent.iter().rev().find(|previous| previous.vm == event.vm);
        let is_recent = |previous: &Event| event.at.0.0.saturating_sub(previous.at.0.0) < REPEAT_WINDOW_MS;
        event.vm.is_some()
            && !event.is_request()
            && event.severity == Severity::Info
            && last_event.is_some_and(|previous| {
                let content = |event: &Event| (event.kind.clone(), event.message.clone(), event.fields.clone());
                is_recent(previous) && content(previous) == content(event)
            })
    }
}

/// A builder for an event, which gets its ID and time when it is recorded.
#[derive(Clone, Debug)]
pub struct Happening {
    severity: Severity,
    kind: &'static str,
    message: String,
    node: Option<NodeName>,
    vm: Option<VmId>,
    fields: BTreeMap<String, String>,
}

impl Happening {
    /// Creates an informational event.
    pub fn info(kind: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { severity: Severity::Info, kind, message, node: None, vm: None, fields: BTreeMap::new() }
    }

    /// Creates an event that an operator should check soon.
    pub fn warning(kind: &'static str, message: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::info(kind, message) }
    }

    /// Creates an event that an operator should check immediately.
    pub fn critical(kind: &'static str, message: impl Into<String>) -> Self {
        Self { severity: Severity::Critical, ..Self::info(kind, message) }
    }

    /// Sets the host that the event is about.
    #[must_use]
    pub fn node(mut self, node: &NodeName) -> Self {
        self.node = Some(node.clone());
        self
    }

    /// Sets the VM that the event is about.
    #[must_use]
    pub fn vm(mut self, vm: VmId) -> Self {
        self.vm = Some(vm);
        self
    }

    /// Adds a structured field.
    #[must_use]
    pub fn with(mut self, field: &str, value: &(impl ToString + ?Sized)) -> Self {
        self.fields.insert(field.to_owned(), value.to_string());
        self
    }
}

impl Events {
    /// Creates an empty event log.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let subscribers = broadcast::Sender::new(SUBSCRIBER_QUEUE_LEN);
        Self { clock, history: Arc::default(), subscribers, recorded: Arc::default() }
    }

    /// Records an event and writes it to the tracing log.
    pub fn record(&self, happening: Happening) {
        let Happening { severity, kind, message, node, vm, fields } = happening;

        let mut history = self.history.lock();
        let (id, at) = (history.last_id + 1, self.clock.wall().into());
        let event = Event { id, at, severity, kind: kind.to_owned(), node, vm, message, fields };
        let is_repeat = history.is_repeat(&event);
        log_event(&event, is_repeat || history.recent.back().is_some_and(|last| last.message == event.message));
        if is_repeat {
            return;
        }
        history.last_id = id;
        if history.recent.len() >= RECENT_MAX as usize {
            history.recent.pop_front();
        }
        history.recent.push_back(event.clone());
        if history.unstored.len() < if event.is_request() { 2 * UNSTORED_MAX } else { UNSTORED_MAX } {
            history.unstored.push_back(event.clone());
        } else {
            history.lost_count += 1;
        }
        self.recorded.notify_one();
        // Sending fails if there are no subscribers, which is normal.
        drop(self.subscribers.send(event));
    }

    /// Waits until an event has been recorded since the previous call. Only one task may wait.
    pub async fn wait_for_event(&self) {
        self.recorded.notified().await;
    }

    /// Returns the number of events that wait to be stored.
    pub fn unstored_count(&self) -> usize {
        self.history.lock().unstored.len()
    }

    /// Passes the waiting events to `store`, oldest first. After an error, that event and all later ones keep waiting.
    /// Calls must not overlap.
    pub fn store_with<E>(&self, mut store: impl FnMut(Event) -> Result<(), E>) -> Result<(), E> {
        for _ in 0..self.unstored_count() {
            let oldest = self.history.lock().unstored.front().cloned();
            oldest.map_or(Ok(()), &mut store)?;
            self.history.lock().unstored.pop_front();
        }
        let lost_count = std::mem::take(&mut self.history.lock().lost_count);
        if lost_count > 0 {
            let message = format!("{lost_count} earlier events could not be stored; check the disk of data_dir");
            self.record(Happening::warning("events_lost", message).with("left_out", &lost_count));
        }
        Ok(())
    }

    /// Records that `peer` was refused and why. `kind` is a stable identifier.
    ///
    /// The peer controls how often this happens, so the events are rate limited and count the suppressed refusals.
    pub fn refuse(&self, kind: &'static str, peer: &str, why: &str) {
        self.record_refusal(kind, peer, why, None, None);
    }

    /// Like [`Events::refuse`], but also records the field and remedy of `refusal`, if any.
    pub fn turn_away(&self, kind: &'static str, peer: &str, refusal: &Refusal) {
        self.record_refusal(kind, peer, &refusal.message, refusal.field.as_deref(), refusal.remedy.as_deref());
    }

    fn record_refusal(&self, kind: &'static str, peer: &str, why: &str, field: Option<&str>, remedy: Option<&str>) {
        let admission = {
            let mut history = self.history.lock();
            history.limit.admit(kind, peer, self.clock.now())
        };
        let Some(suppressed_count) = admission else { return };
        let sanitize = |text: &str| text.chars().filter(|c| !c.is_control()).take(PEER_TEXT_MAX).collect::<String>();
        let (peer, why) = (sanitize(peer), sanitize(why));
        let remedy = remedy.map(sanitize);
        let remedy_suffix = remedy.as_ref().map(|remedy| format!("; {remedy}")).unwrap_or_default();
        let mut happening = Happening::warning(kind, format!("{peer} was refused: {why}{remedy_suffix}"));
        happening = happening.with("peer", &peer).with("why", &why);
        for (name, value) in [("field", field), ("remedy", remedy.as_deref())] {
            if let Some(value) = value {
                happening = happening.with(name, value);
            }
        }
        if suppressed_count > 0 {
            happening = happening.with("left_out", &suppressed_count);
        }
        self.record(happening);
    }

    /// Returns the last `count` events, oldest first, and a receiver that continues from them without a gap.
    pub fn follow(&self, count: usize) -> (Vec<Event>, broadcast::Receiver<Event>) {
        let history = self.history.lock();
        let skip = history.recent.len().saturating_sub(count);
        (history.recent.iter().skip(skip).cloned().collect(), self.subscribers.subscribe())
    }
}

/// Logs an event at its severity, or at info level if it is a repetition.
fn log_event(event: &Event, is_repeat: bool) {
    let Event { kind, message, .. } = event;
    let vm = event.vm.map(tracing::field::display);
    // Omit fields whose text is already part of the message.
    let fields = event.fields.iter().filter(|(_, value)| !(value.contains(' ') && message.contains(*value)));
    let fields: BTreeMap<_, _> = fields.collect();
    let fields = (!fields.is_empty()).then(|| tracing::field::debug(&fields));
    match event.severity {
        Severity::Critical if !is_repeat => tracing::error!(kind, vm, fields, "{message}"),
        Severity::Warning if !is_repeat => tracing::warn!(kind, vm, fields, "{message}"),
        _ => tracing::info!(kind, vm, fields, "{message}"),
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::Class;
    use landfall_proto::machine::MachineClock;

    use super::*;

    #[test]
    fn repeated_vm_info_events_are_dropped_but_warnings_are_kept() {
        let events = Events::new(Arc::new(MachineClock));
        let (one, other) = (VmId(uuid::Uuid::from_u128(1)), VmId(uuid::Uuid::from_u128(2)));
        events.record(Happening::warning("sending_failed", "vda has shrunk").vm(one));
        for _ in 0..100 {
            events.record(Happening::info("replica_located", "r1 receives it").vm(one));
            events.record(Happening::info("replica_located", "r2 receives it").vm(other));
        }
        events.record(Happening::info("replica_located", "r2 receives it").vm(one));
        events.record(Happening::info("settings", "about no VM"));
        events.record(Happening::info("settings", "about no VM"));
        let (told, _) = events.follow(100);
        let kinds: Vec<&str> = told.iter().map(|event| event.kind.as_str()).collect();
        assert_eq!(
            kinds,
            ["sending_failed", "replica_located", "replica_located", "replica_located", "settings", "settings"]
        );
        assert!(told.iter().zip(1..).all(|(event, id)| event.id == id), "no number is left out");
        events.record(Happening::warning("sending_failed", "again").vm(one));
        events.record(Happening::warning("sending_failed", "again").vm(one));
        assert_eq!(events.follow(100).0.len(), 8, "a warning is always told");
    }

    #[test]
    fn flood_on_a_full_disk_keeps_every_request_and_reports_what_is_lost() {
        let events = Events::new(Arc::new(MachineClock));
        for _ in 0..UNSTORED_MAX + 5 {
            events.record(Happening::info("noise", "again"));
        }
        for _ in 0..2 {
            events.record(Happening::info(crate::shapes::event::REQUEST_KIND, "vm pause").vm(VmId(uuid::Uuid::nil())));
        }
        assert_eq!(events.store_with(|_| Err("full")), Err("full"));
        let mut stored = Vec::new();
        for _ in 0..2 {
            let result = events.store_with(|event| {
                stored.push(event);
                Ok::<(), ()>(())
            });
            assert_eq!(result, Ok(()));
        }
        let kinds: Vec<&str> = stored[UNSTORED_MAX..].iter().map(|event| event.kind.as_str()).collect();
        assert_eq!(kinds, ["request", "request", "events_lost"]);
        assert_eq!(stored[UNSTORED_MAX + 2].fields["left_out"], "5");
        assert_eq!(events.unstored_count(), 0);
    }

    #[test]
    fn refused_connection_event_names_the_peer_the_invalid_field_and_the_fix() {
        let events = Events::new(Arc::new(MachineClock));
        let refusal = Refusal::new(Class::Refused, "untrusted", "the certificate has expired").field("certificate");
        events.turn_away("connection_refused", "p1", &refusal.remedy("compare the clocks"));
        events.refuse("gossip_refused", "p2", "too much");
        let (told, _) = events.follow(2);
        assert_eq!(told[0].message, "p1 was refused: the certificate has expired; compare the clocks");
        let fields = ["peer", "why", "field", "remedy"].map(|name| told[0].fields[name].as_str());
        assert_eq!(fields, ["p1", "the certificate has expired", "certificate", "compare the clocks"]);
        assert_eq!(told[1].message, "p2 was refused: too much");
        assert!(!told[1].fields.contains_key("remedy"));
    }
}
