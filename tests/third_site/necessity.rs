//! Each rule is necessary: without it, a search finds a violation. `--no-capture` prints the shortest traces.

use crate::SHORT_BUDGET;
use crate::properties::Violation;
use crate::rules::{Rule, Rules};
use crate::search::{Faults, Search};
use crate::starts;
use crate::world::Step;

/// A rule, the start, budget and faults of a search, and what that search finds without the rule.
type Case = (Rule, &'static [Step], u8, Faults, Violation);

macro_rules! cases {
    ($($rule:ident: $start:ident, $budget:literal, $faults:ident => $violation:ident;)*) => {
        const CASES: &[Case] = &[$((Rule::$rule, starts::$start, $budget, Faults::$faults, Violation::$violation)),*];

        // A rule without a case does not compile.
        const _: fn(Rule) = |rule| match rule {
            $(Rule::$rule)|* => {}
        };
    };
}

cases! {
    OneSender: STEADY, 0, None => TwoSenders;
    ActivateAfterPoint: DIRECT, 1, None => NeedlessRollback;
    ChoiceDeactivates: BACK_FROM_FAR, 0, None => NeedlessRollback;
    HandBackDeactivates: BACK_FROM_FAR, 0, None => NeedlessRollback;
    FailedOverNearRefusesRows: OUTAGE, 1, None => ForwardingStopped;
    FailedOverFarRefusesRows: STEADY, 2, None => SilentLoss;

    HoldUnlessContinued: OUTAGE, 1, None => SilentLoss;
    CancelForgetsBase: OUTAGE, 1, None => SilentLoss;
    GapForgetsBase: STEADY, 2, Backups => SilentLoss;

    PointsMatchMark: OUTAGE, 1, Backups => FailoverDisplaced;
    MarkedFarRefusesRows: OUTAGE, 1, None => ForwardingStopped;
    ClearOnlyEndedMark: OUTAGE, 1, Backups => FailoverDisplaced;
    ReplaceOnlyEndedMark: OUTAGE, 2, Backups => FailoverDisplaced;
    ChoiceClearsMark: OUTAGE, 1, Losses => Stuck;
    ClearedMarkHolds: OUTAGE, 2, None => SilentLoss;
    HandBackClearsMark: BOTH_FAILED_OVER, 0, None => Stuck;

    RowOutlivesCascade: OUTAGE, 1, None => UnreportedSplitBrain;
    SameClaim: STEADY, 3, Delays => FalseAlert;

    BarPerSite: BOTH_FAILED_OVER, 1, None => LoserMayStart;
    ThirdBarOnlyBars: STEADY, 1, Lies => FarInterferes;
    PlannedBarsToo: STEADY, 2, Backups => LoserMayStart;
    OverMeansIdle: OUTAGE, 3, Delays => LoserMayStart;
    OnlyDestinationSettles: OUTAGE, 1, Backups => LoserMayStart;
    FailbackNeedsNoOtherBar: FAILING_BACK, 1, Lies => FarInterferes;

    YieldKeepsBar: BOTH_FAILED_OVER, 1, None => LoserMayStart;
    HomeIgnoresFarsChoice: STEADY, 2, Lies => FarInterferes;
    NearIgnoresFarsChoice: BOTH_FAILED_OVER, 1, Lies => FarInterferes;
    PlannedMayLose: MOVED, 1, None => Stuck;
    FailingBackMayLose: FAILING_BACK, 2, Losses => Stuck;

    OverwrittenCannotWin: FAILING_BACK, 1, None => WrongVersionStopped;
    OverruleDeletesLoser: STEADY, 1, Lies => Stuck;
    OverruleRecordsWinner: BOTH_FAILED_OVER, 1, None => LoserMayStart;
    OverruleRedirects: BOTH_FAILED_OVER, 0, None => Stuck;
    OverruledMayReturn: OUTAGE, 1, None => LoserMayStart;
    EndNamesFailover: OUTAGE, 3, None => WrongVersionStopped;
    WinnerIsFenced: OUTAGE, 2, None => WrongVersionStopped;
}

#[test]
fn switching_off_any_rule_yields_a_counterexample() {
    for &(rule, prefix, budget, faults, expected) in CASES {
        assert!(budget <= SHORT_BUDGET, "{rule:?}: the searches with all rules must include this one");
        let checks_advice = expected == Violation::Stuck;
        match (Search { rules: Rules::without(rule), prefix, budget, faults, checks_advice }).run() {
            Ok(states) => panic!("without {rule:?}, none of {states} states has a violation"),
            Err(failure) => {
                println!("without {rule:?}: {failure}");
                assert_eq!(failure.violation, expected, "without {rule:?}");
            }
        }
    }
}
