//! The size and time limits of the store, with their reasons. Reaching a limit never stops the process.

use std::time::Duration;

use landfall_proto::feature;
use landfall_proto::level::Level;

/// Maximum members of a cluster, as in Windows failover clusters. Gossip works well up to about 25.
pub const MEMBERS: usize = 64;
/// Maximum unexpired join tokens and pairing codes. Operators create them by hand.
pub const TICKETS: usize = 64;
/// Maximum authorization entries. Every placement checks all of them.
pub const AUTHORIZATION_ENTRIES: usize = 1024;
/// Maximum paired clusters. Every member keeps their member lists in memory.
pub const PEERS: usize = 256;
/// Maximum replicas in a cluster. Each takes about a kilobyte of state.
pub const REPLICAS: usize = 8192;
/// Maximum VMs that a cluster replicates to other clusters.
pub const PRIMARIES: usize = 8192;
/// Maximum pending notices that a replication was disabled: enough to disable every VM while its peer is unreachable.
pub const DISABLE_NOTICES: usize = PRIMARIES;
/// Maximum adopted VMs, which arrived by failover and are no longer replicated. [`ORIGINS`] applies from level 5.
pub const DETACHED: usize = 1024;
/// Maximum VMs from other sites whose home site or old copies are recorded.
pub const ORIGINS: usize = PRIMARIES;
/// Maximum recorded sites with an old copy of one VM (the disks that a failover left behind).
pub const OLD_COPIES: usize = 4;
/// Discarded split-brain versions remembered per VM, to reject delayed messages about them. Delays last only seconds.
pub const DROPPED_BRANCHES: usize = 64;
/// Maximum VMs listed as stopped in one response: 17 bytes each, in a 64 KiB control frame.
pub const STOPPED_LISTED: usize = 2048;
/// Maximum records of the last planned failover that was accepted or declined, one per VM and primary cluster.
pub const HAND_OFF_FLOORS: usize = 2 * REPLICAS;
/// Maximum client sessions, one per command-line invocation. The least recently used is evicted.
pub const SESSIONS: usize = 1024;
/// Responses cached per session, which also limits a client's concurrent requests.
pub const SESSION_ANSWERS: usize = 16;
/// Settings revisions retained for `settings history` and for reconnecting watchers.
pub const SETTINGS_HISTORY: usize = 256;
/// Maximum settings changed by one command. This exceeds the number of settings.
pub const SETTINGS_CHANGES: usize = 64;
/// Maximum characters in a setting's value.
pub const SETTING_VALUE: usize = 256;
/// Maximum stored characters of the name of a settings change's author.
pub const ASKER: usize = 128;
/// Maximum disks per VM, which keeps its specification below 16 KiB. Hyper-V allows 4 IDE and 256 SCSI disks.
pub const DISKS: usize = 128;
/// Maximum network adapters per VM. Hyper-V allows 12.
pub const ADAPTERS: usize = 16;
/// Maximum bytes in an adapter's name.
pub const ADAPTER_NAME: usize = 64;
/// Maximum adapters with failover addresses: two per replica and per primary, about 100 bytes each.
pub const FAILOVER_ADDRESSES: usize = 4 * REPLICAS;
/// Maximum subnet mapping rules across all peers. Each is checked for every address of a starting VM.
pub const NETWORK_RULES: usize = 1024;
/// Maximum disk size in bytes: 64 TiB, as for VHDX.
pub const DISK_BYTES: u64 = 64 << 40;
/// Maximum recovery points besides the newest. A 25-layer qcow2 chain reads three times slower than its base.
pub const RECOVERY_POINTS: u8 = 24;
/// Maximum bytes in a CA certificate.
pub const CA_CERTIFICATE: usize = 8 << 10;

