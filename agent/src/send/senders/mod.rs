//! Runs one sender for each VM that this node replicates, and exposes the senders to the rest of the agent.

mod bitmap_cleanup;
pub(crate) mod disk_layout;
mod exclusions;
mod failed_over;
mod forwarders;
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
use landfall_api::shapes::values::Activity;
use landfall_api::shapes::vm::PassedOver;
use landfall_proto::display::format_size;
use landfall_proto::id::{Fqdn, MemberId, VmId};
use landfall_proto::message::broker::Location;
use landfall_proto::message::control::{SenderFigures, Traffic};
use landfall_proto::model::Primary;
use landfall_proto::{Class, Refusal};
use landfall_store::state::State;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::AbortHandle;

use self::layout_errors::LayoutErrors;
use crate::cluster::membership::enrolment::SENDERS_FOLDER;
use crate::codes;
use crate::latest::Latest;
use crate::node::workers::Wake;
use crate::node::{Node, vm_service::vm_locations};
use crate::replica_host::replicas::Replicas;
use crate::send::destination::Destination;
use crate::send::schedule::demand::PointRequest;
use crate::send::source::ReadQueues;
use crate::send::source::live_disks::SharedDisks;
use crate::send::spool::folder::SenderFolder;
use crate::send::statistics::counters::CounterRegistry;
use crate::send::transport::bandwidth::{BandwidthLimits, Throttle};
use crate::send::transport::behind::target_awaiting_undo;
use crate::send::transport::session_slots::SessionSlots;
use crate::send::transport::transfer_slots::TransferSlots;

/// How often senders are reconciled in the absence of change notifications.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The senders of this node.
#[derive(Clone)]
pub struct Senders {
    node: Node,
    replicas: Replicas,
    /// The disks of VMs whose failback reads them directly instead of from recovery points.
    live_disks: Arc<Mutex<BTreeMap<VmId, SharedDisks>>>,
    running: Arc<Mutex<BTreeMap<VmId, SenderHandle>>>,
    /// The pre-copy senders, which send failed-over VMs' recovery points to their next destination.
    precopies: Arc<Mutex<BTreeMap<VmId, SenderHandle>>>,
    forwarders: forwarders::Forwarders,
    committing: Arc<Mutex<BTreeSet<VmId>>>,
    rejected_hosts: Arc<Mutex<BTreeMap<VmId, Vec<PassedOver>>>>,
    layout_errors: LayoutErrors,
    exclusion_checks: exclusions::LastChecks,
    session_slots: SessionSlots,
    transfer_slots: TransferSlots,
    read_queues: ReadQueues,
    limits: BandwidthLimits,
    /// Each VM's sender folder. It outlives the sender, so that a successor waits for any I/O that is still running.
    folders: Arc<Mutex<BTreeMap<VmId, SenderFolder>>>,
    counters: CounterRegistry,
}

struct SenderHandle {
    primary: Primary,
    task: AbortHandle,
    status: watch::Receiver<SenderFigures>,
    reported_location: watch::Sender<Option<Location>>,
    cycle_now: Arc<Notify>,
    retry_now: Arc<Notify>,
    point_requests: mpsc::Sender<PointRequest>,
}

