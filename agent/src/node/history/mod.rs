//! Stores this host's events in `data_dir`, outside the Raft log, so that they are also recorded without a quorum.
//!
//! [`Events`] queues each event, and a task of its own writes it. A full or hung disk therefore delays only that task.

pub mod rpo;
mod segments;
mod subjects;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Events;
use landfall_api::shapes::event::{Event, StoredEvent};
use landfall_proto::id::{NodeName, UnixMillis};
use landfall_proto::level::Form;
use landfall_proto::message::site::{EventLog, EventPage, MemberAnswer};
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::files::Files;
use parking_lot::Mutex;
use rpo::RpoRecords;
pub use segments::parse_page;
use subjects::Subjects;
use tokio::sync::watch;

use crate::codes;
use crate::latest::Latest;
use crate::node::Node;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;

/// How often a failed write is retried, and the retention time is read.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);

/// A shared handle to this host's stored events.
#[derive(Clone)]
pub struct History {
    /// The records of the RPO that are not in their log yet.
    pub rpo: Arc<RpoRecords>,
    host: NodeName,
    events: Events,
    clock: Arc<dyn Clock>,
    /// The lock orders the writes, and lets a hung disk occupy only one thread.
    files: Arc<tokio::sync::Mutex<Arc<dyn Files>>>,
    site: Arc<Mutex<Site>>,
}

/// What the history knows about this host's site. It holds no [`Node`], which would keep the store open after a leave.
#[derive(Default)]
struct Site {
    states: Option<watch::Receiver<Arc<State>>>,
    retention_time: Option<UnixMillis>,
    subjects: Subjects,
}

impl History {
    /// Creates the history of `host`, which stores `events` in `files`.
    pub fn new(host: NodeName, events: Events, files: Arc<dyn Files>, clock: Arc<dyn Clock>) -> Self {
        let files = Arc::new(tokio::sync::Mutex::new(files));
        Self { rpo: Arc::default(), host, events, clock, files, site: Arc::default() }
    }

    /// Stores events as they are recorded. Never returns.
    pub async fn store_events(self) {
        loop {
            self.events.wait_for_event().await;
            // The worker `event-history` retries, and reports a lasting error.
            drop(self.flush().await);
        }
    }

    /// Stores the events that are waiting.
    pub async fn flush(&self) -> Result<(), Refusal> {
        if self.events.unstored_count() == 0 {
            return Ok(());
        }
        let history = self.clone();
        self.with_files(move |files| {
            let state = history.refresh();
            history.events.store_with(|event| history.store(files, state.as_deref(), event))
        })
        .await
    }

    /// Stores the events that are waiting and the records of the RPO, before the agent stops.
    pub async fn flush_all(&self) -> Result<(), Refusal> {
        self.flush().await.and(self.save_rpo().await)
    }

    /// Takes over the records of the RPO that were open when the agent last ran.
    pub async fn load_rpo(&self) -> Result<(), Refusal> {
        let rpo = Arc::clone(&self.rpo);
        self.with_files(move |files| rpo.load(files)).await
    }

    /// Stores the records of the RPO.
    pub async fn save_rpo(&self) -> Result<(), Refusal> {
        let (rpo, now) = (Arc::clone(&self.rpo), self.clock.wall().0);
        let retention_time = self.site.lock().retention_time;
        self.with_files(move |files| rpo.save(files, now, retention_time)).await
    }

    /// Reads a page of the stored events. Works on a full disk too.
    pub async fn read_page(&self, page: EventPage) -> Result<MemberAnswer, Refusal> {
        drop(self.flush().await);
        let (rpo, now) = (Arc::clone(&self.rpo), self.clock.wall().0);
        let reading = self.with_files(move |files| match page.log {
            EventLog::Rpo => rpo.read_page(files, &page, now),
            EventLog::Other | EventLog::Requests => segments::read_page(files, &page),
        });
        let (lines, next) = reading.await?;
        Ok(MemberAnswer::Events(Form, lines, next))
    }

    /// Remembers the VMs and sites of the current committed state, and returns that state.
    fn refresh(&self) -> Option<Arc<State>> {
        let mut site = self.site.lock();
        let state = site.states.as_ref()?.latest();
        site.subjects.remember(&state);
        Some(state)
    }

    fn store(&self, files: &dyn Files, state: Option<&State>, event: Event) -> io::Result<()> {
        let (vm_name, mut peers, now) = {
            let site = self.site.lock();
            (site.subjects.vm_name(&event), site.subjects.peers(&event), site.retention_time)
        };
        let run = event.fields.get("run").and_then(|number| state?.runs.get(&number.parse::<u64>().ok()?));
        peers.extend(run.map(|run| run.peer.clone()));
        segments::append(files, StoredEvent { event, recorded_by: self.host.clone(), vm_name, peers }, now)
    }

    async fn with_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Files) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Refusal> {
        let files = Arc::clone(&self.files).lock_owned().await;
        let to_refusal = |error: io::Error| {
            Refusal::new(Class::Failed, codes::DATA_FOLDER, format!("the event history cannot be accessed: {error}"))
                .field("data_dir")
                .remedy("free up disk space on the file system of data_dir, or repair the file system")
        };
        blocking(move || work(&**files).map_err(to_refusal)).await
    }
}

/// Starts the worker that tells the history about the site, and retries its failed writes.
pub fn start_worker(node: &Node) {
    node.history.site.lock().states = Some(node.consensus.watch_state());
    node.start_worker("event-history", Wake::on_commit(RETRY_INTERVAL), node, |node, ()| {
        Box::pin(async move {
            let now = node.retention_clock.now();
            node.history.site.lock().retention_time = Some(now);
            node.history.refresh();
            node.history.flush().await
        })
    });
}
