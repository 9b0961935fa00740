//! The levels below 10 at which the effect of a log entry has changed.
//!
//! No running site stays at these levels, but every log begins at level 1, and hosts take their snapshots at different
//! positions. Hosts would diverge if they replayed an old entry under a newer rule. Nothing else may use these levels.

use landfall_proto::level::{Level, Since};
use landfall_proto::model::{MemberList, SiteRun};

/// A replica is bound to its primary. At level 1, any cluster of the trust group could take it over by placing it.
pub(super) const FIXED_PRIMARY: Level = Level(2);
/// Site-wide recovery plans and their runs.
pub(super) const RUNS: Level = Level(4);
/// Member lists have `outside` and `tcp_listen`, and sites behind NAT keep their connections open.
pub(super) const OUTSIDE_ADDRESSES: Level = Level(4);
/// Every recovery point has an arrival time, and points are accessible in every phase of a failover.
pub(super) const HISTORY: Level = Level(5);
/// A site run may have more VMs than fit into one log entry.
pub(super) const LARGE_RUNS: Level = Level(5);
/// A site records where each VM has come from, so the VM can change its destination.
pub(super) const ORIGINS: Level = Level(5);
/// A failback can move a VM that was failed over to its home site back into its original images.
pub(super) const MOVING_IN: Level = Level(5);
/// An operator's choice overrules the VM version (branch) of a suspect site, which may be compromised.
pub(super) const SUSPECT_SITES: Level = Level(5);
/// A VM's options are retained after its replication ends.
pub(super) const FORMER_OPTIONS: Level = Level(5);
/// A VM's lineage, which is the failover that it descends from, is retained after its replication ends.
pub(super) const BELONGINGS: Level = Level(6);
/// Every site that knows of an old copy, which a failover left behind, notifies the site that has the copy.
pub(super) const THIRD_SITES: Level = Level(6);
/// A site records the periods in which it ran each VM, and reports why a recovery point is retained.
pub(super) const STAYS: Level = Level(6);
/// The committed state lists the VMs whose images are partially restored.
pub(super) const HALF_RESTORED: Level = Level(6);
/// A VM can be restored wherever it runs, even immediately after another restore.
pub(super) const RESTORE_ANYWHERE: Level = Level(6);
/// A failed-over VM has a record with its disks and options.
pub(super) const FAILED_OVER_RECORDS: Level = Level(7);
/// The committed state records when a failed-over VM's instance on a host has ended, and a host hands back a VM that it
/// cannot start.
pub(super) const ENDED_INSTANCES: Level = Level(7);
/// The home site fetches a failback's changes in rounds, and a replica host serves a restore during replication.
pub(super) const ROUNDS: Level = Level(7);
/// A failed-over VM keeps its recovery points until its next destination has one, and uses them to move back into its
/// original images.
pub(super) const SENDING_AHEAD: Level = Level(7);
/// Both sites record that the home site has started a VM during its failback.
pub(super) const TAKEOVERS: Level = Level(8);
/// Site runs have typed options, a restore retains its target point and lists it again as the newest, and a failback
/// works from a site that is out of disk space.
pub(super) const RECOVERY: Level = Level(8);
/// The excluded disks of a replicated VM can be changed.
pub(super) const DISK_EXCLUSION: Level = Level(8);
/// A replica site records that a VM's primary site has gone back in time.
pub(super) const BEHIND_REPORTS: Level = Level(9);
/// A replica that a reversal makes from half-restored disks cannot be started until its first change set has arrived.
pub(super) const TORN_IMPORTS: Level = Level(9);
/// A site imports the replica folders of another installation.
pub(super) const STORAGE_IMPORTS: Level = Level(9);
/// Both sites recognize the temporary VM of a self-test, and keep it apart from the real ones.
pub(super) const SELFTESTS: Level = Level(9);
/// A replica site forwards its recovery points to a third site, and `site protect` can move replicas to another site.
pub(super) const EXTENSIONS: Level = Level(9);

/// Returns the maximum number of VMs in a run at `level`.
pub(super) fn vms_max(level: Level) -> usize {
    if level >= LARGE_RUNS { SiteRun::VMS_MAX } else { SiteRun::VMS_PER_MESSAGE }
}

/// Returns `list` as a site at `level` has committed it.
pub(super) fn list_at(list: &MemberList, level: Level) -> MemberList {
    let mut list = list.clone().known_at(level);
    if level < OUTSIDE_ADDRESSES {
        list.members.iter_mut().for_each(|member| member.outside = Since::default());
    }
    list
}
