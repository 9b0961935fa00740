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
use landfall_replica::image::damage::name_disk;
use landfall_replica::image::{Blocks, Export, FileStamp, Image, Readable, Source, Stretch};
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
use super::direct_reads::{DirectReadPass, DirectReader};
use crate::codes;
use crate::decide::send::job_pauses::DutyCycle;
use crate::latest::Latest;
use crate::node::Node;
use crate::send::source::instant::capture::find_image;

/// How long a slice is read. Its view is held two seconds longer, so that a read in progress can finish.
const SLICE_DURATION: Duration = Duration::from_secs(8);
/// The pause between two slices, during which other programs can operate on the VM.
const SLICE_PAUSE: Duration = Duration::from_millis(300);
/// The maximum number of attempts for a read. Each retry uses a new view.
const MAX_READ_ATTEMPTS: u32 = 4;
/// A read that takes this long indicates a busy disk, which would also delay the guest's writes.
const SLOW_READ_THRESHOLD: Duration = Duration::from_millis(10);

/// Opens `disk` from its exported point-in-time view, or from its image if `views` has none for it.
pub(crate) fn open_disk_view(images: &[Image], views: &[View], disk: &DiskSpec) -> Result<Source, Refusal> {
    let image = find_image(images, disk)?;
    let named = |source| name_disk(source, &disk.target);
    let Some(view) = views.iter().find(|view| view.target == disk.target) else {
        return Source::open(image).map(named);
    };
    let export = Export { socket: view.socket.clone(), name: view.export.clone(), changed: view.changed.clone() };
    Source::view(&export, disk.bytes).map(named)
}

/// Returns the blocks of `disk` that the dirty bitmap reports as written, or `None` if they are unknown.
pub(crate) fn dirty_blocks(source: &Source, views: &[View], disk: &DiskSpec) -> Result<Option<Blocks>, Refusal> {
    match views.iter().find(|view| view.target == disk.target) {
        Some(View { unchanged: true, .. }) => Ok(Some(Blocks::default())),
        Some(View { recorded: Some(ranges), .. }) => Ok(Some(ranges.iter().cloned().collect())),
        _ => source.changed_blocks(),
    }
}

/// The method for reading a disk whose VM may be running.
#[derive(Clone)]
pub(crate) enum ReadMethod {
    /// From the image file.
    Image(Image),
    /// In slices, through point-in-time views from the VM service.
    Instants(SliceConfig),
    /// Directly from the raw file or volume of the running VM.
    Direct(DirectReader),
    /// From a recovery point of a failed-over VM.
    Point(Arc<PinnedPoint>, DiskTarget),
}

/// The parameters for reading a disk in slices.
#[derive(Clone)]
pub(crate) struct SliceConfig {
    pub service: Arc<dyn VmService>,
    pub clock: Arc<dyn Clock>,
    pub runtime: Handle,
    pub states: watch::Receiver<Arc<State>>,
    pub vm: VmId,
    pub disk: DiskSpec,
    pub busy: BusyWait,
    /// Whether each slow read is followed by an equally long pause, to leave disk time to the guest.
    pub yields_to_guest: bool,
    /// The history of earlier slices, which determines the pause before the next one.
    pub slice_history: Arc<Mutex<DutyCycle>>,
}

impl ReadMethod {
    /// Chooses between the image file and slices for `disk`, depending on what the VM service supports.
    pub async fn for_disk(node: &Node, report: &VmReport, disk: &DiskSpec, busy: BusyWait) -> Result<Self, Refusal> {
        let image = find_image(&report.images, disk)?;
        if !node.vms.abilities().await?.reads_by_instants {
            return Ok(Self::Image(image.clone()));
        }
        let (service, clock) = (Arc::clone(node.vms.service()?), Arc::clone(&node.outside.clock));
        let (runtime, states) = (Handle::current(), node.consensus.watch_state());
        let (vm, disk) = (report.vm.id, disk.clone());
        Ok(Self::Instants(SliceConfig {
            service,
            clock,
            runtime,
            states,
            vm,
            disk,
            busy,
            yields_to_guest: true,
            slice_history: Arc::default(),
        }))
    }

