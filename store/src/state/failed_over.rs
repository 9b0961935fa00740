//! A failed-over VM has the record of any sent VM, with this very site as its destination. It grants no right to run.
//!
//! The record outlasts a restore and a restart on another host, and ends with the VM's stay.

use landfall_proto::id::{SenderEpoch, VmId};
use landfall_proto::model::{Frequency, Primary, PromotionId, StayChange};
use landfall_proto::{Refusal, feature};
use serde::{Deserialize, Serialize};

use super::forks::moved_on;
use super::vm::check_vm;
use super::{Entry, State};

/// What is committed of a failed-over VM beside its failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FailedOver {
    /// Its sender follows from its run: read it through [`State::sending`].
    pub(super) sending: Primary,
    pub(super) stays_off: bool,
    /// Why another host has given it back, if its present run has begun in that way.
    pub(super) given_back: Option<Refusal>,
    /// What its primary had asked of the replica, which counts again after a cancel.
    replica_frequency: Frequency,
    replica_points: u8,
}

impl State {
    /// How `vm` is sent from this site: to another one or, while it is failed over, into its replica here.
    pub fn sending(&self, vm: VmId) -> Option<Primary> {
        let Some(replica) = self.replicas.get(&vm) else { return self.primaries.get(&vm).cloned() };
        let recorded = self.failed_over(vm)?.sending;
        Some(Primary {
            sender: Some(replica.holder).filter(|_| self.makes_own_points(vm)),
            sender_epoch: SenderEpoch(replica.epoch.0),
            created_at: self.fork_of(vm).map_or(recorded.created_at, |fork| fork.at),
            ..recorded
        })
    }

    /// Whether the failed-over `vm` is off on purpose, so that only a person starts it.
    pub fn stays_off(&self, vm: VmId) -> bool {
        self.site.failed_over.get(&vm).is_some_and(|record| record.stays_off)
    }

    /// Why the host to which the failed-over `vm` was last moved has given it back.
    pub fn given_back(&self, vm: VmId) -> Option<&Refusal> {
        self.site.failed_over.get(&vm)?.given_back.as_ref()
    }

    /// The committed record, or the one that `vm` begins with.
    fn failed_over(&self, vm: VmId) -> Option<FailedOver> {
        let promotion = self.promotions.get(&vm)?;
        if let Some(record) = self.site.failed_over.get(&vm) {
            return Some(record.clone());
        }
        let replica = self.replicas.get(&vm)?;
        let sending = Primary {
            vm: replica.vm.clone(),
            to: self.cap()?.clone(),
            frequency: replica.frequency,
            recovery_points: replica.recovery_points,
            sender: None,
            sender_epoch: SenderEpoch::default(),
            rivals: Default::default(),
            stopped: None,
            created_at: promotion.started_at,
            // An earlier pause was meant for its primary.
            paused: replica.paused.filter(|since| *since > promotion.started_at),
            resync: None,
            starts_at: None,
            limit: self.site.sent_as.get(&vm).and_then(|options| options.limit.clone()),
            excluded: self.site.excluded(vm).to_vec(),
            formats: Default::default(),
        };
        Some(FailedOver {
            sending,
            stays_off: false,
            given_back: None,
            replica_frequency: replica.frequency,
            replica_points: replica.recovery_points,
        })
    }

    /// `None` unless `vm` is failed over, and every host knows such records.
    pub(super) fn edit_failed_over(&mut self, vm: VmId) -> Option<&mut FailedOver> {
        let record = self.failed_over(vm).filter(|_| self.level >= feature::FAILED_OVER_RECORDS)?;
        self.site.failed_over.put(vm, record);
        self.site.failed_over.edit(&vm)
    }

    /// The failed-over `vm` is to reach another site through its points.
    pub(super) fn end_pause(&mut self, vm: VmId) {
        let Some(record) = self.edit_failed_over(vm) else { return };
        record.sending.paused = None;
        self.replicas.edit(&vm).into_iter().for_each(|replica| replica.paused = None);
    }

    /// How `vm` is sent from this site, to be changed.
    pub(super) fn edit_sending(&mut self, vm: VmId) -> Result<&mut Primary, Refusal> {
        let sending = match self.primaries.contains(&vm) {
            true => self.primaries.edit(&vm),
            false => self.edit_failed_over(vm).map(|record| &mut record.sending),
        };
        sending.ok_or_else(|| Refusal::not_found("replicated vm", &vm.to_string()).field("vm"))
    }

    pub(super) fn change_stay(
        &mut self,
        entry: Entry,
        vm: VmId,
        run: PromotionId,
        change: &StayChange,
    ) -> Result<(), Refusal> {
        self.running(vm).filter(|running| running.id == run).ok_or_else(|| moved_on(vm))?;
        match change {
            StayChange::Describe(spec) if spec.id == vm => {
                check_vm(spec)?;
                self.edit_sending(vm)?.vm.clone_from(spec);
            }
            StayChange::StayOff(stays_off) => {
                self.edit_failed_over(vm).ok_or_else(|| moved_on(vm))?.stays_off = *stays_off;
                if let Some(running) = self.site.restarts.edit(&vm) {
                    running.stays_off &= *stays_off;
                }
            }
            StayChange::HandOver(id) => {
                let planned = self.planned_restart(vm).filter(|planned| planned.id == *id);
                let to = planned.ok_or_else(|| moved_on(vm))?.to;
                self.restart(entry, vm, self.require_replica(vm)?.epoch, *id, to)?;
            }
            StayChange::GiveBack(why) => self.give_back(entry, vm, why)?,
            _ => return Err(Refusal::invalid("step", "unknown", "upgrade Landfall on this host")),
        }
        Ok(())
    }

    /// `vm` begins another run, whose disks are exactly those of a point.
    pub(super) fn renew_record(&mut self, vm: VmId, stays_off: bool) {
        if let Some(record) = self.edit_failed_over(vm) {
            record.stays_off = stays_off;
            record.given_back = None;
            record.sending.resync = None;
        }
    }

    /// Ends the record, unless a restore has failed `vm` over again. A replica that stays is its primary's again.
    pub(super) fn end_record(&mut self, vm: VmId) {
        if !self.promotions.contains(&vm) {
            self.site.overwritten.take(&vm);
            self.site.taken_over.take(&vm);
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
