//! Everything that is committed about a VM.
//!
//! The groups name the subjects; each fact has its own [`Lifetime`]. CONTRIBUTING.md has the recipe for adding one. No row
//! of a table with `level N` may be written before the site has reached that level.

use std::collections::BTreeSet;

use landfall_proto::id::{DiskTarget, Fqdn, MemberId, NodeName, Position, StorageName, UnixMillis, VmId};
use landfall_proto::model::{
    Adapter, Addresses, BehindReport, Consent, Departure, Divergence, Exclusions, Failover, FailoverId, GuestNetwork,
    HomeDefinition, KeptPoint, KnownDisk, Label, LaunchImage, LossIfDied, PointName, Primary, Proven, Replica,
    ReportedRestore, Return, Rival, TestFailover, UnknownRight, VmPlan,
};
use landfall_proto::replica_record::{Fork, Stay};
use landfall_proto::unusual_change::Comparisons;

use crate::state::cluster::Entry;
use crate::state::part::{ByValue, Keyed};
use crate::state::runs::Runs;
use crate::state::site::Site;
use crate::state::table::Table;
use crate::state::vms::facts::{FromRow, Lifetime, VmTable, facts};
use crate::state::vms::values::{
    CancelledPoints, ChangeHistory, DisableNotice, EndedInstance, Extension, FailedOver, FormerOptions, Imported,
    Inbound, Instance, LastImages, Origin, Outbound, PendingRewind, PendingStart, PlannedRestart, Rebuild,
    SavedSendOptions, StorageMove, TimedPause, VolumeBar,
};

