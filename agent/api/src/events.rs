//! The events of this agent, for people: the last thousand, and new ones as they occur.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::{NodeName, VmId};
use landfall_proto::seam::Clock;
use parking_lot::Mutex;
use tokio::sync::broadcast;

use crate::refusal_limit::RefusalLimit;
use crate::shapes::event::{Event, RECENT_MAX, Severity};

/// Events that wait for one slow reader; past it the oldest are left out, which the reader sees by their ids.
const READER_QUEUE: usize = 256;

/// The most characters of a peer's name and of a reason in an event: both may come from the peer.
const TEXT_MAX: usize = 256;

/// What is said again about a VM is recorded again after an hour: then it is news that it is still so.
const REPEATED_AFTER_MS: u64 = 3600 * 1000;

/// The recent events, and the readers that follow new ones.
#[derive(Clone)]
pub struct Events {
    clock: Arc<dyn Clock>,
    kept: Arc<Mutex<Recent>>,
    followers: broadcast::Sender<Event>,
}

#[derive(Default)]
struct Recent {
    recent: VecDeque<Event>,
    last_id: u64,
    limit: RefusalLimit,
}

impl Recent {
    /// Whether `event` only says again what was the last word about its VM. What is tried every few seconds would
    /// otherwise push out why it is tried.
    fn repeats(&self, event: &Event) -> bool {
        let last = self.recent.iter().rev().find(|before| before.vm == event.vm);
        let is_recent = |before: &Event| event.at.0.0.saturating_sub(before.at.0.0) < REPEATED_AFTER_MS;
        event.vm.is_some()
            && event.severity == Severity::Info
            && last.is_some_and(|before| {
                let said = |event: &Event| (event.kind.clone(), event.message.clone(), event.fields.clone());
                is_recent(before) && said(before) == said(event)
            })
    }
}

/// An event before it gets its number and time.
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
    /// For information.
    pub fn info(kind: &'static str, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { severity: Severity::Info, kind, message, node: None, vm: None, fields: BTreeMap::new() }
    }

    /// An operator should check this soon.
    pub fn warning(kind: &'static str, message: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, ..Self::info(kind, message) }
    }

    /// An operator should check this now.
    pub fn critical(kind: &'static str, message: impl Into<String>) -> Self {
        Self { severity: Severity::Critical, ..Self::info(kind, message) }
    }

    /// The same about `node`.
    #[must_use]
    pub fn node(mut self, node: &NodeName) -> Self {
        self.node = Some(node.clone());
        self
    }

    /// The same about `vm`.
    #[must_use]
    pub fn vm(mut self, vm: VmId) -> Self {
        self.vm = Some(vm);
        self
    }

    /// The same with one more fact.
    #[must_use]
    pub fn with(mut self, field: &str, value: &(impl ToString + ?Sized)) -> Self {
        self.fields.insert(field.to_owned(), value.to_string());
        self
    }
}

impl Events {
    /// An empty record.
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, kept: Arc::default(), followers: broadcast::Sender::new(READER_QUEUE) }
    }

    /// Records what happened, and logs it.
    pub fn record(&self, happening: Happening) {
        let Happening { severity, kind, message, node, vm, fields } = happening;

        let mut kept = self.kept.lock();
        let (id, at) = (kept.last_id + 1, self.clock.wall().into());
        let event = Event { id, at, severity, kind: kind.to_owned(), node, vm, message, fields };
        let repeats = kept.repeats(&event);
        log(&event, repeats || kept.recent.back().is_some_and(|last| last.message == event.message));
        if repeats {
            return;
        }
        kept.last_id = id;
        if kept.recent.len() >= RECENT_MAX as usize {
            kept.recent.pop_front();
        }
        kept.recent.push_back(event.clone());
        // Most of the time nobody follows, which is no error.
        drop(self.followers.send(event));
    }

    /// Records that `peer` was refused, and why; `kind` is a stable word. The peer decides how often this happens.
    /// Therefore only the first refusals are recorded, and later ones at intervals, with the number that was left out.
    pub fn refuse(&self, kind: &'static str, peer: &str, why: &str) {
        self.record_refusal(kind, peer, why, None, None);
    }

    /// As [`Events::refuse`], with the field at fault and the remedy, where `refusal` has them.
    pub fn turn_away(&self, kind: &'static str, peer: &str, refusal: &Refusal) {
        self.record_refusal(kind, peer, &refusal.message, refusal.field.as_deref(), refusal.remedy.as_deref());
    }

    fn record_refusal(&self, kind: &'static str, peer: &str, why: &str, field: Option<&str>, remedy: Option<&str>) {
        let admitted = {
            let mut kept = self.kept.lock();
            kept.limit.admit(kind, peer, self.clock.now())
        };
        let Some(left_out) = admitted else { return };
        let plain = |text: &str| text.chars().filter(|c| !c.is_control()).take(TEXT_MAX).collect::<String>();
        let (peer, why) = (plain(peer), plain(why));
        let remedy = remedy.map(plain);
        let what_helps = remedy.as_ref().map(|remedy| format!("; {remedy}")).unwrap_or_default();
        let mut happening = Happening::warning(kind, format!("{peer} was refused: {why}{what_helps}"));
        happening = happening.with("peer", &peer).with("why", &why);
        for (name, value) in [("field", field), ("remedy", remedy.as_deref())] {
            if let Some(value) = value {
                happening = happening.with(name, value);
            }
        }
        if left_out > 0 {
            happening = happening.with("left_out", &left_out);
        }
        self.record(happening);
    }

    /// The last `recent` events, oldest first, and those from now on, without a gap between.
    pub fn follow(&self, recent: usize) -> (Vec<Event>, broadcast::Receiver<Event>) {
        let kept = self.kept.lock();
        let skip = kept.recent.len().saturating_sub(recent);
        (kept.recent.iter().skip(skip).cloned().collect(), self.followers.subscribe())
    }
}

/// Logs an event at its severity; a repetition is no further fault.
fn log(event: &Event, repeats: bool) {
    let Event { kind, message, .. } = event;
    let vm = event.vm.map(tracing::field::display);
    // Sentences that the message has as well.
    let fields = event.fields.iter().filter(|(_, value)| !(value.contains(' ') && message.contains(*value)));
    let fields: BTreeMap<_, _> = fields.collect();
    let fields = (!fields.is_empty()).then(|| tracing::field::debug(&fields));
    match event.severity {
        Severity::Critical if !repeats => tracing::error!(kind, vm, fields, "{message}"),
        Severity::Warning if !repeats => tracing::warn!(kind, vm, fields, "{message}"),
        _ => tracing::info!(kind, vm, fields, "{message}"),
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::Class;
    use landfall_proto::machine::MachineClock;

    use super::*;

    #[test]
    fn what_is_only_said_again_about_a_vm_pushes_nothing_out() {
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
    fn who_was_refused_is_told_with_the_field_and_the_remedy() {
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