    /// Switches to direct reads if `pass` has a reader for `disk`.
    pub fn or_direct(self, pass: &DirectReadPass, disk: &DiskSpec) -> Self {
        pass.reader(&disk.target).filter(|direct| direct.bytes() == disk.bytes).map_or(self, Self::Direct)
    }

    /// Uses the slice history `history`, so that pauses carry over between the steps of a longer read.
    pub fn with_slice_history(self, history: &Arc<Mutex<DutyCycle>>) -> Self {
        match self {
            Self::Instants(config) => Self::Instants(SliceConfig { slice_history: Arc::clone(history), ..config }),
            other @ (Self::Image(_) | Self::Direct(_) | Self::Point(..)) => other,
        }
    }

    /// Makes a read fail at once if the VM is busy.
    pub fn without_waiting(self) -> Self {
        match self {
            Self::Instants(config) => Self::Instants(SliceConfig { busy: BusyWait::never(), ..config }),
            other @ (Self::Image(_) | Self::Direct(_) | Self::Point(..)) => other,
        }
    }

    /// Disables the pauses after slow reads.
    pub fn at_full_speed(self) -> Self {
        match self {
            Self::Instants(config) => Self::Instants(SliceConfig { yields_to_guest: false, ..config }),
            other @ (Self::Image(_) | Self::Direct(_) | Self::Point(..)) => other,
        }
    }

    /// Opens the disk. Performs blocking I/O.
    pub fn open(&self) -> Result<DiskReader, Refusal> {
        match self {
            Self::Image(image) => Source::open(image).map(|source| DiskReader::Image(name_disk(source, &image.target))),
            Self::Direct(direct) => Ok(DiskReader::Other(Box::new(direct.clone()))),
            Self::Point(point, target) => point.open_unverified(target).map(DiskReader::Other),
            Self::Instants(config) => {
                Ok(DiskReader::Slices(Box::new(SliceReader { config: config.clone(), current: Mutex::default() })))
            }
        }
    }
}

/// A disk that is open for reading.
pub(crate) enum DiskReader {
    Image(Source),
    Slices(Box<SliceReader>),
    /// A recovery point, or an image that is read directly.
    Other(Box<dyn Readable>),
}

impl DiskReader {
    /// Returns the image file's metadata stamp, if it can be used to detect changes.
    pub fn stamp(&self) -> Result<Option<FileStamp>, Refusal> {
        match self {
            Self::Image(source) => source.stamp(),
            Self::Slices(_) | Self::Other(_) => Ok(None),
        }
    }

    /// Closes the disk and releases its point-in-time view, so that another view can be taken.
    pub fn close(self) {
        if let Self::Slices(slices) = &self {
            slices.close();
        }
    }
}

impl Readable for DiskReader {
    fn bytes(&self) -> u64 {
        match self {
            Self::Image(source) => source.bytes(),
            Self::Slices(slices) => slices.config.disk.bytes,
            Self::Other(reader) => reader.bytes(),
        }
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        match self {
            Self::Image(source) => source.span_at(offset, max),
            Self::Slices(slices) => slices.read(&mut |source| source.span_at(offset, max)),
            Self::Other(reader) => reader.span_at(offset, max),
        }
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        match self {
            Self::Image(source) => source.read_at(offset, buffer),
            Self::Slices(slices) => slices.read(&mut |source| source.read_at(offset, buffer)),
            Self::Other(reader) => reader.read_at(offset, buffer),
        }
    }

    fn is_direct(&self) -> bool {
        matches!(self, Self::Other(reader) if reader.is_direct())
    }
}

/// Reads a disk through a series of short point-in-time views.
pub(crate) struct SliceReader {
    config: SliceConfig,
    current: Mutex<Option<Slice>>,
}

struct Slice {
    source: Source,
    standstill: Standstill,
    until: Time,
    /// When the view was requested. `None` if the VM is off, in which case no pause is needed.
    requested_at: Option<Time>,
}

