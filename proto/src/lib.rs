//! The wire protocol between Landfall's agents and primaries: identities, messages, framing, TLS and QUIC.
//!
//! This crate contains no policy: the store decides what is committed, and the agent decides what to do.

pub mod alpn;
#[doc(hidden)]
pub mod atomic_file;
pub mod authority;
pub mod calls;
pub mod certificate;
pub mod client;
pub mod codec;
#[doc(hidden)]
pub mod codes;
mod congestion;
pub mod display;
pub mod endpoint;
pub mod extension;
pub mod feature;
pub mod frame;
pub mod id;
pub mod invitation;
pub mod level;
pub mod limits;
pub mod machine;
pub mod message;
pub mod model;
pub mod planted;
mod received_text;
pub mod refusal;
pub mod replica_record;
pub mod seam;
pub mod selftest;
pub mod trust;
pub mod unusual_change;
pub mod verb;

pub use refusal::{Class, Code, Refusal};
