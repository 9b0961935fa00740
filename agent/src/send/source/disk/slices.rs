//! Reads a disk whose VM may be running, either from its image or through a series of short point-in-time views.
//!
//! The image file is unreliable while the VM's process caches parts of it, so the VM service exports the disk as an
//! instant (point-in-time view). Holding one instant for a whole disk would block other operations, above all
//! migration. The disk is therefore read in *slices* of a few seconds, each with its own instant and followed by a
//! pause.
//!
//! Slow reads compete with the guest's writes, so they are limited to half of the time. A dirty bitmap that was started
//! beforehand records what the guest writes meanwhile.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::model::DiskSpec;
use landfall_proto::seam::{Clock, Time};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::PinnedPoint;
use landfall_replica::image::{Blocks, Export, FileStamp, Image, Readable, Source, Stretch};
use landfall_replica::internal::name_disk;
use landfall_store::State;
use landfall_vm::aside::wait;
use landfall_vm::instant::View;
use landfall_vm::service::{FreezeMethod, VmReport, VmService};
use landfall_vm::standstill::Standstill;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::sleep;

use super::busy_wait::BusyWait;
use super::direct_reads::{Direct, Pass};
use crate::codes;
use crate::decide::send::sharing::Sharing;
use crate::node::Node;
use crate::send::source::instant::capture::image_of;

/// How long a slice is read. Its view is held two seconds longer, so that a read in progress can finish.
const READ_FOR: Duration = Duration::from_secs(8);
/// The pause between two slices, during which other programs can operate on the VM.
const BETWEEN: Duration = Duration::from_millis(300);
/// The maximum number of attempts for a read. Each retry uses a new view.
const TRIES: u32 = 4;
/// A read that takes this long indicates a busy disk, which would also delay the guest's writes.
const SLOW_READ: Duration = Duration::from_millis(10);

/// Opens `disk` from its exported point-in-time view, or from its image if `views` has none for it.
pub(crate) fn open_at(images: &[Image], views: &[View], disk: &DiskSpec) -> Result<Source, Refusal> {
    let image = image_of(images, disk)?;
    let named = |source| name_disk(source, &disk.target);
    let Some(view) = views.iter().find(|view| view.target == disk.target) else {
        return Source::open(image).map(named);
    };
    let export = Export { socket: view.socket.clone(), name: view.export.clone(), changed: view.changed.clone() };
    Source::view(&export, disk.bytes).map(named)
}

/// Returns the blocks of `disk` that the dirty bitmap reports as written, or `None` if they are unknown.
pub(crate) fn changed(source: &Source, views: &[View], disk: &DiskSpec) -> Result<Option<Blocks>, Refusal> {
    match views.iter().any(|view| view.target == disk.target && view.unchanged) {
        true => Ok(Some(Blocks::default())),
        false => source.changed_blocks(),
    }
}

/// The method for reading a disk whose VM may be running.
#[derive(Clone)]
pub(crate) enum Origin {
    /// From the image file.
    Image(Image),
    /// In slices, through point-in-time views from the VM service.
    Instants(Instants),
    /// Directly from the raw file or volume of the running VM.
    Direct(Direct),
    /// From a recovery point of a failed-over VM.
    Point(Arc<PinnedPoint>, DiskTarget),
}

/// The parameters for reading a disk in slices.
#[derive(Clone)]
pub(crate) struct Instants {
    pub service: Arc<dyn VmService>,
    pub clock: Arc<dyn Clock>,
    pub runtime: Handle,
    pub states: watch::Receiver<Arc<State>>,
    pub vm: VmId,
    pub disk: DiskSpec,
    pub busy: BusyWait,
    /// Whether each slow read is followed by an equally long pause, to leave disk time to the guest.
    pub shares: bool,
    /// The history of earlier slices, which determines the pause before the next one.
    pub sharing: Arc<Mutex<Sharing>>,
}

