//! A fake agent that records its calls and returns sample values, for tests of the API's server and clients.
#![allow(missing_docs, clippy::unwrap_used, clippy::panic, reason = "for tests only, which fail by panicking")]

use std::sync::Mutex;

use async_trait::async_trait;
use futures_util::{StreamExt, stream};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc};

use super::site::SiteStatus;
use super::table::names::*;
use super::table::{operations, site_operations};
use super::{Operations, samples};

/// The fake agent. `calls` lists each operation that was called, with its arguments, oldest first.
#[derive(Debug)]
pub struct Fake {
    pub calls: Mutex<Vec<(&'static str, Value)>>,
    /// The error that every operation returns, if set.
    pub refusal: Mutex<Option<Refusal>>,
    /// The events of the next settings watch. If `None`, that watch stays open without events.
    pub feed: Mutex<Option<mpsc::Receiver<Result<SettingsEvent, Refusal>>>>,
    /// Each `vm_move` waits for one permit, so that a test can keep the call pending.
    pub gate: Semaphore,
    /// Gains one permit whenever a `vm_move` completes.
    pub moved: Semaphore,
}

impl Default for Fake {
    fn default() -> Self {
        Self {
            calls: Mutex::default(),
            refusal: Mutex::default(),
            feed: Mutex::default(),
            gate: Semaphore::new(1000),
            moved: Semaphore::new(0),
        }
    }
}

impl Fake {
    async fn call<T: Sample>(&self, operation: &'static str, mut arguments: Vec<Value>) -> Result<T, Refusal> {
        let asked = if arguments.len() > 1 { arguments.into() } else { arguments.pop().unwrap_or_default() };
        assert!(operation != "vm_show" || asked != "panic", "a fault inside the agent");
        self.calls.lock().unwrap().push((operation, asked.clone()));
        let refusal = self.refusal.lock().unwrap().clone();
        if operation == "vm_move" {
            self.gate.acquire().await.unwrap().forget();
            self.moved.add_permits(1);
        }
        refusal.map_or_else(|| Ok(T::sample(self, &asked)), Err)
    }

