//! Log high-water marks, by which the cluster detects a member that has lost part of its log.
//!
//! Each member has one mark, which only increases. Marks cover only committed entries, which no later leader replaces,
//! so an intact log always reaches its mark.

use std::collections::BTreeMap;

use landfall_proto::id::MemberId;
use landfall_proto::model::{LogMark, Outcome};

use super::State;

impl State {
    /// Raises the stored marks to `marks`, ignoring nodes that are not members.
    pub(super) fn raise_log_marks(&mut self, marks: &BTreeMap<MemberId, LogMark>) -> Outcome {
        for (member, mark) in marks.iter().filter(|(member, _)| self.members.contains(member)) {
            let old_mark = self.marks.get(member).copied();
            let new_mark = old_mark.map_or(*mark, |old_mark| old_mark.highest(*mark));
            if old_mark != Some(new_mark) {
                self.marks.put(*member, new_mark);
            }
        }
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::model::Command;

    use super::super::fixture::{Bench, R1};
    use super::*;

    fn mark(vote: u64, index: u64) -> LogMark {
        LogMark { vote, index }
    }

    #[test]
    fn members_raft_log_high_water_mark_never_decreases_and_is_removed_with_the_member() {
        let mut bench = Bench::founded();
        let (r2, stranger) = (bench.join("r2", 2), MemberId::from_number(77));
        bench.ok(Command::Mark(
            [(R1, mark(3, 40)), (r2, mark(3, 35)), (stranger, mark(3, 40))].into(),
            Default::default(),
        ));
        assert_eq!(bench.state.marks.get(&r2), Some(&mark(3, 35)));
        assert!(!bench.state.marks.contains(&stranger), "one a member");
        // A newly elected leader may report a lower index.
        bench.ok(Command::Mark([(r2, mark(4, 20))].into(), Default::default()));
        assert_eq!(bench.state.marks.get(&r2), Some(&mark(4, 35)));
        assert_eq!(bench.state.marks.get(&R1), Some(&mark(3, 40)), "a member without a new mark keeps its own");
        let read = State::from_archive(&bench.state.archive().unwrap()).unwrap();
        assert_eq!(read, bench.state);
        bench.ok(Command::Remove(r2));
        assert_eq!(bench.state.marks.len(), 1);
        let again = bench.join("r2", 3);
        assert!(!bench.state.marks.contains(&again), "a new member has nothing to lose");
    }

    #[test]
    fn quorum_loss_recovery_clears_raft_log_high_water_marks() {
        let mut bench = Bench::founded();
        bench.ok(Command::Mark([(R1, mark(9, 900))].into(), Default::default()));
        let state = bench.state.clone();
        bench.recover(state, R1, &[]);
        assert!(bench.state.marks.is_empty());
    }
}
