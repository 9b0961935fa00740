//! The specification of a third site. `store/src/state/vms/third_site` implements the committed state, and
//! `agent/src/vms/extension` the exchange between the sites.
//!
//! ```text
//!   Home --first hop--> Near --second hop--> Far
//! ```
//!
//! Near forwards its newest point, also while the VM is failed over there. Far keeps an ordinary replica of Home. Home
//! repeats its *row* to both sites, and the last message wins. The row says whether the cascade is active, inactive or
//! off. Home's *destination* is the site that it sends to: Near, or Far after a move or a choice.
//!
//! A site *claims* a VM that runs there or is failed over there. Claims raise alerts, and bar or stop nothing. A site
//! that is failed over also *reports* that to Home, which records a *bar*: a departure or a rival.
//!
//! [`Rule`] lists what a third site adds, for VMs that have a row. The model takes the following from two sites:
//!
//! - A barred Home starts nothing, and refuses a planned failover, a change of destination and `--extend-to off`.
//! - Home lifts a bar when its site answers that the failover is over, and then ignores reports of that failover.
//! - A failed-over site accepts no change sets. A cancel saves a branch, and returns to the starting point.
//! - Planned failovers and failbacks involve only the destination. A failback from Far therefore begins with
//!   `site resolve --keep Far` at Home, unless Far is the destination already.
//! - Once a failback has overwritten Home's disks, Home does not start or send, and the other site refuses a cancel.
//!
//! # Remedies
//!
//! | What the sites show | Command |
//! |---|---|
//! | No version can run | Fail over at the destination, or else at the other site |
//! | One failover, at the destination, and nothing else runs or bars | `site failback` |
//! | Any other failover or bar | `site resolve` at Home; if Home is lost, at the site that loses |
//! | The destination is Far or lost, or the cascade is off | `site protect --move` |
//! | Far is still marked | `site resolve` at Far |
//! | Far lies | `peer remove Far` at both other sites, then the above |

/// The rules of a third site. Each is necessary: `necessity.rs` finds a violation without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    // Forwarding.
    /// Far accepts marks and change sets from Near while its row is active, and change sets from Home while it is
    /// inactive.
    OneSender,
    /// A change of destination deactivates the cascade. Home activates it once Near has acknowledged a new point.
    ActivateAfterPoint,
    /// A choice at Home that changes the destination deactivates the cascade too.
    ChoiceDeactivates,
    /// Far deactivates its own row when it hands the VM back.
    HandBackDeactivates,
    /// Near refuses Home's rows while it is failed over.
    FailedOverNearRefusesRows,
    /// So does Far, where `off` would remove the replica.
    FailedOverFarRefusesRows,

    // The hold.
    /// Each change set names its *base*: the sender's last acknowledged point, if the new point descends from it. After
    /// a failback or takeover, Home's base is the point that it received. Far holds its newest point unless that is the
    /// base, or the new point itself. Capture times and the sender's name do not show descent.
    HoldUnlessContinued,
    /// Near forgets its base when its replica returns to an earlier point, as in a cancel.
    CancelForgetsBase,
    /// Near also forgets it when it accepts a change set whose base is not its own newest point.
    GapForgetsBase,

    // The outage mark.
    /// Before it forwards a failover's points, Near sets Far's *mark* to the failover's ID, and it clears the mark
    /// before it forwards Home's points again. A change set names its failover, if any, and Far refuses it unless that
    /// is the mark.
    PointsMatchMark,
    /// A marked Far refuses Home's rows, including `off`. Its row thus stays active, which excludes Home's change sets.
    /// `storage import` must likewise restore a marked row as active.
    MarkedFarRefusesRows,
    /// Near clears only the mark of a failover that its own records show as ended. A restored Near has no such record.
    ClearOnlyEndedMark,
    /// The same applies when Near replaces the mark with that of a new failover.
    ReplaceOnlyEndedMark,
    /// `site resolve` at Far clears the mark, unless Far is failed over. It leaves the row as it is.
    ChoiceClearsMark,
    /// That command also holds the newest point.
    ClearedMarkHolds,
    /// Far clears its mark when it hands the VM back.
    HandBackClearsMark,

    // Claims.
    /// A site keeps its row, and keeps asking the other two for their claims, after `--extend-to off`.
    RowOutlivesCascade,
    /// A site alerts if another claims the VM, and its own claim after the answer is the same start or failover as
    /// before the question.
    SameClaim,

    // Bars at Home.
    /// Home records one bar for each replica site, and may start the VM only if it has neither.
    BarPerSite,
    /// The bar of the site that is not the destination blocks starts, but replication continues.
    ThirdBarOnlyBars,
    /// A planned failover is reported too. It becomes a rival if Home has lost or overruled its departure.
    PlannedBarsToo,
    /// A site answers that a failover is over only while it reports no other. A late report may have replaced the bar.
    OverMeansIdle,
    /// After `cluster recover` at Home, only the destination's answer settles the right to run.
    OnlyDestinationSettles,
    /// A failback neither begins nor hands the VM back while Home has a bar for the other site.
    FailbackNeedsNoOtherBar,

    // Choices at Near or Far.
    /// `site resolve` at the losing site stops its VM and saves a branch, and no other site need answer. If the other
    /// replica site wins, the loser keeps reporting its failover until Home asks it to end that, or it fails over
    /// again. Home therefore stays barred, even if it has never heard of the winner.
    YieldKeepsBar,
    /// Home obeys no choice made at Far.
    HomeIgnoresFarsChoice,
    /// Nor does Near.
    NearIgnoresFarsChoice,
    /// A planned failover can lose, by a choice at its own site or at Home.
    PlannedMayLose,
    /// A failover whose failback has overwritten Home's disks can lose to the other replica site.
    FailingBackMayLose,

    // Choices at Home. The winner must answer with its claim. Home commits `Overrule`, stops its VM unless it wins,
    // and asks each loser to end its failover. A loser may stay silent.
    /// Home cannot win while a failback has overwritten its disks.
    OverwrittenCannotWin,
    /// `Overrule` deletes each loser's bar.
    OverruleDeletesLoser,
    /// It records the winner's bar in the same commit, even if that failover was once reported as over.
    OverruleRecordsWinner,
    /// It makes the winner the destination.
    OverruleRedirects,
    /// It does not record a loser as over. If that site returns with its failover, it bars Home again.
    OverruledMayReturn,
    /// The request to end a failover names it.
    EndNamesFailover,
    /// Before `Overrule`, the winner commits that it will refuse the requests of all earlier choices, which may still
    /// be under way. The floor of a handover works in the same way.
    WinnerIsFenced,
}

/// The rules in force: all, or all but one.
#[derive(Clone, Copy, Debug)]
pub struct Rules(u64);

impl Rules {
    pub const ALL: Self = Self(u64::MAX);

    pub fn without(rule: Rule) -> Self {
        Self(!(1 << rule as u8))
    }

    pub fn has(self, rule: Rule) -> bool {
        self.0 & (1 << rule as u8) != 0
    }
}
