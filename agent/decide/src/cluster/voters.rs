//! Chooses the voting members: at most five, and an odd number if there are three or more. Changes are made one at a
//! time.

use std::collections::BTreeSet;

use landfall_proto::id::MemberId;

use super::leader_transfer::LeaderCandidate;

/// Maximum number of voters. A commit waits for three of five, and more would only add disk syncs.
const VOTERS_MAX: usize = 5;

/// The leader's view of the consensus group.
#[derive(Clone, Debug, Default)]
pub struct ConsensusGroup {
    /// The committed members.
    pub members: BTreeSet<MemberId>,
    /// The current voters.
    pub voters: BTreeSet<MemberId>,
    /// The members that receive the log but do not vote.
    pub learners: BTreeSet<MemberId>,
    /// The members that have nearly all of the log.
    pub caught_up: BTreeSet<MemberId>,
    /// The members that have been down long enough to be replaced as voters.
    pub long_down: BTreeSet<MemberId>,
    /// The members that have been reachable long enough to become voters.
    pub stable: BTreeSet<MemberId>,
}

/// A membership change of the consensus group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sends the log to this member.
    AddLearner(MemberId),
    /// Replaces the set of voters.
    Voters(BTreeSet<MemberId>),
    /// Stops sending the log to this node, which is no longer a member.
    Drop(MemberId),
}

/// Returns the number of voters for a cluster of `members` nodes.
fn target_voter_count(members: usize) -> usize {
    match members {
        0..=3 => members,
        4 => 3,
        _ => VOTERS_MAX,
    }
}

/// Returns the next membership change, if one is needed.
pub fn next_change(group: &ConsensusGroup) -> Option<Change> {
    let group_members: BTreeSet<MemberId> = group.voters.union(&group.learners).copied().collect();
    if let Some(new) = group.members.difference(&group_members).next() {
        return Some(Change::AddLearner(*new));
    }
    let kept_voters: BTreeSet<MemberId> = group.voters.intersection(&group.members).copied().collect();
    let is_eligible = |member: &&MemberId| group.caught_up.contains(member) && group.stable.contains(member);
    let spare = group.members.iter().find(|member| !kept_voters.contains(member) && is_eligible(member));
    if kept_voters.len() < group.voters.len() {
        // Remove the voter and add its successor in one change, so that the quorum does not shrink in between.
        let next: BTreeSet<MemberId> =
            kept_voters.iter().chain(spare).copied().take(target_voter_count(group.members.len())).collect();
        return (!next.is_empty()).then_some(Change::Voters(next));
    }
    if kept_voters.len() > target_voter_count(group.members.len()) {
        return Some(Change::Voters(kept_voters.iter().copied().take(kept_voters.len() - 1).collect()));
    }
    if kept_voters.len() < target_voter_count(group.members.len())
        && let Some(spare) = spare
    {
        let next: BTreeSet<MemberId> = kept_voters.iter().copied().chain([*spare]).collect();
        return Some(Change::Voters(next));
    }
    // A replaced voter returns as a learner. The voter set is full by then, so votes do not move back and forth.
    if let (Some(departing), Some(spare)) = (kept_voters.intersection(&group.long_down).next(), spare) {
        let next: BTreeSet<MemberId> =
            kept_voters.iter().copied().filter(|voter| voter != departing).chain([*spare]).collect();
        return Some(Change::Voters(next));
    }
    group.learners.difference(&group.members).next().map(|departing| Change::Drop(*departing))
}

/// Returns `voters` with one of them replaced by `newcomer`. Prefers to remove a voter that is down, then one that is
/// not a witness, and never removes the `leader`.
pub fn replace_voter(
    voters: &BTreeSet<MemberId>,
    leader: MemberId,
    newcomer: MemberId,
    candidates: &[LeaderCandidate],
) -> BTreeSet<MemberId> {
    let rank = |voter: &&MemberId| {
        let candidate = candidates.iter().find(|candidate| candidate.member == **voter);
        candidate.map(|candidate| (candidate.up, candidate.witness, candidate.member))
    };
    let removed = voters.iter().filter(|voter| **voter != leader).min_by_key(rank).copied();
    voters.iter().copied().filter(|voter| Some(*voter) != removed).chain([newcomer]).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ids(numbers: &[u64]) -> BTreeSet<MemberId> {
        numbers.iter().map(|n| MemberId::from_number(*n)).collect()
    }

    fn apply(group: &mut ConsensusGroup, change: &Change) {
        match change {
            Change::AddLearner(member) => {
                group.learners.insert(*member);
                group.caught_up.insert(*member);
                group.stable.insert(*member);
            }
            Change::Voters(voters) => {
                let all: BTreeSet<MemberId> = group.voters.union(&group.learners).copied().collect();
                group.voters.clone_from(voters);
                group.learners = all.difference(voters).copied().collect();
            }
            Change::Drop(member) => {
                group.learners.remove(member);
            }
        }
    }

    proptest! {
        #[test]
        fn membership_changes_converge_on_target_voter_count(
            members in 1u8..=255, voters in 1u8..=255
        ) {
            let bits = |mask: u8| (1..9u64).filter(|n| mask >> (n - 1) & 1 == 1).collect::<Vec<_>>();
            let mut group = ConsensusGroup {
                members: ids(&bits(members)), voters: ids(&bits(voters)), ..ConsensusGroup::default()
            };
            let mut steps = 0;
            while let Some(change) = next_change(&group) {
                apply(&mut group, &change);
                steps += 1;
                prop_assert!(steps < 40 && !group.voters.is_empty());
            }
            prop_assert!(group.voters.is_subset(&group.members) && group.learners.is_subset(&group.members));
            let count = group.voters.len();
            prop_assert_eq!(count, target_voter_count(group.members.len()));
        }
    }

    #[test]
    fn long_down_voter_is_replaced_by_stable_learner_and_returns_as_learner() {
        let four = || ConsensusGroup {
            members: ids(&[1, 5, 7, 9]),
            voters: ids(&[1, 5, 9]),
            learners: ids(&[7]),
            caught_up: ids(&[1, 5, 7, 9]),
            stable: ids(&[1, 5, 7, 9]),
            ..ConsensusGroup::default()
        };
        assert_eq!(next_change(&four()), None);
        let mut group = ConsensusGroup { long_down: ids(&[5]), ..four() };
        assert_eq!(next_change(&group), Some(Change::Voters(ids(&[1, 7, 9]))));
        apply(&mut group, &Change::Voters(ids(&[1, 7, 9])));
        group.long_down.clear();
        assert_eq!(next_change(&group), None, "one that comes back is a learner");
        let unsteady = ConsensusGroup { long_down: ids(&[5]), stable: ids(&[1, 5, 9]), ..four() };
        assert_eq!(next_change(&unsteady), None, "nobody would be better");
        let late = ConsensusGroup { long_down: ids(&[5]), caught_up: ids(&[1, 9]), ..four() };
        assert_eq!(next_change(&late), None);
        let three = ConsensusGroup { members: ids(&[1, 5, 9]), learners: ids(&[]), long_down: ids(&[5]), ..four() };
        assert_eq!(next_change(&three), None, "there is nobody else: it stays");
    }

    #[test]
    fn a_learner_that_lags_is_not_promoted() {
        let group = ConsensusGroup {
            members: ids(&[1, 5]),
            voters: ids(&[1]),
            learners: ids(&[5]),
            ..ConsensusGroup::default()
        };
        assert_eq!(next_change(&group), None);
    }
}
