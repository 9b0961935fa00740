//! The refusal while the CAP has no owner, or the owner cannot be reached.

use landfall_proto::{Class, Code, Refusal};

/// The refusal, with what to check.
pub fn no_quorum() -> Refusal {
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
