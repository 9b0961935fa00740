//! Tracks freezes, which hold a VM's disks at one point in time until a thaw or a timeout.
//!
//! A freeze is registered before the VM is paused, with everything needed to resume the VM. Its timeout therefore works
//! even if other code is blocked, and a dead agent or a hung disk never pauses a VM indefinitely.
//!
//! A marker file is also created before the VM is paused. If the service crashes, it resumes every marked VM after its
//! restart. The marker is not synced, because no process survives a power failure. A VM that another program paused has
//! no marker, and stays paused.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::seam::{Clock, Time};
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::task::AbortHandle;

use super::disk_image::Fingerprint;
use super::owner::PRIVATE_FOLDER;
use super::process_group::Session;
use super::vm::Vm;
use crate::codes;
use crate::service::{FreezeId, FreezeMethod, Thawed, VmState};

/// The maximum number of concurrent freezes. Each VM has at most one.
const FREEZES_MAX: usize = 256;

/// A freeze of one VM.
pub(super) struct Freeze {
    /// The freeze's ID.
    pub id: FreezeId,
    /// The frozen VM.
    pub vm: Arc<Vm>,
    /// The time at which the freeze expires.
    pub deadline: Time,
    marker: PauseMarker,
    state: Mutex<FreezeState>,
}

#[derive(Default)]
struct FreezeState {
    ended: bool,
    timer: Option<AbortHandle>,
    session: Option<Session>,
    paused_at: Option<Time>,
    pause_duration: Duration,
    view: Option<HeldView>,
}

/// The resources that preserve a point-in-time view, and the data needed to verify the view at the thaw.
pub(super) struct HeldView {
    /// How the view is preserved.
    pub method: FreezeMethod,
    /// The VM's run number at the time of the freeze. The number changes whenever the disks may have been written.
    pub run: u64,
    /// The images' fingerprints at the time of the freeze.
    pub fingerprints: Vec<(PathBuf, Fingerprint)>,
    /// The reflink copies, which are deleted when the freeze ends.
    pub clones: Clones,
    /// The image locks, which are held until the freeze ends.
    pub _locks: Vec<File>,
}

/// A marker file whose presence means that a freeze may have paused the VM.
#[derive(Debug)]
pub(super) struct PauseMarker(PathBuf);

impl PauseMarker {
    /// Returns the marker of `vm` for the service whose directory is `path`.
    pub(super) fn for_vm(path: &Path, vm: VmId) -> Self {
        Self(path.join(PRIVATE_FOLDER).join(format!("frozen-{vm}")))
    }

    fn create(&self) -> Result<(), Refusal> {
        File::create(&self.0).map(drop).map_err(|error| {
            let message = format!("cannot freeze the VM, because {} cannot be created: {error}", self.0.display());
            let remedy = "check that the directory has free space and is writable by the VM service";
            Refusal::new(Class::Failed, codes::NOT_FROZEN, message).field("vm_service.path").remedy(remedy)
        })
    }

    /// Deletes the marker file. Returns true if a file was deleted.
    pub(super) fn clear(&self) -> bool {
        match fs::remove_file(&self.0) {
            Ok(()) => true,
            Err(error) => {
                if error.kind() != ErrorKind::NotFound {
                    tracing::warn!(file = %self.0.display(), %error, "the marker file of a finished freeze cannot be \
                    removed");
                }
                false
            }
        }
    }
}

/// Reflink copies of images, deleted on drop.
#[derive(Debug, Default)]
pub(super) struct Clones(pub Vec<PathBuf>);

impl Drop for Clones {
    fn drop(&mut self) {
        for path in &self.0 {
            if let Err(error) = fs::remove_file(path) {
                tracing::warn!(file = %path.display(), %error, "an image copy of a finished freeze cannot be removed");
            }
        }
    }
}

impl Freeze {
    /// Pauses the VM. Fails without pausing if the marker file for crash recovery cannot be created.
    pub(super) fn pause_vm(&self, session: Session, clock: &dyn Clock) -> Result<(), Refusal> {
        let now = clock.now();
        let mut state = self.state.lock();
        self.marker.create()?;
        state.session = Some(session);
        state.paused_at = Some(now);
        drop(state);
        let pause_result = session.pause(clock, self.deadline.since(clock.now()));
        // If the freeze ended meanwhile, its SIGCONT may have preceded the last SIGSTOP, so resume the VM again.
        if self.state.lock().paused_at.is_none() {
            session.resume();
        }
        pause_result
    }

    /// Records that another program had already paused the VM, so the thaw must not resume it.
    pub(super) fn record_already_paused(&self, session: Session) {
        self.state.lock().session = Some(session);
    }

    /// Resumes the VM if this freeze paused it. Idempotent.
    pub(super) fn resume_vm(&self, clock: &dyn Clock) {
        let mut state = self.state.lock();
        if let Some(since) = state.paused_at.take() {
            if let Some(session) = state.session {
                session.resume();
            }
            self.marker.clear();
            state.pause_duration = clock.now().since(since);
        }
    }

