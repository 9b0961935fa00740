//! Computes the disk space that replication reserves for failed-over VMs, and warns when that space runs low.

use landfall_api::shapes::doctor::{Level, Problem};
use landfall_proto::display::format_size;
use landfall_proto::id::MemberId;
use landfall_proto::message::site::FreeSpace;
use landfall_store::Settings;
use landfall_store::State;

use crate::codes;

/// The default reserve is 1/N of a file system, up to [`DEFAULT_MAX`].
const DEFAULT_DIVISOR: u64 = 20;
/// Upper limit of the default reserve. More would stop replication on large storage that routinely runs nearly full.
const DEFAULT_MAX: u64 = 20 << 30;

/// Lower limit of the critical threshold: the amount that fast guests write between two checks of free space.
const CRITICAL_THRESHOLD_MIN: u64 = 1 << 30;

/// The remedy for low disk space.
pub const FREE_SPACE_REMEDY: &str =
    "enlarge the storage, or delete old recovery points with `landfall point remove VM --older-than 1d`";

/// Returns the failover reserve for a file system of `bytes`.
pub fn reserve_bytes(settings: &Settings, bytes: u64) -> u64 {
    settings.failover_reserve.unwrap_or((bytes / DEFAULT_DIVISOR).min(DEFAULT_MAX))
}

/// Returns the free space below which the recovery points of failed-over VMs are pruned to keep the guests running.
///
/// On large storage this is half of the default reserve, so the alert comes hours earlier. A larger reserve only makes
/// the alert earlier still.
pub fn critical_threshold(settings: &Settings, bytes: u64) -> u64 {
    (reserve_bytes(settings, bytes) / 2).clamp(CRITICAL_THRESHOLD_MIN, DEFAULT_MAX / 2).min(bytes / DEFAULT_DIVISOR)
}

/// Returns true if pruning points that use `bytes` frees enough to matter, given the critical `threshold`.
pub fn is_worth_pruning(bytes: u64, threshold: u64) -> bool {
    bytes >= (threshold / 100).max(1 << 20)
}

/// Returns a finding if a storage location of `member` has replicas and less free space than its reserve.
pub fn low_space_finding(state: &State, member: MemberId, space: &FreeSpace) -> Option<Problem> {
    let FreeSpace { storage, free, reserve } = space;
    let replicas =
        || state.vms.replicas.values().filter(|replica| replica.storage == *storage && replica.is_kept_at(member));
    if free >= reserve || replicas().next().is_none() {
        return None;
    }
    let node = &state.cluster.members.get(&member)?.node;
    let has_failover =
        replicas().any(|replica| state.vm(replica.vm.id).failover().is_some_and(|failover| failover.host == member));
    let (level, code, message) = match has_failover {
        true => (
            Level::Critical,
            codes::FAILOVER_ROOM_LOW,
            format!("the VMs that are failed over to {node} have only {} of disk space left", format_size(*free)),
        ),
        false => (
            Level::Warning,
            codes::RESERVE_USED,
            format!(
                "{node} has only {} free for what VMs write after a failover, less than the reserve of {}",
                format_size(*free),
                format_size(*reserve)
            ),
        ),
    };
    let about = format!("{node}:{storage}");
    Some(Problem::new(level, code, about, message, FREE_SPACE_REMEDY))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_space_reserved_for_failover_scales_with_storage_size_unless_configured() {
        assert_eq!([100 << 30, 10 << 40].map(|bytes| reserve_bytes(&Settings::default(), bytes)), [5 << 30, 20 << 30]);
        let set = |value: &str| Settings::resolve(&[("failover_reserve".to_owned(), value.to_owned())].into());
        assert_eq!([reserve_bytes(&set("0"), 1 << 40), reserve_bytes(&set("300"), 1 << 40)], [0, 300 << 30]);
        assert_eq!(
            [320 << 20, 9 << 40].map(|bytes| critical_threshold(&Settings::default(), bytes)),
            [16 << 20, 10 << 30]
        );
        assert_eq!(["0", "300"].map(|value| critical_threshold(&set(value), 1 << 40)), [1 << 30, 10 << 30]);
    }
}
