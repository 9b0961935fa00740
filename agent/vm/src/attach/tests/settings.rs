//! Tests the settings link against a fake agent that restarts, resyncs and misbehaves.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Query, State};
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::routing::{get, put};
use axum::{Json, Router};
use futures_util::StreamExt;
use landfall_proto::Class;
use landfall_proto::id::Revision;
use tokio::runtime::Runtime;

use super::*;
use crate::attach::wire::{self, Applied, Change, FeedEvent, Health, Resync, Status};
use crate::attach::{Link, SocketLink, listen};
use crate::directory::tests::until;

/// The fake agent's state, which survives its restarts.
#[derive(Default)]
struct AgentState {
    /// The events that each new stream sends before it goes idle.
    scripts: Mutex<VecDeque<Vec<FeedEvent>>>,
    /// The start revision that each stream requested.
    froms: Mutex<Vec<Option<u64>>>,
    applied: Mutex<Vec<u64>>,
    status: Mutex<Option<Status>>,
}

/// The part of an agent's local API that a VM service uses. Dropping it closes all connections.
struct Agent(Option<Runtime>);

impl Agent {
    fn start(socket: &Path, notes: &Arc<AgentState>) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let router = Router::new()
            .route(wire::SETTINGS_WATCH, get(watch))
            .route(wire::APPLIED, put(applied))
            .route(wire::STATUS, put(status))
            .with_state(notes.clone());
        let _guard = runtime.enter();
        let listener = listen(socket).unwrap();
        runtime.spawn(async move { axum::serve(listener, router).await });
        Self(Some(runtime))
    }
}

impl Drop for Agent {
    fn drop(&mut self) {
        self.0.take().unwrap().shutdown_background();
    }
}

async fn watch(
    State(notes): State<Arc<AgentState>>,
    Query(query): Query<BTreeMap<String, u64>>,
) -> Sse<impl futures_util::Stream<Item = Result<Event, Infallible>>> {
    notes.froms.lock().unwrap().push(query.get("from").copied());
    let script = notes.scripts.lock().unwrap().pop_front().unwrap_or_default();
    let events = script.into_iter().map(|event| {
        let (name, data) = event.encode().unwrap();
        Ok(Event::default().event(name).data(data))
    });
    let stream = futures_util::stream::iter(events).chain(futures_util::stream::pending());
    Sse::new(stream).keep_alive(KeepAlive::new().interval(wire::KEEP_ALIVE))
}

async fn applied(State(notes): State<Arc<AgentState>>, body: Bytes) -> Json<()> {
    let body: Applied = serde_json::from_slice(&body).unwrap();
    notes.applied.lock().unwrap().push(body.revision.number());
    Json(())
}

async fn status(State(notes): State<Arc<AgentState>>, body: Bytes) -> Json<()> {
    *notes.status.lock().unwrap() = Some(serde_json::from_slice(&body).unwrap());
    Json(())
}

fn view(revision: u64, settings: &[(&str, &str)]) -> FeedEvent {
    let settings = settings.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    FeedEvent::Settings(SettingsView { revision: Revision::from_number(revision), settings })
}

fn change(revision: u64, key: &str, old: &str, new: &str, more: bool) -> FeedEvent {
    let (old, new) = (Some(old.to_owned()), Some(new.to_owned()));
    FeedEvent::Change(Change { key: key.to_owned(), old, new, revision: Revision::from_number(revision), more })
}

struct Fixture {
    _folder: tempfile::TempDir,
    socket: PathBuf,
    notes: Arc<AgentState>,
    service: Arc<FakeService>,
}

impl Fixture {
    /// Starts the link, without an agent.
    fn new(scripts: Vec<Vec<FeedEvent>>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("agent.sock");
        let notes = Arc::new(AgentState { scripts: Mutex::new(scripts.into()), ..AgentState::default() });
        let service = Arc::new(FakeService::default());
        let link = Link::new(service.clone(), Arc::new(SocketLink::new(&socket)));
        tokio::spawn(async move { link.run().await });
        Self { _folder: folder, socket, notes, service }
    }

    fn agent(&self) -> Agent {
        Agent::start(&self.socket, &self.notes)
    }

    async fn acknowledged(&self, expected: &[u64]) {
        until("the acknowledgements", async || (*self.notes.applied.lock().unwrap() == expected).then_some(())).await;
    }

    fn applications(&self) -> Vec<String> {
        self.service.calls().into_iter().filter(|call| call.starts_with("apply")).collect()
    }

