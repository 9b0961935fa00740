//! Runs one sender for each VM that this node replicates, and exposes the senders to the rest of the agent.

mod bitmap_cleanup;
pub(crate) mod disk_layout;
mod failed_over;
mod index_requests;
mod layout_errors;
mod live_rounds;
mod next_destination;
mod placement;
mod point_requests;
mod roles;
mod startup;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::vm::PassedOver;
use landfall_api::shapes::words::Activity;
use landfall_proto::id::{Fqdn, MemberId, VmId};
use landfall_proto::message::broker::Location;
use landfall_proto::message::control::{SenderFigures, Traffic};
use landfall_proto::model::Primary;
use landfall_proto::{Class, Refusal};
use landfall_store::internal::serves_disks;
use landfall_store::state::State;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::AbortHandle;

use self::layout_errors::Unfollowed;
use crate::cluster::membership::enrolment::SENDERS_FOLDER;
use crate::codes;
use crate::node::workers::Wake;
use crate::node::{Node, vm_locations};
use crate::replica_host::replicas::Replicas;
use crate::send::destination::Destination;
use crate::send::schedule::demand::Demand;
use crate::send::source::SourceKind;
use crate::send::source::disk::reading_order::ReadingOrder;
use crate::send::source::live_disks::SharedDisks;
use crate::send::spool::folder::SenderFolder;
use crate::send::statistics::tally::Tallies;
use crate::send::transport::bandwidth::{Limits, Pace};
use crate::send::transport::session_slots::Places;
use crate::send::transport::transfer_slots::Transfers;

/// How often senders are reconciled in the absence of change notifications.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The senders of this node.
#[derive(Clone)]
pub struct Senders {
    node: Node,
    replicas: Replicas,
    /// The disks of VMs whose failback reads them directly instead of from recovery points.
    live: Arc<Mutex<BTreeMap<VmId, SharedDisks>>>,
    running: Arc<Mutex<BTreeMap<VmId, Running>>>,
    /// The pre-copy senders, which send failed-over VMs' recovery points to their next destination.
    ahead: Arc<Mutex<BTreeMap<VmId, Running>>>,
    claiming: Arc<Mutex<BTreeSet<VmId>>>,
    passed_over: Arc<Mutex<BTreeMap<VmId, Vec<PassedOver>>>>,
    unfollowed: Unfollowed,
    places: Places,
    transfers: Transfers,
    copies: Transfers,
    reading_order: ReadingOrder,
    limits: Limits,
    /// Each VM's sender folder. It outlives the sender, so that a successor waits for any I/O that is still running.
    folders: Arc<Mutex<BTreeMap<VmId, SenderFolder>>>,
    tallies: Tallies,
}