impl Drop for SenderHandle {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Senders {
    /// Creates an empty set of senders. Call [`Senders::start_workers`] to start them.
    pub fn new(node: Node, replicas: Replicas) -> Self {
        let settings = node.state().resolved_settings();
        let transfer_slots = TransferSlots::new(settings.maximum_active_transfers);
        let initial_slots = TransferSlots::new(settings.maximum_initial_copies);
        Self {
            node,
            replicas,
            running: Arc::default(),
            precopies: Arc::default(),
            forwarders: forwarders::Forwarders::new(&settings),
            live_disks: Arc::default(),
            committing: Arc::default(),
            rejected_hosts: Arc::default(),
            layout_errors: LayoutErrors::default(),
            exclusion_checks: Default::default(),
            session_slots: SessionSlots::default(),
            transfer_slots,
            read_queues: ReadQueues {
                initial_slots,
                resync_queue: Default::default(),
                check_budget: Default::default(),
            },
            limits: BandwidthLimits::default(),
            folders: Arc::default(),
            counters: CounterRegistry::default(),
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
        self.transfer_slots.set_limit(settings.maximum_active_transfers);
        self.read_queues.initial_slots.set_limit(settings.maximum_initial_copies);
        self.limits.update(&state, self.node.outside.clock.as_ref());
        let reporting = vm_locations::reporting_hosts(&self.node);
        vm_locations::record_reporting_hosts(&self.node, &state, &reporting);
        if !reporting.is_subset(reported_before) {
            self.recheck_stopped_vms(&state);
        }
        *reported_before = reporting;
        self.reconcile_roles(&state);
        self.reconcile_precopies(&state);
        self.reconcile_senders(&state);
        self.reconcile_forwarders(&state);
        self.wake_for_undo_points(&state);
        self.reconcile_exclusions(&state);
        self.reconcile_layouts(&state);
        self.clean_up_live_disks(&state);
        self.commit_failed_over_layouts(&state);
        self.counters.roll_window(&self.node, &state);
        *self.node.vms.own_point_notes.lock() = self.failed_over_warnings(&state);
    }

    /// Starts a cycle for each stopped VM. A host that has just come back may have different disks for such a VM, and
    /// that should be detected before a move depends on it.
    fn recheck_stopped_vms(&self, state: &State) {
        let is_off = |vm: &VmId| {
            self.node.vms.presence(*vm).flatten().is_some_and(|local| local.is_definition && !local.running)
        };
        state.vms.primaries.keys().copied().filter(is_off).for_each(|vm| self.trigger_cycle(vm));
    }

    /// Ends the back-off of each sender that is behind its replica, once a restore needs it.
    fn wake_for_undo_points(&self, state: &State) {
        let restored = state.runs.restores().map(|(.., row)| row.vm);
        for vm in restored.filter(|vm| target_awaiting_undo(state, *vm).is_some() && self.behind_error(*vm).is_some()) {
            self.running.lock().get(&vm).inspect(|sender| sender.retry_now.notify_one());
        }
    }

    /// Returns the error of a sender that is behind its replica and waits for an operator.
    pub(crate) fn behind_error(&self, vm: VmId) -> Option<Refusal> {
        self.running.lock().get(&vm)?.status.latest().fault.filter(|fault| fault.code == codes::BEHIND_REPLICA)
    }

    /// Ends any wait of `vm` for an operator, because a restore has written its disks.
    pub(crate) async fn end_wait_behind(&self, vm: VmId) -> Result<(), Refusal> {
        self.sender_folder(vm).run_locked(SenderFolder::end_wait).await
    }

    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    /// Reserves `vm` for one commit, until [`Senders::end_commit`]. Returns false if a commit is already in progress.
    fn try_begin_commit(&self, vm: VmId) -> bool {
        self.committing.lock().insert(vm)
    }

    /// Returns the bandwidth throttle for the VM of `primary`.
    pub(crate) fn throttle(&self, primary: &Primary) -> Throttle {
        self.limits.throttle(
            primary,
            self.node.state().resolved_settings().bandwidth_limit.zone,
            self.node.outside.clock.as_ref(),
        )
    }

    pub(crate) fn end_commit(&self, vm: VmId) {
        self.committing.lock().remove(&vm);
    }

    fn should_send(&self, state: &State, primary: &Primary) -> bool {
        let vm = state.vm(primary.vm.id);
        let is_released = vm.is_released() || vm.is_being_restored();
        let is_unblocked = primary.rivals.is_empty() && primary.stopped.is_none() && vm.rival().is_none();
        primary.sender == Some(self.node.me) && is_unblocked && !is_released
    }

    /// Returns the status of a sender that has yet to start. Without it, this host would seem to be down.
    pub(crate) fn starting_status(&self, vm: VmId) -> Option<SenderFigures> {
        let state = self.node.state();
        let primary = state.vm(vm).primary().filter(|primary| self.should_send(&state, primary))?;
        let fault = match self.node.vms.presence(vm).flatten() {
            Some(_) => self.broker_client(&state, &primary.to).err(),
            None => Some(self.node.vms.unreachable_error(&self.node.name)?),
        };
        Some(SenderFigures { fault, ..self.initial_status(primary, None) })
    }

    /// Starts the senders that this node should run, and stops all others.
    fn reconcile_senders(&self, state: &State) {
        let failed_over_vms: Vec<Primary> = state
            .failovers()
            .filter(|vm| !state.vm(vm.id).serves_disks())
            .filter_map(|vm| failed_over::sender_config(&self.node, state, vm.id))
            .collect();
        let wanted: BTreeMap<VmId, &Primary> = state
            .vms
            .primaries
            .values()
            .filter(|primary| self.should_send(state, primary))
            .chain(&failed_over_vms)
            .map(|primary| (primary.vm.id, primary))
            .collect();
        let mut running = self.running.lock();
        // Carry a sender's statistics over when it is restarted with new settings.
        let mut stopped = BTreeMap::new();
        running.retain(|vm, sender| {
            let is_unchanged = wanted.get(vm).is_some_and(|primary| {
                // A new bandwidth limit applies to the running session, so it needs no restart.
                let limit = sender.primary.limit.clone();
                Primary { limit, ..(*primary).clone() } == sender.primary
            });
            if !is_unchanged || sender.task.is_finished() {
                stopped.insert(*vm, sender.status.latest());
            }
            !stopped.contains_key(vm)
        });
        for (vm, primary) in wanted {
            let is_local = || {
                !Destination::from_primary(state, primary).is_peer()
                    || matches!(self.node.vms.presence(vm), Some(Some(_)))
            };
            if !running.contains_key(&vm) && is_local() {
                match self.start_sender(state, primary, stopped.remove(&vm), &startup::Purpose::Replication) {
                    Ok(sender) => drop(running.insert(vm, sender)),
                    Err(refusal) => tracing::warn!(%vm, %refusal, "failed to start replicating a VM"),
                }
            }
        }
    }

    fn point_request_queue(&self, vm: VmId) -> Option<mpsc::Sender<PointRequest>> {
        Some(self.running.lock().get(&vm)?.point_requests.clone())
    }

    pub(crate) fn sender_folder(&self, vm: VmId) -> SenderFolder {
        self.folders.lock().entry(vm).or_insert_with(|| SenderFolder::new(self.folder_path(vm))).clone()
    }

    /// Returns the path of the sender folder of `vm`, even if this node no longer replicates the VM.
    pub(crate) fn folder_path(&self, vm: VmId) -> PathBuf {
        self.node.config.data_dir.join(SENDERS_FOLDER).join(vm.to_string())
    }

    /// Records a peer's notice of a replica's new location. It is only a hint: the receiver checks epochs.
    pub fn handle_replica_moved(&self, from: &Fqdn, vm: VmId, to: Location) {
        self.forwarders.handle_replica_moved(from, vm, &to);
        let running = self.running.lock();
        if let Some(sender) = running.get(&vm).filter(|sender| sender.primary.to == *from) {
            let message =
                format!("{from} reports that {} is now the replica host of {}", to.node, sender.primary.vm.name);
            let event = Happening::info("replica_moved", message).vm(vm).node(&self.node.name).with("epoch", &to.epoch);
            let is_newer = sender.reported_location.send_if_modified(|reported| {
                let is_newer = reported.as_ref().is_none_or(|reported| reported.epoch < to.epoch);
                if is_newer {
                    *reported = Some(to);
                }
                is_newer
            });
            if is_newer {
                self.node.events.record(event);
            }
        }
    }

    /// Returns true if `vm` has no sender on this node, or its sender is paused.
    pub(crate) fn is_inactive(&self, vm: VmId) -> bool {
        self.running.lock().get(&vm).is_none_or(|sender| sender.status.latest().activity == Activity::Paused.word())
    }

    /// Starts the next replication cycle of `vm` immediately.
    pub fn trigger_cycle(&self, vm: VmId) {
        if let Some(sender) = self.running.lock().get(&vm) {
            sender.cycle_now.notify_one();
        }
    }

    /// Makes the senders of `vm` retry now, because the site `from` has resumed the replica or imported its old disks.
    pub fn handle_replica_resumed(&self, from: &Fqdn, vm: VmId) {
        self.forwarders.retry(from, vm);
        if let Some(sender) = self.precopies.lock().get(&vm).filter(|sender| sender.primary.to == *from) {
            sender.retry_now.notify_one();
        }
        if let Some(sender) = self.running.lock().get(&vm).filter(|sender| sender.primary.to == *from) {
            sender.retry_now.notify_one();
            let message = format!("{from} is ready to receive {} now", sender.primary.vm.name);
            self.node.events.record(Happening::info("replica_resumed", message).vm(vm).node(&self.node.name));
        }
    }

    /// Returns the sender status of `vm`, if this node replicates it to another site.
    pub fn peer_sender_status(&self, vm: VmId) -> Option<SenderFigures> {
        let destination = Destination::from_primary(&self.node.state(), &self.running.lock().get(&vm)?.primary);
        // A failed-over VM's local recovery points must not be mistaken for reverse replication.
        if destination.is_peer() { self.sender_status(vm) } else { None }
    }

    /// Returns the sender status of `vm`, whether the destination is another site or the local replica.
    pub(crate) fn sender_status(&self, vm: VmId) -> Option<SenderFigures> {
        let (mut status, reported) =
            self.running.lock().get(&vm).map(|sender| (sender.status.latest(), sender.reported_location.latest()))?;
        // Show a reported move right away, since the sender may not connect again for 15 minutes.
        if let Some(reported) = reported.filter(|reported| status.assignment.is_none_or(|epoch| epoch < reported.epoch))
        {
            (status.receiver, status.assignment) = (Some(reported.node), Some(reported.epoch));
        }
        status.fault = status.fault.map(|fault| self.layout_errors.root_cause(vm, fault));
        status.reading.0.left_out = self.skipped_disk_error(vm);
        if let Some(precopy) = self.precopy_status(vm) {
            status.reading.0.copy = precopy.reading.0.copy;
        }
        let traffic = self.counters.total_traffic(vm);
        let limited_to_kbit = self.limits.current_rate(vm).map(|bytes| bytes / 125);
        Some(SenderFigures { statistics: self.counters.statistics(vm), traffic, limited_to_kbit, ..status })
    }

    /// Returns this node's traffic for `vm` since replication was enabled, even if another node is now the sender.
    pub async fn traffic(&self, vm: VmId) -> Traffic {
        match self.node.state().vm(vm).primary() {
            Some(primary) => self.counters.traffic(primary, self.folder_path(vm)).await,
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
        self.counters.reset(vm, self.node.outside.clock.wall());
        Ok(())
    }

    /// Returns an error if the sender is so far behind that shutting `vm` down for a final sync would cause long
    /// downtime.
    pub(crate) fn backlog_error(&self, vm: VmId) -> Option<Refusal> {
        if let Some(waiting) = self.behind_error(vm) {
            return Some(waiting);
        }
        if let Some((disk, offset)) = self.sender_folder(vm).comparison().offsets.pop_first() {
            let message = format!(
                "the VM's volumes are still being compared with the replica after its last start (disk {disk} is at {}), \
                 so the VM has not been shut down yet",
                format_size(offset)
            );
            let remedy = "wait until the comparison has ended, or shut the VM down yourself, which makes the failover read \
                          the volumes first";
            return Some(Refusal::new(Class::Failed, codes::NOT_SENT, message).field("vm").remedy(remedy));
        }
        let awaits_zero_hashes = self
            .sender_status(vm)
            .and_then(|status| status.fault)
            .is_some_and(|fault| fault.code == codes::ZEROES_PENDING);
        (awaits_zero_hashes || self.sender_folder(vm).is_behind.load(Ordering::Relaxed)).then(|| {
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