/// Maximum bytes in an encoded proposal. Forwarding adds a few bytes, and must fit a 64 KiB control frame.
pub const PROPOSAL_BYTES: usize = 63 << 10;
/// Maximum bytes of entries in one append request. Even with one more entry, it fits a 1 MiB frame.
pub const APPEND_BYTES: usize = 768 << 10;
/// Maximum entries in one append request.
pub const APPEND_ENTRIES: u64 = 512;
/// Bytes of one snapshot chunk on the wire: four fit a frame of 1 MiB.
pub const SNAPSHOT_CHUNK: u64 = 256 << 10;
/// Maximum bytes in a snapshot: every table at its limit, plus a margin.
pub const SNAPSHOT_BYTES: u64 = 256 << 20;
/// The size of the values into which a stored snapshot is split, well below sled's threshold for blob files.
pub const SNAPSHOT_VALUE: usize = 16 << 10;
/// Applied entries between two snapshots.
pub const SNAPSHOT_EVERY: u64 = 1000;
/// Log entries retained after a snapshot covers them, so that a briefly absent node needs no snapshot.
pub const LOG_KEEP: u64 = 200;
/// How far a follower may be behind before it gets a snapshot instead of entries; above [`SNAPSHOT_EVERY`].
pub const LAG_FOR_SNAPSHOT: u64 = 2000;
/// How long one snapshot chunk may take, its installation included.
pub const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum uncommitted proposals on one node.
pub const PROPOSALS_WAITING: usize = 1024;

/// Maximum log entries cached in memory for replication and applying. Unsynced entries are cached regardless; the limit
/// on proposals bounds them.
pub const TAIL_ENTRIES: usize = 64;
/// Maximum bytes of cached log entries. See [`TAIL_ENTRIES`].
pub const TAIL_BYTES: usize = 256 << 10;
/// How long a commit notification waits for the leader's sync. After that, the next heartbeat carries it.
pub const COMMIT_NOTICE_WAIT: Duration = Duration::from_millis(50);

/// The capacity of the writer thread's queue. Callers wait while it is full.
pub const COMMITS_WAITING: usize = 1024;
/// Maximum commits grouped into one sync.
pub const COMMITS_TOGETHER: usize = 256;
/// Bytes of memory for sled's page cache: the whole log and state are a few megabytes.
pub const SLED_CACHE: u64 = 16 << 20;
/// Maximum bytes in a small file, such as a key or certificate.
pub const FILE_BYTES: u64 = 1 << 20;
/// Maximum files in a directory listing.
pub const FILES_LISTED: usize = 4096;

/// Site runs (failovers, moves, failbacks, drills and restores) retained in the history: four years of weekly drills.
pub const SITE_RUNS: usize = 200;
/// Maximum VM rows across all retained site runs, about 200 bytes each.
pub const RUN_ROWS: usize = 40_000;
/// Hook events whose script results are retained, with 4 KiB of output each. Enough for two of the largest runs.
pub const STEP_MOMENTS: usize = 4096;
/// Maximum gateways in a subnet mapping rule, one for each subnet that it covers.
pub const RULE_GATEWAYS: usize = 64;

/// Arrival time samples retained per replica: one per hour for two days.
pub const ARRIVALS: usize = 48;

/// Maximum recovery points per VM with a recorded arrival time. This exceeds what a replica can list.
pub const DATES: usize = 100;

/// Returns the limit [`DATES`] of a site at `level`.
pub fn dates(level: Level) -> usize {
    if level >= feature::SAFE_DEFAULTS { DATES } else { 64 }
}

/// Changes to a VM's set of disks that are retained. The disks of older points can no longer be identified.
pub const DISK_CHANGES: usize = 64;
/// Maximum recorded stays per VM. A stay is a period in which the VM ran at the site that stores its points.
pub const STAYS: usize = 32;

/// Cancelled failovers per VM whose recovery points are still tracked.
pub const CANCELLED_FAILOVERS: usize = 8;

/// Maximum failed-over VM instances that hosts still have to stop: one per replica, as after losing every host.
pub const ENDED_INSTANCES: usize = REPLICAS;
/// Maximum number of restored disks whose new image a host has yet to use, summed over all hosts.
pub const NEW_IMAGES: usize = 4 * PRIMARIES;

/// The largest step of a wall clock that retention follows. It covers a reboot, and the skew between hosts without NTP.
pub const CLOCK_STEP_MAX: Duration = Duration::from_secs(15 * 60);