struct Running {
    primary: Primary,
    task: AbortHandle,
    figures: watch::Receiver<SenderFigures>,
    heard: watch::Sender<Option<Location>>,
    hurry: Arc<Notify>,
    nudge: Arc<Notify>,
    demands: mpsc::Sender<Demand>,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Senders {
    /// Creates an empty set of senders. Call [`Senders::start_workers`] to start them.
    pub fn new(node: Node, replicas: Replicas) -> Self {
        let settings = node.state().resolved_settings();
        let transfers = Transfers::new(settings.maximum_active_transfers);
        let copies = Transfers::new(settings.maximum_initial_copies);
        let tallies = Tallies::default();
        Self {
            node,
            replicas,
            running: Arc::default(),
            ahead: Arc::default(),
            live: Arc::default(),
            claiming: Arc::default(),
            passed_over: Arc::default(),
            unfollowed: Unfollowed::default(),
            places: Places::default(),
            transfers,
            copies,
            reading_order: Default::default(),
            limits: Limits::default(),
            folders: Arc::default(),
            tallies,
        }
    }

    /// Starts the workers that reconcile roles and senders with the committed state and the VM service's list of VMs.
    pub fn start_workers(&self) {
        bitmap_cleanup::start(&self.node);
        self.node.start_worker("senders", Wake::on_change(CHECK_INTERVAL), self, |this, reported_before| {
            Box::pin(this.reconcile(reported_before))
        });
    }

    async fn reconcile(&self, reported_before: &mut BTreeSet<MemberId>) {
        let state = self.node.state();
        let settings = state.resolved_settings();
        self.transfers.set_limit(settings.maximum_active_transfers);
        self.copies.set_limit(settings.maximum_initial_copies);
        self.limits.update(&state, self.node.outside.clock.as_ref());
        let reporting = vm_locations::reporting_hosts(&self.node);
        vm_locations::record_hosts_in_sight(&self.node, &state, &reporting);
        if !reporting.is_subset(reported_before) {
            self.hurry_stopped_vms(&state);
        }
        *reported_before = reporting;
        self.reconcile_roles(&state);
        self.reconcile_ahead(&state);
        self.reconcile_senders(&state);
        self.reconcile_shapes(&state);
        self.forget_live(&state);
        self.describe_own(&state);
        self.tallies.roll(&self.node, &state);
        *self.node.vms.own_points.lock() = self.notes_of_own(&state);
    }

    /// Starts a cycle for each stopped VM. A host that has just come back may have different disks for such a VM, and
    /// that should be detected before a move depends on it.
    fn hurry_stopped_vms(&self, state: &State) {
        let is_off =
            |vm: &VmId| self.node.vms.here(*vm).flatten().is_some_and(|here| here.is_definition && !here.running);
        state.primaries.keys().copied().filter(is_off).for_each(|vm| self.hurry(vm));
    }

    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    /// Reserves `vm` for one commit, until [`Senders::end_step`]. Returns false if a commit is already in progress.
    fn begin_step(&self, vm: VmId) -> bool {
        self.claiming.lock().insert(vm)
    }

    /// Returns the bandwidth throttle for the VM of `primary`.
    pub(crate) fn pace(&self, primary: &Primary) -> Pace {
        self.limits.pace(
            primary,
            self.node.state().resolved_settings().bandwidth_limit.zone,
            self.node.outside.clock.as_ref(),
        )
    }

    fn unfollowed(&self) -> &Unfollowed {
        &self.unfollowed
    }

    pub(crate) fn end_step(&self, vm: VmId) {
        self.claiming.lock().remove(&vm);
    }

    /// Starts the senders that this node should run, and stops all others.
    fn reconcile_senders(&self, state: &State) {
        let is_mine = |primary: &&Primary| {
            let vm = primary.vm.id;
            let released = state.vm(vm).is_released() || state.site.is_being_restored(vm);
            let free =
                primary.rivals.is_empty() && primary.stopped.is_none() && !released && state.vm(vm).rival.is_none();
            primary.sender == Some(self.node.me) && free
        };
        let own: Vec<Primary> = state
            .failovers()
            .filter(|vm| !serves_disks(state, vm.id))
            .filter_map(|vm| failed_over::instructions(&self.node, state, vm.id))
            .collect();
        let wanted: BTreeMap<VmId, &Primary> =
            state.primaries.values().filter(is_mine).chain(&own).map(|primary| (primary.vm.id, primary)).collect();
        let mut running = self.running.lock();
        // Carry a sender's statistics over when it is restarted with new settings.
        let mut ended = BTreeMap::new();
        running.retain(|vm, sender| {
            let same = wanted.get(vm).is_some_and(|primary| {
                // A new bandwidth limit applies to the running session, so it needs no restart.
                let limit = sender.primary.limit.clone();
                Primary { limit, ..(*primary).clone() } == sender.primary
            });
            if !same || sender.task.is_finished() {
                ended.insert(*vm, sender.figures.borrow().clone());
            }
            !ended.contains_key(vm)
        });
        for (vm, primary) in wanted {
            let is_here =
                || !Destination::of(state, primary).is_peer() || matches!(self.node.vms.here(vm), Some(Some(_)));
            if !running.contains_key(&vm) && is_here() {
                match self.start(state, primary, ended.remove(&vm), SourceKind::Vm) {
                    Ok(sender) => drop(running.insert(vm, sender)),
                    Err(refusal) => tracing::warn!(%vm, %refusal, "failed to start replicating a VM"),
                }
            }
        }
    }

    fn demands(&self, vm: VmId) -> Option<mpsc::Sender<Demand>> {
        Some(self.running.lock().get(&vm)?.demands.clone())
    }

    pub(crate) fn sender_folder(&self, vm: VmId) -> SenderFolder {
        self.folders.lock().entry(vm).or_insert_with(|| SenderFolder::new(self.folder(vm))).clone()
    }

    /// Returns the path of the sender folder of `vm`, even if this node no longer replicates the VM.
    pub(crate) fn folder(&self, vm: VmId) -> PathBuf {
        self.node.config.data_dir.join(SENDERS_FOLDER).join(vm.to_string())
    }

    /// Records a peer's notice of a replica's new location. It is only a hint: the receiver checks epochs.
    pub fn moved(&self, from: &Fqdn, vm: VmId, to: Location) {
        let running = self.running.lock();
        if let Some(sender) = running.get(&vm).filter(|sender| sender.primary.to == *from) {
            let message =
                format!("{from} reports that {} is now the replica host of {}", to.node, sender.primary.vm.name);
            let event = Happening::info("replica_moved", message).vm(vm).node(&self.node.name).with("epoch", &to.epoch);
            let newer = sender.heard.send_if_modified(|heard| {
                let newer = heard.as_ref().is_none_or(|heard| heard.epoch < to.epoch);
                if newer {
                    *heard = Some(to);
                }
                newer
            });
            if newer {
                self.node.events.record(event);
            }
        }
    }

    /// Returns true if `vm` has no sender on this node, or its sender is paused.
    pub(crate) fn is_at_rest(&self, vm: VmId) -> bool {
        self.running.lock().get(&vm).is_none_or(|sender| sender.figures.borrow().activity == Activity::Paused.word())
    }

    /// Starts the next replication cycle of `vm` immediately.
    pub fn hurry(&self, vm: VmId) {
        if let Some(sender) = self.running.lock().get(&vm) {
            sender.hurry.notify_one();
        }
    }

    /// Makes the senders of `vm` retry now, because the site `from` has resumed the replica or imported its old disks.
    pub fn resumed(&self, from: &Fqdn, vm: VmId) {
        if let Some(sender) = self.ahead.lock().get(&vm).filter(|sender| sender.primary.to == *from) {
            sender.nudge.notify_one();
        }
        if let Some(sender) = self.running.lock().get(&vm).filter(|sender| sender.primary.to == *from) {
            sender.nudge.notify_one();
            let message = format!("{from} is ready to receive {} now", sender.primary.vm.name);
            self.node.events.record(Happening::info("replica_resumed", message).vm(vm).node(&self.node.name));
        }
    }

    /// Returns the sender status of `vm`, if this node replicates it to another site.
    pub fn figures(&self, vm: VmId) -> Option<SenderFigures> {
        let destination = Destination::of(&self.node.state(), &self.running.lock().get(&vm)?.primary);
        // A failed-over VM's local recovery points must not be mistaken for reverse replication.
        if destination.is_peer() { self.any_figures(vm) } else { None }
    }

    /// Returns the sender status of `vm`, whether the destination is another site or the local replica.
    pub(crate) fn any_figures(&self, vm: VmId) -> Option<SenderFigures> {
        let (mut figures, heard) = self
            .running
            .lock()
            .get(&vm)
            .map(|sender| (sender.figures.borrow().clone(), sender.heard.borrow().clone()))?;
        // Show a reported move right away, since the sender may not connect again for 15 minutes.
        if let Some(heard) = heard.filter(|heard| figures.assignment.is_none_or(|known| known < heard.epoch)) {
            (figures.receiver, figures.assignment) = (Some(heard.node), Some(heard.epoch));
        }
        figures.fault = figures.fault.map(|fault| self.unfollowed.behind(vm, fault));
        figures.reading.0.left_out = self.left_out(vm);
        if let Some(ahead) = self.figures_ahead(vm) {
            figures.reading.0.copy = ahead.reading.0.copy;
        }
        let traffic = self.tallies.sent(vm);
        let limited_to_kbit = self.limits.now(vm).map(|bytes| bytes / 125);
        Some(SenderFigures { statistics: self.tallies.statistics(vm), traffic, limited_to_kbit, ..figures })
    }

    /// Returns this node's traffic for `vm` since replication was enabled, even if another node is now the sender.
    pub async fn traffic(&self, vm: VmId) -> Traffic {
        match self.node.state().primaries.get(&vm) {
            Some(primary) => self.tallies.traffic(primary, self.folder(vm)).await,
            None => Traffic::default(),
        }
    }

    /// Resets the statistics of `vm`. Fails if this node is not its sender.
    pub fn reset_statistics(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.running.lock().contains_key(&vm) {
            return Err(Refusal::new(Class::Failed, codes::NOT_THE_SENDER, "the VM is not replicated from this host")
                .field("vm")
                .remedy("run `landfall vm show VM` to find the VM's host"));
        }
        self.tallies.reset(vm, self.node.outside.clock.wall());
        Ok(())
    }

    /// Returns an error if the sender is so far behind that shutting `vm` down for a final sync would cause long
    /// downtime.
    pub(crate) fn backlog(&self, vm: VmId) -> Option<Refusal> {
        let waits = self
            .any_figures(vm)
            .and_then(|figures| figures.fault)
            .is_some_and(|fault| fault.code == codes::ZEROES_PENDING);
        (waits || self.sender_folder(vm).is_behind.load(Ordering::Relaxed)).then(|| {
            Refusal::new(
                Class::Failed,
                codes::NOT_SENT,
                "a large backlog of the VM's changes is still being sent, so the VM has not been shut down yet",
            )
            .field("vm")
            .remedy(format!(
                "wait for the next recovery point, or shut the VM down yourself; run `landfall vm show {vm}` to \
                 see the progress"
            ))
        })
    }
}
