//! Answers between agents: what fits into one, and those that cannot be used.

use landfall_proto::{Class, Refusal, codec};
use serde::Serialize;

use crate::codes;

/// What one list may take of an answer: two fit into a frame.
pub const LIST_BYTES: usize = 24 << 10;

/// How many of `all`, from the first, take no more than [`LIST_BYTES`].
pub fn fits<T: Serialize>(all: &[T]) -> usize {
    let mut bytes = 0;
    let small = |one: &&T| {
        bytes += codec::encode(one).map_or(LIST_BYTES, |encoded| encoded.len());
        bytes <= LIST_BYTES
    };
    all.iter().take_while(small).count()
}

/// `who` sent an answer of a kind that the request cannot have.
pub fn mismatched(who: &str) -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::PROTOCOL,
        format!("{who} sent an answer that does not match the request (protocol error)"),
    )
}
