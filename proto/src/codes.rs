//! The codes of refusals and findings. Each is declared once, in the lowest crate that names it, and never changes.
//!
//! Each crate has a module like this, which also offers the codes of the crates below it. docs/codes.md is written from them.

/// What becomes of a refusal or finding if nobody acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Course {
    /// It normally ends automatically.
    Passes,
    /// It stays, or that depends on the case.
    Stays,
}

/// The declaration of a code.
#[derive(Clone, Copy, Debug)]
pub struct Declared {
    /// The code as it travels.
    pub word: &'static str,
    /// Whether it passes.
    pub course: Course,
    /// What it means, for the manual.
    pub meaning: &'static str,
}

/// Declares a constant for each code, and `DECLARED` with all of them.
#[doc(hidden)]
#[macro_export]
macro_rules! declare_codes {
    ($($name:ident = $word:literal, $course:ident, $meaning:literal;)*) => {
        $(#[doc = $meaning] pub const $name: &str = $word;)*

        /// The codes that this crate declares.
        pub const DECLARED: &[$crate::codes::Declared] =
            &[$($crate::codes::Declared { word: $word, course: $crate::codes::Course::$course, meaning: $meaning }),*];
    };
}

declare_codes! {
    ADAPTER_UNCONNECTED = "adapter_unconnected", Stays, "An adapter has no network at this site, and starts unplugged.";
    ADDRESSES_NOT_SET = "addresses_not_set", Stays, "The guest has not taken its failover addresses.";
    BAD_AUTHORITY = "bad_authority", Stays, "The site's CA cannot be used.";
    BAD_CERTIFICATE = "bad_certificate", Stays, "A new certificate does not fit this host.";
    BAD_EXTENT = "bad_extent", Stays, "A piece of a change set is invalid.";
    BAD_IMAGE = "bad_image", Stays, "An image is damaged.";
    BAD_KEY = "bad_key", Stays, "The host's private key was not made by Landfall.";
    BAD_RESUME = "bad_resume", Stays, "A change set was continued at the wrong place.";
    BAD_ROOT = "bad_root", Stays, "A change set names another hash than its disks have.";
    BASE_MISMATCH = "base_mismatch", Stays, "A change set builds on another point than the replica has. Both sides are compared.";
    BEHIND = "behind", Stays, "An agent does not know the replica's newest holder yet.";
    BIND_FAILED = "bind_failed", Stays, "The agent cannot listen at an address of its file.";
    BOOT_FILES = "boot_files", Stays, "These files of the host travel with the VM.";
    BROKER_UNREACHABLE = "broker_unreachable", Stays, "No host of the other site answers at its CAP.";
    BUSY = "busy", Passes, "The agent is at a limit, or is doing the same already. Try again.";
    CERTIFICATE_FAILED = "certificate_failed", Stays, "A certificate could not be made.";
    DAMAGED = "damaged", Stays, "A point does not match its hashes.";
    DEFINITION_DIFFERS = "definition_differs", Stays, "The VM comes home with the definition that it had here, which differs from the other site's.";
    DISK_FULL = "disk_full", Stays, "A file system has no room left.";
    DISK_GROWING = "disk_growing", Passes, "A disk has grown, and its replica is being enlarged.";
    ENCODING_FAILED = "encoding_failed", Stays, "A token or code could not be made.";
    EXPORTER_FAILED = "exporter_failed", Stays, "TLS gave no key material for the proof of a token.";
    EXTENTS_MISSING = "extents_missing", Stays, "A change set ended too early.";
    FAILED_OVER = "failed_over", Stays, "The VM is failed over.";
    GUEST_AGENT_LOST = "guest_agent_lost", Stays, "libvirt has missed the start of the guest's agent.";
    GUEST_FROZEN = "guest_frozen", Stays, "The guest's file systems may still be frozen.";
    HANDSHAKE_FAILED = "handshake_failed", Stays, "A TLS handshake has failed.";
    IMAGE_HALF_WRITTEN = "image_half_written", Stays, "A failback or a restore has begun to write an image, and has not finished.";
    IMAGE_LOCKED = "image_locked", Stays, "Another program holds the image's lock.";
    INTERNAL_SNAPSHOTS = "internal_snapshots", Stays, "QEMU refuses to revert to an internal snapshot while the image has bitmaps.";
    INVALID_VALUE = "invalid_value", Stays, "A value is not allowed. `field` names it.";
    IO_ERROR = "io_error", Stays, "A disk fails.";
    MISSING_FILE = "missing_file", Stays, "A file is missing.";
    NO_ADDRESS = "no_address", Stays, "`config new` cannot tell this host's address.";
    NO_CLUSTER = "no_cluster", Stays, "The host belongs to no site yet.";
    NO_GENERATION_ID = "no_generation_id", Stays, "A Windows VM has no `<genid>`, and would not learn that it was set back.";
    NO_QUORUM = "no_quorum", Stays, "No majority of the voters answers, so nothing can be changed.";
    NO_REPLICA = "no_replica", Stays, "This site has no replica of the VM.";
    NOT_ADMITTED = "not_admitted", Stays, "A sending session was not admitted.";
    NOT_ALLOWED = "not_allowed", Stays, "The caller may not ask for that.";
    NOT_FOUND = "not_found", Stays, "What the request names does not exist. `field` says what.";
    NOT_LISTED = "not_listed", Stays, "A copy differs from what its holder has listed.";
    NOT_MEASURED = "not_measured", Passes, "The VM's images have not been looked at yet. Try again.";
    NOT_SUPPORTED = "not_supported", Stays, "This agent does not offer the operation.";
    NOT_TRIED = "not_tried", Stays, "This host could not try whether the VM starts.";
    NOT_YIELDED = "not_yielded", Stays, "The VM's own site has not given it up.";
    OLD_COPY = "old_copy", Stays, "A host has a definition of a VM that has gone to another site, or runs it.";
    OLDER_VERSION = "older_version", Stays, "A host runs a version that is too old for this.";
    ONLY_COPY = "only_copy", Stays, "It would remove the only copy of a replica.";
    OTHER_CLUSTER = "other_cluster", Stays, "The token belongs to another site.";
    OTHER_PRIMARY = "other_primary", Stays, "Another site is the replica's primary.";
    PACEMAKER_FILE_OUTDATED = "pacemaker_file_outdated", Stays, "Pacemaker's file names other disks than the VM has.";
    PAUSED_AT_REPLICA = "paused_at_replica", Stays, "The replication is paused at the replica's site.";
    PAUSED_FOR_ROOM = "paused_for_room", Stays, "The replication waits for room at the replica's site.";
    PERMISSION_DENIED = "permission_denied", Stays, "The agent's user may not use a file.";
    POINTS_OVERWRITTEN = "points_overwritten", Stays, "A block commit has written a VM's disk into the points that it runs from. They are lost on that host.";
    POINTS_STOPPED = "points_stopped", Stays, "A failed-over VM gets no new recovery points.";
    PROTOCOL = "protocol", Stays, "Another host has sent an answer that does not fit.";
    READ_ONLY = "read_only", Stays, "A file system is mounted read-only.";
    REPLICA_IN_USE = "replica_in_use", Stays, "The replica is open elsewhere on its host.";
    REPLICATION_DISABLED = "replication_disabled", Stays, "The site accepts no replicas: `replication_enabled` is off.";
    RESIZED = "resized", Stays, "A disk has another size than was announced.";
    RESYNC_REQUIRED = "resync_required", Stays, "Both sides must be compared, which waits for its window.";
    ROOT_MISMATCH = "root_mismatch", Stays, "A change set does not give the hash that it should.";
    RUNS_UNRECORDED = "runs_unrecorded", Stays, "A failed-over VM runs on a host where its site has no record of it.";
    SENDER_NOT_DOWN = "sender_not_down", Stays, "The host that sends the VM is not considered lost.";
    SNAPSHOTS_LEFT_BEHIND = "snapshots_left_behind", Stays, "Snapshots of a VM's old images have not returned with it.";
    STAGED_PENDING = "staged_pending", Passes, "An earlier change set is neither applied nor dropped yet.";
    STALE_EPOCH = "stale_epoch", Stays, "The replica was assigned anew meanwhile.";
    STALE_SEQUENCE = "stale_sequence", Stays, "The change set is not newer than the newest point.";
    STALE_TERM = "stale_term", Passes, "The request was made under a former owner.";
    START_OVERDUE = "start_overdue", Stays, "A VM that a move or a restore has asked to shut down has not started again within an hour.";
    STEP_FAILED = "step_failed", Stays, "One of your steps has failed.";
    TLS_FAILED = "tls_failed", Stays, "TLS could not be set up.";
    TOO_MANY = "too_many", Stays, "A table has reached its limit.";
    TOO_MANY_CONNECTIONS = "too_many_connections", Stays, "The copies of that host have as many connections as they take.";
    TOO_OLD = "too_old", Stays, "The request is too old to tell whether it was applied.";
    TRAIL_DAMAGED = "trail_damaged", Stays, "A log of the trail is damaged, so the rewind points up to the next recovery point are lost.";
    TRAIL_SHORT = "trail_short", Stays, "The trail has lost rewind points early, for lack of room.";
    UNAUTHORIZED_PRIMARY = "unauthorized_primary", Stays, "No authorization entry allows the primary.";
    UNKNOWN_PEER = "unknown_peer", Stays, "The site is not paired with this one.";
    UNKNOWN_PROTOCOL = "unknown_protocol", Stays, "The caller asks for a protocol that this host does not speak.";
    UNREACHABLE = "unreachable", Stays, "The agent, or another host, does not answer.";
    UNTRACKED_DISK = "untracked_disk", Stays, "The writes to a disk are not tracked, so each cycle reads all of it.";
    UNTRUSTED = "untrusted", Stays, "A certificate is not accepted.";
    UNTRUSTED_DEFINITION = "untrusted_definition", Stays, "The VM starts without host paths or programs, because its site is not trusted.";
    VM_BUSY = "vm_busy", Passes, "libvirt runs another job for the VM.";
    VM_IS_REPLICA = "vm_is_replica", Stays, "The VM is a replica, which only a failover starts.";
    VM_STILL_LOCKED = "vm_still_locked", Stays, "The VM is barred from starting, although it is not replicated.";
    WRONG_TRUST_GROUP = "wrong_trust_group", Stays, "The replica was made under another trust group.";
}