    fn froms(&self) -> Vec<Option<u64>> {
        self.notes.froms.lock().unwrap().clone()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_changes_are_applied_in_order_one_whole_revision_at_a_time() {
    let fixture = Fixture::new(vec![vec![
        view(3, &[("a", "1"), ("b", "1")]),
        change(5, "a", "1", "2", true),
        change(5, "b", "1", "2", false),
        change(8, "a", "2", "3", false),
    ]]);
    let _agent = fixture.agent();
    fixture.acknowledged(&[3, 5, 8]).await;
    let expected =
        [r#"apply 3 {"a": "1", "b": "1"}"#, r#"apply 5 {"a": "2", "b": "2"}"#, r#"apply 8 {"a": "3", "b": "2"}"#];
    assert_eq!(fixture.applications(), expected);
    assert_eq!(fixture.froms(), [None]);
}

#[tokio::test(flavor = "multi_thread")]
async fn vm_service_reconnects_and_resumes_receiving_settings_after_agent_restart() {
    let fixture = Fixture::new(vec![
        vec![view(3, &[("a", "1")]), change(4, "a", "1", "2", true)],
        vec![view(3, &[("a", "1")]), change(4, "a", "1", "2", false), change(6, "a", "2", "3", false)],
    ]);
    let agent = fixture.agent();
    fixture.acknowledged(&[3]).await;
    until("a status", async || fixture.notes.status.lock().unwrap().take()).await;
    let thawed = || fixture.service.calls().iter().filter(|call| *call == "thaw all").count();
    let before = thawed();
    drop(agent);
    until("what it had frozen to go on", async || (thawed() > before).then_some(())).await;
    let _agent = fixture.agent();
    // Revision 4 was incomplete, so it is sent again. Revision 3 is acknowledged again to the restarted agent.
    fixture.acknowledged(&[3, 3, 4, 6]).await;
    assert_eq!(fixture.applications().len(), 3);
    let status = until("a status again", async || fixture.notes.status.lock().unwrap().take()).await;
    assert_eq!((status.state, status.reason, status.pid), (Health::Running, None, std::process::id()));
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_from_recreated_cluster_are_applied_even_if_revision_number_is_unchanged() {
    let fixture = Fixture::new(vec![vec![view(9, &[("a", "old")])], vec![view(9, &[("a", "new")])]]);
    let agent = fixture.agent();
    fixture.acknowledged(&[9]).await;
    drop(agent);
    let _other = fixture.agent();
    fixture.acknowledged(&[9, 9]).await;
    assert_eq!(fixture.applications(), [r#"apply 9 {"a": "old"}"#, r#"apply 9 {"a": "new"}"#]);
    assert_eq!(fixture.froms(), [None, None], "what the former one had says nothing");
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_resync_accepts_snapshot_with_lower_revision() {
    let fixture = Fixture::new(vec![vec![
        view(9, &[("a", "1")]),
        FeedEvent::Resync(Resync { from: Revision::from_number(2) }),
        view(2, &[("a", "7")]),
        change(3, "a", "7", "8", false),
    ]]);
    let _agent = fixture.agent();
    fixture.acknowledged(&[9, 2, 3]).await;
    assert_eq!(fixture.applications()[2], r#"apply 3 {"a": "8"}"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn inconsistent_settings_change_triggers_full_reload() {
    for wrong in [change(4, "a", "5", "2", false), change(2, "a", "1", "2", false)] {
        let fixture = Fixture::new(vec![vec![view(3, &[("a", "1")]), wrong], vec![view(4, &[("a", "2")])]]);
        let _agent = fixture.agent();
        fixture.acknowledged(&[3, 4]).await;
        assert_eq!(fixture.froms(), [None, None]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_fail_to_apply_are_retried_and_not_acknowledged() {
    let fixture = Fixture::new((0..200).map(|_| vec![view(3, &[("a", "1")])]).collect());
    *fixture.service.refusal.lock().unwrap() = Some(Refusal::new(Class::Failed, "disk_full", "no room"));
    let _agent = fixture.agent();
    let status = until("a status", async || fixture.notes.status.lock().unwrap().take()).await;
    assert_eq!(status.state, Health::Degraded);
    assert!(status.reason.unwrap().contains("no room"));
    until("a second attempt", async || (fixture.applications().len() > 1).then_some(())).await;
    let calls = fixture.service.calls();
    let first = calls.iter().position(|call| call.starts_with("apply")).unwrap();
    assert!(!calls[first..].contains(&"thaw all".to_owned()), "the agent is there, and may be reading: {calls:?}");
    assert!(fixture.notes.applied.lock().unwrap().is_empty());
    *fixture.service.refusal.lock().unwrap() = None;
    fixture.acknowledged(&[3]).await;
}
