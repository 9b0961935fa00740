//! Plans runs. A plan lists the VMs of a failover, move, failback, drill or restore with their recovery points and
//! hosts, along with warnings and blockers. A dry run shows the plan; a real run commits it if there are no blockers.

pub(super) mod arrival;
pub(super) mod failback;
pub(super) mod failback_rounds;
pub(super) mod failover;
pub(super) mod last_run;
pub mod lost_host;
pub(crate) mod options;
pub(super) mod planned_move;
pub mod restore;
pub(super) mod second_versions;
pub mod space_check;
pub(super) mod storage_faults;
