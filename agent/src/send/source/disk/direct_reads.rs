//! Reads a running VM's raw disks directly from their files or volumes, without a QEMU job.
//!
//! The data is inconsistent, but a dirty bitmap is started beforehand, so the next point-in-time view reports every
//! write made in the meantime. A background task monitors the guest's disk latency. It throttles the readers, and
//! cancels them once the VM no longer runs on this host.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::image::{DirectFile, Readable, Stretch};
use landfall_vm::aside::wait;
use landfall_vm::instant::Instant;
use landfall_vm::service::{Image, VmState};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::reading_order::{Ticket, Urgency};
use crate::decide::send::read_throttle::{ReadThrottle, Speed};
use crate::latest::LatestAndUpdate;
use crate::node::Node;
use crate::send::source::SourceReader;

/// How often the guest's disk latency is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest pause after a read. The sender folder remains locked during the pause, which would delay a failover.
const MAX_READ_PAUSE: Duration = Duration::from_secs(1);

/// The disks that can be read directly, with the VM's run number and images at the time they were offered.
#[derive(Clone, Debug, Default)]
pub struct DirectDisks {
    run: u64,
    images: Vec<Image>,
    files: BTreeMap<DiskTarget, DirectFile>,
}

impl DirectDisks {
    /// Collects the directly readable disks of `instant` for which `is_sent` returns true.
    pub(crate) fn from_instant(instant: &Instant, is_sent: impl Fn(&DiskTarget) -> bool) -> Self {
        let views = instant.views.iter().filter(|view| is_sent(&view.target));
        let files: BTreeMap<_, _> =
            views.filter_map(|view| Some((view.target.clone(), view.direct.clone()?))).collect();
        let images = instant.frozen.images.iter().filter(|image| files.contains_key(&image.target)).cloned().collect();
        Self { run: instant.frozen.run, images, files }
    }

    /// Returns true if no disk can be read directly.
    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Returns true if a disk has a different path in `images`. Missing disks are ignored, as they may just be slow.
    fn has_other_image(&self, images: &[Image]) -> bool {
        self.images.iter().any(|old| images.iter().any(|new| new.target == old.target && new.path != old.path))
    }
}

fn vm_changed_error() -> Refusal {
    let message = "the VM stopped, migrated or switched to another image while its disks were being read";
    Refusal::new(Class::Failed, Code::VmBusy.word(), message)
        .remedy("no action is needed; Landfall reads the disks again")
}

/// The monitor's current instruction to the readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadCommand {
    Wait,
    Read(Speed),
}

/// One pass of direct reads over a VM's disks. Dropping it makes all its readers fail.
pub(crate) struct DirectReadPass {
    readers: BTreeMap<DiskTarget, DirectReader>,
    _monitor: JoinSet<()>,
}

impl DirectReadPass {
    /// Starts a pass. With an `urgency`, it queues behind other VMs. Initial replication has none, because it
    /// has its own queue and is limited by the link.
    pub(crate) fn begin(source: &SourceReader, disks: &DirectDisks, urgency: Option<Urgency>) -> Self {
        let (node, vm) = (&source.node, source.primary.vm.id);
        let (command_tx, command_rx) = watch::channel(ReadCommand::Wait);
        let has_read = Arc::new(AtomicBool::new(false));
        let reader = |file: &DirectFile| DirectReader {
            file: file.clone(),
            commands: command_rx.clone(),
            has_read: Arc::clone(&has_read),
            throttle_lock: Arc::default(),
            clock: Arc::clone(&node.outside.clock),
            runtime: Handle::current(),
        };
        let readers = disks.files.iter().map(|(target, file)| (target.clone(), reader(file))).collect();
        let mut monitor = JoinSet::new();
        if !disks.files.is_empty() {
            let bytes: u64 = disks.images.iter().map(|image| image.bytes).sum();
            let join = |urgency| {
                source.queues.resync_queue.join(
                    vm,
                    urgency,
                    node.state().vm(vm).boot().order,
                    bytes,
                    node.outside.clock.now(),
                )
            };
            let ticket = urgency.map(join);
            monitor.spawn(
                GuestMonitor { node: node.clone(), vm, disks: disks.clone(), ticket, has_read, commands: command_tx }
                    .run(),
            );
        }
        Self { readers, _monitor: monitor }
    }