impl Origin {
    /// Chooses between the image file and slices for `disk`, depending on what the VM service supports.
    pub async fn of(node: &Node, report: &VmReport, disk: &DiskSpec, busy: BusyWait) -> Result<Self, Refusal> {
        let image = image_of(&report.images, disk)?;
        if !node.vms.abilities().await?.reads_by_instants {
            return Ok(Self::Image(image.clone()));
        }
        let (service, clock) = (Arc::clone(node.vms.service()?), Arc::clone(&node.outside.clock));
        let (runtime, states) = (Handle::current(), node.consensus.watch_state());
        let (vm, disk) = (report.vm.id, disk.clone());
        Ok(Self::Instants(Instants {
            service,
            clock,
            runtime,
            states,
            vm,
            disk,
            busy,
            shares: true,
            sharing: Arc::default(),
        }))
    }

    /// Switches to direct reads if `pass` has a reader for `disk`.
    pub fn or_direct(self, pass: &Pass, disk: &DiskSpec) -> Self {
        pass.reader(&disk.target).filter(|direct| direct.bytes() == disk.bytes).map_or(self, Self::Direct)
    }

    /// Uses the slice history `sharing`, so that pauses carry over between the steps of a longer read.
    pub fn within(self, sharing: &Arc<Mutex<Sharing>>) -> Self {
        match self {
            Self::Instants(instants) => Self::Instants(Instants { sharing: Arc::clone(sharing), ..instants }),
            other @ (Self::Image(_) | Self::Direct(_) | Self::Point(..)) => other,
        }
    }

    /// Disables the pauses after slow reads.
    pub fn at_full_speed(self) -> Self {
        match self {
            Self::Instants(instants) => Self::Instants(Instants { shares: false, ..instants }),
            other @ (Self::Image(_) | Self::Direct(_) | Self::Point(..)) => other,
        }
    }

    /// Opens the disk. Performs blocking I/O.
    pub fn open(&self) -> Result<Reading, Refusal> {
        match self {
            Self::Image(image) => Source::open(image).map(|source| Reading::Image(name_disk(source, &image.target))),
            Self::Direct(direct) => Ok(Reading::Direct(direct.clone())),
            Self::Point(point, target) => point.open_unverified(target).map(Reading::Point),
            Self::Instants(instants) => {
                Ok(Reading::Slices(Box::new(Slices { instants: instants.clone(), now: Mutex::default() })))
            }
        }
    }
}

/// A disk that is open for reading.
pub(crate) enum Reading {
    Image(Source),
    Slices(Box<Slices>),
    Point(Box<dyn Readable>),
    Direct(Direct),
}

impl Reading {
    /// Returns the image file's metadata stamp, if it can be used to detect changes.
    pub fn stamp(&self) -> Result<Option<FileStamp>, Refusal> {
        match self {
            Self::Image(source) => source.stamp(),
            Self::Slices(_) | Self::Direct(_) | Self::Point(_) => Ok(None),
        }
    }

    /// Closes the disk and releases its point-in-time view, so that another view can be taken.
    pub fn close(self) {
        if let Self::Slices(slices) = &self {
            slices.close();
        }
    }
}

impl Readable for Reading {
    fn bytes(&self) -> u64 {
        match self {
            Self::Image(source) => source.bytes(),
            Self::Slices(slices) => slices.instants.disk.bytes,
            Self::Direct(direct) => direct.bytes(),
            Self::Point(point) => point.bytes(),
        }
    }

    fn run_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        match self {
            Self::Image(source) => source.run_at(offset, max),
            Self::Slices(slices) => slices.read(&mut |source| source.run_at(offset, max)),
            Self::Direct(direct) => direct.run_at(offset, max),
            Self::Point(point) => point.run_at(offset, max),
        }
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        match self {
            Self::Image(source) => source.read_at(offset, buffer),
            Self::Slices(slices) => slices.read(&mut |source| source.read_at(offset, buffer)),
            Self::Direct(direct) => direct.read_at(offset, buffer),
            Self::Point(point) => point.read_at(offset, buffer),
        }
    }

    fn is_direct(&self) -> bool {
        matches!(self, Self::Direct(_))
    }
}