    /// Stores the resources of the point-in-time view. Fails if the freeze has already ended.
    pub(super) fn store_view(&self, view: HeldView) -> Result<(), Refusal> {
        let mut state = self.state.lock();
        if state.ended {
            return Err(Refusal::new(
                Class::Failed,
                codes::FREEZE_EXPIRED,
                "the freeze timed out before its images were ready",
            )
            .field("hold_ms")
            .remedy("request a longer freeze; the VM has resumed"));
        }
        state.view = Some(view);
        Ok(())
    }

    /// Ends the freeze: resumes the VM, releases the view and cancels the timer.
    pub(super) fn end(&self, clock: &dyn Clock) {
        self.resume_vm(clock);
        let mut state = self.state.lock();
        state.ended = true;
        state.view = None;
        if let Some(timer) = state.timer.take() {
            timer.abort();
        }
    }

    /// Returns true if the freeze has not ended.
    pub(super) fn is_open(&self) -> bool {
        !self.state.lock().ended
    }

    /// Stores the handle of the task that ends the freeze at its deadline.
    pub(super) fn set_timer(&self, timer: AbortHandle) {
        let mut state = self.state.lock();
        if state.ended {
            timer.abort();
        }
        state.timer = Some(timer);
    }

    /// Returns true if all data read so far belongs to a single point in time.
    fn is_consistent(&self, now: Time) -> bool {
        let state = self.state.lock();
        let Some(view) = state.view.as_ref().filter(|_| !state.ended && now < self.deadline) else { return false };
        let is_unchanged =
            view.fingerprints.iter().all(|(path, fingerprint)| Fingerprint::from_path(path) == Some(*fingerprint));
        match view.method {
            FreezeMethod::Cloned => view.clones.0.iter().all(|path| path.exists()),
            FreezeMethod::Stopped => is_unchanged && state.session.is_some_and(|session| session.is_paused()),
            FreezeMethod::Off => {
                let report = self.vm.report();
                is_unchanged && report.run == view.run && report.state == VmState::Stopped
            }
        }
    }
}

/// All freezes, including those that have ended but have not been thawed.
#[derive(Default)]
pub(super) struct Freezes(Mutex<BTreeMap<FreezeId, Arc<Freeze>>>);

impl Freezes {
    /// Registers a freeze of `vm`. Fails if the VM is already frozen or too many freezes are open.
    pub(super) fn open(
        &self,
        id: FreezeId,
        vm: &Arc<Vm>,
        deadline: Time,
        marker: PauseMarker,
    ) -> Result<Arc<Freeze>, Refusal> {
        let mut freezes = self.0.lock();
        if freezes.values().any(|freeze| freeze.is_open() && Arc::ptr_eq(&freeze.vm, vm)) {
            return Err(frozen_error(vm));
        }
        while freezes.len() >= FREEZES_MAX {
            let Some(ended_id) = freezes.iter().find(|(_, freeze)| !freeze.is_open()).map(|(id, _)| *id) else {
                return Err(Refusal::new(
                    Class::Failed,
                    codes::TOO_MANY_FREEZES,
                    format!("{FREEZES_MAX} VMs are frozen, which is the limit"),
                )
                .remedy("thaw some of them, or wait until their freezes end automatically"));
            };
            freezes.remove(&ended_id);
        }
        let freeze = Arc::new(Freeze { id, vm: vm.clone(), deadline, marker, state: Mutex::default() });
        freezes.insert(id, freeze.clone());
        Ok(freeze)
    }

    /// Returns the open freeze of `vm`, if any.
    pub(super) fn for_vm(&self, vm: &Vm) -> Option<Arc<Freeze>> {
        let freezes = self.0.lock();
        freezes.values().find(|freeze| freeze.is_open() && std::ptr::eq(&*freeze.vm, vm)).cloned()
    }

    /// Ends the freeze and returns its outcome. An unknown freeze is reported as inconsistent.
    pub(super) fn thaw(&self, id: FreezeId, clock: &dyn Clock) -> Thawed {
        let Some(freeze) = self.0.lock().remove(&id) else {
            return Thawed { held: false, stood_still_micros: 0 };
        };
        let held = freeze.is_consistent(clock.now());
        freeze.end(clock);
        let paused_micros = freeze.state.lock().pause_duration.as_micros();
        Thawed { held, stood_still_micros: u64::try_from(paused_micros).unwrap_or(u64::MAX) }
    }

    /// Ends and removes a freeze that could not be set up.
    pub(super) fn discard_failed_freeze(&self, freeze: &Freeze, clock: &dyn Clock) {
        freeze.end(clock);
        self.0.lock().remove(&freeze.id);
    }

    /// Ends all freezes and resumes their VMs.
    pub(super) fn end_all(&self, clock: &dyn Clock) {
        for freeze in self.0.lock().values() {
            freeze.end(clock);
        }
    }
}

/// Returns the error for an operation that is impossible while the VM is frozen.
pub(super) fn frozen_error(vm: &Vm) -> Refusal {
    Refusal::new(Class::Failed, codes::VM_FROZEN, format!("VM {} is frozen", vm.report().vm.name))
        .field("vm")
        .remedy("wait and try again; the VM is thawed automatically")
}