    /// Returns the reader for `disk`, or `None` if the disk cannot be read directly.
    pub(super) fn reader(&self, disk: &DiskTarget) -> Option<DirectReader> {
        self.readers.get(disk).cloned()
    }
}

struct GuestMonitor {
    node: Node,
    vm: VmId,
    disks: DirectDisks,
    ticket: Option<Ticket>,
    has_read: Arc<AtomicBool>,
    commands: watch::Sender<ReadCommand>,
}

impl GuestMonitor {
    /// Returns true if the VM's report shows that the dirty bitmap is lost. The run number also changes when the VM
    /// service restarts, so it is ignored once reading `has_begun`.
    fn is_bitmap_lost(&self, has_begun: bool) -> bool {
        self.node.vms.vm(self.vm).is_some_and(|report| {
            let has_restarted = report.run > self.disks.run && !has_begun;
            let has_stopped = report.run >= self.disks.run && report.state == VmState::Stopped;
            has_stopped || has_restarted || self.disks.has_other_image(&report.images)
        })
    }

    /// Throttles the readers until the VM no longer runs from these files on this host.
    async fn run(self) {
        let (mut throttle, mut speed) = (None, Speed::Full);
        let Ok(service) = self.node.vms.service() else { return };
        while !self.is_bitmap_lost(throttle.is_some()) {
            let (has_read, now) = (self.has_read.swap(false, Ordering::Relaxed), self.node.outside.clock.now());
            // A VM that is about to fail over skips the queue.
            let is_leaving = self.node.state().vm(self.vm).is_right_in_doubt();
            let has_turn = self.ticket.as_ref().is_none_or(|ticket| ticket.has_turn(has_read, now)) || is_leaving;
            // If libvirt does not respond, the VM is still running, so keep reading at the current speed.
            match if has_turn { service.disk_waits(self.vm).await.ok() } else { None } {
                Some(Some(waits)) => speed = throttle.get_or_insert_with(|| ReadThrottle::new(waits)).update(waits),
                Some(None) => return,
                None => {}
            }
            self.commands.send_replace(if has_turn { ReadCommand::Read(speed) } else { ReadCommand::Wait });
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// A throttled reader for one raw disk. Performs blocking I/O.
#[derive(Clone)]
pub(crate) struct DirectReader {
    file: DirectFile,
    commands: watch::Receiver<ReadCommand>,
    has_read: Arc<AtomicBool>,
    /// Serializes reads while the guest's I/O is slow.
    throttle_lock: Arc<Mutex<()>>,
    clock: Arc<dyn Clock>,
    runtime: Handle,
}

impl DirectReader {
    fn wait_for_speed(&self) -> Result<Speed, Refusal> {
        let mut commands = self.commands.clone();
        loop {
            commands.has_changed().map_err(|_| vm_changed_error())?;
            if let ReadCommand::Read(speed) = commands.latest_and_update() {
                return Ok(speed);
            }
            // Read-ahead threads run outside the tokio runtime.
            let _runtime_guard = self.runtime.enter();
            drop(wait(commands.changed()));
        }
    }
}

impl Readable for DirectReader {
    fn bytes(&self) -> u64 {
        self.file.bytes()
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        self.wait_for_speed()?;
        self.file.span_at(offset, max)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        let _throttle_guard = (self.wait_for_speed()? != Speed::Full).then(|| self.throttle_lock.lock());
        let (speed, began) = (self.wait_for_speed()?, self.clock.now());
        self.file.read_at(offset, buffer)?;
        self.has_read.store(true, Ordering::Relaxed);
        if let Speed::Yielding(pause @ 1..) = speed {
            let _runtime_guard = self.runtime.enter();
            wait(sleep(MAX_READ_PAUSE.min(self.clock.now().since(began) * pause)));
        }
        Ok(())
    }

    fn is_direct(&self) -> bool {
        true
    }
}
