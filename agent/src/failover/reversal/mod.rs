//! The two halves of reversing a replication after a failover.

pub(super) mod where_it_ran;
pub(super) mod where_it_runs;
