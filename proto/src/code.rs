//! An enum of the error codes that agents match on to decide what to do next.
//!
//! Codes are sent as strings, and agents of other versions match on them too, so they must never change. The `codes`
//! module declares the strings for these and all other codes.

use crate::codes;
use crate::refusal::Refusal;

macro_rules! typed_codes {
    ($($(#[$doc:meta])* $code:ident = $word:path,)*) => {
        /// An error code that affects control flow.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $($(#[$doc])* $code,)*
        }

        impl Code {
            /// Returns the code's string, as used in a `Refusal`.
            pub const fn word(self) -> &'static str {
                match self {
                    $(Self::$code => $word,)*
                }
            }

            /// Returns the code of `refusal`, or `None` if this enum has no variant for it.
            pub fn of(refusal: &Refusal) -> Option<Self> {
                match refusal.code.as_str() {
                    $($word => Some(Self::$code),)*
                    _ => None,
                }
            }
        }
    };
}

typed_codes! {
    /// The request is too old to tell whether it was applied (R6 in ARCHITECTURE.md).
    TooOld = codes::TOO_OLD,
    /// The proposal or instruction comes from an earlier leader's term.
    StaleTerm = codes::STALE_TERM,
    /// The cluster has no owner (leader), or the owner is unreachable.
    NoQuorum = codes::NO_QUORUM,
    /// The owner (leader) does not consider the VM's sending node to be down.
    SenderNotDown = codes::SENDER_NOT_DOWN,

    /// The cluster has no replica of the VM for the caller.
    NoReplica = codes::NO_REPLICA,
    /// The VM has failed over to this replica.
    FailedOver = codes::FAILED_OVER,
    /// Another cluster is the replica's primary.
    OtherPrimary = codes::OTHER_PRIMARY,
    /// The replica was created under another trust group.
    WrongTrustGroup = codes::WRONG_TRUST_GROUP,
    /// No authorization entry allows the primary.
    UnauthorizedPrimary = codes::UNAUTHORIZED_PRIMARY,
    /// The cluster accepts no replicas.
    ReplicationDisabled = codes::REPLICATION_DISABLED,
    /// The clusters are not paired.
    UnknownPeer = codes::UNKNOWN_PEER,
    /// The addresses of an invitation belong to another cluster now.
    OtherCluster = codes::OTHER_CLUSTER,
    /// The VM's primary cluster has not handed the VM over.
    NotYielded = codes::NOT_YIELDED,

    /// Replication is paused at the replica site.
    PausedAtReplica = codes::PAUSED_AT_REPLICA,
    /// The VM needs a resync, which is waiting for its time window.
    ResyncRequired = codes::RESYNC_REQUIRED,
    /// A disk has grown, and its replica is being made larger.
    DiskGrowing = codes::DISK_GROWING,

    /// Applying the change set does not produce the expected root hash.
    RootMismatch = codes::ROOT_MISMATCH,
    /// The change set is based on a different recovery point than the replica has.
    BaseMismatch = codes::BASE_MISMATCH,
    /// The change set is not newer than the newest recovery point.
    StaleSequence = codes::STALE_SEQUENCE,
    /// The root hash of the change set's point does not match the hashes of its disks.
    BadRoot = codes::BAD_ROOT,
    /// An extent has an invalid position or does not match its hash.
    BadExtent = codes::BAD_EXTENT,
    /// The change set resumes at an offset that staging has not reached.
    BadResume = codes::BAD_RESUME,
    /// The change set ended before all its extents arrived.
    ExtentsMissing = codes::EXTENTS_MISSING,
    /// A disk's size differs from the announced size.
    Resized = codes::RESIZED,

    /// The replica is open elsewhere on its node.
    ReplicaInUse = codes::REPLICA_IN_USE,
    /// The replica was assigned to a host again after the epoch that the request names.
    StaleEpoch = codes::STALE_EPOCH,
    /// The copy differs from the replica host's latest listing.
    NotListed = codes::NOT_LISTED,
    /// A change set is staged and neither applied nor dropped yet.
    StagedPending = codes::STAGED_PENDING,

    /// A file of a replica is damaged.
    Damaged = codes::DAMAGED,
    /// An image is damaged or has an unsupported format.
    BadImage = codes::BAD_IMAGE,
    /// A file is missing.
    MissingFile = codes::MISSING_FILE,
    /// The agent's user has no permission to access a file.
    PermissionDenied = codes::PERMISSION_DENIED,
    /// A file system is out of disk space.
    DiskFull = codes::DISK_FULL,
    /// A file system is mounted read-only.
    ReadOnly = codes::READ_ONLY,
    /// A disk reported an I/O error.
    IoError = codes::IO_ERROR,

    /// Another job is running on the VM.
    VmBusy = codes::VM_BUSY,
    /// Writes to large disks of the VM are not tracked, so each recovery point would read them in full.
    UntrackedDisk = codes::UNTRACKED_DISK,
    /// The VM service does not support the operation.
    NotSupported = codes::NOT_SUPPORTED,
    /// The VM's images have not been measured yet. Retry shortly.
    NotMeasured = codes::NOT_MEASURED,
    /// Another process holds the lock on an image.
    ImageLocked = codes::IMAGE_LOCKED,
}

/// When a finding alerts. Declared beside its code; a critical finding without a declaration is `Alerts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alert {
    /// After `notify_after`.
    Alerts,
    /// Without delay, because the condition never clears automatically.
    AlertsAtOnce,
    /// After three times `notify_after`, because the condition is normal for some minutes, or a more precise finding
    /// usually replaces it.
    AlertsLate,
}
