//! Log high-water marks.

use landfall_proto::id::MemberId;
use landfall_proto::model::{Command, LogMark};

use crate::state::State;
use crate::state::fixture::{Bench, R1};

fn mark(vote: u64, index: u64) -> LogMark {
    LogMark { vote, index }
}

#[test]
fn members_raft_log_high_water_mark_never_decreases_and_is_removed_with_the_member() {
    let mut bench = Bench::founded();
    let (r2, stranger) = (bench.join("r2", 2), MemberId::from_number(77));
    bench.ok(Command::Mark([(R1, mark(3, 40)), (r2, mark(3, 35)), (stranger, mark(3, 40))].into(), Default::default()));
    assert_eq!(bench.state.cluster.marks.get(&r2), Some(&mark(3, 35)));
    assert!(!bench.state.cluster.marks.contains(&stranger), "one a member");
    // A newly elected leader may report a lower index.
    bench.ok(Command::Mark([(r2, mark(4, 20))].into(), Default::default()));
    assert_eq!(bench.state.cluster.marks.get(&r2), Some(&mark(4, 35)));
    assert_eq!(bench.state.cluster.marks.get(&R1), Some(&mark(3, 40)), "a member without a new mark keeps its own");
    let read = State::from_archive(&bench.state.archive().unwrap()).unwrap();
    assert_eq!(read, bench.state);
    bench.ok(Command::Remove(r2));
    assert_eq!(bench.state.cluster.marks.len(), 1);
    let again = bench.join("r2", 3);
    assert!(!bench.state.cluster.marks.contains(&again), "a new member has nothing to lose");
}

#[test]
fn quorum_loss_recovery_clears_raft_log_high_water_marks() {
    let mut bench = Bench::founded();
    bench.ok(Command::Mark([(R1, mark(9, 900))].into(), Default::default()));
    let state = bench.state.clone();
    bench.recover(state, R1, &[]);
    assert!(bench.state.cluster.marks.is_empty());
}
