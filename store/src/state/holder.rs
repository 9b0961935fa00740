//! Assigns each replica's holder (the active replica host) and in-sync set (the hosts with all acknowledged data).
//!
//! Every command carries the epoch on which it was based, and is rejected if that epoch is stale. A new holder must
//! come from the in-sync set. The exception is *seeding*: a host that has rebuilt the replica from the primary replaces
//! the whole set.

use std::collections::BTreeSet;

use landfall_proto::id::{Epoch, MemberId, Position, VmId};
use landfall_proto::model::{Answer, Handover, Joiner, Outcome, Replica};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use super::{Entry, State};
use crate::codes;

/// The remedy for a request that does not match the current placement of a replica.
const SHOW_REPLICA_REMEDY: &str = "run `landfall vm show VM` to see where the replica is stored now";

/// Creates the error for a request that expected `replica` to be at `epoch`.
pub(super) fn reassigned_error(replica: &Replica, epoch: Epoch) -> Refusal {
    let (name, current) = (&replica.vm.name, replica.epoch);
    let message = format!("the replica of {name} was reassigned in the meantime (epoch {current}, expected {epoch})");
    Refusal::new(Class::Refused, codes::STALE_EPOCH, message)
        .field("epoch")
        .remedy("check the replica's current host with `landfall vm show VM`, then repeat the command")
}

/// Cancels the seeding, move or copy of `replica` that is in progress.
pub(super) fn cancel_transfers(replica: &mut Replica) {
    replica.seeding = None;
    replica.handover = None;
    replica.joiner = None;
}

impl State {
    /// Returns the replica of `vm`. Fails if `epoch` is stale.
    pub(super) fn require_replica_epoch(&self, vm: VmId, epoch: Epoch) -> Result<&Replica, Refusal> {
        let replica = self.require_replica(vm)?;
        if replica.epoch == epoch || planted::is(Bug::EpochNotCompared) {
            return Ok(replica);
        }
        Err(reassigned_error(replica, epoch))
    }

    fn refuse_seeding(&self, replica: &Replica) -> Result<(), Refusal> {
        match replica.seeding {
            None => Ok(()),
            Some(node) => {
                let node = self.node_name(node);
                let message = format!("the replica of {} is being copied to {node} from its primary", replica.vm.name);
                Err(Refusal::new(Class::Refused, codes::SEEDING, message)
                    .field("vm")
                    .remedy("try again when the copy has finished"))
            }
        }
    }

    /// Assigns host `to` to make a second copy of the replica. `None` cancels the assignment.
    pub(super) fn assign_copy(&mut self, entry: Entry, vm: VmId, epoch: Epoch, to: Option<MemberId>) -> Answer {
        let replica = self.require_replica_epoch(vm, epoch)?;
        let new_joiner = match to {
            None => None,
            Some(to) => {
                self.require_undrained_host(to)?;
                self.refuse_unforked(vm)?;
                self.refuse_seeding(replica)?;
                let name = &replica.vm.name;
                if !replica.acknowledged {
                    let message =
                        format!("{name} has no recovery point yet; wait for its initial replication to finish");
                    return Err(Refusal::new(Class::Refused, codes::NO_POINT_YET, message).field("vm"));
                }
                if replica.in_sync.contains(&to) {
                    let message = format!("{} already has an up-to-date replica of {name}", self.node_name(to));
                    return Err(Refusal::new(Class::Refused, codes::IN_SYNC, message).field("to"));
                }
                if let Some(handover) = &replica.handover {
                    let message = format!("the replica of {name} is being moved to {}", self.node_name(handover.to));
                    return Err(Refusal::new(Class::Refused, codes::HANDOVER_UNDER_WAY, message)
                        .field("vm")
                        .remedy("try again when the move has finished"));
                }
                let existing_joiner = replica.joiner.filter(|joiner| joiner.member == to);
                existing_joiner.or(Some(Joiner { member: to, begun: entry.position }))
            }
        };
        self.edit_replica(vm)?.joiner = new_joiner;
        Ok(Outcome::Epoch(epoch))
    }

