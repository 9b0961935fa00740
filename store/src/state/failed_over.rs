//! The replication record of a failed-over VM, which sends its changes to its own replica at this site.
//!
//! This record has the form of a `Primary`, but grants no right to run the VM. It survives restores and restarts on
//! other hosts, and is deleted when the VM is no longer failed over.

use landfall_proto::Refusal;
use landfall_proto::id::{SenderEpoch, VmId};
use landfall_proto::model::{Frequency, Primary, PromotionId, StayChange};
use serde::{Deserialize, Serialize};

use super::forks::failover_changed_error;
use super::primary::{new_primary, unreplicated_error};
use super::vm::check_vm;
use super::{Entry, State};
use crate::state::introduced;

/// The replication settings and power state of a failed-over VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FailedOver {
    /// Read this through [`State::sending`], which fills in the sender from the current run.
    pub(super) sending: Primary,
    pub(super) stays_off: bool,
    /// Set if the VM's last move was rolled back: the error with which the target host failed to start it.
    pub(super) given_back: Option<Refusal>,
    /// The replica's frequency before the failover. It is restored, with `replica_points`, on cancel.
    replica_frequency: Frequency,
    replica_points: u8,
}

impl State {
    /// Returns the outgoing replication of `vm`: to another site or, while failed over, to its replica here.
    pub fn sending(&self, vm: VmId) -> Option<Primary> {
        let Some(replica) = self.replicas.get(&vm) else { return self.primaries.get(&vm).cloned() };
        let recorded = self.failed_over_record(vm)?.sending;
        Some(Primary {
            sender: self.makes_own_points(vm).then_some(replica.holder),
            sender_epoch: SenderEpoch(replica.epoch.0),
            created_at: self.fork_of(vm).map_or(recorded.created_at, |fork| fork.at),
            ..recorded
        })
    }

    /// Returns true if the failed-over `vm` was stopped deliberately, so that only an operator may start it.
    pub fn stays_off(&self, vm: VmId) -> bool {
        self.site.failed_over.get(&vm).is_some_and(|record| record.stays_off)
    }

    /// Returns the error with which the target host rejected the last move of the failed-over `vm`.
    pub fn given_back(&self, vm: VmId) -> Option<&Refusal> {
        self.site.failed_over.get(&vm)?.given_back.as_ref()
    }

    /// Returns the stored record of the failed-over `vm`, or builds the initial one from its replica.
    fn failed_over_record(&self, vm: VmId) -> Option<FailedOver> {
        let promotion = self.promotions.get(&vm)?;
        if let Some(record) = self.site.failed_over.get(&vm) {
            return Some(record.clone());
        }
        let replica = self.replicas.get(&vm)?;
        let schedule = (replica.frequency, replica.recovery_points);
        let sending = Primary {
            // A pause from before the failover applied only to the primary.
            paused: replica.paused.filter(|since| *since > promotion.started_at),
            limit: self.site.sent_as.get(&vm).and_then(|options| options.limit.clone()),
            excluded: self.site.excluded(vm).to_vec(),
            ..new_primary(replica.vm.clone(), self.cap()?.clone(), schedule, promotion.started_at)
        };
        Some(FailedOver {
            sending,
            stays_off: false,
            given_back: None,
            replica_frequency: replica.frequency,
            replica_points: replica.recovery_points,
        })
    }

    /// Returns the `FailedOver` row mutably, or `None` if `vm` is not failed over or the cluster's level is too low.
    pub(super) fn edit_failed_over(&mut self, vm: VmId) -> Option<&mut FailedOver> {
        let record = self.failed_over_record(vm).filter(|_| self.level >= introduced::FAILED_OVER_RECORDS)?;
        self.site.failed_over.put(vm, record);
        self.site.failed_over.edit(&vm)
    }

    /// Resumes replication of the failed-over `vm`, whose recovery points are needed to send it to another site.
    pub(super) fn resume_failed_over(&mut self, vm: VmId) {
        let Some(record) = self.edit_failed_over(vm) else { return };
        record.sending.paused = None;
        self.replicas.edit(&vm).into_iter().for_each(|replica| replica.paused = None);
    }

    /// Returns the outgoing replication of `vm` for editing.
    pub(super) fn edit_sending(&mut self, vm: VmId) -> Result<&mut Primary, Refusal> {
        let sending = match self.primaries.contains(&vm) {
            true => self.primaries.edit(&vm),
            false => self.edit_failed_over(vm).map(|record| &mut record.sending),
        };
        sending.ok_or_else(|| unreplicated_error(vm))
    }

    pub(super) fn apply_stay_change(
        &mut self,
        entry: Entry,
        vm: VmId,
        run: PromotionId,
        change: &StayChange,
    ) -> Result<(), Refusal> {
        self.running(vm).filter(|running| running.id == run).ok_or_else(|| failover_changed_error(vm))?;
        match change {
            StayChange::Describe(spec) if spec.id == vm => {
                check_vm(spec)?;
                self.edit_sending(vm)?.vm.clone_from(spec);
            }
            StayChange::StayOff(stays_off) => {
                self.release_imported_start(vm);
                self.edit_failed_over(vm).ok_or_else(|| failover_changed_error(vm))?.stays_off = *stays_off;
                if let Some(running) = self.site.restarts.edit(&vm) {
                    running.stays_off &= *stays_off;
                }
            }
            StayChange::HandOver(id) => {
                let planned = self.planned_restart(vm).filter(|planned| planned.id == *id);
                let to = planned.ok_or_else(|| failover_changed_error(vm))?.to;
                self.restart_on_host(entry, vm, self.require_replica(vm)?.epoch, *id, to)?;
            }
            StayChange::GiveBack(why) => self.roll_back_move(entry, vm, why)?,
            _ => return Err(Refusal::invalid("step", "unknown", "upgrade Landfall on this host")),
        }
        Ok(())
    }

    /// Resets the `FailedOver` row for a new instance of `vm`. Its disks equal a recovery point and need no resync.
    pub(super) fn reset_failed_over(&mut self, vm: VmId, stays_off: bool) {
        if let Some(record) = self.edit_failed_over(vm) {
            record.stays_off = stays_off;
            record.given_back = None;
            record.sending.resync = None;
        }
    }

    /// Deletes the `FailedOver` row and restores the replica's settings, unless a restore has failed `vm` over again.
    pub(super) fn remove_failed_over(&mut self, vm: VmId) {
        if !self.promotions.contains(&vm) {
            self.site.overwritten.take(&vm);
            self.site.taken_over.take(&vm);
            self.site.diverged.take(&vm);
        }
        if !self.promotions.contains(&vm)
            && let Some(record) = self.site.failed_over.take(&vm)
            && let Some(replica) = self.replicas.edit(&vm)
        {
            replica.frequency = record.replica_frequency;
            replica.recovery_points = record.replica_points;
        }
    }
}
