//! The source site's side of a planned failover. `handover` stops the VM and hands it to the other site, and
//! `remote_state` asks whether the VM runs there.

pub(super) mod handover;
pub mod remote_state;