facts! {
    origin {
        /// The VMs whose home is this site, with their adapters when they last left. The list is empty until then.
        Home: homes: Table<VmId, Vec<Adapter>> = 25 => home_adapters: Option<&'a Vec<Adapter>>;
        /// The definition that each VM had when it last left this site, its home.
        Home: home_definitions: Table<VmId, HomeDefinition> = 30 => home_definition: Option<&'a HomeDefinition>;
        /// The home site and old copies of each VM whose replication record does not imply them.
        Pruned: origins: Table<VmId, Origin> = 113 => origin: Option<&'a Origin>;
        /// The failover from which each VM's primary descends. Absent if the VM was never failed over.
        Direction: lineages: Table<VmId, FailoverId> = 16 => lineage: Option<FailoverId>;
        /// Failovers from a possibly compromised site, in addition to those recorded in `runs`.
        Resolved: recovered: Table<VmId, FailoverId> = 111 => recovered_by: Option<&'a FailoverId>;
        /// The boot plan of each replicated VM, stored at both sites.
        Replication: plans: Table<VmId, VmPlan> = 102 => plan: Option<&'a VmPlan>;
        /// When each VM last booted in a drill.
        Replication: proven: Table<VmId, Proven> = 103 => proven: Option<&'a Proven>;
        /// The IP addresses that a VM gets when it fails over to this cluster, by VM and adapter name.
        Replication: failover_addresses: Table<(VmId, String), Addresses> = 14;
        /// The network configuration that each guest reported at its home site.
        Replication: guest_networks: Table<VmId, GuestNetwork> = 121 => guest_network: Option<&'a GuestNetwork>;
        /// VMs that no longer exist at their primary site, and since when.
        Replication: gone: Table<VmId, UnixMillis> = 115 => missing_since: Option<&'a UnixMillis>;
        /// VMs whose replication is paused at the other site.
        Replication: paused_at_peer: Table<VmId, ()> = 167 level 10 => is_paused_at_peer: bool;
        /// The three sites of each VM that has a third one, and this site's part in protecting its versions.
        OtherSite: extensions: Table<VmId, Extension> = 160 => extension: Option<&'a Extension>;
    }

    outgoing {
        /// VMs of this cluster that are replicated elsewhere.
        Replication: primaries: Table<VmId, Primary> = 7 as ByValue => primary: Option<&'a Primary>;
        /// Transient primaries, which are undefined whenever they stop.
        Replication: transient: Table<VmId, ()> = 116 => is_transient: bool;
        /// VMs that cannot be replicated until an operator fixes them.
        Replication: stuck: Table<VmId, ()> = 119 => is_stuck: bool;
        /// The identities of each primary's excluded disks.
        Replication: exclusions: Table<VmId, Exclusions> = 151 => exclusions: Option<&'a Exclusions>;
        /// Replication pauses with an expiry time.
        Replication: timed_pauses: Table<VmId, TimedPause> = 141 => timed_pause: Option<&'a TimedPause>;
        /// The last resync of each VM that an operator has requested.
        Replication: ordered_resyncs: Table<VmId, Position> = 154 => ordered_resync: Option<Position>;
        /// When an operator last stopped each primary that was already off.
        Replication: kept_off: Table<VmId, UnixMillis> = 172 level 10 => kept_off_at: Option<UnixMillis>;
        /// The replication options that each VM had before it left this site.
        Home: sent_as: Table<VmId, SavedSendOptions> = 105 => send_options: Option<&'a SavedSendOptions>;
        /// The options of VMs whose replication has ended.
        Pruned: former_options: Table<VmId, FormerOptions> = 114 => former_options: Option<&'a FormerOptions>;
        /// VMs exempt from the protection rule because an operator disabled their replication.
        Resolved: exempt: Table<VmId, ()> = 101 => is_exempt: bool;
        /// Pending notices to replica sites that a VM's replication was disabled.
        OtherSite: disable_notices: Table<(VmId, Fqdn), DisableNotice> = 24;
    }

    replica {
        /// Replicas kept here.
        Replication: replicas: Table<VmId, Replica> = 6 as ByValue => replica: Option<&'a Replica>;
        /// Replicas that remain only for their retained points, and when their primary disabled replication.
        Replication: ended: Table<VmId, UnixMillis> = 109 => ended_at: Option<&'a UnixMillis>;
        /// Replicas whose primary has reported that it has gone back in time.
        Replication: behind: Table<VmId, BehindReport> = 152 => behind_report: Option<BehindReport>;
        /// The latest restore of each replica's VM, until the primary site has replicated its result.
        Replication: reported_restores: Table<VmId, ReportedRestore> = 153 => reported_restore: Option<ReportedRestore>;
        /// Replicas that are moving to another storage location.
        Replication: storage_moves: Table<VmId, StorageMove> = 156 => last_storage_move: Option<&'a StorageMove>;
        /// The latest rebuild of each replica whose storage was lost.
        Replication: rebuilds: Table<VmId, Rebuild> = 157 => rebuild: Option<&'a Rebuild>;
        /// The replicas that were imported from the storage of another installation.
        Replication: imports: Table<VmId, Imported> = 155 => imported: Option<&'a Imported>;
        /// The networks in each VM's definition that another site had first.
        Replication: withheld_networks: Table<VmId, BTreeSet<String>> = 168 level 10 => withheld_networks: Option<&'a BTreeSet<String>>;
        /// The networks that a VM, started by this failover, could join before its site's networks were changed.
        Replication: earlier_networks: Table<VmId, (FailoverId, BTreeSet<String>)> = 170 level 10 => earlier_networks: Option<&'a (FailoverId, BTreeSet<String>)>;
        /// The storage location to which each replica was last moved. The row outlasts the replica, as its files do.
        Pruned: chosen_locations: Table<VmId, StorageName> = 158 => chosen_location: Option<&'a StorageName>;
    }

    operation {
        /// Test failovers.
        Resolved: tests: Table<VmId, TestFailover> = 11 => test: Option<&'a TestFailover>;
        /// Planned failovers away from this cluster.
        Resolved: departures: Table<VmId, Departure> = 12 => departure: Option<&'a Departure>;
        /// The latest planned failover of each VM that was begun with `--overcommit`.
        Replication: overcommitted: Table<VmId, FailoverId> = 136 => overcommitted: Option<&'a FailoverId>;
        /// The position of the last handover accepted or declined here, by VM and primary cluster.
        Pruned: hand_off_floors: Table<(VmId, Fqdn), Position> = 13;
        /// Replicas that are failed over.
        Failover: failovers: Table<VmId, Failover> = 10 => failover: Option<&'a Failover>;
        /// For failovers begun while the primary site was unreachable: the data lost if that site had really failed.
        Failover: losses_if_died: Table<VmId, LossIfDied> = 29 => loss_if_died: Option<&'a LossIfDied>;
        /// The current run of each failed-over VM that was restarted.
        Failover: restarts: Table<VmId, Instance> = 132 => restart: Option<&'a Instance>;
        /// Planned moves of failed-over VMs to another host.
        Failover: planned_restarts: Table<VmId, PlannedRestart> = 133 => last_planned_restart: Option<&'a PlannedRestart>;
        /// The replication records of failed-over VMs.
        Outage: failed_over: Table<VmId, FailedOver> = 134 => failed_over: Option<&'a FailedOver>;
        /// Failed-over VMs whose old copy a failback has overwritten, with the branch that preserves that copy.
        Outage: overwritten: Table<VmId, FailoverId> = 138 => overwritten_as: Option<&'a FailoverId>;
        /// Failed-over VMs that their home site has also started, with the local run's ID and the takeover time.
        Outage: taken_over: Table<VmId, (FailoverId, UnixMillis)> = 143 => taken_over: Option<&'a (FailoverId, UnixMillis)>;
        /// Instances of failed-over VMs that their hosts still have to stop.
        Resolved: ended_instances: Table<(VmId, NodeName), EndedInstance> = 135;
        /// VMs that Landfall has shut down and must start again.
        Resolved: pending_starts: Table<VmId, PendingStart> = 127 => pending_start: Option<&'a PendingStart>;
        /// Former primaries whose old disks are being converted into a replica.
        Direction: returns: Table<VmId, Return> = 17 => returning: Option<&'a Return>;
        /// Split brains: versions of this cluster's VMs that another cluster is running.
        Direction: rivals: Table<VmId, Rival> = 18 => rival: Option<&'a Rival>;
        /// For each primary, the rival branches that the other cluster recently dropped, newest last.
        Direction: dropped: Table<VmId, Vec<FailoverId>> = 19 => dropped_branches: Option<&'a Vec<FailoverId>>;
        /// What is known about the versions that unplanned failovers have left behind, here or at the other site.
        Direction: diverged: Table<VmId, Divergence> = 150 => last_divergence: Option<&'a Divergence>;
        /// The VMs that this site, their home, has started during a failback, and when.
        Direction: takeovers: Table<VmId, UnixMillis> = 142 => takeover_here: Option<UnixMillis>;
        /// VMs for which `cluster recover` has left it unknown which site may run them.
        Direction: unknown_rights: Table<VmId, UnknownRight> = 21 => unknown_right: Option<&'a UnknownRight>;
        /// Outgoing failbacks that copy the disks in rounds, as live migration does.
        Resolved: outbound: Table<VmId, Outbound> = 137 => last_outbound: Option<&'a Outbound>;
        /// Incoming failbacks in rounds.
        Replication: inbound: Table<VmId, Inbound> = 139 => inbound: Option<&'a Inbound>;
        /// The consents that operators have given for each VM's return to this site, its home.
        Replication: consents: Table<VmId, BTreeSet<Consent>> = 144 => consents: Option<&'a BTreeSet<Consent>>;
        /// Failbacks that read a VM's disks directly: the run's token and the replica's newest point number.
        Replication: served_disks: Table<VmId, (FailoverId, u64)> = 147 => served_disks: Option<&'a (FailoverId, u64)>;
        /// VMs that are being rewound to an older point, until they are primaries again.
        Replication: rewinds: Table<VmId, PendingRewind> = 112 => pending_rewind: Option<&'a PendingRewind>;
        /// VMs whose images are half written by a restore or failback, even if its run has ended.
        Resolved: half_restored: Table<VmId, ()> = 128 => is_half_restored: bool;
        /// Start blocks on the volumes that a failback or restore is writing, or has left half written.
        Resolved: volume_bars: Table<VmId, VolumeBar> = 120 => volume_bar: Option<&'a VolumeBar>;
        /// The new images of restored disks, for each host whose definition of the VM may not use them yet.
        Resolved: new_images: Table<(MemberId, VmId, DiskTarget), LaunchImage> = 149;
    }

    history {
        /// The daily and weekly points that `keep_days` retains, by VM and sequence number.
        Replication: kept: Table<(VmId, u64), KeptPoint> = 107;
        /// The arrival time of each recovery point. Replaces `arrivals` from level 5.
        Replication: dates: Table<VmId, Vec<(PointName, UnixMillis)>> = 110 => point_dates: Option<&'a Vec<(PointName, UnixMillis)>>;
        /// Periodic samples of each replica's newest point number, with the local time, oldest first.
        Replication: arrivals: Table<VmId, Vec<(u64, UnixMillis)>> = 108 => arrivals: &'a [(u64, UnixMillis)];
        /// The labelled points of each VM, oldest first.
        Replication: labels: Table<VmId, Vec<Label>> = 124 => all_labels: Option<&'a Vec<Label>>;
        /// The images left behind by failbacks that read a VM's disks directly.
        Replication: last_images: Table<VmId, LastImages> = 148 => last_images: Option<LastImages>;
        /// The latest fork of each replica that has been failed over.
        Points: forks: Table<VmId, Fork> = 130 => fork: Option<Fork>;
        /// The ranges of points created during cancelled failovers, oldest first.
        Points: cancelled: Table<VmId, Vec<CancelledPoints>> = 131 => cancelled_points: Option<&'a Vec<CancelledPoints>>;
        /// The points that were taken during a comparison with the VM's volumes, and those that one has shown to be damaged.
        Replication: comparisons: Table<VmId, Comparisons> = 171 level 10 => comparisons: Option<&'a Comparisons>;
        /// The disk identities of each VM, keyed by the first point to which they apply.
        Pruned: disks: Table<(VmId, u64), Vec<KnownDisk>> = 125;
        /// When each VM has run at this site, oldest first.
        Pruned: stays: Table<VmId, Vec<Stay>> = 126 => stays: &'a [Stay];
        /// The points that are held because other content has replaced them, and since when.
        Pruned: replaced: Table<VmId, Vec<(u64, UnixMillis)>> = 32 => replaced_points: Option<&'a Vec<(u64, UnixMillis)>>;
        /// How much each replica's VM usually changes, and the points that are held because it changed much more.
        Pruned: changes: Table<VmId, ChangeHistory> = 159 => change_history: Option<&'a ChangeHistory>;
    }
}

