//! The state of one VM at its three sites, and the steps that change it.

/// A set of guest writes, one bit each, in the order in which they were made. It stands for the content of a disk or
/// point.
pub type Writes = u32;

/// A failover or a start, named by its first write. A set of them is a bit mask.
pub type Id = u32;

/// No write, point or failover.
pub const NONE: u32 = 0;

/// The failover that a lying Far invents.
pub const INVENTED: Id = 1 << 31;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Site {
    Near,
    Far,
    Home,
}

impl Site {
    /// Returns the other replica site.
    pub fn other(self) -> Self {
        if matches!(self, Self::Near) { Self::Far } else { Self::Near }
    }
}

/// A site's row of the table `extensions`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Row {
    Active,
    Inactive,
    /// After `--extend-to off`. At Far, it removes the replica.
    Off,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Home {
    pub row: Row,
    pub destination: Site,
    pub disk: Writes,
    /// The start of the VM, if it is running.
    pub run: Id,
    /// The last acknowledged point, from which `disk` descends.
    pub base: Writes,
    /// The failover at Near and at Far that bars starts: a departure or a rival.
    pub bars: [Id; 2],
    /// The failovers that their sites have reported as over.
    pub dropped: Id,
    /// Whether an unfinished failback has overwritten the disks.
    pub is_overwritten: bool,
    /// Set by `cluster recover`.
    pub is_right_unknown: bool,
}

impl Home {
    pub fn is_barred(&self) -> bool {
        self.bars[0] != NONE || self.bars[1] != NONE || self.is_right_unknown
    }

    pub fn may_start(&self) -> bool {
        !self.is_barred() && !self.is_overwritten
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Failover {
    pub id: Id,
    /// The point that a cancel makes the newest again.
    pub start: Writes,
    pub is_planned: bool,
    /// Whether a failback has begun to overwrite Home's disks.
    pub is_failing_back: bool,
}

impl Failover {
    pub const NONE: Self = Self { id: NONE, start: NONE, is_planned: false, is_failing_back: false };
}

/// Near or Far.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Replica {
    pub row: Row,
    pub newest: Writes,
    pub failover: Failover,
    /// The failover that lost to the other replica site by a choice made here, until Home has made a choice too.
    pub yielded: Id,
    /// At Near: the failovers that it has ended.
    pub ended: Id,
    /// At Near: the last point that Far has acknowledged, if `newest` descends from it.
    pub base: Writes,
    /// At Far: the outage mark.
    pub mark: Id,
    /// At Far: whether Home sent the newest point. Recorded only without `Rule::HoldUnlessContinued`.
    pub is_from_home: bool,
}

/// What a backup contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Sites {
    pub home: Home,
    pub replicas: [Replica; 2],
}

/// A kind of message that a site derives from its state, and repeats for as long as it applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Channel {
    RowTo(Site),
    FirstHop,
    Mark,
    SecondHop,
    ReportFrom(Site),
    OverFrom(Site),
    RightFrom(Site),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ChangeSet {
    pub point: Writes,
    /// The point that the sender knows `point` to descend from.
    pub base: Writes,
    /// The failover at Near that created the point.
    pub failover: Id,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Message {
    Row(Site, Row),
    FirstHop(Site, ChangeSet),
    /// Sets the mark to `failover`, or clears it.
    Mark {
        failover: Id,
        ended: Id,
    },
    SecondHop(ChangeSet),
    /// A site's failover.
    Report(Site, Id),
    /// The answer that a failover which Home has recorded is over.
    Over(Site, Id),
    /// A site's failover, if any, as the answer to Home's question after `cluster recover`.
    Right(Site, Id),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    /// Reports a failover that does not exist.
    Failover,
    /// Tells Home that its failover is over.
    Over,
    /// Tells both sites that an operator has chosen its version.
    Choice,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A message and its answer arrive. A lost message is this step not being taken.
    Deliver(Channel),
    /// The delayed message arrives, and its answer is lost.
    DeliverLate,
    /// Home's request to end a losing failover arrives.
    End(Site),
    /// A failback finishes, and Home starts the VM.
    HandBack(Site),
    /// Anybody starts the VM at Home.
    Start,
    /// The site that was asked for its claims answers that it has one.
    Answer,
    /// The answer arrives, and raises a split-brain alert.
    Alert,

    Write(Site),
    /// The VM at Home is shut down, or loses power.
    Stop,
    /// An unplanned failover, with `--force` if it needs that.
    FailOver(Site),
    PlannedFailover,
    /// `failover cancel`, or `site resolve --keep Home` at a site that is failed over.
    Cancel(Site),
    /// `site resolve` at this site, in favor of the other replica site.
    Yield(Site),
    /// `site resolve` at Home, in favor of this site.
    Keep(Site),
    /// `site resolve` at a marked Far that is not failed over.
    ClearMark,
    FailBack(Site),
    /// Home starts the VM from the last round of an unfinished failback.
    TakeOver,
    /// `site protect --to SITE --move`, with `--extend-to Far` if the site is Near.
    Protect(Site),
    ExtendOff,

    /// A copy of a message stays in the network.
    Delay(Channel),
    /// The first site asks the second for its claims.
    Ask(Site, Site),
    BackUp,
    /// The site returns to its backup, and does not know that.
    Restore(Site),
    /// Home returns to its backup by `cluster recover`.
    Recover,
    Lie(Lie),
    /// The site is destroyed or unpaired.
    Lose(Site),
}

/// A request for claims that is under way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Question {
    pub from: Site,
    pub to: Site,
    /// The asking site's own claim when it asked.
    pub claim: Id,
    pub is_answered: bool,
}