    /// Removes and returns the recorded calls.
    pub fn take(&self) -> Vec<(&'static str, Value)> {
        std::mem::take(&mut self.calls.lock().unwrap())
    }
}

macro_rules! implement {
    ($of:ident { $($others:tt)* } $($(#[doc = $doc:literal])* $method:ident $path:literal $(=> $command:literal)?
        $how:ident $name:ident($($kind:ident $argument:ident: $shape:ty),*) -> Result<$answer:ty, Refusal>;)*) => {
        #[async_trait]
        impl $of for Fake {
            $(async fn $name(&self, $($argument: $shape),*) -> Result<$answer, Refusal> {
                self.call(stringify!($name), vec![$(json!($argument)),*]).await
            })*
            $($others)*
        }
    };
}

macro_rules! for_agent {
    ($($rows:tt)*) => { implement! { Operations {
        fn stranger_refused(&self, stranger: Caller) {
            self.calls.lock().unwrap().push(("stranger_refused", json!(stranger.uid)));
        }
    } $($rows)* } };
}

macro_rules! for_site {
    ($($rows:tt)*) => { implement! { SiteOperations {} $($rows)* } };
}

operations!(for_agent);
site_operations!(for_site);

/// Builds the response of every operation that returns this type. `asked` holds the call's arguments as JSON.
trait Sample {
    fn sample(fake: &Fake, asked: &Value) -> Self;
}

fn read<T: DeserializeOwned>(json: &Value) -> T {
    T::deserialize(json).unwrap()
}

macro_rules! answers {
    ($fake:ident, $asked:ident; $($shape:ty => $sample:expr;)*) => {$(
        impl Sample for $shape {
            #[allow(unused_variables, reason = "most are the same whatever is asked")]
            fn sample($fake: &Fake, $asked: &Value) -> Self {
                $sample
            }
        }
    )*};
}

answers! { fake, asked;
    () => {};
    ClusterStatus => samples::cluster_status();
    ClusterLeft => samples::cluster_left();
    ClusterRotation => samples::cluster_rotation();
    ClusterRecovered => samples::cluster_recovered();
    TokenCreated => samples::token_created();
    Vec<TokenStatus> => vec![samples::token_status()];
    TokenRevoked => TokenRevoked { id: read(asked) };
    Vec<NodeStatus> => vec![samples::node_status()];
    NodeDetail => samples::node_detail();
    NodeRemoved => NodeRemoved { node: read(&asked[0]), id: samples::node_status().id };
    NodeDrained => samples::node_drained();
    BrokerStatus => samples::broker_status();
    BrokerMoved => samples::broker_moved();
    Settings => samples::settings();
    Vec<SettingsRevision> => vec![samples::settings_revision()];
    Stream<SettingsEvent> => match fake.feed.lock().unwrap().take() {
        Some(feed) => stream::unfold(feed, |mut feed| async { feed.recv().await.map(|event| (event, feed)) }).boxed(),
        None => stream::pending().boxed(),
    };
    Vec<AuthorizationStatus> => vec![samples::authorization().into()];
    AuthorizationStatus => match asked.is_array() {
        true => Self { trusted: asked[1]["trusted"] == true, ..samples::authorization().into() },
        false => read(asked),
    };
    AuthorizationRemoved => Self { primary: read(asked), stopped: vec![samples::named_vm()] };
    PeerInvited => Self { code: "lfp1.secret".to_owned(), expires_at: samples::at() };
    PeerStatus => samples::peer_status();
    Vec<PeerStatus> => vec![samples::peer_status()];
    PeerRemoved => Self { cap: read(asked), stopped: Vec::new() };
    PeerPurged => Self::new(samples::peer_status().cap, "Cluster-P".to_owned(), asked["dry_run"] == true);
    Vec<VmStatus> => vec![samples::vm_status()];
    VmDetail => samples::vm_detail();
    VmLocation => samples::location();
    VmDisabled => samples::disabled();
    Vec<VmPower> => Vec::new();
    NoticeDue => Self::default();
    Vec<Silence> => Vec::new();
    DeliveryStatus => Self::default();
    HeartbeatDue => Self::default();
    Seeded => samples::seeded();
    Vec<PointStatus> => vec![samples::point()];
    PointExported => samples::exported();
    PointDifference => samples::difference();
    PointProof => samples::proof();
    FailoverAnswer => match asked[1]["dry_run"] == true {
        true => Self::Plan(Box::new(samples::failover_plan())),
        false => Self::Status(Box::new(samples::failover_status())),
    };
    FailoverStatus => samples::failover_status();
    StorageList => samples::storage_list();
    StorageRemoved => samples::storage_removed();
    NetworkStatus => samples::network_status();
    Vec<NetworkMapStatus> => vec![samples::network_rule().into()];
    NetworkMapStatus => samples::network_rule().into();
    ConnectionStatus => Self { uuid: samples::vm(), connection: 1, sent: 0, data: String::new(), has_ended: true };
    NetworkMapRule => samples::network_rule();
    DoctorReport => samples::doctor_report();
    Stream<Event> => match asked["follow"] == true {
        true => stream::iter([Ok(samples::event())]).chain(stream::pending()).boxed(),
        false => stream::iter([Ok(samples::event())]).boxed(),
    };
    EventList => Self::default();
    SiteStatus => samples::site_status();
    RestartedVm => Self { uuid: samples::vm(), name: "web".to_owned(), node: samples::node_status().node };
    Vec<RestartedVm> => Vec::new();
    SiteEstimate => Self::default();
    RetentionLoss => Self::default();
    StorageImported => Self::default();
    SiteAdopted => Self { from: samples::run_status().from, vms: Vec::new() };
    SiteStarted => samples::site_started(asked["dry_run"] == true);
    SiteResolved => Self::new(samples::run_status().from);
    StorageRebuilt => Self::default();
    VmExtended => Self::new(samples::vm(), "db".to_owned(), samples::site_rule().to);
    SiteProtected => site_protected();
    RunStatus => {
        let run = samples::run_status();
        Self { confirm_with: (asked[0]["dry_run"] == true).then(|| run.from.clone()), ..run }
    };
    Vec<RunSummary> => Vec::new();
    Vec<VmSummary> => Vec::new();
    Vec<VmHops> => Vec::new();
    Vec<StorageSpace> => Vec::new();
    Vec<SettingDeclaration> => Vec::new();
    RunReport => Self { id: 7, html: "<!doctype html>\n".to_owned() };
    MonthReport => read(&json!({
        "month": "2026-12", "time_zone": "UTC", "site": samples::run_status().to, "peer": samples::run_status().from,
        "from": samples::at(), "until": samples::at(), "rpo_seconds": 900, "vms": [], "days": [], "runs": [],
        "missing": [], "html": "<!doctype html>\n"
    }));
    VmBoot => Self { uuid: samples::vm(), name: read(&asked[0]), order: 1, port: None };
    GuestStatus => Self::default();
    Screenshot => Self { run: 7, started_at: samples::at(), png: String::new() };
    Vec<HistorySample> => Vec::new();
    GuestFiles => read(&json!({"point": 5, "node": "r1", "lines": [], "left_out": 0}));
    Vec<BranchStatus> => Vec::new();
    BranchExported => read(&json!({"branch": asked[1]["branch"], "node": "r1", "files": []}));
    PointStatus => samples::point();
    Vec<PointHolds> => Vec::new();
    VmExports => Self { uuid: samples::vm(), exports: Vec::new(), silent: Vec::new() };
    VmStorageMoved => read(&json!({"uuid": samples::VM, "finished": true, "summary": "It has moved.", "warnings": []}));
    FailbackAllowed => read(&json!({"uuid": samples::VM, "summary": "It may come home unencrypted."}));
    PeerLevel => read(&json!({"level": 9}));
    VmAcknowledged => Self::new(samples::vm(), vec![5]);
    RestoredAs => read(&json!({
        "uuid": (asked[1]["dry_run"] != true).then_some(samples::VM), "name": asked[1]["name"], "node": "r1", "point": 5,
        "taken_at": samples::at(), "dir": "/srv/vms/old", "needed_bytes": 4096, "notes": []
    }));
    VmUnbarred => read(&json!({"uuid": samples::VM, "summary": "It may start."}));
    JournalStatus => read(&json!({
        "uuid": samples::VM, "node": "r1", "ticks": 0, "stored_bytes": 0, "gaps": [], "rows": [], "points": [], "labels": []
    }));
    PointsRemoved => read(&json!({"uuid": samples::VM, "points": [], "kept": [], "freed_bytes": 0, "silent": []}));
}

fn site_protected() -> SiteProtected {
    SiteProtected {
        third_site: None,
        extended: Vec::new(),
        not_extended: Vec::new(),
        not_moved: Vec::new(),
        protection: samples::site_rule(),
        enabled: Vec::new(),
        replicated: 1,
        unprotected: Vec::new(),
        warnings: Vec::new(),
    }
}
