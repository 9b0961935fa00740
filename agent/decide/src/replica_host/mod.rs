//! Decisions on the receiving side of replication: replica placement, disk space limits and retention.

pub mod arrival_times;
pub mod comparisons;
pub mod copies;
pub mod default_retention;
pub mod disk_identity;
pub mod folder_import;
pub mod folder_origin;
pub mod former_replica;
pub mod holds;
pub mod journal_pruning;
pub mod kept_points;
pub mod leftover;
pub mod placement;
pub mod points;
pub mod quota;
pub mod rebuild;
pub mod replaced_points;
pub mod reported_restores;
pub mod reserve;
pub mod retention_loss;
pub mod storage_limits;
pub mod take_over;
pub mod unusual_change;