/// What has really happened. Only the properties read it; no site can.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct History {
    /// The running failovers that Home has heard of or chosen, and has not overruled.
    pub known: Id,
    /// The running failover that Home's last choice has kept.
    pub chosen: Id,
    /// The running failover that has won a choice against one that barred Home.
    pub preferred: Id,
    /// The failovers that have ended, even if a backup has revived them.
    pub ended: Id,
    /// Near's failovers that have not ended, lost a choice at Far, or been taken over by Home.
    pub undecided: Id,
    /// Near's failovers that are in no branch or hold, and not at Home.
    pub unsaved: Id,
    /// Whether a message was late, a site went back in time, or a takeover has left Near to cancel its failover.
    pub may_roll_back: bool,
    pub has_far_lied: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct World {
    pub sites: Sites,
    pub backup: Option<Sites>,
    pub delayed: Option<Message>,
    /// The failovers that Home's last choice has asked Near and Far to end. These requests may arrive at any time, or
    /// never.
    pub ending: [Id; 2],
    pub question: Option<Question>,
    pub is_lost: [bool; 3],
    pub next_write: Writes,
    /// What the current step has put into a hold at Far. Each step is judged alone, so holds may expire at any time.
    pub held: Writes,
    /// What the current step has put into a branch at Far.
    pub branched: Writes,
    pub history: History,
}

impl World {
    /// The VM runs at Home, both hops are current, and all sites have just been backed up.
    pub fn steady() -> Self {
        let home = Home {
            row: Row::Active,
            destination: Site::Near,
            disk: 1,
            run: 1,
            base: 1,
            bars: [NONE; 2],
            dropped: NONE,
            is_overwritten: false,
            is_right_unknown: false,
        };
        let far = Replica {
            row: Row::Active,
            newest: 1,
            failover: Failover::NONE,
            yielded: NONE,
            ended: NONE,
            base: NONE,
            mark: NONE,
            is_from_home: false,
        };
        let sites = Sites { home, replicas: [Replica { base: 1, ..far }, far] };
        Self {
            sites,
            backup: Some(sites),
            delayed: None,
            ending: [NONE; 2],
            question: None,
            is_lost: [false; 3],
            next_write: 2,
            held: NONE,
            branched: NONE,
            history: History::default(),
        }
    }

    pub fn replica(&self, site: Site) -> &Replica {
        &self.sites.replicas[site as usize]
    }

    pub fn replica_mut(&mut self, site: Site) -> &mut Replica {
        &mut self.sites.replicas[site as usize]
    }

    /// Returns the start or failover by which `site` claims the VM.
    pub fn claim(&self, site: Site) -> Id {
        match site {
            _ if self.is_lost[site as usize] => NONE,
            Site::Home => self.sites.home.run,
            _ => self.sites.replicas[site as usize].failover.id,
        }
    }

    pub fn exists(&self, site: Site) -> bool {
        !self.is_lost[site as usize]
    }

    pub fn new_write(&mut self) -> Writes {
        let write = self.next_write;
        assert!(write < INVENTED, "the model has run out of writes");
        self.next_write <<= 1;
        write
    }
}

/// Refuses a step unless `condition` holds.
pub fn require(condition: bool) -> Option<()> {
    if condition { Some(()) } else { None }
}
