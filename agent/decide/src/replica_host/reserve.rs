//! Computes the disk space that replication reserves for failed-over VMs, and warns when that space runs low.

use landfall_api::shapes::doctor::{Finding, Level};
use landfall_proto::id::MemberId;
use landfall_proto::message::site::StorageRoom;
use landfall_store::State;
use landfall_store::settings::{Values, effective};

use super::share::size;
use crate::codes;

/// The default reserve is 1/N of a file system, up to [`DEFAULT_MOST`].
const DEFAULT_PART: u64 = 20;
/// Upper limit of the default reserve. More would stop replication on large storage that routinely runs nearly full.
const DEFAULT_MOST: u64 = 20 << 30;

/// Lower limit of the critical threshold: the amount that fast guests write between two checks of free space.
const LAST_LEAST: u64 = 1 << 30;

/// The remedy for low disk space.
pub const FREE_ROOM: &str =
    "enlarge the storage, or delete old recovery points with `landfall point remove VM --older-than 1d`";

/// Returns the failover reserve for a file system of `bytes`.
pub fn of(settings: &Values, bytes: u64) -> u64 {
    let set = effective(settings, "failover_reserve").and_then(|gibibytes| gibibytes.parse::<u64>().ok());
    set.map_or((bytes / DEFAULT_PART).min(DEFAULT_MOST), |gibibytes| gibibytes << 30)
}

/// Returns the free space below which the recovery points of failed-over VMs are pruned to keep the guests running.
///
/// On large storage this is half of the default reserve, so the alert comes hours earlier. A larger reserve only makes
/// the alert earlier still.
pub fn last_of(settings: &Values, bytes: u64) -> u64 {
    (of(settings, bytes) / 2).clamp(LAST_LEAST, DEFAULT_MOST / 2).min(bytes / DEFAULT_PART)
}

/// Returns true if pruning points that use `bytes` frees enough to matter, given the critical `threshold`.
pub fn is_worth_giving_up(bytes: u64, last: u64) -> bool {
    bytes >= (last / 100).max(1 << 20)
}

/// Returns a finding if a storage location of `member` has replicas and less free space than its reserve.
pub fn finding(state: &State, member: MemberId, room: &StorageRoom) -> Option<Finding> {
    let StorageRoom { storage, free, reserve } = room;
    let here = || state.replicas.values().filter(|one| one.storage == *storage && one.is_kept_at(member));
    if free >= reserve || here().next().is_none() {
        return None;
    }
    let node = &state.members.get(&member)?.node;
    let writes = here().any(|one| state.vm(one.vm.id).promotion.is_some_and(|promotion| promotion.holder == member));
    let (level, code, message) = match writes {
        true => (
            Level::Critical,
            codes::FAILOVER_ROOM_LOW,
            format!("the VMs that are failed over to {node} have only {} of disk space left", size(*free)),
        ),
        false => (
            Level::Warning,
            codes::RESERVE_USED,
            format!(
                "{node} has only {} free for what VMs write after a failover, less than the reserve of {}",
                size(*free),
                size(*reserve)
            ),
        ),
    };
    let about = format!("{node}:{storage}");
    Some(Finding { level, code: code.to_owned(), about, message, remedy: FREE_ROOM.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_follows_the_size_unless_it_is_set() {
        assert_eq!([100 << 30, 10 << 40].map(|bytes| of(&Values::new(), bytes)), [5 << 30, 20 << 30]);
        let set = |value: &str| Values::from([("failover_reserve".to_owned(), value.to_owned())]);
        assert_eq!([of(&set("0"), 1 << 40), of(&set("300"), 1 << 40)], [0, 300 << 30]);
        assert_eq!([320 << 20, 9 << 40].map(|bytes| last_of(&Values::new(), bytes)), [16 << 20, 10 << 30]);
        assert_eq!(["0", "300"].map(|value| last_of(&set(value), 1 << 40)), [1 << 30, 10 << 30]);
    }
}