    /// Adds `member` to the in-sync set after it has copied the replica. Fails unless the assignment made at `begun` is
    /// still current.
    pub(super) fn add_in_sync(&mut self, vm: VmId, epoch: Epoch, member: MemberId, begun: Position) -> Answer {
        let replica = self.require_replica_epoch(vm, epoch)?;
        self.refuse_seeding(replica)?;
        self.require_host(member)?;
        if replica.in_sync.contains(&member) {
            return Ok(Outcome::Epoch(epoch));
        }
        self.refuse_unforked(vm)?;
        if replica.copying_since(member) != Some(begun) && !planted::is(Bug::GivenUpNodeJoins) {
            let node = self.node_name(member);
            let message = format!("{node} is not assigned to store a copy of the replica of {}", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::NOT_JOINING, message)
                .field("member")
                .remedy(SHOW_REPLICA_REMEDY));
        }
        let replica = self.edit_replica(vm)?;
        replica.in_sync.insert(member);
        replica.joiner = replica.joiner.filter(|joiner| joiner.member != member);
        Ok(Outcome::Epoch(epoch))
    }

    /// Removes `member` from the in-sync set, or cancels its copy in progress. Fails for the holder.
    pub(super) fn remove_in_sync(&mut self, vm: VmId, epoch: Epoch, member: MemberId) -> Answer {
        let replica = self.require_replica_epoch(vm, epoch)?;
        self.refuse_seeding(replica)?;
        if member == replica.holder {
            let message = format!("the copy of {} on its active replica host cannot be dropped", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::IS_HOLDER, message).field("member"));
        }
        let replica = self.edit_replica(vm)?;
        replica.in_sync.remove(&member);
        replica.joiner = replica.joiner.filter(|joiner| joiner.member != member);
        Ok(Outcome::Epoch(epoch))
    }

    /// Records that the holder has its first recovery point.
    pub(super) fn record_first_point(&mut self, vm: VmId, epoch: Epoch) -> Answer {
        let replica = self.require_replica_epoch(vm, epoch)?;
        self.refuse_seeding(replica)?;
        let replica = self.edit_replica(vm)?;
        replica.acknowledged = true;
        replica.in_sync.insert(replica.holder);
        Ok(Outcome::Epoch(epoch))
    }

    /// Records the disk space that the replica uses.
    pub(super) fn record_replica_size(&mut self, vm: VmId, epoch: Epoch, bytes: u64) -> Answer {
        self.require_replica_epoch(vm, epoch)?;
        self.edit_replica(vm)?.allocated.0 = Some(bytes);
        Ok(Outcome::Done)
    }

    /// Starts moving the replica to host `to`. `None` cancels the move.
    pub(super) fn set_handover(&mut self, entry: Entry, vm: VmId, epoch: Epoch, to: Option<MemberId>) -> Answer {
        let replica = self.require_replica_epoch(vm, epoch)?;
        let new_handover = match to {
            None => None,
            Some(to) => {
                self.require_undrained_host(to)?;
                self.refuse_promoted(vm)?;
                self.refuse_returning(vm)?;
                if self.tests.contains(&vm) {
                    let message = format!("a test failover of {} is running", replica.vm.name);
                    return Err(Refusal::new(Class::Refused, codes::TEST_RUNNING, message)
                        .field("vm")
                        .remedy("stop the test first with `landfall failover test VM --stop`"));
                }
                self.refuse_seeding(replica)?;
                if to == replica.holder {
                    let message = format!("{} already holds the replica of {}", self.node_name(to), replica.vm.name);
                    return Err(Refusal::new(Class::Refused, codes::ALREADY_HOLDER, message)
                        .field("to")
                        .remedy("to move it, choose another host from `landfall node list`"));
                }
                if replica.in_sync.contains(&to) {
                    return self.assign_holder(entry, vm, epoch, to);
                }
                match &replica.handover {
                    Some(under_way) if under_way.to == to => Some(under_way.clone()),
                    Some(under_way) => {
                        let (name, node) = (&replica.vm.name, self.node_name(under_way.to));
                        let message = format!("the replica of {name} is already being moved to {node}");
                        return Err(Refusal::new(Class::Refused, codes::HANDOVER_UNDER_WAY, message)
                            .field("to")
                            .remedy("try again when the move has finished"));
                    }
                    None => Some(Handover { to, since: entry.wall, begun: entry.position }),
                }
            }
        };
        let replica = self.edit_replica(vm)?;
        // The move creates a copy on its target, so it replaces any other copy in progress.
        replica.joiner = replica.joiner.filter(|_| new_handover.is_none());
        replica.handover = new_handover;
        Ok(Outcome::Epoch(epoch))
    }

    /// Makes a member of the in-sync set the holder.
    pub(super) fn assign_holder(&mut self, entry: Entry, vm: VmId, epoch: Epoch, to: MemberId) -> Answer {
        let replica = self.require_replica_epoch(vm, epoch)?;
        self.require_host(to)?;
        self.refuse_promoted(vm)?;
        if to == replica.holder && replica.seeding.is_none() {
            return Ok(Outcome::Epoch(epoch));
        }
        if !replica.in_sync.contains(&to) && !planted::is(Bug::InSyncSetNotConsulted) {
            let node = self.node_name(to);
            let message = format!("{node} does not have an up-to-date replica of {}", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::NOT_IN_SYNC, message)
                .field("to")
                .remedy(SHOW_REPLICA_REMEDY));
        }
        let copies = self.resolved_settings().copies;
        let replica = self.edit_replica(vm)?;
        let is_handover_target = replica.handover.as_ref().is_some_and(|handover| handover.to == to);
        if is_handover_target && replica.in_sync.len() > copies {
            // There is one copy too many, so drop the host that the replica was moved from.
            replica.in_sync.remove(&replica.holder);
        }
        replica.holder = to;
        cancel_transfers(replica);
        replica.epoch = Epoch(entry.position);
        Ok(Outcome::Epoch(Epoch(entry.position)))
    }

    /// Starts rebuilding the replica on `to` from the primary. The holder and in-sync set change only on completion.
    pub(super) fn begin_seeding(&mut self, entry: Entry, vm: VmId, epoch: Epoch, to: MemberId) -> Answer {
        let replica = self.require_replica_epoch(vm, epoch)?;
        self.require_undrained_host(to)?;
        self.refuse_promoted(vm)?;
        self.refuse_returning(vm)?;
        if replica.in_sync.contains(&to) || replica.holder == to {
            let node = self.node_name(to);
            let message = format!(
                "{node} already has the replica of {} and can become its replica host without a new copy",
                replica.vm.name
            );
            return Err(Refusal::new(Class::Refused, codes::IN_SYNC, message).field("to"));
        }
        let replica = self.edit_replica(vm)?;
        replica.seeding = Some(to);
        replica.handover = None;
        replica.joiner = None;
        replica.epoch = Epoch(entry.position);
        Ok(Outcome::Epoch(Epoch(entry.position)))
    }

    /// Completes a rebuild: the seeded host becomes the holder and the only in-sync host.
    pub(super) fn finish_seeding(&mut self, vm: VmId, epoch: Epoch) -> Answer {
        let replica = self.require_replica_epoch(vm, epoch)?;
        let Some(node) = replica.seeding else {
            // A retry after a lost response. Completing the rebuild did not change the epoch.
            if replica.acknowledged && replica.in_sync == BTreeSet::from([replica.holder]) {
                return Ok(Outcome::Epoch(epoch));
            }
            let message = format!("the replica of {} is not being copied from its primary", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::NOT_SEEDING, message)
                .field("vm")
                .remedy(SHOW_REPLICA_REMEDY));
        };
        let replica = self.edit_replica(vm)?;
        replica.holder = node;
        replica.in_sync = BTreeSet::from([node]);
        replica.acknowledged = true;
        cancel_transfers(replica);
        self.forget_forks(vm);
        Ok(Outcome::Epoch(epoch))
    }
}