impl Keyed<VmId> for Primary {
    fn key(&self) -> VmId {
        self.vm.id
    }
}

impl Keyed<VmId> for Replica {
    fn key(&self) -> VmId {
        self.vm.id
    }
}

impl Vms {
    /// Deletes the facts about `vm` that have `lifetime`.
    pub(crate) fn forget(&mut self, vm: VmId, lifetime: Lifetime) {
        self.forget_where(vm, |other| other == lifetime);
    }
}

/// The committed facts about one VM, and what follows from them. Borrowed from the state; never stored or sent.
#[derive(Clone, Copy)]
pub struct VmRecord<'a> {
    /// The VM's ID.
    pub id: VmId,
    pub(crate) site: Site<'a>,
    pub(crate) runs: &'a Runs,
    pub(crate) vms: &'a Vms,
}

/// The records of all VMs, for questions about several of them.
#[derive(Clone, Copy, Debug)]
pub struct VmRecords<'a> {
    pub(crate) site: Site<'a>,
    pub(crate) runs: &'a Runs,
    pub(crate) vms: &'a Vms,
}

impl<'a> VmRecords<'a> {
    /// Returns the record of VM `id`. The record of an unknown VM has no rows.
    pub fn vm(self, id: VmId) -> VmRecord<'a> {
        VmRecord { id, site: self.site, runs: self.runs, vms: self.vms }
    }
}

