//! The [`Level`] that introduced each feature. Compare levels with these constants, never with literal numbers.

use crate::level::Level;

/// A primary reports the format of its images.
pub const IMAGE_FORMATS: Level = Level(2);
/// The committed state records the disk space that each replica uses.
pub const REPLICA_SIZES: Level = Level(2);
/// Hosts recognise the content of a renamed disk.
pub const RENAMED_DISKS: Level = Level(2);
/// A replica is bound to its primary. At level 1, any cluster of the trust group could take it over by placing it.
pub const FIXED_PRIMARY: Level = Level(2);
/// Site-wide recovery plans and their runs.
pub const RUNS: Level = Level(4);
/// Member lists have `outside` and `tcp_listen`, and sites behind NAT keep their connections open.
pub const OUTSIDE_ADDRESSES: Level = Level(4);
/// Authorization entries have a trust setting and quotas, and can be created as part of pairing.
pub const ALLOWANCES: Level = Level(4);
/// Members report their last contact with a paired site.
pub const LAST_HEARD: Level = Level(4);
/// The recovery point of a replaced primary is retained.
pub const RETAINED_POINTS: Level = Level(4);
/// A failed-over VM starts while its recovery point is still being verified.
pub const EARLY_START: Level = Level(4);
/// A failover records how much data is lost if its primary has died.
pub const LOSS_IF_DIED: Level = Level(4);
/// A VM's boot files are used at the other site.
pub const BOOT_FILES: Level = Level(4);
/// A VM's original definition is committed for use in a failback.
pub const HOME_DEFINITIONS: Level = Level(4);
/// Holes are not hashed or copied, and a base image may be overwritten.
pub const THIN_REPLICAS: Level = Level(4);
/// A replica host sends keep-alive notices during long operations.
pub const WORKING_NOTICES: Level = Level(4);
/// Every recovery point has an arrival time, and points are accessible in every phase of a failover.
pub const HISTORY: Level = Level(5);
/// A site run may have more VMs than fit into one log entry.
pub const LARGE_RUNS: Level = Level(5);
/// A site records where each VM has come from, so the VM can change its destination.
pub const ORIGINS: Level = Level(5);
/// A failback can move a VM that was failed over to its home site back into its original images.
pub const MOVING_IN: Level = Level(5);
/// An operator's choice overrules the VM version (branch) of a suspect site, which may be compromised.
pub const SUSPECT_SITES: Level = Level(5);
/// A VM's options are retained after its replication ends.
pub const FORMER_OPTIONS: Level = Level(5);
/// A VM gets its excluded disks back when it returns to its home site.
pub const REGAINED_DISKS: Level = Level(5);
/// Every host blocks the use of a volume while a failback writes to it.
pub const VOLUME_BARS: Level = Level(5);
/// A failed-over VM gets recovery points, and can restart on another host.
pub const OWN_POINTS: Level = Level(6);
/// A VM's lineage, which is the failover that it descends from, is retained after its replication ends.
pub const BELONGINGS: Level = Level(6);
/// Every site that knows of an old copy, which a failover left behind, notifies the site that has the copy.
pub const THIRD_SITES: Level = Level(6);
/// A site records the periods in which it ran each VM, and reports why a recovery point is retained.
pub const STAYS: Level = Level(6);
/// The site that stores the recovery points commits the identity of each disk.
pub const DISK_IDENTITIES: Level = Level(6);
/// The committed state lists the VMs whose images are partially restored.
pub const HALF_RESTORED: Level = Level(6);
/// A VM can be restored wherever it runs, even immediately after another restore.
pub const RESTORE_ANYWHERE: Level = Level(6);
/// Landfall records a pending start for each VM that it shuts down.
pub const PENDING_STARTS: Level = Level(6);
/// A recovery point's backing chain may skip the files of older points.
pub const SKIPPED_POINTS: Level = Level(6);
/// A site learns whether its peer has subnet mapping rules.
pub const SHARED_RULES: Level = Level(6);
/// Large changes are transferred in batches (parts).
pub const PARTS: Level = Level(7);
/// Hosts report the disk space that a move or a failback needs.
pub const ROOM_CHECKS: Level = Level(7);
/// A host runs a preflight check for a VM on request, before the VM is stopped elsewhere.
pub const ADMISSION: Level = Level(7);
/// A disk may be larger than 4 TiB.
pub const HUGE_DISKS: Level = Level(7);
/// Senders keep indexes with one hash per leaf (64 KiB of a disk), and share the indexes with each other.
pub const LEAF_INDEXES: Level = Level(7);
/// The hash of an extent may be computed from the hashes of its blocks.
pub const PROOFS_BY_BLOCKS: Level = Level(7);
/// A failed-over VM has a record with its disks and options.
pub const FAILED_OVER_RECORDS: Level = Level(7);
/// The committed state records when a failed-over VM's instance on a host has ended, and a host hands back a VM that it
/// cannot start.
pub const ENDED_RUNS: Level = Level(7);
/// The home site fetches a failback's changes in rounds, and a replica host serves a restore during replication.
pub const ROUNDS: Level = Level(7);
/// A failed-over VM keeps its recovery points until its next destination has one, and uses them to move back into its
/// original images.
pub const SENDING_AHEAD: Level = Level(7);
/// A pause can expire, and a caller can wait for it to take effect.
pub const TIMED_PAUSES: Level = Level(7);
/// Hosts report the sizes and write rates of their VMs, and sites report their disk space.
pub const ESTIMATES: Level = Level(7);

