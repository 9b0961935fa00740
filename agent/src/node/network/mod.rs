//! Requests to and from other hosts and paired sites.

pub mod admission;
pub mod answers;
pub mod connectivity;
pub mod keep_alives;
pub mod peer_contact;
pub mod peers;
pub mod rpc;
pub mod targets;
