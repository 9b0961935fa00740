//! The codes of refusals by which an agent decides what it does next.
//!
//! A refusal travels as text, and agents of other versions decide by the same words: none of these may change. Every other
//! code is for scripts and people alone, and stands where the refusal is made.

use crate::refusal::Refusal;

macro_rules! codes {
    ($($(#[$doc:meta])* $code:ident = $word:literal,)*) => {
        /// A code that somebody decides by.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Code {
            $($(#[$doc])* $code,)*
        }

        impl Code {
            /// The code as it stands in a refusal.
            pub const fn word(self) -> &'static str {
                match self {
                    $(Self::$code => $word,)*
                }
            }

            /// The code of `refusal`; `None` where nobody decides by it.
            pub fn of(refusal: &Refusal) -> Option<Self> {
                match refusal.code.as_str() {
                    $($word => Some(Self::$code),)*
                    _ => None,
                }
            }
        }
    };
}

codes! {
    /// The request may have been applied and forgotten (R6).
    TooOld = "too_old",
    /// It was proposed, or ordered, under a term that is over.
    StaleTerm = "stale_term",
    /// Nobody owns the CAP, or the owner cannot be reached.
    NoQuorum = "no_quorum",
    /// The owner does not hold the node for lost that sends the VM.
    SenderNotDown = "sender_not_down",

    /// The cluster keeps no replica of the VM for who asks.
    NoReplica = "no_replica",
    /// The replica is failed over: it is the VM now.
    FailedOver = "failed_over",
    /// Another cluster is the replica's primary.
    OtherPrimary = "other_primary",
    /// The replica was created under another trust group.
    WrongTrustGroup = "wrong_trust_group",
    /// No authorization entry allows the primary.
    UnauthorizedPrimary = "unauthorized_primary",
    /// The cluster accepts no replicas.
    ReplicationDisabled = "replication_disabled",
    /// The clusters are not paired.
    UnknownPeer = "unknown_peer",
    /// The addresses of an invitation belong to another cluster now.
    OtherCluster = "other_cluster",
    /// The VM has not been given up at its own cluster.
    NotYielded = "not_yielded",

    /// The replica is paused where it is kept.
    PausedAtReplica = "paused_at_replica",
    /// Both sides must be compared, which waits for its window.
    ResyncRequired = "resync_required",
    /// A disk has grown, and its replica is being made larger.
    DiskGrowing = "disk_growing",

    /// The change set does not give the root it should.
    RootMismatch = "root_mismatch",
    /// The change set is based on something else than what is there.
    BaseMismatch = "base_mismatch",
    /// The change set's point is not behind the newest one.
    StaleSequence = "stale_sequence",
    /// The change set's point does not have the root of its disks.
    BadRoot = "bad_root",
    /// An extent is out of place, or does not have its hash.
    BadExtent = "bad_extent",
    /// The change set goes on where staging has not got to.
    BadResume = "bad_resume",
    /// The change set ended before all its extents had come.
    ExtentsMissing = "extents_missing",
    /// A disk has another size than was announced.
    Resized = "resized",

    /// The replica is open elsewhere on its node.
    ReplicaInUse = "replica_in_use",
    /// The replica is assigned anew since.
    StaleEpoch = "stale_epoch",
    /// The copy is not what its holder listed last.
    NotListed = "not_listed",
    /// A change set is staged and neither applied nor dropped yet.
    StagedPending = "staged_pending",

    /// A file of a replica is damaged.
    Damaged = "damaged",
    /// An image is damaged, or none that can be read.
    BadImage = "bad_image",
    /// A file is missing.
    MissingFile = "missing_file",
    /// The agent's user may not use a file.
    PermissionDenied = "permission_denied",
    /// A file system has no room left.
    DiskFull = "disk_full",
    /// A file system is mounted for reading only.
    ReadOnly = "read_only",
    /// A disk fails.
    IoError = "io_error",

    /// Somebody else works on the VM just now.
    VmBusy = "vm_busy",
    /// Large disks of the VM would be read whole for each point.
    UntrackedDisk = "untracked_disk",
    /// The VM service cannot do that.
    NotSupported = "not_supported",
    /// The VM's images have not been looked at yet: a matter of a moment.
    NotMeasured = "not_measured",
    /// Somebody else holds the lock on an image.
    ImageLocked = "image_locked",
}
