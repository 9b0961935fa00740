//! Commits and confirmed reads, which need a quorum of this site's hosts.

pub mod confirm;
pub mod no_quorum;
pub mod propose;
pub mod rollback_gate;
