//! Runs a *forwarder* for each replica on this host whose VM has a third site.
//!
//! A forwarder is a sender that reads recovery points. Its settings have the form of a `Primary`, but none is committed,
//! because that would give this site the right to run the VM.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::extension::OutageMark;
use landfall_proto::id::{Fqdn, SenderEpoch, VmId};
use landfall_proto::level::Since;
use landfall_proto::message::broker::Location;
use landfall_proto::message::control::SenderFigures;
use landfall_proto::model::{Frequency, Primary};
use landfall_store::State;
use landfall_store::settings::Settings;
use parking_lot::Mutex;

use super::startup::Purpose;
use super::{SenderHandle, Senders};
use crate::latest::Latest;
use crate::node::files::work_dir::FORWARDERS_DIR;
use crate::node::workers::blocking::blocking;
use crate::send::spool::folder::SenderFolder;
use crate::send::transport::transfer_slots::TransferSlots;

/// The forwarders of this host.
#[derive(Clone)]
pub(super) struct Forwarders {
    running: Arc<Mutex<BTreeMap<VmId, Forwarder>>>,
    folders: Arc<Mutex<Folders>>,
    transfer_slots: TransferSlots,
    initial_slots: TransferSlots,
}

struct Forwarder {
    sender: SenderHandle,
    mark: Option<OutageMark>,
}

#[derive(Default)]
struct Folders {
    /// Each VM's folder. The handle outlives the forwarder, so that a successor waits for any I/O that is still running.
    handles: BTreeMap<VmId, SenderFolder>,
    /// The VMs whose folders were needed at the last clean-up, or `None` before the first.
    needed: Option<BTreeSet<VmId>>,
}

impl Forwarders {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            running: Arc::default(),
            folders: Arc::default(),
            transfer_slots: TransferSlots::new(settings.maximum_active_transfers),
            initial_slots: TransferSlots::new(settings.maximum_initial_copies),
        }
    }

    /// Returns the slots for transfers and for initial replications.
    pub(super) fn slots(&self) -> (TransferSlots, TransferSlots) {
        (self.transfer_slots.clone(), self.initial_slots.clone())
    }

    /// Passes on the notice of the third site `from` that its replica of `vm` has moved.
    pub(super) fn handle_replica_moved(&self, from: &Fqdn, vm: VmId, to: &Location) {
        if let Some(forwarder) = self.running.lock().get(&vm).filter(|forwarder| forwarder.sender.primary.to == *from) {
            forwarder.sender.reported_location.send_replace(Some(to.clone()));
        }
    }

    /// Makes the forwarder of `vm` retry now, because the third site `from` accepts data again.
    pub(super) fn retry(&self, from: &Fqdn, vm: VmId) {
        if let Some(forwarder) = self.running.lock().get(&vm).filter(|forwarder| forwarder.sender.primary.to == *from) {
            forwarder.sender.retry_now.notify_one();
        }
    }
}

impl Senders {
    /// Returns the settings for forwarding `vm` from this host, without a sender epoch.
    fn forwarder_config(&self, state: &State, vm: VmId) -> Option<Primary> {
        let to = state.vm(vm).forwarding_target()?.clone();
        let replica = state.vm(vm).replica().filter(|replica| replica.host == self.node.me)?;
        let is_slow = u32::from(replica.frequency) > u32::from(Frequency::FiveMinutes);
        Some(Primary {
            // A failed-over VM may have other disks than it had at home.
            vm: state.vm(vm).sending().map_or_else(|| replica.vm.clone(), |sending| sending.vm),
            to,
            frequency: if is_slow { replica.frequency } else { Frequency::FiveMinutes },
            recovery_points: replica.recovery_points,
            sender: Some(self.node.me),
            sender_epoch: SenderEpoch::default(),
            rivals: BTreeSet::new(),
            stopped: None,
            created_at: state.vm(vm).extension()?.since,
            paused: None,
            resync: None,
            starts_at: None,
            limit: None,
            excluded: Vec::new(),
            formats: Since::default(),
        })
    }