/// A host removes the dirty bitmaps of a VM on request after its replication has ended.
pub const BITMAP_REMOVAL: Level = Level(8);
/// Both sites record that the home site has started a VM during its failback.
pub const TAKEOVERS: Level = Level(8);
/// The home site records the operator's consent to change a VM's images in a failback, and checks on every host whether
/// the images are in use.
pub const CONSENTS: Level = Level(8);
/// A host transfers the recovery points of a former replica to the host of the new replica.
pub const FORMER_POINTS: Level = Level(8);
/// Site runs have typed options, a restore retains its target point and lists it again as the newest, and a failback
/// works from a site that is out of disk space.
pub const RECOVERY: Level = Level(8);
/// A site tells its peer why it is not ready to take over the peer's VMs.
pub const SHARED_READINESS: Level = Level(8);
/// The excluded disks of a replicated VM can be changed.
pub const DISK_EXCLUSION: Level = Level(8);
/// A replica host appends the hashes of a small change set to a log, instead of updating its hash files.
pub const HASH_LOGS: Level = Level(8);

/// Hosts record when their VMs ran, and both sites record that a VM's old copy has become a second version.
pub const SECOND_VERSIONS: Level = Level(9);
/// When a restore gives a disk a new image, every host points its definition of the VM to that image.
pub const REPLACED_IMAGES: Level = Level(9);
/// A replica host writes initial replication data straight into the base images, and only its hashes into the log.
pub const DIRECT_WRITES: Level = Level(9);
/// A replica site records that a VM's primary site has gone back in time.
pub const BEHIND_REPORTS: Level = Level(9);
/// An exclusion is bound to the disk's image instead of its name.
pub const EXCLUDED_IMAGES: Level = Level(9);
/// The replica site records that a restore has begun to write and has finished, even if it cannot relist the target.
pub const REPORTED_RESTORES: Level = Level(9);
/// A replica that a reversal makes from half-restored disks cannot be started until its first change set has arrived.
pub const TORN_IMPORTS: Level = Level(9);
/// A replica can move to another storage location of its hosts.
pub const STORAGE_MOVES: Level = Level(9);
/// A replica whose storage is lost can restart its initial replication, and keeps its kept points and labels.
pub const REBUILDS: Level = Level(9);
/// A site imports the replica folders of another installation.
pub const STORAGE_IMPORTS: Level = Level(9);
/// A replica site warns if a VM changes an unusual amount of data, and holds an earlier point.
pub const UNUSUAL_CHANGE: Level = Level(9);
/// Both sites recognize the temporary VM of a self-test, and keep it apart from the real ones.
pub const SELFTESTS: Level = Level(9);
/// The memory check of a planned failover counts the VMs of earlier ones that have not started yet.
pub const SUMMED_DEPARTURES: Level = Level(9);
/// Members watch a paired site's connections for keep-alives before an unplanned failover.
pub const KEEP_ALIVES: Level = Level(9);
/// A replica site forwards its recovery points to a third site, and `site protect` can move replicas to another site.
pub const EXTENSIONS: Level = Level(9);
/// The disk space check of a planned failover or site move counts the changes that are still to be sent.
pub const UNSENT_CHANGES: Level = Level(10);
/// A change set says whether change tracking explains it, and the replica site holds the point that it replaces if not.
/// A disk may be replaced by a smaller one.
pub const DESCENT: Level = Level(10);
/// The leader commits a time for retention, which does not follow a clock that jumps.
pub const RETENTION_TIME: Level = Level(10);
/// Daily points are kept and resyncs start at once by default, and a replica has room for more held points.
pub const SAFE_DEFAULTS: Level = Level(10);
/// Advice about a split brain names first the version that has run longer.
pub const RUN_TIMES: Level = Level(10);
