//! Cluster-wide operations on a single VM: status queries, operator commands, and requests from its paired site.
//!
//! Each part imports only those after it, which `tests/tidy` checks: `actions`, `status`, `extension`, `peer`,
//! `versions`, `census`, `context`, `monitoring`, `placements`, `run_log`, `requests`.

pub mod actions;
pub(crate) mod census;
pub mod context;
pub(crate) mod extension;
pub mod monitoring;
pub mod peer;
pub mod placements;
pub(crate) mod requests;
pub mod run_log;
pub mod status;
pub mod versions;