    /// Starts the forwarders that this host should run, and stops all others, which releases their pins.
    pub(super) fn reconcile_forwarders(&self, state: &State) {
        let settings = state.resolved_settings();
        self.forwarders.transfer_slots.set_limit(settings.maximum_active_transfers);
        self.forwarders.initial_slots.set_limit(settings.maximum_initial_copies);
        let mut running = self.forwarders.running.lock();
        running.retain(|vm, Forwarder { sender, mark }| {
            let current = Primary { sender_epoch: SenderEpoch::default(), ..sender.primary.clone() };
            self.forwarder_config(state, *vm) == Some(current)
                && state.vm(*vm).wanted_mark() == *mark
                && !sender.task.is_finished()
        });
        for (vm, _) in state.vm_records().extensions() {
            let Some(primary) = self.forwarder_config(state, vm).filter(|_| !running.contains_key(&vm)) else {
                continue;
            };
            // This epoch is higher than that of every earlier forwarder at this site.
            let (primary, mark) =
                (Primary { sender_epoch: SenderEpoch(state.applied), ..primary }, state.vm(vm).wanted_mark());
            match self.start_sender(state, &primary, None, &Purpose::Forwarding(mark)) {
                Ok(sender) => drop(running.insert(vm, Forwarder { sender, mark })),
                Err(refusal) => tracing::warn!(%vm, %refusal, "failed to start forwarding a VM"),
            }
        }
        drop(running);
        self.clean_up_forwarder_folders(state);
    }

    fn forwarders_path(&self) -> PathBuf {
        self.node.config.data_dir.join(FORWARDERS_DIR)
    }

    pub(super) fn forwarder_folder(&self, vm: VmId) -> SenderFolder {
        let open = || SenderFolder::new(self.forwarders_path().join(vm.to_string()));
        self.forwarders.folders.lock().handles.entry(vm).or_insert_with(open).clone()
    }

    fn needs_forwarder_folder(&self, state: &State, vm: VmId) -> bool {
        let is_near = state.vm(vm).live_cascade().is_some_and(|cascade| state.cap() == Some(&cascade.near));
        is_near && state.vm(vm).replica().is_some_and(|replica| replica.host == self.node.me)
    }

    /// Deletes the folders of VMs that this host will not forward again, whenever that set changes.
    fn clean_up_forwarder_folders(&self, state: &State) {
        // A host that is replaying the log would delete the indexes of VMs that it still forwards.
        if !self.node.consensus.has_caught_up() {
            return;
        }
        let needed: BTreeSet<VmId> = state
            .vm_records()
            .extensions()
            .map(|(vm, _)| vm)
            .filter(|vm| self.needs_forwarder_folder(state, *vm))
            .collect();
        let before = self.forwarders.folders.lock().needed.replace(needed.clone());
        if before.is_some_and(|before| before.is_subset(&needed)) {
            return;
        }
        let this = self.clone();
        self.node.tasks.spawn(async move {
            let removal = blocking(move || {
                let names = std::fs::read_dir(this.forwarders_path()).into_iter().flatten().flatten();
                names.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).try_for_each(|vm: VmId| {
                    let folder = this.forwarder_folder(vm);
                    if needed.contains(&vm) {
                        return Ok(());
                    }
                    let _guard = folder.lock_blocking();
                    if this.needs_forwarder_folder(&this.node.state(), vm) { Ok(()) } else { folder.remove() }
                })
            });
            if let Err(refusal) = removal.await {
                tracing::warn!(%refusal, "failed to remove the checksum indexes of a VM that is no longer forwarded");
            }
        });
    }

    /// Makes the forwarder of `vm` to the site `far` retry now.
    pub(crate) fn retry_forwarding(&self, far: &Fqdn, vm: VmId) {
        self.forwarders.retry(far, vm);
    }

    /// Returns the status of this host's forwarder of `vm`, if it has one.
    pub(crate) fn forwarder_status(&self, vm: VmId) -> Option<SenderFigures> {
        Some(self.forwarders.running.lock().get(&vm)?.sender.status.latest())
    }
}