/// Reads a disk through a series of short point-in-time views.
pub(crate) struct Slices {
    instants: Instants,
    now: Mutex<Option<Slice>>,
}

struct Slice {
    source: Source,
    standstill: Standstill,
    until: Time,
    /// When the view was requested. `None` if the VM is off, in which case no pause is needed.
    asked: Option<Time>,
}

impl Slices {
    /// Blocks on `future`. Enters the runtime first, because read-ahead threads run outside it.
    fn wait<F: Future>(&self, future: F) -> F::Output {
        let _within = self.instants.runtime.enter();
        wait(future)
    }

    /// Releases the current point-in-time view.
    pub(crate) fn close(&self) {
        self.end(&mut self.now.lock());
    }

    fn pause(&self, pause: Duration) {
        self.wait(async { sleep(pause).await });
    }

    /// Runs `work` in the current slice, or in a new one if it has expired. Reads are serialized to spare the guest.
    pub(crate) fn read<T>(&self, work: &mut dyn FnMut(&Source) -> Result<T, Refusal>) -> Result<T, Refusal> {
        let (mut now, mut tries) = (self.now.lock(), 0);
        loop {
            if now.as_ref().is_some_and(|slice| slice.until <= self.instants.clock.now()) {
                self.end(&mut now);
                self.pause(BETWEEN);
            }
            let slice = match now.take() {
                Some(slice) => now.insert(slice),
                None => now.insert(self.begin()?),
            };
            let began = self.instants.clock.now();
            match work(&slice.source) {
                Ok(done) => {
                    let took = self.instants.clock.now().since(began);
                    if self.instants.shares && took >= SLOW_READ && !self.instants.sharing.lock().is_halved(began) {
                        self.pause(took);
                    }
                    return Ok(done);
                }
                // Retry in a new view: the VM service closes one that is held too long, for example on stalled storage.
                Err(refusal) => {
                    self.end(&mut now);
                    tries += 1;
                    if tries == TRIES {
                        return Err(refusal);
                    }
                    self.pause(BETWEEN);
                }
            }
        }
    }

    fn begin(&self) -> Result<Slice, Refusal> {
        let Instants { service, clock, states, vm, disk, busy, .. } = &self.instants;
        let pause = self.instants.sharing.lock().pause(clock.now());
        self.pause(pause);
        let asked = Mutex::new(clock.now());
        let (standstill, instant) = self.wait(busy.until_free(|| async {
            // Check for a pause here, because this thread outlives its sender and a pause must free the VM.
            if states.borrow().paused_since(*vm).is_some() {
                return Err(Refusal::new(Class::Refused, codes::PAUSED, "the VM's replication is paused")
                    .remedy(format!("run `landfall vm resume {vm}` first")));
            }
            *asked.lock() = clock.now();
            Standstill::slice(service, *vm).await
        }))?;
        let asked = Some(asked.into_inner()).filter(|_| instant.frozen.method != FreezeMethod::Off);
        match open_at(&instant.frozen.images, &instant.views, disk) {
            Ok(source) => Ok(Slice { source, standstill, until: clock.now().after(READ_FOR), asked }),
            Err(refusal) => {
                drop(self.wait(standstill.end()));
                Err(refusal)
            }
        }
    }

    /// Ends the current slice. An expired view is harmless, since data from several slices is inconsistent anyway.
    fn end(&self, now: &mut Option<Slice>) {
        let Some(Slice { source, standstill, asked, .. }) = now.take() else { return };
        drop(source);
        if let Err(refusal) = self.wait(standstill.end()) {
            tracing::debug!(vm = %self.instants.vm, %refusal, "reading a slice of the disks has ended early");
        }
        if let Some(asked) = asked {
            self.instants.sharing.lock().closed(asked, self.instants.clock.now());
        }
    }
}

impl Drop for Slices {
    fn drop(&mut self) {
        // Release the view even after a failed read. Dropping it needs the runtime.
        let _within = self.instants.runtime.enter();
        drop(self.now.lock().take());
    }
}
