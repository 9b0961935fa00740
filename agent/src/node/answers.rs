//! Helpers for responses between agents: the size limit for lists, and the error for an unexpected response.

use landfall_proto::{Class, Refusal, codec};
use serde::Serialize;

use crate::codes;

/// The maximum encoded size of a list in a response. Two such lists fit into one frame.
pub const LIST_BYTES: usize = 24 << 10;

/// Returns how many leading `items` fit into [`LIST_BYTES`] when encoded.
pub fn fits<T: Serialize>(all: &[T]) -> usize {
    let mut bytes = 0;
    let small = |one: &&T| {
        bytes += codec::encode(one).map_or(LIST_BYTES, |encoded| encoded.len());
        bytes <= LIST_BYTES
    };
    all.iter().take_while(small).count()
}

/// Returns the error for a response whose type does not match the request.
pub fn mismatched(who: &str) -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::PROTOCOL,
        format!("{who} sent an answer that does not match the request (protocol error)"),
    )
}