impl<'a> VmRecord<'a> {
    pub(crate) fn vm_records(self) -> VmRecords<'a> {
        VmRecords { site: self.site, runs: self.runs, vms: self.vms }
    }
}

/// Applies one command to the facts about VMs, and to the runs that move them. It can only read the other parts.
pub(crate) struct VmEditor<'a> {
    pub(crate) entry: Entry,
    pub(crate) site: Site<'a>,
    pub(crate) runs: &'a mut Runs,
    pub(crate) vms: &'a mut Vms,
}

impl VmEditor<'_> {
    pub(crate) fn vm_records(&self) -> VmRecords<'_> {
        VmRecords { site: self.site, runs: self.runs, vms: self.vms }
    }

    pub(crate) fn vm(&self, id: VmId) -> VmRecord<'_> {
        self.vm_records().vm(id)
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::model::Command;

    use crate::state::fixture::{Bench, vm};

    #[test]
    fn record_shows_the_facts_about_its_own_vm_until_their_lifetimes_end() {
        let (mut bench, _) = Bench::ready();
        bench.enable(1);
        bench.enable(2);
        let shown = |bench: &Bench| format!("{:?}", bench.state.vm(vm(1).id));
        let enabled = shown(&bench);
        assert!(enabled.contains("origin.homes") && enabled.contains("outgoing.primaries"), "{enabled}");
        assert!(!enabled.contains("VM 2"), "{enabled}");

        bench.ok(Command::Disable(vm(1).id));
        let disabled = shown(&bench);
        assert!(!disabled.contains("origin.homes") && !disabled.contains("outgoing.primaries"), "{disabled}");
        assert!(disabled.contains("outgoing.disable_notices"), "{disabled}");
        assert!(bench.state.vm(vm(2).id).is_home());
    }
}
