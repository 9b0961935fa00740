//! A replication that was ended here while the cluster that keeps the replica did not answer: what to do once it does.

use landfall_proto::id::Fqdn;
use landfall_proto::{Class, Code, Refusal};

use landfall_api::shapes::doctor::{Finding, Level};

use crate::codes;

/// What became of notifying the other cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerNotice {
    /// It has ended its half, or has none.
    Ended,
    /// It keeps the replica, for a lasting reason.
    Kept,
    /// It may not have received the notice, which is repeated.
    Again,
}

/// With these the other cluster says that the replica is not this cluster's to end: it runs there, or another one sends
/// it. The last one says that there is no way to notify it.
const KEPT: [Code; 6] = [
    Code::FailedOver,
    Code::OtherPrimary,
    Code::WrongTrustGroup,
    Code::UnauthorizedPrimary,
    Code::ReplicationDisabled,
    Code::UnknownPeer,
];

/// What `answer` to the request to end the replica means.
pub fn notice(answer: &Result<(), Refusal>) -> PeerNotice {
    match answer {
        Ok(()) => PeerNotice::Ended,
        Err(refusal) if Code::of(refusal).is_some_and(|code| KEPT.contains(&code)) => PeerNotice::Kept,
        Err(refusal) if refusal.class == Class::NotFound => PeerNotice::Ended,
        Err(_) => PeerNotice::Again,
    }
}

/// The findings about VMs (by name) whose replica's cluster has not been notified that replication has ended.
pub fn findings(waiting: &[(String, Fqdn)]) -> Vec<Finding> {
    let finding = |(name, cap): &(String, Fqdn)| Finding {
        level: Level::Warning,
        code: codes::REPLICA_LEFT.to_owned(),
        about: name.clone(),
        message: format!(
            "the VM is no longer replicated, but {cap} could not be notified yet and still has the replica"
        ),
        remedy: format!(
            "check that {cap} is reachable, and Landfall will notify it automatically; if that site is \
             permanently lost, run `landfall peer remove {cap}`"
        ),
    };
    waiting.iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn who_did_not_hear_is_told_again_and_who_keeps_it_for_a_reason_is_not() {
        let of = |class, code: &str| notice(&Err(Refusal::new(class, code, "why")));
        assert_eq!((notice(&Ok(())), of(Class::NotFound, "not_found")), (PeerNotice::Ended, PeerNotice::Ended));
        for passing in
            [(Class::Unreachable, "no_quorum"), (Class::Refused, "peer_list_old"), (Class::Failed, "protocol")]
        {
            assert_eq!(of(passing.0, passing.1), PeerNotice::Again, "{passing:?}");
        }
        for (class, code) in
            [(Class::Refused, "failed_over"), (Class::Refused, "other_primary"), (Class::NotFound, "unknown_peer")]
        {
            assert_eq!(of(class, code), PeerNotice::Kept, "{code}");
        }
    }

    proptest! {
        #[test]
        fn only_who_says_that_there_is_none_has_ended_it(
            class in prop::sample::select(vec![
                Class::Failed, Class::Usage, Class::Refused, Class::NotFound, Class::Unreachable,
            ]),
            code in prop_oneof![
                "[a-z_]{1,20}",
                prop::sample::select(KEPT.to_vec()).prop_map(|code| code.word().to_owned()),
            ],
        ) {
            let told = notice(&Err(Refusal::new(class, &code, "why")));
            let kept = KEPT.iter().any(|kept| kept.word() == code);
            prop_assert_eq!(told == PeerNotice::Ended, class == Class::NotFound && !kept);
            prop_assert_eq!(told == PeerNotice::Kept, kept);
        }
    }
}
