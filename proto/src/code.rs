//! The codes of refusals by which an agent decides what it does next.
//!
//! A refusal travels as text, and agents of other versions decide by the same words: none of these may change. The module
//! `codes` declares these and all others.

use crate::codes;
use crate::refusal::Refusal;

macro_rules! typed_codes {
    ($($(#[$doc:meta])* $code:ident = $word:path,)*) => {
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

typed_codes! {
    /// The request may have been applied and forgotten (R6).
    TooOld = codes::TOO_OLD,
    /// It was proposed, or ordered, under a term that is over.
    StaleTerm = codes::STALE_TERM,
    /// Nobody owns the CAP, or the owner cannot be reached.
    NoQuorum = codes::NO_QUORUM,
    /// The owner does not hold the node for lost that sends the VM.
    SenderNotDown = codes::SENDER_NOT_DOWN,

    /// The cluster keeps no replica of the VM for who asks.
    NoReplica = codes::NO_REPLICA,
    /// The replica is failed over: it is the VM now.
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
    /// The VM has not been given up at its own cluster.
    NotYielded = codes::NOT_YIELDED,

    /// The replica is paused where it is kept.
    PausedAtReplica = codes::PAUSED_AT_REPLICA,
    /// Both sides must be compared, which waits for its window.
    ResyncRequired = codes::RESYNC_REQUIRED,
    /// A disk has grown, and its replica is being made larger.
    DiskGrowing = codes::DISK_GROWING,

    /// The change set does not give the root it should.
    RootMismatch = codes::ROOT_MISMATCH,
    /// The change set is based on something else than what is there.
    BaseMismatch = codes::BASE_MISMATCH,
    /// The change set's point is not behind the newest one.
    StaleSequence = codes::STALE_SEQUENCE,
    /// The change set's point does not have the root of its disks.
    BadRoot = codes::BAD_ROOT,
    /// An extent is out of place, or does not have its hash.
    BadExtent = codes::BAD_EXTENT,
    /// The change set goes on where staging has not got to.
    BadResume = codes::BAD_RESUME,
    /// The change set ended before all its extents had come.
    ExtentsMissing = codes::EXTENTS_MISSING,
    /// A disk has another size than was announced.
    Resized = codes::RESIZED,

    /// The replica is open elsewhere on its node.
    ReplicaInUse = codes::REPLICA_IN_USE,
    /// The replica is assigned anew since.
    StaleEpoch = codes::STALE_EPOCH,
    /// The copy is not what its holder listed last.
    NotListed = codes::NOT_LISTED,
    /// A change set is staged and neither applied nor dropped yet.
    StagedPending = codes::STAGED_PENDING,

    /// A file of a replica is damaged.
    Damaged = codes::DAMAGED,
    /// An image is damaged, or none that can be read.
    BadImage = codes::BAD_IMAGE,
    /// A file is missing.
    MissingFile = codes::MISSING_FILE,
    /// The agent's user may not use a file.
    PermissionDenied = codes::PERMISSION_DENIED,
    /// A file system has no room left.
    DiskFull = codes::DISK_FULL,
    /// A file system is mounted for reading only.
    ReadOnly = codes::READ_ONLY,
    /// A disk fails.
    IoError = codes::IO_ERROR,

    /// Somebody else works on the VM just now.
    VmBusy = codes::VM_BUSY,
    /// Large disks of the VM would be read whole for each point.
    UntrackedDisk = codes::UNTRACKED_DISK,
    /// The VM service cannot do that.
    NotSupported = codes::NOT_SUPPORTED,
    /// The VM's images have not been looked at yet: a matter of a moment.
    NotMeasured = codes::NOT_MEASURED,
    /// Somebody else holds the lock on an image.
    ImageLocked = codes::IMAGE_LOCKED,
}
