//! Deliberate bugs that can be switched on to check that the tests detect them.
//!
//! Each [`Bug`] is injected at one place in the code, guarded by `planted::is(Bug::...)`. The table in `tests/planted`
//! lists what each bug breaks and which test detects it. The environment variable `LANDFALL_PLANTED` selects one bug
//! for the lifetime of a process.
//!
//! Injection requires the `planted` feature, which only a dev-dependency of the root package enables. In all other
//! builds, [`is`] is the constant `false` and the bugs are compiled out. `tests/planted` checks cargo's feature graph
//! for this.

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident,)*) => {
        /// An injectable bug. Set `LANDFALL_PLANTED` to a variant's name to enable it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            /// All bugs.
            pub const ALL: &[Self] = &[$(Self::$bug),*];

            /// Returns the variant's name.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$bug => stringify!($bug),)*
                }
            }
        }
    };
}

bugs! {
    /// The dirty bitmap of a running VM is created only after its disks were read.
    BitmapArmedLate,
    /// A VM whose host is lost starts again from the point of its failover, not from its newest.
    RestartedFromOldPoint,
    /// After a cancel, the newest point is still one that the failed-over VM has made.
    CancelledPointTaken,
    /// Points from before a failover are pruned in favor of the failed-over VM's points.
    EarlierPointsDisplaced,
    /// A host that was restored from its backup replicates its older disks over the replica's newer data.
    OlderDisksReplicated,
    /// An owner (leader) grants its vote while it still relies on its lease.
    NoVoteHold,
    /// The owner acts without checking that its lease has not expired.
    LeaseNotChecked,
    /// A leader confirms that it leads without asking a majority.
    LeadNotConfirmed,
    /// An unreachable follower is counted as having stored the entries.
    CommitWithoutQuorum,
    /// A vote is granted without being written to disk.
    VoteNotStored,
    /// A follower answers before the entries are on its disk.
    EntryNotSynced,
    /// A leader's own copy counts before it is on its disk.
    OwnCopyNotSynced,
    /// A leader that may have lost entries continues in the same term.
    LeadsOnAfterLoss,
    /// The store's log is flushed, but not synced.
    StoreSyncSkipped,
    /// A deposed owner's proposal is applied.
    StaleTermAccepted,
    /// A witness may become the owner (leader).
    WitnessClaims,
    /// Voters accept a leadership transfer from a leader whose term is over.
    LateYieldTaken,
    /// The epoch that a decision was made on is not compared with the present one.
    EpochNotCompared,
    /// A node outside the in-sync set can become the replica host.
    InSyncSetNotConsulted,
    /// A node whose copy was cancelled still joins the in-sync set.
    GivenUpNodeJoins,
    /// A node that is alive loses the role of the sender.
    SenderTakenFromLiveNode,
    /// A join token admits a second key.
    TokenTakesSecondKey,
    /// A node that joins gets the lowest id that is free.
    IdReused,
    /// A retried request is applied twice.
    RequestRunsTwice,
    /// A request whose cached result was evicted is applied again.
    ForgottenRequestRuns,
    /// A watcher of settings receives the newest change only.
    FeedSkipsChanges,
    /// A watcher that is too slow is not notified that it has missed changes.
    FeedHidesGap,
    /// Settings are changed although the expected revision does not match.
    ExpectedRevisionIgnored,
    /// Leadership is transferred to a node that lacks entries.
    LaggardIsGivenLead,
    /// After a leadership transfer, a leader that won an unexpected term does not wait for the previous lease.
    HeirWaitsForNobody,
    /// A dead owner is reported as having released its resources.
    AlwaysVacant,
    /// An owner that steps down does not release its resources.
    NothingGivenBack,
    /// An owner whose disk hangs keeps its role.
    HungDiskOwns,
    /// An owner whose last write did not get a majority does not stand for election again before that write is
    /// committed.
    StandsOnceCommitted,
    /// A member that refuses a consensus call is called again immediately.
    RefusalTriedAtOnce,
    /// A node stands for election without asking whether others follow a leader.
    StandsUnasked,
    /// The election timeout is not randomized.
    WaitNotDrawn,
    /// A node that knows of no other member acts as soon as it is started.
    LoneNodeActsAtOnce,
    /// A flapping node is given new replicas like any other node.
    FlapperTrusted,
    /// A node whose log was rolled back keeps voting.
    RollbackIgnored,
    /// A restarted node joins consensus before checking with the others for a rollback.
    GateOpenUnasked,
    /// A new owner takes the cluster's floating IP address immediately.
    AddressTakenAtOnce,
    /// A floating IP address that was added too late is not removed again.
    LateAddressKept,
    /// A certificate is renewed only after it has expired.
    CertificateRenewedLate,
    /// The previous CA's signature on its successor is not checked.
    SuccessorUnsigned,
    /// A retired CA is still trusted.
    RetiredCaCounts,
    /// One clock that is years ahead makes every certificate expire.
    WildClockBelieved,
    /// Retention follows a wall clock that jumps.
    ClockJumpFollowed,
    /// The files of a member of the in-sync set count as left over.
    CopyIsLeftOver,
    /// A replica is placed on a node that is down.
    PlacedOnDeadNode,
    /// A node that has not received the newest entries may be the next owner.
    SuccessorBehind,
    /// A replica is reassigned to any live node.
    RehomedToAnyNode,
    /// A replica without another copy is rebuilt immediately, without a grace period.
    RehomedWithoutPatience,
    /// A node missing from gossip is declared down without a probe.
    SilenceConvicts,
    /// An owner that was stalled acts on its outdated observations.
    StandstillAccuses,
    /// A point is deleted while it is being read.
    PinIgnored,
    /// A point that a reader has reserved is deleted.
    WantedPointGoes,
    /// The root hash of a change set is not verified.
    RootNotVerified,
    /// A change set is applied without checking its base.
    BaseNotCompared,
    /// A change set is acknowledged before its log is synced.
    StagedNotSynced,
    /// A base image is overwritten without first creating the marker file that flags it as incomplete.
    RewriteNotMarked,
    /// A copy discards a staged change set that the replica host has also staged.
    AgreedSetDropped,
    /// The replica host does not wait for a node that is about to join the in-sync set.
    JoinerNotWaitedFor,
    /// A replica host accepts data for a stale epoch.
    OldAssignmentTaken,
    /// A replica host accepts data from a former sender.
    OldSenderTaken,
    /// A hand-over that was declined can still be taken.
    DeclinedIsTaken,
    /// The notice that a replica has moved is not sent.
    NoticeDropped,
    /// Open connections are not checked when a member list changes.
    RemovedStaysConnected,
    /// A removed member is treated as a new member that is not listed yet.
    RemovedComesBack,
    /// A node that starts again trusts the members of its last snapshot.
    SnapshotBelieved,
    /// A peer's member list goes back to an older one.
    PeerListGoesBack,
    /// A table of the committed state has no bound.
    TableUnbounded,
    /// A frame's length is not checked against the limit.
    FrameLengthBelieved,
    /// Trailing bytes after a message are ignored.
    LeftOverBytesTaken,
    /// A request is answered from local state, even if the caller has seen a later position.
    AtLeastIgnored,
    /// Requests are not checked against the access control table.
    VerbsForEverybody,
    /// The owner commits a command of any caller.
    ProposalsTakenFromAnybody,
    /// The node that carries out a request does not check whether its sender is still the owner.
    OldTermCarriedOut,
    /// Two nodes that gossip with the same key are not detected.
    TwinsUnheard,
    /// The request to end a replica remains after its VM is enabled again.
    OldDisableNoticeKept,
    /// A VM definition from an untrusted site bypasses the allow-list.
    ForeignDefinitionTaken,
    /// An old image is overwritten although no recovery point has its content.
    OverwrittenWithoutPoint,
    /// Another image's backing file is overwritten.
    BaseImageOverwritten,
    /// A command attaches to the current run although its options differ.
    OtherOptionsWatched,
    /// A suspect site can stop a VM that was recovered from it.
    SuspectSiteObeyed,
    /// A point rebuilt from the rewind journal is listed without verifying its root hash.
    ReplayNotVerified,
    /// A point rebuilt from the rewind journal is merged into the base that later points need.
    ForkMerged,
    /// A restore overwrites blocks that no point has.
    RestoredWithoutPoint,
    /// Disks are sent while a restore writes them.
    HalfRestoredSent,
    /// A VM is not blocked from starting while it leaves its site or another site runs a branch.
    LeavingVmNotBarred,
    /// A VM is released at a point that lacks its last writes.
    ReleasedBeforeLastWrites,
    /// A VM starts at home before the last differences are in its images.
    LastDifferencesNotWritten,
    /// A site yields to a branch without stopping its old copy.
    OldCopyNotStopped,
    /// A site that runs a branch does not notify the VM's own site.
    BranchNotAnnounced,
    /// Cancelling a failover deletes the VM's writes.
    CancelDropsWrites,
    /// A restore leaves out a disk.
    RestoreSkipsDisk,
    /// A host that only has a VM's definition remains its sender.
    SenderStaysWithDefinition,
    /// A host makes a point of a VM that is off there, while another host runs it.
    OffReadWhileItRuns,
    /// A site run takes the newest point although a time was given.
    BeforeIgnored,
    /// A move treats a running VM as if it had been off.
    MovedVmStaysOff,
    /// A site answers that a VM is off without asking its hosts.
    OffAssumed,
    /// A failover announces that it loses nothing.
    LossNotAnnounced,
    /// A batch of a large transfer is listed as a recovery point.
    PartListed,
    /// A batch is written into the base image of the last complete point.
    PartOverwritesPoint,
    /// Initial data is written straight into a base image without a record of where.
    TailsNotRecorded,
    /// A replica's folder keeps its hidden name if a crash interrupts its replacement by a copy.
    ReplacedFolderNotRestored,
    /// A site ignores the claims of a VM's other sites.
    ClaimIgnored,
    /// A chain is active before Near has a new point.
    EarlyActivation,
    /// A marked Far follows Home's chain.
    MarkIgnored,
    /// An overruled failover counts as over.
    OverruledDropped,
    /// A failover report from Far redirects Home.
    FarRedirectsHome,
    /// Near gives Far its own failover as the lineage.
    ForwardedUnderFailover,
    /// Forwarded data counts as contact with Home.
    ForwardedDataIsContact,
    /// Writes during a batched transfer are not sent.
    RoundForgetsWrites,
    /// The missing images of a failed-over VM are recreated from its starting point.
    LostImagesMadeAnew,
    /// The end of a failed-over VM's run on a lost host is not committed.
    LostRunForgotten,
    /// A VM is handed back before its last round is written at home.
    LastRoundNotAwaited,
    /// A failback overwrites the version of the VM that the home site started during an earlier failback.
    TakeoverIsOldCopy,
    /// A VM that kept running at its home site through a failover counts as an old copy, which a failback overwrites.
    RunningVmIsOldCopy,
    /// A restore does not pin its target at the other site.
    TargetNotPinned,
    /// After a failback from a site that was out of disk space, a failover starts from the newest point instead of the
    /// newer images.
    LastImagesIgnored,
    /// A failback overwrites the old copy without first uploading its unreplicated writes.
    UnsentNotKept,
    /// Handing a VM back to its home site reverts the replica to its point from before the failover, as a cancel does.
    HandBackForksBack,
    /// Trimmed ranges count as changed data.
    TrimsCounted,
    /// The batches of a large transfer do not count as changed data.
    BatchesNotCounted,
    /// A later warning about an unusual change displaces a held point.
    HoldDisplaced,
    /// Content that change tracking does not explain replaces the newest point without a hold.
    UntrackedChangeNotHeld,
    /// Near forwards the points of an old directory over newer ones at Far.
    OlderPointForwarded,
    /// Text from another host keeps its control characters and its length.
    TextNotCleaned,
    /// The failback of a self-test blocks a real failover.
    SelftestBlocksRun,
    /// The site's hook scripts run for a self-test.
    SelftestRunsHooks,
}

