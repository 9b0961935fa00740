//! Chooses and validates the successor in a planned transfer of leadership.

use landfall_proto::id::{MemberId, NodeName};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use crate::codes;

/// Maximum number of log entries that a successor may lack. It catches up while the current leader still acts.
const LAG_MAX: u64 = 100;

/// A member that is considered as the next leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaderCandidate {
    /// The member's ID.
    pub member: MemberId,
    /// The member's name.
    pub node: NodeName,
    /// Whether the member is a witness.
    pub witness: bool,
    /// Whether the member is drained.
    pub drained: bool,
    /// Whether the member is quarantined for flapping.
    pub quarantined: bool,
    /// Whether the member is reachable.
    pub up: bool,
    /// Whether the member is a voter.
    pub is_voter: bool,
    /// Number of log entries that the member lacks, or `None` if it has never responded.
    pub lag: Option<u64>,
}

/// Validates a successor chosen by an operator. Fails if the node cannot lead or is quarantined.
pub fn check_successor(candidate: &LeaderCandidate) -> Result<(), Refusal> {
    check_can_lead(candidate)?;
    let node = &candidate.node;
    if candidate.quarantined {
        let remedy = format!("choose another host, or run `landfall node restore {node}` to end the quarantine");
        return successor_error(codes::QUARANTINED, format!("{node} failed repeatedly and is quarantined"), remedy);
    }
    Ok(())
}

fn successor_error(code: &str, message: String, remedy: String) -> Result<(), Refusal> {
    Err(Refusal::new(Class::Refused, code, message).field("node").remedy(remedy))
}

/// Fails if the node cannot lead now. A quarantined node passes, because as a last resort it is better than a leader
/// that cannot continue.
pub fn check_can_lead(candidate: &LeaderCandidate) -> Result<(), Refusal> {
    let node = &candidate.node;
    if candidate.witness {
        let message = format!("{node} is a witness, which cannot lead the site");
        return successor_error(codes::WITNESS, message, "choose a host that can run VMs".to_owned());
    }
    if candidate.drained {
        let remedy = format!("run `landfall node restore {node}` to end the drain, or choose another host");
        return successor_error(codes::DRAINED, format!("{node} is drained"), remedy);
    }
    if !candidate.up {
        let remedy = "choose a host that `landfall node list` shows as up".to_owned();
        return successor_error(codes::NODE_DOWN, format!("{node} does not answer"), remedy);
    }
    match candidate.lag {
        Some(lag) if lag <= LAG_MAX => Ok(()),
        _ if planted::is(Bug::SuccessorBehind) => Ok(()),
        _ => {
            let message = format!("{node} does not have the site's newest state yet");
            successor_error(codes::NODE_BEHIND, message, "try again in a moment".to_owned())
        }
    }
}

/// Returns the node that could take over soonest, preferring voters and then the least lag. A quarantined node is a
/// last resort.
pub fn best_successor(candidates: &[LeaderCandidate]) -> Option<&LeaderCandidate> {
    let eligible = candidates.iter().filter(|candidate| check_can_lead(candidate).is_ok());
    eligible.min_by_key(|candidate| (candidate.quarantined, !candidate.is_voter, candidate.lag, candidate.member))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn candidate(number: u64) -> LeaderCandidate {
        LeaderCandidate {
            member: MemberId::from_number(number),
            node: format!("r{number}").parse().unwrap(),
            witness: false,
            drained: false,
            quarantined: false,
            up: true,
            is_voter: true,
            lag: Some(0),
        }
    }

    #[test]
    fn leadership_transfer_to_ineligible_node_is_refused_with_reason() {
        let bad = [
            ("witness", LeaderCandidate { witness: true, ..candidate(2) }),
            ("drained", LeaderCandidate { drained: true, ..candidate(2) }),
            ("node_down", LeaderCandidate { up: false, ..candidate(2) }),
            ("quarantined", LeaderCandidate { quarantined: true, ..candidate(2) }),
            ("node_behind", LeaderCandidate { lag: Some(LAG_MAX + 1), ..candidate(2) }),
            ("node_behind", LeaderCandidate { lag: None, ..candidate(2) }),
        ];
        for (code, candidate) in bad {
            let refusal = check_successor(&candidate).unwrap_err();
            assert_eq!((refusal.code.as_str(), refusal.class), (code, Class::Refused));
            assert!(refusal.remedy.is_some());
            assert_eq!(best_successor(std::slice::from_ref(&candidate)).is_some(), candidate.quarantined, "{code}");
            assert_eq!(best_successor(&[candidate, self::candidate(3)]), Some(&self::candidate(3)), "{code}");
        }
        assert_eq!(check_successor(&candidate(2)), Ok(()));
    }

    #[test]
    fn leadership_transfer_prefers_the_voter_with_least_log_lag() {
        let (learner, late, near) = (
            LeaderCandidate { is_voter: false, ..candidate(2) },
            LeaderCandidate { lag: Some(3), ..candidate(3) },
            candidate(4),
        );
        assert_eq!(best_successor(&[learner.clone(), late.clone(), near.clone()]), Some(&near));
        assert_eq!(best_successor(&[learner.clone(), late.clone()]), Some(&late));
        assert_eq!(best_successor(std::slice::from_ref(&learner)), Some(&learner));
    }

    /// Generates arbitrary candidates, including witnesses and drained, down or lagging nodes.
    fn any_candidate() -> impl Strategy<Value = LeaderCandidate> {
        let flags = prop::array::uniform3(prop::bool::weighted(0.2));
        (flags, any::<bool>(), prop::bool::weighted(0.8), prop::option::weighted(0.9, 0u64..200)).prop_map(
            |([witness, drained, quarantined], votes, up, lag)| LeaderCandidate {
                witness,
                drained,
                quarantined,
                up,
                is_voter: votes,
                lag,
                ..candidate(2)
            },
        )
    }

    proptest! {
        #[test]
        fn leadership_transfer_picks_an_eligible_node_preferring_unquarantined_voters(
            candidates in prop::collection::vec(any_candidate(), 0..6),
        ) {
            let able: Vec<&LeaderCandidate> = candidates.iter().filter(|candidate| check_can_lead(candidate).is_ok()).collect();
            let best = best_successor(&candidates);
            prop_assert_eq!(best.is_some(), !able.is_empty());
            if let Some(best) = best {
                prop_assert!(able.contains(&best));
                prop_assert!(!best.quarantined || able.iter().all(|candidate| candidate.quarantined));
                prop_assert!(best.quarantined || best.is_voter || able.iter().all(|candidate| candidate.quarantined || !candidate.is_voter));
            }
        }
    }
}
