//! Moves of replicas to another storage location.
//!
//! A replica has one location name for all its hosts, but each host moves its files by itself. The row of a move
//! records where they are meanwhile, and the replica gets the new name once every host with a copy has arrived. A
//! request for the replica's own location therefore cancels a move: the hosts that have arrived move back.

use std::collections::BTreeMap;

use landfall_proto::id::{Fqdn, MemberId, StorageName, VmId};
use landfall_proto::model::{Replica, StorageStep};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::{Permit, State};
use crate::{codes, limits};

/// The characters that are kept of the reason for a failure: enough for two paths and a remedy.
const REASON_CHARS_MAX: usize = 600;

/// A move of a replica to another storage location, in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StorageMove {
    /// The destination.
    pub to: StorageName,
    /// Where the files are on the hosts that have moved them. On other hosts, they are in the replica's location.
    pub locations: BTreeMap<MemberId, StorageName>,
    /// Why hosts have given up. They try again when the move is requested again.
    pub failures: BTreeMap<MemberId, String>,
}

impl StorageMove {
    /// Returns true if `host` has a copy of `replica` that is not at the destination yet.
    pub fn is_pending_on(&self, replica: &Replica, host: MemberId) -> bool {
        replica.is_kept_at(host) && *self.locations.get(&host).unwrap_or(&replica.storage) != self.to
    }

    /// Returns true if the move can end, because all copies have arrived and nothing else uses the former name.
    pub fn is_complete(&self, state: &State, replica: &Replica) -> bool {
        let record = state.vm(replica.vm.id);
        let is_copied = replica.joiner.is_some() || replica.handover.is_some() || replica.seeding.is_some();
        let is_name_in_use = is_copied || record.is_pinned() || record.test.is_some();
        let mut hosts = replica.in_sync.iter().copied().chain([replica.receiver()]);
        hosts.all(|host| !self.is_pending_on(replica, host)) && (self.to == replica.storage || !is_name_in_use)
    }
}

/// Returns the move of the replica of `vm` to another storage location, if one is in progress.
pub fn storage_move(state: &State, vm: VmId) -> Option<&StorageMove> {
    state.site.storage_moves.get(&vm).filter(|_| state.replicas.contains(&vm))
}

/// Returns the permit of `primary` for a new replica of `vm`. It names the location of the VM's earlier replica, if that
/// was moved, so that a failback or `vm enable` finds the files again.
pub fn permit_for(state: &State, primary: &Fqdn, vm: VmId) -> Result<Permit, Refusal> {
    let permit = state.permit(primary)?;
    Ok(Permit { storage: state.site.chosen_locations.get(&vm).cloned().unwrap_or(permit.storage), ..permit })
}

impl State {
    /// Remembers `storage` as the location of later replicas of `vm`, unless the table is full.
    pub(super) fn choose_location(&mut self, vm: VmId, storage: StorageName) {
        if self.site.chosen_locations.contains(&vm) || self.site.chosen_locations.len() < limits::REPLICAS {
            self.site.chosen_locations.put(vm, storage);
        }
    }

    pub(super) fn apply_storage_step(&mut self, vm: VmId, step: &StorageStep) -> Result<(), Refusal> {
        if matches!(step, StorageStep::Request(_)) && !self.replicas.contains(&vm) {
            // The location of the earlier replica is no longer configured.
            return self
                .site
                .chosen_locations
                .take(&vm)
                .map(drop)
                .ok_or_else(|| Refusal::not_found("replica", &vm.to_string()));
        }
        let replica = self.require_replica(vm)?;
        // A host may arrive just after its move was cancelled. The new row then sends it back.
        let mut row = self.site.storage_moves.get(&vm).cloned().unwrap_or_else(|| StorageMove {
            to: replica.storage.clone(),
            locations: BTreeMap::new(),
            failures: BTreeMap::new(),
        });
        match step {
            StorageStep::Request(to) => {
                self.check_movable(replica)?;
                row.to = to.clone();
                row.failures.clear();
            }
            StorageStep::Arrived(host, location) => {
                self.require_member(*host)?;
                row.locations.insert(*host, location.clone());
                row.failures.remove(host);
            }
            StorageStep::Failed { host, location: to, reason: why } => {
                self.require_member(*host)?;
                if *to == row.to {
                    row.failures.insert(*host, why.chars().take(REASON_CHARS_MAX).collect());
                }
            }
        }
        if !row.is_complete(self, replica) {
            self.site.storage_moves.put(vm, row);
            return Ok(());
        }
        self.site.storage_moves.take(&vm);
        if let Some(replica) = self.replicas.edit(&vm).filter(|replica| replica.storage != row.to) {
            replica.storage = row.to.clone();
            self.choose_location(vm, row.to);
        }
        Ok(())
    }

