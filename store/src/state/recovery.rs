//! The state change for `cluster recover`, which starts a new incarnation of the cluster with a single member.
//!
//! Member lists, replica epochs, sender epochs and the settings revision get positions in the new incarnation, so they
//! supersede any later message from an old member. The other members are removed and must rejoin. Data that only they
//! had is abandoned.

use landfall_proto::id::Position;
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::state::State;
use crate::state::vms::values::Survivor;

/// The members, replicas and VMs that `cluster recover` would lose or reset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GivenUp {
    /// The members that would be removed.
    pub members: Vec<landfall_proto::id::NodeName>,
    /// Replicas of which the survivor has no point.
    pub without_points: Vec<String>,
    /// Replicas whose points on the survivor may be out of date.
    pub older_points: Vec<String>,
    /// VMs that are failed over to a removed host.
    pub runs: Vec<String>,
    /// Primary VMs on a removed host.
    pub senders: Vec<String>,
    /// VMs of this cluster with a planned failover under way.
    pub hand_overs: Vec<String>,
}

impl State {
    /// Begins the next incarnation at the unused log index `index`. Fails without changing anything if the survivor is
    /// not a member or is a witness.
    pub fn begin_next_incarnation(&mut self, index: u64, survivor: &Survivor) -> Result<(), Refusal> {
        let me = survivor.member;
        self.cluster.require_host(me)?;
        let incarnation = self.cluster.incarnation.checked_add(1).ok_or_else(|| {
            Refusal::new(Class::Refused, codes::TOO_MANY_LIVES, "this site has reached the limit of recoveries")
        })?;
        self.cluster.incarnation = incarnation;
        let now = Position::new(incarnation, index);
        self.applied = now;
        self.settings.recover(now);
        self.trust.recover_ca(now, me);
        let entry = self.entry(now, survivor.at);
        // This needs the names of the hosts that are about to be removed.
        self.edit(entry).leave_instances_behind(survivor);
        self.cluster.recover(now, me);
        self.edit(entry).recover(survivor);
        Ok(())
    }

    /// Returns what a recovery from `survivor` would lose, for the operator to confirm.
    pub fn given_up(&self, survivor: &Survivor) -> GivenUp {
        let me = survivor.member;
        let has_no_points = |replica: &&Replica| replica.acknowledged && !survivor.points.contains(&replica.vm.id);
        let is_outdated =
            |replica: &&Replica| !replica.in_sync.contains(&me) && survivor.points.contains(&replica.vm.id);
        let names = |replicas: Vec<&Replica>| replicas.into_iter().map(|replica| replica.vm.name.to_string()).collect();
        let runs = self.vms.failovers.iter().filter(|(_, failover)| failover.host != me);
        GivenUp {
            members: self
                .cluster
                .members
                .values()
                .filter(|member| member.id != me)
                .map(|member| member.node.clone())
                .collect(),
            without_points: names(self.vms.replicas.values().filter(has_no_points).collect()),
            older_points: names(self.vms.replicas.values().filter(is_outdated).collect()),
            runs: runs
                .map(|(vm, _)| {
                    self.vms.replicas.get(vm).map_or_else(|| vm.to_string(), |replica| replica.vm.name.to_string())
                })
                .collect(),
            senders: self
                .vms
                .primaries
                .values()
                .filter(|primary| primary.sender.is_some_and(|sender| sender != me))
                .map(|primary| primary.vm.name.to_string())
                .collect(),
            hand_overs: self
                .vms
                .departures
                .keys()
                .filter_map(|vm| self.vms.primaries.get(vm))
                .map(|primary| primary.vm.name.to_string())
                .collect(),
        }
    }
}
