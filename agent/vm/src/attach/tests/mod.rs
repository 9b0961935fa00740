//! Tests the agent and the VM service as two processes or tasks that communicate only through sockets.

mod remote;
mod separate_process;
mod settings;

use std::sync::{Arc, Mutex};

use crate::admission::{Candidate, Verdict};
use async_trait::async_trait;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use tokio::sync::Notify;

use crate::instant::{Abilities, Asked, Instant, Mark, Note, View};
use crate::service::{
    FreezeId, Frozen, KnownImage, Registration, SettingsView, StorageReport, Terms, Thawed, VmReport, VmService,
};

/// A fake VM service that records its calls and returns preset results.
#[derive(Default)]
struct FakeService {
    /// Every call, in order.
    calls: Mutex<Vec<String>>,
    /// The error that every call returns, if any.
    refusal: Mutex<Option<Refusal>>,
    /// The result of `list`.
    vms: Vec<VmReport>,
    storage: Vec<StorageReport>,
    frozen: Option<Frozen>,
    /// If set, a freeze waits for this notification.
    freezing: Option<Arc<Notify>>,
}

impl FakeService {
    fn note(&self, call: String) -> Result<(), Refusal> {
        self.calls.lock().unwrap().push(call);
        self.refusal.lock().unwrap().clone().map_or(Ok(()), Err)
    }

    fn calls(&self) -> Vec<String> {
        self.calls.lock().unwrap().clone()
    }
}

#[async_trait]
impl VmService for FakeService {
    async fn probe(&self) -> Result<(), Refusal> {
        self.note("probe".to_owned())
    }
    async fn list(&self) -> Result<Vec<VmReport>, Refusal> {
        self.note("list".to_owned()).map(|()| self.vms.clone())
    }
    async fn apply_settings(&self, settings: &SettingsView) -> Result<(), Refusal> {
        self.note(format!("apply {} {:?}", settings.revision, settings.settings))
    }
    async fn register(&self, registration: &Registration) -> Result<(), Refusal> {
        self.note(format!("register {registration:?}"))
    }
    async fn unregister(&self, vm: VmId) -> Result<(), Refusal> {
        self.note(format!("unregister {vm}"))
    }
    async fn start(&self, vm: VmId) -> Result<(), Refusal> {
        self.note(format!("start {vm}"))
    }
    async fn register_with(&self, registration: &Registration, terms: &Terms) -> Result<(), Refusal> {
        if terms.trusted {
            self.note(format!("{terms:?}"))?;
        }
        self.register(registration).await
    }
    async fn admit(&self, vm: VmId, candidate: &Candidate) -> Result<Verdict, Refusal> {
        self.note(format!("admit {vm} {candidate:?}")).map(|()| Verdict::default())
    }
    async fn retain_formats(&self, vm: VmId, images: &[KnownImage]) -> Result<(), Refusal> {
        self.note(format!("retain {vm} {images:?}"))
    }
    async fn stop(&self, vm: VmId) -> Result<(), Refusal> {
        self.note(format!("stop {vm}"))
    }
    async fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        self.note(format!("lock {vm} {locked}"))
    }
    async fn freeze(&self, vm: VmId, hold: std::time::Duration) -> Result<Frozen, Refusal> {
        self.note(format!("freeze {vm} {}", hold.as_millis()))?;
        if let Some(freezing) = &self.freezing {
            freezing.notified().await;
        }
        Ok(self.frozen.clone().unwrap())
    }
    async fn thaw(&self, freeze: FreezeId) -> Result<Thawed, Refusal> {
        self.note(format!("thaw {}", freeze.0)).map(|()| Thawed { held: true, stood_still_micros: 250 })
    }
    async fn abilities(&self) -> Result<Abilities, Refusal> {
        self.note("abilities".to_owned()).map(|()| Abilities::reading_by_instants(true))
    }
    async fn instant(&self, vm: VmId, hold: std::time::Duration, asked: &Asked) -> Result<Instant, Refusal> {
        self.note(format!("instant {vm} {} {asked:?}", hold.as_millis()))?;
        if let Some(freezing) = &self.freezing {
            freezing.notified().await;
        }
        let mut view = View::new("vda".parse().unwrap(), "/run/nbd.sock".into(), "vda".to_owned());
        view.changed = Some("qemu:dirty-bitmap:changed".to_owned());
        Ok(Instant::viewed(self.frozen.clone().unwrap(), vec![view]))
    }
    async fn thaw_as(&self, freeze: FreezeId, mark: Mark, keep: Option<Mark>) -> Result<Thawed, Refusal> {
        self.note(format!("thaw {} as {mark:?}, keep {keep:?}", freeze.0))?;
        Ok(Thawed { held: true, stood_still_micros: 0 })
    }
    async fn notes(&self) -> Result<Vec<Note>, Refusal> {
        self.note("notes".to_owned())?;
        let told = |text: &str| text.to_owned();
        let (code, message) = (told("device_stays"), told("a device stays behind"));
        Ok(vec![Note { vm: crate::directory::tests::vm_id(7), code, message, remedy: told("none") }])
    }
    async fn thaw_all(&self) {
        drop(self.note("thaw all".to_owned()));
    }
    async fn storage(&self) -> Result<Vec<StorageReport>, Refusal> {
        self.note("storage".to_owned()).map(|()| self.storage.clone())
    }
}
