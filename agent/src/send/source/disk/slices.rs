//! A disk of a VM that may run, read without one instant: as its image, or in short instants one after the other.
//!
//! If the VM's process caches parts of an image, the file is unreliable, so the VM service shows the disk at an
//! instant. One instant for a whole disk would block other work on the VM, above all a migration. So each slice has its
//! own instant, with a pause after it. If reads are slow, the guest's writes wait for the same disk: then reading takes half of the time.
//! The mark that was set beforehand finds what is written meanwhile.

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

/// For how long a slice is read. It is held for two seconds more, so that a read that has begun can end.
const READ_FOR: Duration = Duration::from_secs(8);
/// The pause between two slices, in which other programs can get the VM.
const BETWEEN: Duration = Duration::from_millis(300);
/// How often a read is tried, each time in a new instant.
const TRIES: u32 = 4;
/// A read that takes this long has waited for the disk, and so would a write of the guest.
const SLOW_READ: Duration = Duration::from_millis(10);

/// Opens `disk` as it was at an instant: from the server that shows it, else from its image.
pub(crate) fn open_at(images: &[Image], views: &[View], disk: &DiskSpec) -> Result<Source, Refusal> {
    let image = image_of(images, disk)?;
    let named = |source| name_disk(source, &disk.target);
    let Some(view) = views.iter().find(|view| view.target == disk.target) else {
        return Source::open(image).map(named);
    };
    let export = Export { socket: view.socket.clone(), name: view.export.clone(), changed: view.changed.clone() };
    Source::view(&export, disk.bytes).map(named)
}

/// What was written to `disk` since the mark of the instant at which `source` was opened, if that is known.
pub(crate) fn changed(source: &Source, views: &[View], disk: &DiskSpec) -> Result<Option<Blocks>, Refusal> {
    match views.iter().any(|view| view.target == disk.target && view.unchanged) {
        true => Ok(Some(Blocks::default())),
        false => source.changed_blocks(),
    }
}

/// Where a disk is read while its VM may run.
#[derive(Clone)]
pub(crate) enum Origin {
    /// Its image.
    Image(Image),
    /// Its VM service.
    Instants(Instants),
    /// Its raw file or volume, beside the VM.
    Direct(Direct),
    /// A point of a failed-over VM.
    Point(Arc<PinnedPoint>, DiskTarget),
}

/// What it takes to ask for instants.
#[derive(Clone)]
pub(crate) struct Instants {
    pub service: Arc<dyn VmService>,
    pub clock: Arc<dyn Clock>,
    pub runtime: Handle,
    pub states: watch::Receiver<Arc<State>>,
    pub vm: VmId,
    pub disk: DiskSpec,
    pub busy: BusyWait,
    /// Whether the guest gets its disk for as long as each slow read has taken.
    pub shares: bool,
    /// The jobs that this reading has had so far.
    pub sharing: Arc<Mutex<Sharing>>,
}

impl Origin {
    /// Where `disk` of a VM of this node is read.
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

    /// The same, unless `pass` reads `disk` directly.
    pub fn or_direct(self, pass: &Pass, disk: &DiskSpec) -> Self {
        pass.reader(&disk.target).filter(|direct| direct.bytes() == disk.bytes).map_or(self, Self::Direct)
    }

    /// The same as one step of a longer reading.
    pub fn within(self, sharing: &Arc<Mutex<Sharing>>) -> Self {
        match self {
            Self::Instants(instants) => Self::Instants(Instants { sharing: Arc::clone(sharing), ..instants }),
            other @ (Self::Image(_) | Self::Direct(_) | Self::Point(..)) => other,
        }
    }

    /// The same without pauses for the guest.
    pub fn at_full_speed(self) -> Self {
        match self {
            Self::Instants(instants) => Self::Instants(Instants { shares: false, ..instants }),
            other @ (Self::Image(_) | Self::Direct(_) | Self::Point(..)) => other,
        }
    }

    /// Opens the disk. Blocks.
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

/// A disk that is being read.
pub(crate) enum Reading {
    Image(Source),
    Slices(Box<Slices>),
    Point(Box<dyn Readable>),
    Direct(Direct),
}

impl Reading {
    /// The image's stamp, if it has one that reveals changes.
    pub fn stamp(&self) -> Result<Option<FileStamp>, Refusal> {
        match self {
            Self::Image(source) => source.stamp(),
            Self::Slices(_) | Self::Direct(_) | Self::Point(_) => Ok(None),
        }
    }

    /// Releases the VM, so that the next instant can be taken.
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

/// A disk in slices.
pub(crate) struct Slices {
    instants: Instants,
    now: Mutex<Option<Slice>>,
}

struct Slice {
    source: Source,
    standstill: Standstill,
    until: Time,
    /// When its job was asked for; `None` if the VM is off, so that nobody gains by a pause.
    asked: Option<Time>,
}

impl Slices {
    /// Threads that read ahead come here too, and they are outside the runtime.
    fn wait<F: Future>(&self, future: F) -> F::Output {
        let _within = self.instants.runtime.enter();
        wait(future)
    }

    /// Releases the VM.
    pub(crate) fn close(&self) {
        self.end(&mut self.now.lock());
    }

    fn pause(&self, pause: Duration) {
        self.wait(async { sleep(pause).await });
    }

    /// Reads in the present slice, or in a new one if that is over. One read at a time leaves the guest its share.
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
                // The VM service ends an instant that was held for too long, as on storage that stalls.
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
            // This thread outlives its sender, and an operator pauses a VM to free it for another program.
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

    /// Ends the present slice. It need not have held: data from several slices is no single instant anyway.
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
        // The VM is released even if a pass has failed.
        let _within = self.instants.runtime.enter();
        drop(self.now.lock().take());
    }
}
