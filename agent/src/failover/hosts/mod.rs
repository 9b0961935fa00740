//! What every host does about VMs that it may not run (R18).
//!
//! - `locks` bars them, and `bars` ends marks whose owners have ended;
//! - `strays` deals with a VM that is here although the records have it elsewhere;
//! - `given_up` stops what a host still runs of a failover that was taken back without it.

pub(super) mod bars;
pub(super) mod given_up;
pub(super) mod locks;
pub(super) mod strays;
