//! Tracks how far a failback or a restore has come with each VM's own images.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::site::Signs;
use landfall_proto::seam::Time;
use landfall_replica::folder::export::PinnedPoint;
use landfall_replica::image::unchanged::Volumes;
use landfall_vm::admission::Candidate;
use parking_lot::Mutex;

use crate::decide::failover::next_task::Task;
use crate::failover::own_disks::OwnImages;
use crate::failover::own_disks::growth::Growth;

/// How far the images of each VM are.
pub(in crate::failover) type Homecomings = Arc<Mutex<BTreeMap<VmId, Homecoming>>>;

#[derive(Default)]
pub(in crate::failover) struct Homecoming {
    pub(in crate::failover) signs: Signs,
    /// Whether the run will start the VM here, so that its memory is spoken for.
    pub(in crate::failover) will_start: bool,
    pub(super) written_at: Option<Time>,
    /// The point that the images hold: with it the next differences are known without reading them.
    pub(in crate::failover) base: Option<PinnedPoint>,
    /// Its volumes, which need not be hashed again while they are held.
    pub(in crate::failover) volumes: Volumes,
    /// The room of a restore, from its last check to its writing.
    pub(super) growth: Growth,
    /// Its disks, between the rounds of its failback.
    pub(super) rounds: Option<super::rounds::Rounds>,
    /// The images that could not be read to their end, and why.
    pub(super) unreadable: BTreeMap<PathBuf, Refusal>,
    /// The same between the steps of its restore.
    pub(super) restore: Option<super::restore::record::Job>,
    /// What is tried of it in place of a replica.
    pub(in crate::failover) candidate: Option<Candidate>,
}

impl OwnImages {
    /// A restore of `vm` gets on. What has held it up is over once it is further than before.
    pub(in crate::failover) fn show_restored(&self, vm: VmId, percent: u8) {
        let mut before = None;
        self.change_home(vm, |home| before = home.signs.written_percent.replace(percent));
        if before < Some(percent) {
            self.tasks.fault(vm, Task::Restore, None);
        }
    }

    pub(in crate::failover) fn change_home(&self, vm: VmId, change: impl FnOnce(&mut Homecoming)) {
        change(self.homecomings.lock().entry(vm).or_default());
    }
}
