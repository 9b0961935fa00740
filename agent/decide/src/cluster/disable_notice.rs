//! Handles the deferred notice to a replica site that was unreachable when replication of a VM was disabled.

use landfall_proto::id::Fqdn;
use landfall_proto::{Class, Code, Refusal};

use landfall_api::shapes::doctor::Problem;

use crate::codes;

/// The outcome of notifying the replica site that replication was disabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerNotice {
    /// The replica site has ended replication too, or has no such replica.
    Ended,
    /// The replica site keeps the replica, and a retry would not change that.
    Kept,
    /// The notice may not have arrived and must be sent again.
    Again,
}

/// Error codes after which the notice is not retried. `UnknownPeer` means that the replica site cannot be notified. The
/// others mean that this site may not end the replica, for example because it is failed over or has another primary.
const PERMANENT_ERRORS: [Code; 6] = [
    Code::FailedOver,
    Code::OtherPrimary,
    Code::WrongTrustGroup,
    Code::UnauthorizedPrimary,
    Code::ReplicationDisabled,
    Code::UnknownPeer,
];

/// Classifies the replica site's response to a request to end a replica.
pub fn classify_response(answer: &Result<(), Refusal>) -> PeerNotice {
    match answer {
        Ok(()) => PeerNotice::Ended,
        Err(refusal) if Code::of(refusal).is_some_and(|code| PERMANENT_ERRORS.contains(&code)) => PeerNotice::Kept,
        Err(refusal) if refusal.class == Class::NotFound => PeerNotice::Ended,
        Err(_) => PeerNotice::Again,
    }
}

/// Returns a warning for each pair of VM name and replica site that has not been told that replication was disabled.
pub fn findings(pending_notices: &[(String, Fqdn)]) -> Vec<Problem> {
    let finding = |(name, cap): &(String, Fqdn)| {
        Problem::warning(
            codes::REPLICA_LEFT,
            name.clone(),
            format!("the VM is no longer replicated, but {cap} could not be notified yet and still has the replica"),
            format!(
                "check that {cap} is reachable, and Landfall will notify it automatically; if that site is \
             permanently lost, run `landfall peer remove {cap}`"
            ),
        )
    };
    pending_notices.iter().map(finding).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn telling_peer_site_that_replication_is_disabled_is_retried_only_after_transient_errors() {
        let of = |class, code: &str| classify_response(&Err(Refusal::new(class, code, "why")));
        assert_eq!(
            (classify_response(&Ok(())), of(Class::NotFound, "not_found")),
            (PeerNotice::Ended, PeerNotice::Ended)
        );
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
        fn only_not_found_error_means_peer_has_no_replica(
            class in prop::sample::select(vec![
                Class::Failed, Class::Usage, Class::Refused, Class::NotFound, Class::Unreachable,
            ]),
            code in prop_oneof![
                "[a-z_]{1,20}",
                prop::sample::select(PERMANENT_ERRORS.to_vec()).prop_map(|code| code.word().to_owned()),
            ],
        ) {
            let told = classify_response(&Err(Refusal::new(class, &code, "why")));
            let kept = PERMANENT_ERRORS.iter().any(|kept| kept.word() == code);
            prop_assert_eq!(told == PeerNotice::Ended, class == Class::NotFound && !kept);
            prop_assert_eq!(told == PeerNotice::Kept, kept);
        }
    }
}
