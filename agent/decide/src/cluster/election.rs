//! Decides whether and when a node starts a leader election.
//!
//! A node becomes a candidate only if it can reach a majority of voters that have no contact with a leader (a
//! pre-vote). Each attempt follows a new random delay, which avoids split votes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_proto::id::MemberId;
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;

/// Number of leases without a new log entry after which a witness may become a candidate. Otherwise an entry that only
/// the witness and the dead leader have would leave nobody electable.
///
/// A live leader appends an entry every three seconds, so it would have appended two within this delay. The leader that
/// this node has on record proves nothing, because a dead leader stays on record.
const WITNESS_DELAY_LEASES: u32 = 3;

/// Number of leases that a candidate backs off after learning of a longer log. Only the node with that log, perhaps a
/// witness, can win, and each new term would invalidate that node's next attempt. The delay allows it two attempts.
const SHORT_LOG_DELAY_LEASES: u32 = 3;

/// Number of leases for which the previous leader lets others go first. It has just failed, perhaps from CPU
/// starvation, and its longer log would make it win again. The others wait at most one and a half leases.
const LAST_LEADER_DELAY_LEASES: u32 = 3;

/// Returns when the first election timeout starts. `last_contact` is the time of the last contact with a leader, and
/// `has_led` is true if this node was the last known leader.
pub fn timeout_start(last_contact: Option<Time>, has_led: bool, voters: usize, now: Time, lease: Duration) -> Time {
    // With only two voters, the other cannot be elected without this node anyway.
    if has_led && voters > 2 {
        return now.after(lease * LAST_LEADER_DELAY_LEASES);
    }
    last_contact.map_or(now, |last_contact| last_contact.after(lease))
}

/// The inputs to a node's decision to become a candidate.
#[derive(Clone, Debug)]
pub struct PreVote {
    /// This node.
    pub me: MemberId,
    /// The voting members.
    pub voters: BTreeSet<MemberId>,
    /// Whether this node is a witness.
    pub witness: bool,
    /// Whether this node lacks something that a leader needs, and so defers to others like a witness.
    pub unfit: bool,
    /// Whether this node is the leader or is in contact with one.
    pub has_leader: bool,
    /// Time since this node's log last grew.
    pub log_idle: Duration,
    /// For each member that responded, whether it is in contact with a leader.
    pub answers: BTreeMap<MemberId, bool>,
}

/// Returns whether the node may become a candidate, or `None` if more responses are needed.
pub fn should_campaign(pre_vote: &PreVote, lease: Duration) -> Option<bool> {
    let PreVote { me, voters, .. } = pre_vote;
    let must_defer = (pre_vote.witness || pre_vote.unfit) && pre_vote.log_idle < lease * WITNESS_DELAY_LEASES;
    if pre_vote.has_leader || must_defer || !voters.contains(me) {
        return Some(false);
    }
    let count_answers = |has_leader: bool| {
        let peer_answers = pre_vote.answers.iter().filter(|(voter, _)| voters.contains(voter) && *voter != me);
        peer_answers.filter(|(_, answer)| **answer == has_leader).count()
    };
    if (1 + count_answers(false)) * 2 > voters.len() || planted::is(Bug::StandsUnasked) {
        return Some(true);
    }
    (count_answers(true) * 2 >= voters.len()).then_some(false)
}

/// The voting state that determines a node's election timeout.
#[derive(Clone, Copy, Debug)]
pub struct Ballot {
    /// The term in which the node last cast or requested a vote.
    pub vote_term: u64,
    /// Whether the node has since learned of a log that is longer than its own.
    pub is_behind: bool,
    /// The node's position in the order of voters, and the number of voters.
    pub place: (u32, u32),
}

impl Ballot {
    /// Creates the ballot of `me`. The order of voters rotates with the term, so a bad leader is not always first.
    pub fn new(me: MemberId, voters: &BTreeSet<MemberId>, vote_term: u64, is_behind: bool) -> Self {
        let count = voters.len().max(1) as u64;
        let voters_before = voters.range(..me).count() as u64;
        Self { vote_term, is_behind, place: (((voters_before + vote_term) % count) as u32, count as u32) }
    }
}

/// The randomized delay before a node becomes a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ElectionTimer {
    /// When the node becomes a candidate, if the pre-vote then allows it.
    pub fires_at: Time,
    /// The term of the node's last vote when the timer started.
    vote_term: u64,
}

