//! Known mistakes that can be planted, to show that the tests would notice them.
//!
//! Each [`Bug`] stands at one place of the product, as `planted::is(Bug::...)` beside what it spoils; what each breaks and
//! which test finds it is the table of `tests/planted`. A process has the one that the environment variable
//! `LANDFALL_PLANTED` names, for as long as it runs.
//!
//! The feature `planted` turns the switch on, and only the workspace's tests ask for it (a development dependency of the
//! root package): in every other build [`is`] is the constant `false`, which leaves nothing of a bug in the binary.
//! `tests/planted` checks cargo's graph of features for that.

macro_rules! bugs {
    ($($(#[$doc:meta])* $bug:ident,)*) => {
        /// A mistake. Its name is the value of `LANDFALL_PLANTED`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum Bug {
            $($(#[$doc])* $bug,)*
        }

        impl Bug {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$bug),*];

            /// Its name.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$bug => stringify!($bug),)*
                }
            }
        }
    };
}

bugs! {
    /// The writes of a running VM are recorded only after its disks were read.
    BitmapArmedLate,
    /// A VM whose host is lost starts again from the point of its failover, not from its newest.
    RestartedFromOldPoint,
    /// After a cancel, the newest point is still one that the failed-over VM has made.
    CancelledPointTaken,
    /// The points from before a failover give way to those of the failed-over VM.
    EarlierPointsDisplaced,
    /// An owner does not refuse its vote while it counts on its lease.
    NoVoteHold,
    /// What acts for the owner does not check its lease by the clock.
    LeaseNotChecked,
    /// A leader confirms that it leads without asking a majority.
    LeadNotConfirmed,
    /// A follower that cannot be reached counts as one that has taken the entries.
    CommitWithoutQuorum,
    /// A vote is given that is not on disk.
    VoteNotStored,
    /// A follower answers before the entries are on its disk.
    EntryNotSynced,
    /// A leader's own copy counts before it is on its disk.
    OwnCopyNotSynced,
    /// A leader that may have lost entries goes on in its term.
    LeadsOnAfterLoss,
    /// The store's log is flushed, but not synced.
    StoreSyncSkipped,
    /// What a deposed owner proposed is carried out.
    StaleTermAccepted,
    /// A witness may own the CAP.
    WitnessClaims,
    /// A leader whose term is over still releases the voters.
    LateYieldTaken,
    /// The epoch that a decision was made on is not compared with the present one.
    EpochNotCompared,
    /// Any node can become the holder of a replica.
    InSyncSetNotConsulted,
    /// A node that was given up joins the in-sync set all the same.
    GivenUpNodeJoins,
    /// A node that is alive loses the role of the sender.
    SenderTakenFromLiveNode,
    /// A join token admits a second key.
    TokenTakesSecondKey,
    /// A node that joins gets the lowest id that is free.
    IdReused,
    /// A request that comes again is carried out again.
    RequestRunsTwice,
    /// A request whose answer is forgotten is carried out again.
    ForgottenRequestRuns,
    /// A watcher of settings receives the newest change only.
    FeedSkipsChanges,
    /// A watcher that is too slow is not notified that it has missed changes.
    FeedHidesGap,
    /// Settings are changed though they are not as they were seen.
    ExpectedRevisionIgnored,
    /// Leadership is transferred to a node that lacks entries.
    LaggardIsGivenLead,
    /// A leader that won another term than the one it was asked to stand in does not wait for the lease of the one before.
    HeirWaitsForNobody,
    /// An owner that dies is said to have given everything back.
    AlwaysVacant,
    /// An owner that stops acting keeps what it holds.
    NothingGivenBack,
    /// An owner whose disk hangs goes on.
    HungDiskOwns,
    /// An owner whose last write did not get a majority does not stand again before that write is committed.
    StandsOnceCommitted,
    /// A member that refuses a consensus call is called again immediately.
    RefusalTriedAtOnce,
    /// A node stands for election without asking whether others follow a leader.
    StandsUnasked,
    /// Every candidate waits equally long, each time.
    WaitNotDrawn,
    /// A node that knows of no other member acts as soon as it is started.
    LoneNodeActsAtOnce,
    /// A node that comes and goes is given new replicas as any other.
    FlapperTrusted,
    /// A node that others remember more of goes on voting.
    RollbackIgnored,
    /// A node takes part before the others have said what they remember of it.
    GateOpenUnasked,
    /// A new owner takes the CAP's address immediately.
    AddressTakenAtOnce,
    /// An address that was sent too late is not taken back.
    LateAddressKept,
    /// A certificate is renewed only once it has ended.
    CertificateRenewedLate,
    /// Whether the previous CA has signed for its successor is not checked.
    SuccessorUnsigned,
    /// A CA that was retired still counts.
    RetiredCaCounts,
    /// One clock that is years ahead makes every certificate expire.
    WildClockBelieved,
    /// The files of a member of the in-sync set count as left over.
    CopyIsLeftOver,
    /// A replica is placed on a node that is down.
    PlacedOnDeadNode,
    /// A node that has not received the newest entries may be the next owner.
    SuccessorBehind,
    /// A replica goes to any node that is up.
    RehomedToAnyNode,
    /// Where there is no other copy, a new one is begun immediately.
    RehomedWithoutPatience,
    /// A node that gossip does not mention is taken for down without a probe.
    SilenceConvicts,
    /// An owner that stood still goes by what it saw before.
    StandstillAccuses,
    /// A point that is read is removed.
    PinIgnored,
    /// A point that a reader has announced to read is removed.
    WantedPointGoes,
    /// Whether a change set gives the root that it names is not checked.
    RootNotVerified,
    /// A change set is applied whatever it is based on.
    BaseNotCompared,
    /// A change set is acknowledged before its log is synced.
    StagedNotSynced,
    /// A base is overwritten without a marker that says so.
    RewriteNotMarked,
    /// A copy drops what it has staged although its holder has it, too.
    AgreedSetDropped,
    /// The holder does not wait for a node that is about to join the set.
    JoinerNotWaitedFor,
    /// A holder takes data of an assignment that is over.
    OldAssignmentTaken,
    /// A holder takes data of a node that is no longer the sender.
    OldSenderTaken,
    /// A hand-over that was declined can still be taken.
    DeclinedIsTaken,
    /// The notice that a replica has moved is not sent.
    NoticeDropped,
    /// Open connections are not checked when a member list changes.
    RemovedStaysConnected,
    /// A member that was removed counts as one that the list does not have yet.
    RemovedComesBack,
    /// A node that starts again trusts the members of its last snapshot.
    SnapshotBelieved,
    /// A peer's member list goes back to an older one.
    PeerListGoesBack,
    /// A table of the committed state has no bound.
    TableUnbounded,
    /// A frame is as long as it says.
    FrameLengthBelieved,
    /// Bytes that follow a message are passed over.
    LeftOverBytesTaken,
    /// A request is answered by what is applied here, even if the caller has seen a later position.
    AtLeastIgnored,
    /// The caller is not looked up in the table of verbs.
    VerbsForEverybody,
    /// The owner commits a command of any caller.
    ProposalsTakenFromAnybody,
    /// The node that carries out a request does not check whether its sender is still the owner.
    OldTermCarriedOut,
    /// A key that gossips from two addresses is taken for one node.
    TwinsUnheard,
    /// The request to end a replica remains after its VM is enabled again.
    OldFarewellKept,
    /// A definition of a site that is not trusted passes no allow-list.
    ForeignDefinitionTaken,
    /// An old image is overwritten although no point has what it holds.
    OverwrittenWithoutPoint,
    /// An image that another one is based on is overwritten.
    BaseImageOverwritten,
    /// A command with other options watches the run that is under way.
    OtherOptionsWatched,
    /// A suspect site can stop a VM that was recovered from it.
    SuspectSiteObeyed,
    /// A point that was made of a tick is listed although it does not have its root.
    ReplayNotVerified,
    /// Such a point is merged into the base that later points need.
    ForkMerged,
    /// A restore overwrites blocks that no point has.
    RestoredWithoutPoint,
    /// Disks are sent while a restore writes them.
    HalfRestoredSent,
    /// No host bars a VM that is leaving its site, or of which another site runs a branch.
    LeavingVmNotBarred,
    /// A VM is released at a point that lacks its last writes.
    ReleasedBeforeLastWrites,
    /// A VM starts at home before the last differences are in its images.
    LastDifferencesNotWritten,
    /// A site gives way to a branch without stopping its old copy.
    OldCopyNotStopped,
    /// A site that runs a branch does not notify the VM's own site.
    BranchNotAnnounced,
    /// What a VM has written goes with its cancelled failover.
    CancelDropsWrites,
    /// A restore leaves out a disk.
    RestoreSkipsDisk,
    /// A host that only has a definition of a VM goes on sending it.
    SenderStaysWithDefinition,
    /// A host makes a point of a VM that is off there, while another host runs it.
    OffReadWhileItRuns,
    /// A site run takes the newest point although a time was given.
    BeforeIgnored,
    /// A move takes a running VM for one that was off.
    MovedVmStaysOff,
    /// A site answers that a VM is off without asking its hosts.
    OffAssumed,
    /// A failover announces that it loses nothing.
    LossNotAnnounced,
    /// A part is listed as a point.
    PartListed,
    /// A part is written into the base of the last whole point.
    PartOverwritesPoint,
    /// What a VM writes during a round of parts is not sent.
    RoundForgetsWrites,
    /// A failed-over VM whose images are gone gets new ones, over the point of its start.
    LostImagesMadeAnew,
    /// The end of a failed-over VM's run on a lost host is not committed.
    LostRunForgotten,
    /// A VM is handed back before its last round is written at home.
    LastRoundNotAwaited,
    /// A failback overwrites the version that home has started during an earlier failback.
    TakeoverIsOldCopy,
    /// A restore does not pin its target at the other site.
    TargetNotPinned,
    /// After a failback from a full site, a failover starts from the newest point instead of the newer images.
    LastImagesIgnored,
    /// A failback overwrites the old copy without uploading what that had never sent.
    UnsentNotKept,
    /// The hand-back returns the replica to its point from before the failover, as a cancel does.
    HandBackForksBack,
}

