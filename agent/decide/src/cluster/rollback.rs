//! Detects that a node's data directory was rolled back, for example by restoring a backup.
//!
//! Such a node has forgotten votes that it cast and entries that it acknowledged. If it kept voting, a majority could
//! elect a leader that lacks acknowledged entries, or two leaders in one term. At startup, a node therefore asks the
//! other members how far its log had advanced, and does not join consensus until it knows.
//!
//! The check has two limits:
//!
//! - Log positions are committed every three seconds. Later acknowledgements are forgotten if the leader that saw them
//!   has also died.
//! - A directory from when the node was the only member lists nobody to ask. Such a node claims leadership only one
//!   lease after startup, and stops consensus if another leader contacts it in that time. If it is partitioned from the
//!   others, it cannot detect the rollback.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_proto::id::{MemberId, NodeName};
use landfall_proto::model::LogMark;
use landfall_proto::planted::{self, Bug};
use serde::{Deserialize, Serialize};

use landfall_api::shapes::doctor::Problem;

use crate::codes;

/// The log positions that another member has recorded for the starting node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecordedPosition {
    /// The committed position, which the node must still have whatever has happened since.
    pub committed: Option<LogMark>,
    /// The position that a leader saw in its own term. Later leaders may have replaced uncommitted entries.
    pub seen_as_leader: Option<LogMark>,
}

/// The inputs to a starting node's rollback check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RollbackCheck {
    /// The log position on this node's disk.
    pub kept: LogMark,
    /// Whether this node is a voter, according to its own log.
    pub is_voter: bool,
    /// The other voters, according to this node's log.
    pub voters: BTreeSet<MemberId>,
    /// The other members that this node knows of.
    pub members: BTreeSet<MemberId>,
    /// The responses received so far.
    pub answers: BTreeMap<MemberId, RecordedPosition>,
    /// How long this node has waited for responses.
    pub waited: Duration,
}

/// The result of a rollback check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Too few members have responded, so the check continues.
    Open,
    /// The node's log is intact: no member has recorded a later position for it.
    Whole,
    /// The node was rolled back. It had previously reached this position.
    RolledBack(LogMark),
}

/// Decides from the other members' responses whether this node was rolled back.
///
/// A single later position proves a rollback, because members only record what was on the node's disk. The node is
/// intact once a majority of the voters (including itself, if it votes) reports no later position, since every
/// committed position is on one of them. The remaining members are awaited for half of `lease`, because the leader also
/// knows uncommitted positions.
pub fn detect_rollback(check: &RollbackCheck, lease: Duration) -> Verdict {
    let RollbackCheck { kept, answers, .. } = check;
    let lacks_committed = |mark: &LogMark| mark.vote > kept.vote || mark.index > kept.index;
    // If the node has since moved to a later term, another leader may have replaced the uncommitted entries.
    let lacks_uncommitted =
        |mark: &LogMark| mark.vote > kept.vote || (mark.vote == kept.vote && mark.index > kept.index);
    let committed = answers.values().filter_map(|answer| answer.committed).filter(|mark| lacks_committed(mark));
    let seen_by_leaders =
        answers.values().filter_map(|answer| answer.seen_as_leader).filter(|mark| lacks_uncommitted(mark));
    if let Some(highest) = committed.chain(seen_by_leaders).reduce(LogMark::highest)
        && !planted::is(Bug::RollbackIgnored)
    {
        return Verdict::RolledBack(highest);
    }
    let own_vote = usize::from(check.is_voter);
    let answer_count = check.voters.iter().filter(|voter| answers.contains_key(voter)).count() + own_vote;
    let has_majority = answer_count * 2 > check.voters.len() + own_vote;
    let have_all_answered = check.members.union(&check.voters).all(|member| answers.contains_key(member));
    match has_majority && (have_all_answered || check.waited >= lease / 2) {
        true => Verdict::Whole,
        false => Verdict::Open,
    }
}

/// The extent of a node's rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLoss {
    /// The log position that is now on the node's disk.
    pub kept: LogMark,
    /// The position that other members recorded for the node. `None` if its log predates all other members.
    pub had: Option<LogMark>,
}

/// Describes the rollback of `node`.
pub fn message(node: &str, loss: &LogLoss) -> String {
    let LogLoss { kept, had } = loss;
    let had = had.map_or_else(|| "other members at its site".to_owned(), |had| had.to_string());
    format!("the data directory of {node} was rolled back (it had {had} and now has {kept}), so the host cannot vote")
}

/// Returns instructions for rejoining the rolled-back `node`.
pub fn remedy(node: &str) -> String {
    format!(
        "run `landfall cluster leave --force` on {node}, then `landfall token create` on another host (`--replaces \
         {node}` if it is still listed, `--witness` for a witness), then `landfall cluster join TOKEN` on {node}; \
         data that only this host has stays on its disks"
    )
}

/// Describes the rollback of `node`, followed by the remedy.
pub fn message_with_remedy(node: &NodeName, loss: &LogLoss) -> String {
    format!("{}; {}", message(node.as_str(), loss), remedy(node.as_str()))
}

