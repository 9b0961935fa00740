//! The error for a cluster without a reachable leader.

use landfall_proto::{Class, Code, Refusal};

/// Returns the error for a cluster without a reachable leader.
pub fn no_quorum_error() -> Refusal {
    Refusal::new(
        Class::Unreachable,
        Code::NoQuorum.word(),
        "the site has no reachable leader and may have lost its quorum",
    )
    .remedy(
        "run `landfall cluster status`, and make sure that more than half of the voting hosts are up and can \
         reach each other",
    )
}
