//! Helpers for responses between agents: the size limit for lists, and the error for an unexpected response.

use landfall_proto::{Class, Refusal, codec};
use serde::Serialize;

use crate::codes;

/// The maximum encoded size of a list in a response. Two such lists fit into one frame.
pub const LIST_BYTES_MAX: usize = 24 << 10;

/// Returns how many leading `items` fit into [`LIST_BYTES_MAX`] when encoded.
pub fn count_fitting<T: Serialize>(items: &[T]) -> usize {
    let mut bytes = 0;
    let within_limit = |item: &&T| {
        bytes += codec::encode(item).map_or(LIST_BYTES_MAX, |encoded| encoded.len());
        bytes <= LIST_BYTES_MAX
    };
    items.iter().take_while(within_limit).count()
}

/// Returns the error for a response whose type does not match the request.
pub fn unexpected_response_error(responder: &str) -> Refusal {
    Refusal::new(
        Class::Failed,
        codes::PROTOCOL,
        format!("{responder} sent an answer that does not match the request (protocol error)"),
    )
    .remedy(Refusal::UPGRADE)
}
