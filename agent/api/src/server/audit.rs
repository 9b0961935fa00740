//! Records each request that changes something as an event, with its user and its outcome.
//!
//! A new operation is recorded unless it is listed as one that only reads, and a new argument is omitted unless it is
//! listed as harmless. An error is recorded by its code alone, because its message may quote a secret.

use landfall_proto::Refusal;
use serde::Serialize;
use serde_json::Value;

use super::user::User;
use crate::events::{Events, Happening};
use crate::shapes::event::REQUEST_KIND;

/// The operations that only read or poll, although their method is not GET.
const UNRECORDED: &str = "point_diff point_verify site_estimate retention_preview vm_ticks vm_connection notice_poll \
    delivery_report vm_service_applied vm_service_status";

/// The arguments that are recorded as the command's operands, in this order. Of settings, only the keys are recorded.
const OPERANDS: &str = "action goal vm site node cap primary id run vms settings";

/// The arguments that are recorded with their names.
const OPTIONS: &str = "peer name to from home host except with keep before point points older_than_seconds branch \
    label dir image_dir storage trust_group trusted quota_bytes networks witness replaces finish frequency_seconds \
    recovery_points limit exclude include extend_to move adapter addresses order port seconds for_seconds force \
    skip_verify take_over decrypted unencrypted in_place no_undo overwrite discard_old_copy discard_damaged \
    delete_replicas";

fn is_listed(list: &str, name: &str) -> bool {
    list.split(' ').any(|listed| listed == name)
}

/// Returns true if `operation`, which has the HTTP method `method`, can change something.
pub(super) fn may_change(method: &str, operation: &str) -> bool {
    method != "GET" && !is_listed(UNRECORDED, operation)
}

/// Converts an argument or an answer.
pub(super) fn to_json<T: Serialize>(value: &T) -> Value {
    serde_json::to_value(value).unwrap_or_default()
}

/// Adds the argument `name` to `all`, or its fields if it is a request's body or a part of one.
fn flatten(name: &str, value: Value, all: &mut Vec<(String, Value)>) {
    match value {
        Value::Object(settings) if name == "settings" => {
            all.push((name.to_owned(), settings.keys().cloned().collect()));
        }
        // `from` is either a site or the choice of a point.
        Value::Object(fields) if name == "from" || !is_listed(OPTIONS, name) => {
            fields.into_iter().for_each(|(name, value)| flatten(&name, value, all));
        }
        value => all.push((name.to_owned(), value)),
    }
}

fn to_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().map(to_text).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    }
}

/// A request that changes something.
pub(super) struct Change {
    user: User,
    /// The request in the words of the command line, such as `site failover Bakery`.
    command: String,
    fields: Vec<(&'static str, String)>,
}

impl Change {
    /// Describes a request for `operation`, which `command` uses. Returns `None` if it turns out to change nothing.
    pub(super) fn new(user: User, operation: &str, command: &str, arguments: Vec<(&str, Value)>) -> Option<Self> {
        let mut all = Vec::new();
        arguments.into_iter().for_each(|(name, value)| flatten(name, value, &mut all));
        // A flag that is off was not given, except `trusted`, which then withdraws the trust.
        let given = |name: &str| {
            let values = all.iter().filter(|(key, value)| key == name && (*value != false || name == "trusted"));
            values.map(|(_, value)| to_text(value)).find(|text| !text.is_empty())
        };
        if given("dry_run").is_some() || (operation == "point_files" && given("dir").is_none()) {
            return None;
        }
        let mut command = match command.split_once(" --") {
            // The table's flag is only an example if it is one of the arguments.
            Some((verb, flag)) if all.iter().any(|(key, _)| key.starts_with(&flag.replace('-', "_"))) => {
                verb.to_owned()
            }
            None if command.is_empty() => operation.replace('_', " "),
            _ => command.to_owned(),
        };
        let mut fields = vec![("operation", operation.to_owned()), ("uid", user.uid.to_string())];
        for name in OPERANDS.split(' ').chain(OPTIONS.split(' ')) {
            let Some(text) = given(name) else { continue };
            if is_listed(OPTIONS, name) {
                command += &format!(" {name}={text}");
            } else if name != "goal" || !command.ends_with(&text) {
                command += &format!(" {text}");
            }
            fields.push((name, text));
        }
        Some(Self { user, command, fields })
    }