/// Whether this process has `bug`.
#[cfg(not(feature = "planted"))]
#[inline(always)]
pub const fn is(_bug: Bug) -> bool {
    false
}

/// Whether this process has `bug`. A name that no bug has ends the process: a test that plants nothing proves nothing.
#[cfg(feature = "planted")]
pub fn is(bug: Bug) -> bool {
    static PLANTED: std::sync::OnceLock<Option<Bug>> = std::sync::OnceLock::new();
    *PLANTED.get_or_init(chosen) == Some(bug)
}

#[cfg(feature = "planted")]
fn chosen() -> Option<Bug> {
    let name = std::env::var(VARIABLE).ok()?;
    let Some(bug) = Bug::ALL.iter().copied().find(|bug| bug.name() == name) else {
        eprintln!("{VARIABLE}={name}: there is no such bug");
        std::process::abort();
    };
    eprintln!("{VARIABLE}={name}: this process does wrong on purpose");
    Some(bug)
}

/// Panics at the first start of `worker`, if `LANDFALL_PLANTED_PANIC` is its name, or is `!` and another name.
#[doc(hidden)]
pub fn panic_in(worker: &'static str) {
    static STARTED: parking_lot::Mutex<Vec<&str>> = parking_lot::Mutex::new(Vec::new());
    let is_meant = |wanted: String| wanted.strip_prefix('!').map_or(wanted == worker, |spared| spared != worker);
    if cfg!(feature = "planted") && std::env::var("LANDFALL_PLANTED_PANIC").is_ok_and(is_meant) {
        let mut started = STARTED.lock();
        let is_restart = started.contains(&worker);
        started.push(worker);
        assert!(is_restart, "planted in {worker}");
    }
}

/// The variable that names the bug.
pub const VARIABLE: &str = "LANDFALL_PLANTED";
