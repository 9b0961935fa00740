//! The framing of QUIC datagrams in a TCP stream. Inside TLS, each side sends a greeting followed by datagrams, each
//! with a two-byte length prefix.

use thiserror::Error;

use crate::endpoint::Role;
use crate::limits::STREAM_DATAGRAM_MAX;

/// The length of a greeting in bytes.
pub const GREETING_LEN: usize = 10;

/// Returns the greeting for `role`: the program name, the framing version and the role.
pub const fn greeting(role: Role) -> [u8; GREETING_LEN] {
    match role {
        Role::Control => *b"landfall1c",
        Role::Data => *b"landfall1d",
    }
}

/// Parses a greeting and returns its role.
pub fn role_of(bytes: &[u8]) -> Option<Role> {
    [Role::Control, Role::Data].into_iter().find(|role| greeting(*role) == bytes)
}

/// An invalid datagram length, which closes the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("a datagram of {0} bytes was announced, and 1 to {STREAM_DATAGRAM_MAX} are allowed")]
pub struct BadLength(pub usize);

fn check_length(length: usize) -> Result<usize, BadLength> {
    if (1..=STREAM_DATAGRAM_MAX).contains(&length) { Ok(length) } else { Err(BadLength(length)) }
}

/// Appends `datagram` to `stream`.
pub fn put(datagram: &[u8], stream: &mut Vec<u8>) -> Result<(), BadLength> {
    stream.extend((check_length(datagram.len())? as u16).to_be_bytes());
    stream.extend_from_slice(datagram);
    Ok(())
}

/// Removes and returns the first datagram in `stream`, or returns `None` if it is incomplete.
pub fn take<'a>(stream: &mut &'a [u8]) -> Result<Option<&'a [u8]>, BadLength> {
    let Some((length, rest)) = stream.split_first_chunk() else { return Ok(None) };
    let Some((datagram, rest)) = rest.split_at_checked(check_length(u16::from_be_bytes(*length).into())?) else {
        return Ok(None);
    };
    *stream = rest;
    Ok(Some(datagram))
}
