//! A failed-over VM has no other destination, so its host sends it into the replica that it has started from.
//!
//! Its sender is an ordinary one. Its instructions are not committed: they follow from the replica and from the VM.

use std::cell::Cell;
use std::collections::BTreeMap;

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::id::{SenderEpoch, VmId};
use landfall_proto::model::Primary;
use landfall_replica::folder::RunFolder;
use landfall_store::State;
use landfall_vm::instant::{Mark, Note};
use landfall_vm::service::{FreezeMethod, VmReport, VmRole};
use landfall_vm::standstill::Standstill;

use super::backlog::Backlog;
use super::record::PointContent;
use super::senders::Senders;
use super::{Sender, SenderState, left_out};
use crate::codes;
use crate::decide::send::disk_size::{ORDINARY_BYTES, check_limits};
use crate::node::Node;
use crate::node::blocking::blocking;

/// Whether `primary` is sent into a replica of this very site.
pub(super) fn is_own(state: &State, primary: &Primary) -> bool {
    state.cap() == Some(&primary.to)
}

/// The instructions for the sender of `vm`, if that is failed over to this node. Its disks are those of the replica.
pub(super) fn as_replicated(node: &Node, state: &State, vm: VmId) -> Option<Primary> {
    let replica = state.replicas.get(&vm).filter(|replica| replica.holder == node.me && state.makes_own_points(vm))?;
    Some(Primary {
        vm: replica.vm.clone(),
        to: state.cap()?.clone(),
        frequency: replica.frequency,
        recovery_points: replica.recovery_points,
        sender: Some(node.me),
        sender_epoch: SenderEpoch(replica.epoch.0),
        rivals: Default::default(),
        stopped: None,
        created_at: state.fork_of(vm)?.at,
        paused: None,
        resync: None,
        starts_at: None,
        limit: None,
        excluded: state.site.excluded(vm).to_vec(),
        formats: Default::default(),
    })
}

/// The same with the disks that the VM has now.
pub(super) fn instructions(node: &Node, state: &State, vm: VmId) -> Option<Primary> {
    let primary = as_replicated(node, state, vm)?;
    let report = node.vms.vm(vm).filter(|report| report.role == VmRole::FailedOver)?;
    // A disk with a fault has no size. The sender then names that fault.
    if left_out::fault_of_others(&primary, &report).is_some() {
        return Some(primary);
    }
    let mut unsent = left_out::unsent(&primary, &report);
    unsent.extend(too_large(state, &primary, &report).into_keys());
    Some(Primary { vm: report.vm.without(&unsent), ..primary })
}

/// The disks that the VM has gained and that are past a limit, each with its refusal.
pub(super) fn too_large(state: &State, primary: &Primary, report: &VmReport) -> BTreeMap<DiskTarget, Refusal> {
    let is_known =
        |disk: &DiskTarget| primary.excluded.contains(disk) || primary.vm.disks.iter().any(|sent| sent.target == *disk);
    // A disk with a fault has no size.
    let new = report.vm.disks.iter().filter(|disk| !is_known(&disk.target) && disk.bytes > ORDINARY_BYTES);
    let refusal = |disk| check_limits(std::slice::from_ref(disk), &primary.to, state.level).err();
    new.filter_map(|disk| Some((disk.target.clone(), refusal(disk)?))).collect()
}

/// Has the VM service record the writes of `vm` from its start on, so that the first cycle reads nothing else.
pub(crate) async fn track_from_start(node: &Node, vm: VmId, run: &RunFolder) -> Result<(), Refusal> {
    if !node.vms.abilities().await?.reads_by_instants || !run.is_unwritten() {
        return Ok(());
    }
    let (standstill, instant) = Standstill::slice(node.vms.service()?, vm).await?;
    // Somebody may have started it since the look above.
    let is_its_point = instant.frozen.method == FreezeMethod::Off && run.is_unwritten();
    match is_its_point {
        true => standstill.end_as(Mark(run.point().tip().root), None).await.map(drop),
        false => standstill.end().await.map(drop),
    }
}

impl Sender {
    pub(super) fn is_own(&self) -> bool {
        is_own(&self.node.state(), &self.primary)
    }

    /// Takes the indexes of the newest point out of the replica's folder, which is on this host.
    pub(super) async fn take_indexes(&self, line: &mut SenderState) -> Result<(), Refusal> {
        let state = self.node.state();
        let Some(replica) = state.replicas.get(&self.primary.vm.id) else { return Ok(()) };
        let (mut store, sender_folder) = (self.replicas.forked(replica).await?, self.sender_folder.clone());
        let newest = blocking(move || {
            let _turn = sender_folder.enter();
            let reserved = Cell::new(None);
            let check_room = |disk: &_, bytes| {
                // The index before it is written by now.
                reserved.set(None);
                sender_folder.reserve_index(disk, bytes).map(|room| reserved.set(Some(room)))
            };
            store.lend_indexes(&sender_folder.indexes()?, &check_room)
        });
        line.record.scans.clear();
        line.record.acknowledged = newest.await?.map(|point| PointContent {
            tip: point.tip(),
            disks: point.disks.into_iter().map(|disk| (disk.target, disk.root)).collect(),
        });
        Ok(())
    }
}

impl Senders {
    /// Why the failed-over VMs of this host get no points, or points without a disk.
    pub(super) fn notes_of_own(&self, state: &State) -> Vec<Note> {
        let note = |vm: VmId| {
            let figures = self.any_figures(vm).filter(|_| state.makes_own_points(vm))?;
            let (what, why) = match (figures.fault, figures.reading.0.left_out) {
                (Some(fault), _) => ("it is failed over, and gets no new recovery points", fault),
                (None, left_out) => ("it is failed over, and its new recovery points lack a disk", left_out?),
            };
            let remedy = why.remedy.unwrap_or_else(|| "`landfall event tail --no-follow` shows more".to_owned());
            Some(Note {
                vm,
                code: codes::POINTS_STOPPED.to_owned(),
                message: format!("{what}: {}", why.message),
                remedy,
            })
        };
        state.failovers().filter_map(|vm| note(vm.id)).collect()
    }

    /// Removes the indexes and the spool of a failed-over `vm` that this host no longer has.
    pub(crate) async fn forget_own(&self, vm: VmId) {
        let sender_folder = self.sender_folder(vm);
        let forget = move || {
            let _turn = sender_folder.enter();
            Backlog::remove(&sender_folder)?;
            if sender_folder.folder.exists() { sender_folder.give_up(&[]) } else { Ok(()) }
        };
        if let Err(refusal) = blocking(forget).await {
            tracing::warn!(%vm, %refusal, "the indexes of an ended failover could not be removed");
        }
    }
}