impl ElectionTimer {
    /// Returns the election timer of a node that has no contact with a leader.
    ///
    /// `current_timer` is the running timer, `quiet_from` is when the last leader's lease ended for this node, and
    /// `random` is any random `u64`. Casting or requesting a vote restarts the timer, because that vote may elect a
    /// leader.
    ///
    /// The first attempt comes a quarter to half a lease after `quiet_from`, since a voter that missed two heartbeats
    /// sees the lease end that much earlier than the others. The interval is divided into one slot per voter, in an
    /// order on which all agree because they last voted in the same term. Each picks a time in the first half of its
    /// slot, which avoids split votes.
    ///
    /// A defeated candidate waits half a lease to a full lease, so that a node with a longer log gets its first
    /// attempt. A candidate that has learned of a longer log leaves the next attempts to that log's node.
    pub fn next(
        current_timer: Option<Self>,
        quiet_from: Time,
        ballot: Ballot,
        now: Time,
        lease: Duration,
        random: u64,
    ) -> Self {
        let Ballot { vote_term, is_behind, place: (place, places) } = ballot;
        // Scale the random number to the range 0..1000.
        let random = ((u128::from(random) * 1_000) >> u64::BITS) as u32;
        let (from, min_delay, extra_per_mille) = match current_timer {
            Some(timer) if timer.vote_term == vote_term => return timer,
            Some(_) if is_behind => (now.after(lease * SHORT_LOG_DELAY_LEASES), lease / 2, random),
            Some(_) => (now, lease / 2, random),
            None => (quiet_from, lease / 4, (1_000 * place + random / 2) / places),
        };
        let extra_per_mille = if planted::is(Bug::WaitNotDrawn) { 0 } else { extra_per_mille };
        Self { fires_at: from.after(min_delay + min_delay * extra_per_mille / 1_000), vote_term }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LEASE: Duration = Duration::from_secs(2);

    fn pre_vote(voters: u64, answers: &[(u64, bool)]) -> PreVote {
        let id = MemberId::from_number;
        PreVote {
            me: id(1),
            voters: (1..=voters).map(id).collect(),
            witness: false,
            unfit: false,
            has_leader: false,
            log_idle: Duration::ZERO,
            answers: answers.iter().map(|(voter, hears)| (id(*voter), *hears)).collect(),
        }
    }

    #[test]
    fn node_campaigns_once_a_majority_reports_no_leader() {
        type Case = (u64, &'static [(u64, bool)], Option<bool>);
        let cases: [Case; 9] = [
            (1, &[], Some(true)),
            (2, &[], None),
            (2, &[(2, false)], Some(true)),
            (2, &[(2, true)], Some(false)),
            (3, &[], None),
            (3, &[(3, false)], Some(true)),
            (3, &[(2, true)], None),
            (3, &[(2, true), (3, true)], Some(false)),
            (5, &[(2, true), (3, false), (4, false)], Some(true)),
        ];
        for (voters, answers, due) in cases {
            assert_eq!(should_campaign(&pre_vote(voters, answers), LEASE), due, "{voters} {answers:?}");
        }
        // Non-voters do not count.
        assert_eq!(should_campaign(&pre_vote(3, &[(8, false), (9, false)]), LEASE), None);
    }

    #[test]
    fn non_voter_or_node_with_leader_never_campaigns() {
        let answers = [(2, false), (3, false)];
        assert_eq!(should_campaign(&PreVote { has_leader: true, ..pre_vote(3, &answers) }, LEASE), Some(false));
        let outside = PreVote { me: MemberId::from_number(9), ..pre_vote(3, &answers) };
        assert_eq!(should_campaign(&outside, LEASE), Some(false));
    }

    #[test]
    fn witness_starts_election_only_after_raft_log_is_idle_for_three_lease_periods() {
        let witness = |still| PreVote { witness: true, log_idle: still, ..pre_vote(3, &[(2, false)]) };
        assert_eq!(should_campaign(&witness(LEASE * 3 - Duration::from_millis(1)), LEASE), Some(false));
        assert_eq!(should_campaign(&witness(LEASE * 3), LEASE), Some(true));
    }

    #[test]
    fn election_timeout_is_quarter_lease_plus_jitter_and_longer_after_vote() {
        let at = |ms| Time(Duration::from_millis(ms));
        let alone = |vote_term, is_behind| Ballot { vote_term, is_behind, place: (0, 1) };
        let first = |draw| ElectionTimer::next(None, at(10_000), alone(4, false), at(10_100), LEASE, draw);
        assert_eq!(first(0).fires_at, at(10_500));
        assert_eq!(first(u64::MAX / 2 + 1).fires_at, at(10_625));
        assert!(first(u64::MAX).fires_at < at(10_750));
        // The timer keeps its deadline, whatever the random value, until there is a vote.
        let again = |ballot, draw| ElectionTimer::next(Some(first(0)), at(10_000), ballot, at(10_400), LEASE, draw);
        let next = |vote_term, draw| again(alone(vote_term, false), draw);
        assert_eq!(next(4, u64::MAX), first(0));
        assert_eq!(next(5, 0).fires_at, at(11_400));
        assert!(next(5, u64::MAX).fires_at > at(12_390));
        // The node with the longer log may try twice, or thrice, before a node that lacks entries takes another term.
        assert_eq!(again(alone(4, true), 0), first(0));
        assert_eq!(again(alone(5, true), 0).fires_at, at(17_400));
    }

    #[test]
    fn election_timeouts_never_overlap_and_first_candidate_rotates_by_term() {
        for count in 2..=7 {
            let voters: BTreeSet<MemberId> = (1..=count).map(|number| MemberId::from_number(number * 77)).collect();
            let mut firsts = BTreeSet::new();
            for vote_term in 9..9 + count {
                let stands = |me: &MemberId, draw| {
                    let ballot = Ballot::new(*me, &voters, vote_term, false);
                    ElectionTimer::next(None, Time::default(), ballot, Time::default(), LEASE, draw).fires_at.0
                };
                let mut spans: Vec<_> = voters.iter().map(|me| (stands(me, 0), stands(me, u64::MAX), *me)).collect();
                spans.sort();
                firsts.insert(spans[0].2);
                assert!(spans[0].0 >= LEASE / 4 && spans[spans.len() - 1].1 < LEASE / 2, "{spans:?}");
                for pair in spans.windows(2) {
                    assert!(pair[1].0 - pair[0].1 > LEASE / 4 / (2 * count as u32 + 1), "{count} voters: {spans:?}");
                }
            }
            assert_eq!(firsts, voters, "the turn goes round");
        }
    }

    fn answers() -> impl Strategy<Value = Vec<(u64, bool)>> {
        prop::collection::vec((2u64..8, any::<bool>()), 0..8)
    }

    proptest! {
        #[test]
        fn pre_vote_decision_is_not_changed_by_later_answers(voters in 1u64..8, first in answers(), more in answers()) {
            let asked = pre_vote(voters, &first);
            let mut later = asked.clone();
            for (voter, hears) in more {
                later.answers.entry(MemberId::from_number(voter)).or_insert(hears);
            }
            if let Some(due) = should_campaign(&asked, LEASE) {
                prop_assert_eq!(should_campaign(&later, LEASE), Some(due));
            }
            let silent = asked.answers.iter().filter(|(voter, hears)| asked.voters.contains(voter) && !**hears).count();
            if should_campaign(&asked, LEASE) == Some(true) {
                prop_assert!(2 * (silent + 1) > asked.voters.len(), "a minority alone never stands");
            }
        }
    }

    #[test]
    fn former_leader_campaigns_last_if_others_can_form_a_quorum() {
        let lease = Duration::from_secs(2);
        let now = Time(Duration::from_secs(100));
        let voters: BTreeSet<MemberId> = (1..=3).map(MemberId::from_number).collect();
        let stands_at = |me, heard, has_led, draw| {
            let ballot = Ballot::new(MemberId::from_number(me), &voters, 7, false);
            ElectionTimer::next(None, timeout_start(heard, has_led, voters.len(), now, lease), ballot, now, lease, draw)
                .fires_at
        };
        let others = [2, 3].map(|other| stands_at(other, Some(now), false, u64::MAX));
        assert!(others.iter().all(|other| other.after(lease) < stands_at(1, None, true, 0)));
        assert_eq!(timeout_start(None, true, 2, now, lease), now);
    }
}