    /// Returns the entry that records this request in `events`.
    pub(super) fn begin(self, events: Events) -> Entry {
        Entry { change: self, events, outcome: "interrupted", detail: String::new(), answer: Value::Null }
    }
}

/// A request in progress. It is recorded when it is dropped, so that a panic leaves an event too.
pub(super) struct Entry {
    change: Change,
    events: Events,
    outcome: &'static str,
    detail: String,
    answer: Value,
}

impl Entry {
    /// Records the request with its answer.
    pub(super) fn end(mut self, answer: Result<Value, &Refusal>) {
        let (outcome, detail) = match &answer {
            Ok(run) if run["goal"].is_string() && run["id"].is_u64() => {
                self.change.fields.push(("run", run["id"].to_string()));
                ("succeeded", format!(" (run {})", run["id"]))
            }
            Ok(_) => ("succeeded", String::new()),
            Err(refusal) => {
                self.change.fields.push(("error", refusal.code.as_str().to_owned()));
                ("failed", format!(" ({})", refusal.code))
            }
        };
        (self.outcome, self.detail, self.answer) = (outcome, detail, answer.unwrap_or_default());
        drop(self);
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let Change { user, command, fields } = &self.change;
        let result = format!("{}{}", self.outcome, self.detail);
        let mut event = Happening::info(REQUEST_KIND, format!("{}: {command} {result}", user.name));
        event = event.with("user", &user.name).with("command", command);
        event = event.with("outcome", self.outcome).with("result", &result);
        event = fields.iter().fold(event, |event, (name, text)| event.with(name, text));
        // The answer identifies the VM or site, which the request may have given by an ambiguous name or a secret code.
        if let Some(vm) = self.answer["uuid"].as_str().and_then(|uuid| uuid.parse().ok()) {
            event = event.vm(vm);
        }
        if let Some(cap) = ["cap", "from"].iter().find_map(|name| self.answer[*name].as_str()) {
            event = event.with("about", cap);
        }
        self.events.record(event);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use landfall_proto::machine::MachineClock;
    use serde_json::json;

    use super::*;
    use crate::shapes::event::Event;

    fn change(operation: &str, command: &str, body: Value) -> Option<Change> {
        Change::new(User { name: "ops (sudo)".to_owned(), uid: 0 }, operation, command, vec![("request", body)])
    }

    fn recorded(change: Option<Change>, end: impl FnOnce(Entry)) -> Event {
        let events = Events::new(Arc::new(MachineClock));
        end(change.unwrap().begin(events.clone()));
        events.follow(1).0.remove(0)
    }

    #[test]
    fn request_is_recorded_with_its_user_arguments_and_outcome() {
        let body = json!({"goal": "failover", "site": "Bakery", "except": ["a", "b"], "vms": [], "force": false});
        let answer = json!({"goal": "failover", "id": 5});
        let event = recorded(change("run_start", "site", body), |entry| entry.end(Ok(answer)));
        assert_eq!(event.message, "ops (sudo): site failover Bakery except=a,b succeeded (run 5)");
        assert_eq!(["outcome", "run", "uid"].map(|name| event.fields[name].as_str()), ["succeeded", "5", "0"]);

        let body = json!({"run": {"goal": "failback", "dry_run": false}, "in_place": false});
        let event = recorded(change("failback_start", "site failback --in-place", body), drop);
        assert_eq!(event.message, "ops (sudo): site failback interrupted");
    }

    #[test]
    fn secrets_are_recorded_neither_from_requests_nor_from_answers_or_errors() {
        let refusal = Refusal::invalid("token", "s3cret", "paste s3cret again");
        for (body, answer) in [
            (json!({"token": "s3cret"}), Err(&refusal)),
            (json!({"code": "s3cret", "password": "s3cret"}), Ok(json!({"code": "s3cret", "token": "s3cret"}))),
            (json!({"settings": {"notify_mail": "s3cret", "to": "s3cret"}}), Ok(Value::Null)),
        ] {
            let event = recorded(change("any", "any", body), |entry| entry.end(answer));
            assert!(!format!("{event:?}").contains("s3cret"), "{event:?}");
        }
    }

    #[test]
    fn reads_polls_and_dry_runs_are_not_recorded() {
        assert!(may_change("POST", "vm_pause") && !may_change("GET", "vm_list") && !may_change("POST", "notice_poll"));
        assert!(change("failback_start", "site failback", json!({"run": {"dry_run": true}})).is_none());
        assert!(change("point_files", "point files", json!({"dir": null})).is_none());
        assert!(change("point_files", "point files", json!({"dir": "/srv/back"})).is_some());
    }
}
