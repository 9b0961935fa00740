//! Raw disks of a running VM, read from their files and volumes without a job.
//!
//! What is read is torn. The mark that was set before makes it good: the next instant reports every write since.
//! A task beside the readers asks how the guest fares. It slows them down, and ends them once the VM no longer runs here.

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

use super::reading_order::Ticket;
use crate::decide::send::yielding::{Speed, Yielding};
use crate::node::Node;
use crate::send::source::SourceReader;

/// How often the guest is looked at.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The longest pause after one read. The sender's folder is held meanwhile, and a failover would wait for that.
const PAUSE_MOST: Duration = Duration::from_secs(1);

/// The disks that can be read directly from an instant on, and how the VM was then.
#[derive(Clone, Debug, Default)]
pub struct Offered {
    run: u64,
    images: Vec<Image>,
    files: BTreeMap<DiskTarget, DirectFile>,
}

impl Offered {
    /// What `instant` offers of the disks that are `sent`.
    pub(crate) fn at(instant: &Instant, sent: impl Fn(&DiskTarget) -> bool) -> Self {
        let views = instant.views.iter().filter(|view| sent(&view.target));
        let files: BTreeMap<_, _> =
            views.filter_map(|view| Some((view.target.clone(), view.direct.clone()?))).collect();
        let images = instant.frozen.images.iter().filter(|image| files.contains_key(&image.target)).cloned().collect();
        Self { run: instant.frozen.run, images, files }
    }

    /// Whether it has no disk.
    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// A disk that is not among `images` may only be slow to answer.
    fn has_other_image(&self, images: &[Image]) -> bool {
        self.images.iter().any(|then| images.iter().any(|now| now.target == then.target && now.path != then.path))
    }
}

fn overtaken() -> Refusal {
    let message = "the VM stopped, migrated or switched to another image while its disks were being read";
    Refusal::new(Class::Failed, Code::VmBusy.word(), message)
        .remedy("no action is needed; Landfall reads the disks again")
}

/// What the readers are told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Wait,
    Read(Speed),
}

/// The direct reading of one VM. Its readers fail once it is dropped.
pub(crate) struct Pass {
    readers: BTreeMap<DiskTarget, Direct>,
    _watching: JoinSet<()>,
}

impl Pass {
    /// A comparison `takes_turns` with those of other VMs. A first copy has its own queue, and the line limits it.
    pub(crate) fn begin(source: &SourceReader, offered: &Offered, takes_turns: bool) -> Self {
        let (node, vm) = (&source.node, source.primary.vm.id);
        let (orders, told) = watch::channel(Order::Wait);
        let has_read = Arc::new(AtomicBool::new(false));
        let reader = |file: &DirectFile| Direct {
            file: file.clone(),
            told: told.clone(),
            has_read: Arc::clone(&has_read),
            alone: Arc::default(),
            clock: Arc::clone(&node.outside.clock),
            runtime: Handle::current(),
        };
        let readers = offered.files.iter().map(|(target, file)| (target.clone(), reader(file))).collect();
        let mut watching = JoinSet::new();
        if !offered.files.is_empty() {
            let join =
                || source.queues.reading_order.join(vm, node.state().site.boot(vm).order, node.outside.clock.now());
            let ticket = takes_turns.then(join);
            watching
                .spawn(Watcher { node: node.clone(), vm, offered: offered.clone(), ticket, has_read, orders }.run());
        }
        Self { readers, _watching: watching }
    }

    /// The reader of `disk`, if that is read directly.
    pub(super) fn reader(&self, disk: &DiskTarget) -> Option<Direct> {
        self.readers.get(disk).cloned()
    }
}

struct Watcher {
    node: Node,
    vm: VmId,
    offered: Offered,
    ticket: Option<Ticket>,
    has_read: Arc<AtomicBool>,
    orders: watch::Sender<Order>,
}

impl Watcher {
    /// Whether the VM's report shows that the mark is lost. Its run also changes with a restart of the VM service, so that
    /// counts only for a reader that `has_begun` nothing.
    fn is_overtaken(&self, has_begun: bool) -> bool {
        self.node.vms.vm(self.vm).is_some_and(|report| {
            let has_restarted = report.run > self.offered.run && !has_begun;
            let has_stopped = report.run >= self.offered.run && report.state == VmState::Stopped;
            has_stopped || has_restarted || self.offered.has_other_image(&report.images)
        })
    }

    /// Ends when the VM no longer runs from these files here.
    async fn run(self) {
        let (mut yielding, mut speed) = (None, Speed::Full);
        let Ok(service) = self.node.vms.service() else { return };
        while !self.is_overtaken(yielding.is_some()) {
            let (has_read, now) = (self.has_read.swap(false, Ordering::Relaxed), self.node.outside.clock.now());
            // A VM that is about to leave waits for no other.
            let is_leaving = self.node.state().vm(self.vm).is_locked();
            let has_turn = self.ticket.as_ref().is_none_or(|ticket| ticket.has_turn(has_read, now)) || is_leaving;
            // While libvirt does not answer, the VM runs on, and so does the reading.
            match if has_turn { service.disk_waits(self.vm).await.ok() } else { None } {
                Some(Some(waits)) => speed = yielding.get_or_insert_with(|| Yielding::begin(waits)).look(waits),
                Some(None) => return,
                None => {}
            }
            self.orders.send_replace(if has_turn { Order::Read(speed) } else { Order::Wait });
            sleep(LOOK_EVERY).await;
        }
    }
}

/// One disk that is read directly. Everything blocks.
#[derive(Clone)]
pub(crate) struct Direct {
    file: DirectFile,
    told: watch::Receiver<Order>,
    has_read: Arc<AtomicBool>,
    /// Held by the one thread that may read while the guest is slow.
    alone: Arc<Mutex<()>>,
    clock: Arc<dyn Clock>,
    runtime: Handle,
}

impl Direct {
    fn speed(&self) -> Result<Speed, Refusal> {
        let mut told = self.told.clone();
        loop {
            told.has_changed().map_err(|_| overtaken())?;
            if let Order::Read(speed) = *told.borrow_and_update() {
                return Ok(speed);
            }
            // Threads that read ahead are outside the runtime.
            let _within = self.runtime.enter();
            drop(wait(told.changed()));
        }
    }
}

impl Readable for Direct {
    fn bytes(&self) -> u64 {
        self.file.bytes()
    }

    fn run_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        self.speed()?;
        self.file.run_at(offset, max)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        let _alone = (self.speed()? != Speed::Full).then(|| self.alone.lock());
        let (speed, began) = (self.speed()?, self.clock.now());
        self.file.read_at(offset, buffer)?;
        self.has_read.store(true, Ordering::Relaxed);
        if let Speed::Yielding(pause @ 1..) = speed {
            let _within = self.runtime.enter();
            wait(sleep(PAUSE_MOST.min(self.clock.now().since(began) * pause)));
        }
        Ok(())
    }

    fn is_direct(&self) -> bool {
        true
    }
}