/// Always returns false: this build cannot inject bugs.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub const fn is(_bug: Bug) -> bool {
    false
}

/// Returns true if `bug` is enabled. Aborts on an unknown bug name, so that a test cannot silently inject nothing.
#[cfg(feature = "planted")]
pub fn is(bug: Bug) -> bool {
    static PLANTED: std::sync::OnceLock<Option<Bug>> = std::sync::OnceLock::new();
    *PLANTED.get_or_init(bug_from_env) == Some(bug)
}

#[cfg(feature = "planted")]
fn bug_from_env() -> Option<Bug> {
    let name = std::env::var(VARIABLE).ok()?;
    let Some(bug) = Bug::ALL.iter().copied().find(|bug| bug.name() == name) else {
        eprintln!("{VARIABLE}={name}: there is no such bug");
        std::process::abort();
    };
    eprintln!("{VARIABLE}={name}: this process does wrong on purpose");
    Some(bug)
}

/// Panics at the first start of `worker` if `LANDFALL_PLANTED_PANIC` names it. `!name` selects all other workers.
#[doc(hidden)]
pub fn panic_in(worker: &'static str) {
    static STARTED: parking_lot::Mutex<Vec<&str>> = parking_lot::Mutex::new(Vec::new());
    let is_selected = |wanted: String| wanted.strip_prefix('!').map_or(wanted == worker, |spared| spared != worker);
    if cfg!(feature = "planted") && std::env::var("LANDFALL_PLANTED_PANIC").is_ok_and(is_selected) {
        let mut started = STARTED.lock();
        let is_restart = started.contains(&worker);
        started.push(worker);
        assert!(is_restart, "planted in {worker}");
    }
}

/// Returns the number of bytes in `LANDFALL_CHANGE_FLOOR`, with which a test makes a small change unusual.
#[doc(hidden)]
pub fn change_floor() -> Option<u64> {
    static FLOOR: std::sync::OnceLock<Option<u64>> = std::sync::OnceLock::new();
    let from_env = || std::env::var("LANDFALL_CHANGE_FLOOR").ok()?.parse::<u64>().ok();
    if cfg!(feature = "planted") { *FLOOR.get_or_init(from_env) } else { None }
}

/// The environment variable that selects the bug.
pub const VARIABLE: &str = "LANDFALL_PLANTED";