/// Returns a critical `doctor` finding for each node that was rolled back.
pub fn findings(rollbacks: &[(NodeName, LogLoss)]) -> Vec<Problem> {
    let finding = |(node, loss): &(NodeName, LogLoss)| {
        Problem::critical(codes::ROLLED_BACK, node.to_string(), message(node.as_str(), loss), remedy(node.as_str()))
    };
    rollbacks.iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LEASE: Duration = Duration::from_secs(2);

    fn id(number: u64) -> MemberId {
        MemberId::from_number(number)
    }

    fn mark(vote: u64, index: u64) -> LogMark {
        LogMark { vote, index }
    }

    fn recorded(vote: u64, index: u64) -> RecordedPosition {
        RecordedPosition { committed: Some(mark(vote, index)), seen_as_leader: None }
    }

    /// Returns the check of one of three voters, which is at entry 100 and vote 5. The fourth member is a learner.
    fn rollback_check(answers: &[(u64, RecordedPosition)]) -> RollbackCheck {
        RollbackCheck {
            kept: mark(5, 100),
            is_voter: true,
            voters: [id(2), id(3)].into(),
            members: [id(2), id(3), id(4)].into(),
            answers: answers.iter().map(|(member, answer)| (id(*member), *answer)).collect(),
            waited: Duration::ZERO,
        }
    }

    #[test]
    fn node_whose_raft_log_is_behind_what_peers_saw_is_detected_as_rolled_back() {
        let verdict = |answer: RecordedPosition| detect_rollback(&rollback_check(&[(4, answer)]), LEASE);
        assert_eq!(verdict(recorded(5, 101)), Verdict::RolledBack(mark(5, 101)));
        assert_eq!(verdict(recorded(6, 100)), Verdict::RolledBack(mark(6, 100)), "it has forgotten a vote");
        assert_eq!(verdict(recorded(4, 101)), Verdict::RolledBack(mark(4, 101)), "what is committed nobody replaces");
        assert_eq!(verdict(recorded(5, 100)), Verdict::Open);
        let led = |vote, index| RecordedPosition { committed: None, seen_as_leader: Some(mark(vote, index)) };
        assert_eq!(verdict(led(5, 101)), Verdict::RolledBack(mark(5, 101)));
        assert_eq!(verdict(led(6, 99)), Verdict::RolledBack(mark(6, 99)));
        assert_eq!(verdict(led(4, 101)), Verdict::Open, "a later leader may have replaced it");
    }

    #[test]
    fn raft_log_counts_as_intact_once_all_peers_confirm_or_a_majority_does_after_a_wait() {
        let late = |rollback_check: RollbackCheck| RollbackCheck { waited: LEASE / 2, ..rollback_check };
        let (two, three, four) = ((2, recorded(5, 100)), (3, RecordedPosition::default()), (4, recorded(1, 1)));
        assert_eq!(detect_rollback(&rollback_check(&[]), LEASE), Verdict::Open);
        assert_eq!(
            detect_rollback(&late(rollback_check(&[])), LEASE),
            Verdict::Open,
            "one of three is no majority, however long it asks"
        );
        assert_eq!(
            detect_rollback(&late(rollback_check(&[four])), LEASE),
            Verdict::Open,
            "one that only follows does not count"
        );
        assert_eq!(detect_rollback(&rollback_check(&[two, three]), LEASE), Verdict::Open);
        assert_eq!(detect_rollback(&late(rollback_check(&[two])), LEASE), Verdict::Whole);
        assert_eq!(detect_rollback(&rollback_check(&[two, three, four]), LEASE), Verdict::Whole);
        // A learner needs answers from both voters.
        let follows = |answers: &[_]| RollbackCheck { is_voter: false, ..late(rollback_check(answers)) };
        assert_eq!(detect_rollback(&follows(&[two]), LEASE), Verdict::Open);
        assert_eq!(detect_rollback(&follows(&[two, three]), LEASE), Verdict::Whole);
    }

    #[test]
    fn lost_raft_log_entries_message_gives_log_positions_and_rejoin_commands() {
        let loss = LogLoss { kept: mark(5, 100), had: Some(mark(7, 180)) };
        let told = message_with_remedy(&"r3".parse().unwrap(), &loss);
        for word in ["r3", "entry 180 in vote term 7", "entry 100 in vote term 5", "leave --force", "--replaces r3"] {
            assert!(told.contains(word), "{word}: {told}");
        }
        assert!(message("r1", &LogLoss { had: None, ..loss }).contains("it had other members"));
    }

    proptest! {
        /// An admitted node has at least what each that answered has seen committed, and a majority has answered.
        #[test]
        fn raft_log_never_counts_as_intact_if_a_peer_saw_the_node_commit_further(
            kept in (0u64..4, 0u64..4), answers in proptest::collection::btree_map(2u64..6, (0u64..4, 0u64..4), 0..5),
            asked in 0u64..2_000
        ) {
            let answers: Vec<_> = answers.into_iter().map(|(member, (vote, index))| (member, recorded(vote, index))).collect();
            let rollback_check = RollbackCheck {
                kept: mark(kept.0, kept.1), voters: (2..6).map(id).collect(), waited: Duration::from_millis(asked),
                ..rollback_check(&answers)
            };
            let lost = answers.iter().any(|(_, answer)| {
                answer.committed.is_some_and(|noted| noted.vote > kept.0 || noted.index > kept.1)
            });
            match detect_rollback(&rollback_check, LEASE) {
                Verdict::RolledBack(_) => prop_assert!(lost),
                Verdict::Whole => prop_assert!(!lost && answers.len() >= 2),
                Verdict::Open => prop_assert!(!lost),
            }
        }
    }
}
