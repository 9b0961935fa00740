//! Decides when a rotation of the cluster's certificate authority (CA) may start and finish.

use std::collections::BTreeSet;

use landfall_proto::id::{MemberId, NodeName, UnixMillis};
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::ROTATION_MOST;

use crate::codes;

/// The leader's next step in a CA rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// No rotation is in progress.
    None,
    /// Some members or peers have not switched to the new CA yet.
    Wait,
    /// Retire the old CA.
    Retire,
}

/// Returns the next step. The old CA is retired once all members and peers have switched, or the deadline passes.
pub fn next_step(state: &State, now: UnixMillis) -> Step {
    let (Some(rotation), Some((members, peers))) = (&state.trust.ca.rotation, state.site().waits_for()) else {
        return Step::None;
    };
    let timed_out = u128::from(now.0.saturating_sub(rotation.begun_at.0)) >= ROTATION_MOST.as_millis();
    if timed_out || (members.is_empty() && peers.is_empty()) { Step::Retire } else { Step::Wait }
}

/// Fails unless a majority of the `issuers` (nodes that host VMs) has the new CA's key, so that losing a minority
/// cannot lose the key. `missed` lists those that did not receive it.
pub fn check_issuers(issuers: usize, missed: &[NodeName]) -> Result<(), Refusal> {
    if 2 * missed.len() < issuers {
        return Ok(());
    }
    let names: Vec<&str> = missed.iter().map(NodeName::as_str).collect();
    let message = format!(
        "the new CA's key must be on most of the {issuers} hosts that can run VMs, but {} cannot receive it now",
        names.join(", ")
    );
    Err(Refusal::new(Class::Refused, codes::TOO_FEW_ISSUERS, message)
        .field("node")
        .remedy("start the agents on those hosts; if a host is permanently lost, run `landfall node remove HOST`"))
}

/// Fails if retiring the old CA would lock out so many `voters` that the cluster loses its quorum. `left_behind` lists
/// the members without a certificate from the new CA.
pub fn check_voters(voters: &BTreeSet<MemberId>, left_behind: &[MemberId]) -> Result<(), Refusal> {
    let locked_out_count = voters.iter().filter(|voter| left_behind.contains(voter)).count();
    if 2 * locked_out_count < voters.len() {
        return Ok(());
    }
    let message = format!(
        "{locked_out_count} of {} voting hosts have no certificate from the new CA, and the site would lose quorum without them",
        voters.len()
    );
    Err(Refusal::new(Class::Refused, codes::NO_QUORUM_LEFT, message)
        .field("finish")
        .remedy("run `landfall cluster status` to see which hosts use the new CA, and start the agents on the others"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn names(nodes: &[&str]) -> Vec<NodeName> {
        nodes.iter().map(|node| node.parse().unwrap()).collect()
    }

    #[test]
    fn ca_rotation_requires_a_majority_of_signing_nodes_to_have_the_new_key() {
        assert!(check_issuers(1, &[]).is_ok());
        assert!(check_issuers(2, &names(&["r2"])).is_err());
        assert!(check_issuers(3, &names(&["r3"])).is_ok());
        let refusal = check_issuers(3, &names(&["r2", "r3"])).unwrap_err();
        assert!(refusal.message.contains("r2, r3"), "{refusal}");
    }

    #[test]
    fn ca_rotation_must_keep_a_majority_of_voters() {
        let voters: BTreeSet<MemberId> = (1..=3).map(MemberId::from_number).collect();
        let behind = |ids: &[u64]| ids.iter().copied().map(MemberId::from_number).collect::<Vec<_>>();
        assert!(check_voters(&voters, &behind(&[])).is_ok());
        assert!(check_voters(&voters, &behind(&[3, 9])).is_ok(), "a learner counts for nothing here");
        assert_eq!(check_voters(&voters, &behind(&[2, 3])).unwrap_err().code, "no_quorum_left");
        let two: BTreeSet<MemberId> = (1..=2).map(MemberId::from_number).collect();
        assert!(check_voters(&two, &behind(&[2])).is_err());
    }

    #[test]
    fn ca_rotation_takes_no_action_unless_one_was_started() {
        assert_eq!(next_step(&State::default(), UnixMillis(0)), Step::None);
    }

    proptest! {
        #[test]
        fn accepted_ca_rotation_keeps_quorum_and_key_survives_minority_loss(all in 1u64..12, without in 0u64..12) {
            let without = without.min(all);
            let minority = (all - 1) / 2;
            let missed = names(&vec!["r9"; without as usize]);
            if check_issuers(all as usize, &missed).is_ok() {
                prop_assert!(all - without > minority, "{} of {} have the key", all - without, all);
            }
            let ids = |count| (1..=count).map(MemberId::from_number);
            let in_majority = 2 * (all - without) > all;
            let left_behind: Vec<MemberId> = ids(without).collect();
            prop_assert_eq!(check_voters(&ids(all).collect(), &left_behind).is_ok(), in_majority);
        }
    }
}
