//! The features that version 0.7.0 lacks. Compare levels with these constants, never with literal numbers.

use crate::level::Level;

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
/// Sites tell each other why a VM is idle: its failover was cancelled, or its replication is paused.
pub const IDLE_VMS: Level = Level(10);
/// A network that one primary site uses is withheld from the others, unless their authorization names it.
pub const SEPARATE_NETWORKS: Level = Level(10);
/// Alerts can be silenced for a while.
pub const SILENCE: Level = Level(10);
/// A failback records how much it has copied.
pub const COPIED_BYTES: Level = Level(10);
/// A site that has imported a failover forwards its points once the VM's home site has confirmed the cascade.
pub const IMPORTED_FORWARDING: Level = Level(10);
/// A host measures each primary site's use of its quota, lists its leftover files, and deletes a removed site's files,
/// for the other hosts.
pub const FILES_BY_SITE: Level = Level(10);
/// A host makes a recovery point into a new VM at another host's request.
pub const RESTORE_AS: Level = Level(10);
/// A write map tracks volumes across restarts and migrations, and a change set says whether a comparison is pending.
pub const WRITE_MAP: Level = Level(10);