impl SliceReader {
    /// Blocks on `future`. Enters the runtime first, because read-ahead threads run outside it.
    fn wait<F: Future>(&self, future: F) -> F::Output {
        let _runtime_guard = self.config.runtime.enter();
        wait(future)
    }

    /// Releases the current point-in-time view.
    pub(crate) fn close(&self) {
        self.end_slice(&mut self.current.lock());
    }

    fn pause(&self, pause: Duration) {
        self.wait(async { sleep(pause).await });
    }

    /// Runs `work` in the current slice, or in a new one if it has expired. Reads are serialized to spare the guest.
    pub(crate) fn read<T>(&self, work: &mut dyn FnMut(&Source) -> Result<T, Refusal>) -> Result<T, Refusal> {
        let (mut current, mut tries) = (self.current.lock(), 0);
        loop {
            if current.as_ref().is_some_and(|slice| slice.until <= self.config.clock.now()) {
                self.end_slice(&mut current);
                self.pause(SLICE_PAUSE);
            }
            let slice = match current.take() {
                Some(slice) => current.insert(slice),
                None => current.insert(self.begin_slice()?),
            };
            let began = self.config.clock.now();
            match work(&slice.source) {
                Ok(value) => {
                    let elapsed = self.config.clock.now().since(began);
                    if self.config.yields_to_guest
                        && elapsed >= SLOW_READ_THRESHOLD
                        && !self.config.slice_history.lock().is_throttled(began)
                    {
                        self.pause(elapsed);
                    }
                    return Ok(value);
                }
                // Retry in a new view: the VM service closes one that is held too long, for example on stalled storage.
                Err(refusal) => {
                    self.end_slice(&mut current);
                    tries += 1;
                    if tries == MAX_READ_ATTEMPTS {
                        return Err(refusal);
                    }
                    self.pause(SLICE_PAUSE);
                }
            }
        }
    }

    fn begin_slice(&self) -> Result<Slice, Refusal> {
        let SliceConfig { service, clock, states, vm, disk, busy, .. } = &self.config;
        let pause = self.config.slice_history.lock().remaining_pause(clock.now());
        self.pause(pause);
        let requested_at = Mutex::new(clock.now());
        let (standstill, instant) = self.wait(busy.retry_while_busy(|| async {
            // Check for a pause here, because this thread outlives its sender and a pause must free the VM.
            if states.latest().vm(*vm).paused_since().is_some() {
                return Err(Refusal::new(Class::Refused, codes::PAUSED, "the VM's replication is paused")
                    .remedy(format!("run `landfall vm resume {vm}` first")));
            }
            *requested_at.lock() = clock.now();
            Standstill::slice(service, *vm).await
        }))?;
        let requested_at = (instant.frozen.method != FreezeMethod::Off).then(|| requested_at.into_inner());
        match open_disk_view(&instant.frozen.images, &instant.views, disk) {
            Ok(source) => Ok(Slice { source, standstill, until: clock.now().after(SLICE_DURATION), requested_at }),
            Err(refusal) => {
                drop(self.wait(standstill.end()));
                Err(refusal)
            }
        }
    }

    /// Ends the current slice. An expired view is harmless, since data from several slices is inconsistent anyway.
    fn end_slice(&self, current: &mut Option<Slice>) {
        let Some(Slice { source, standstill, requested_at, .. }) = current.take() else { return };
        drop(source);
        if let Err(refusal) = self.wait(standstill.end()) {
            tracing::debug!(vm = %self.config.vm, %refusal, "reading a slice of the disks has ended early");
        }
        if let Some(requested_at) = requested_at {
            self.config.slice_history.lock().record_job(requested_at, self.config.clock.now());
        }
    }
}

impl Drop for SliceReader {
    fn drop(&mut self) {
        // Release the view even after a failed read. Dropping it needs the runtime.
        let _runtime_guard = self.config.runtime.enter();
        drop(self.current.lock().take());
    }
}