    fn check_movable(&self, replica: &Replica) -> Result<(), Refusal> {
        self.refuse_promoted(replica.vm.id)?;
        self.refuse_returning(replica.vm.id)?;
        if replica.acknowledged && replica.seeding.is_none() {
            return Ok(());
        }
        let message = format!("the initial replication of {} is still running", replica.vm.name);
        Err(Refusal::new(Class::Refused, codes::NO_POINT_YET, message)
            .field("vm")
            .remedy("repeat the command once `landfall vm show VM` shows that it has finished"))
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::level::Level;
    use landfall_proto::model::Command;

    use super::super::fixture::{Bench, name, vm};
    use super::*;

    /// A site that is moving the copies of VM 1 on its first two hosts to `large`.
    fn moving() -> (Bench, [MemberId; 3]) {
        let (mut bench, [r1, r2, r3]) = Bench::ready();
        bench.ok(Command::Raise(Level::OWN));
        bench.acknowledged(1, r1, &[r2]);
        apply(&mut bench, StorageStep::Request(name("large")));
        (bench, [r1, r2, r3])
    }

    /// Commits `step`. Returns the replica's location, and whether it is still moving.
    fn apply(bench: &mut Bench, step: StorageStep) -> (String, bool) {
        bench.ok(step.command(vm(1).id));
        (bench.replica(1).storage.to_string(), storage_move(&bench.state, vm(1).id).is_some())
    }

    #[test]
    fn storage_location_changes_once_all_copies_have_moved_and_no_host_is_copying() {
        let (mut bench, [r1, r2, r3]) = moving();
        assert_eq!(apply(&mut bench, StorageStep::Arrived(r1, name("large"))), ("default".into(), true));
        let epoch = bench.replica(1).epoch;
        bench.ok(Command::Copy { vm: vm(1).id, epoch, to: Some(r3) });
        assert_eq!(apply(&mut bench, StorageStep::Arrived(r2, name("large"))), ("default".into(), true));
        bench.copied(1, r3);
        assert_eq!(apply(&mut bench, StorageStep::Arrived(r3, name("large"))), ("large".into(), false));
    }

    #[test]
    fn recreated_replica_uses_the_storage_location_it_was_moved_to_until_that_choice_is_reset() {
        let (mut bench, [r1, r2, _]) = moving();
        apply(&mut bench, StorageStep::Arrived(r1, name("large")));
        apply(&mut bench, StorageStep::Arrived(r2, name("large")));
        let remove = Command::RemoveReplica { vm: vm(1).id, primary: None };
        bench.ok(remove.clone());
        bench.acknowledged(1, r1, &[]);
        assert_eq!(bench.replica(1).storage.as_str(), "large");
        bench.ok(remove);
        bench.ok(StorageStep::Request(name("default")).command(vm(1).id));
        bench.acknowledged(1, r1, &[]);
        assert_eq!(bench.replica(1).storage.as_str(), "default");
    }

    #[test]
    fn replica_copy_that_finishes_a_storage_move_after_cancellation_is_moved_back() {
        let (mut bench, [r1, ..]) = moving();
        assert_eq!(apply(&mut bench, StorageStep::Request(name("default"))), ("default".into(), false));
        assert_eq!(apply(&mut bench, StorageStep::Arrived(r1, name("large"))), ("default".into(), true));
        assert!(storage_move(&bench.state, vm(1).id).unwrap().is_pending_on(bench.replica(1), r1));
        assert_eq!(apply(&mut bench, StorageStep::Arrived(r1, name("default"))), ("default".into(), false));
    }
}
