//! The first [`Level`] of each feature. Code compares a level with one of these, and never with a number.

use crate::level::Level;

/// A primary says which format its images have.
pub const IMAGE_FORMATS: Level = Level(2);
/// The room that each replica takes is committed.
pub const REPLICA_SIZES: Level = Level(2);
/// Hosts recognise the content of a renamed disk.
pub const RENAMED_DISKS: Level = Level(2);
/// A replica stays with its primary. Below it, any cluster of the trust group took over by placing the replica.
pub const FIXED_PRIMARY: Level = Level(2);
/// Sites as a whole: their plans and runs.
pub const RUNS: Level = Level(4);
/// Member lists have `outside` and `tcp_listen`, and sites behind NAT hold their lines open.
pub const OUTSIDE_ADDRESSES: Level = Level(4);
/// Authorizations have trust and limits, and can come with a pairing.
pub const ALLOWANCES: Level = Level(4);
/// Members say when they have last heard of a peer.
pub const LAST_HEARD: Level = Level(4);
/// The point of a replaced primary is retained.
pub const RETAINED_POINTS: Level = Level(4);
/// A failed-over VM starts while its point is still read back.
pub const EARLY_START: Level = Level(4);
/// A failover records what is lost if its primary has died.
pub const LOSS_IF_DIED: Level = Level(4);
/// The files from which a VM boots are used at the other site.
pub const BOOT_FILES: Level = Level(4);
/// A VM's own definition is committed for its return.
pub const HOME_DEFINITIONS: Level = Level(4);
/// Holes are not hashed or copied, and a base may be overwritten.
pub const THIN_REPLICAS: Level = Level(4);
/// A holder says that it is still working.
pub const WORKING_NOTICES: Level = Level(4);
/// Every point has a date, and points are reachable in every phase.
pub const HISTORY: Level = Level(5);
/// A run may have more VMs than one entry holds.
pub const LARGE_RUNS: Level = Level(5);
/// A site records where each VM has come from, so the VM can change its destination.
pub const ORIGINS: Level = Level(5);
/// A failback moves a VM that is failed over to its home into its own images.
pub const MOVING_IN: Level = Level(5);
/// An operator's choice overrules the branch of a suspect site.
pub const SUSPECT_SITES: Level = Level(5);
/// A VM's options outlast its replication.
pub const FORMER_OPTIONS: Level = Level(5);
/// A VM comes home to its excluded disks.
pub const REGAINED_DISKS: Level = Level(5);
/// Every host bars a volume that a failback writes.
pub const VOLUME_BARS: Level = Level(5);
/// A failed-over VM gets points, and can restart on another host.
pub const OWN_POINTS: Level = Level(6);
/// A VM's lineage outlasts its replication.
pub const BELONGINGS: Level = Level(6);
/// Every site that knows of an old copy notifies that copy's site.
pub const THIRD_SITES: Level = Level(6);
/// A site records when each VM has run there, and says why a point stays.
pub const STAYS: Level = Level(6);
/// The site of the points commits which disk is which.
pub const DISK_IDENTITIES: Level = Level(6);
/// The VMs whose images a restore has begun to write are committed.
pub const HALF_RESTORED: Level = Level(6);
/// A VM is restored wherever it runs, and also immediately after another restore.
pub const RESTORE_ANYWHERE: Level = Level(6);
/// A VM that Landfall shuts down is owed a start.
pub const PENDING_STARTS: Level = Level(6);
/// A point's file may skip those of older points.
pub const SKIPPED_POINTS: Level = Level(6);
/// A site learns whether its peer has rules of subnets.
pub const SHARED_RULES: Level = Level(6);
/// Large changes travel in parts.
pub const PARTS: Level = Level(7);
/// Hosts say which room a move or a failback needs.
pub const ROOM_CHECKS: Level = Level(7);
/// A host tries a VM on request, before that is stopped elsewhere.
pub const ADMISSION: Level = Level(7);
/// A disk may have more than 4 TiB.
pub const HUGE_DISKS: Level = Level(7);
/// Senders keep indexes of leaves, and lend them to each other.
pub const LEAF_INDEXES: Level = Level(7);
/// The hash of an extent may be made of the hashes of its blocks.
pub const PROOFS_BY_BLOCKS: Level = Level(7);
/// A failed-over VM has a record with its disks and options.
pub const FAILED_OVER_RECORDS: Level = Level(7);
/// The end of a failed-over VM's run on a host is committed, and a host gives back a VM that it cannot start.
pub const ENDED_RUNS: Level = Level(7);
/// Home fetches the differences of a failback in rounds, and a holder serves a restore beside its sender.
pub const ROUNDS: Level = Level(7);
/// A failed-over VM keeps its points until its next destination has one, and moves in by them.
pub const SENDING_AHEAD: Level = Level(7);
/// A pause can end by itself, and be waited for.
pub const TIMED_PAUSES: Level = Level(7);
/// Hosts say what their VMs hold and write, and sites how much room they have.
pub const ESTIMATES: Level = Level(7);

/// A host removes the dirty bitmaps of a VM on request after its replication has ended.
pub const BITMAP_REMOVAL: Level = Level(8);
/// Both sites record that home has started a VM during its failback.
pub const TAKEOVERS: Level = Level(8);
/// Home records what an operator allows a failback to do to a VM's images, and asks every host who uses them.
pub const CONSENTS: Level = Level(8);
/// A host passes the points of a former replica on to the holder of the new one.
pub const FORMER_POINTS: Level = Level(8);
/// Runs have typed options, a restore pins and relists its target, and a failback can leave a full site.
pub const RECOVERY: Level = Level(8);
/// A site tells its peer why it could not take over from it.
pub const SHARED_READINESS: Level = Level(8);
/// The excluded disks of a replicated VM can be changed.
pub const DISK_EXCLUSION: Level = Level(8);
