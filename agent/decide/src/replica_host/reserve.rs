//! The room that replication leaves for the night, and what is said when it is short.

use landfall_api::shapes::doctor::{Finding, Level};
use landfall_proto::id::MemberId;
use landfall_proto::message::site::StorageRoom;
use landfall_store::State;
use landfall_store::settings::{Values, effective};

use super::share::size;
use crate::codes;

/// By default this part of a file system is reserved, up to [`DEFAULT_MOST`].
const DEFAULT_PART: u64 = 20;
/// More would stop replication on large storage that is nearly full, and has worked so for years.
const DEFAULT_MOST: u64 = 20 << 30;

/// What fast guests write between two looks at their room.
const LAST_LEAST: u64 = 1 << 30;

/// What helps where room is short.
pub const FREE_ROOM: &str =
    "enlarge the storage, or delete old recovery points with `landfall point remove VM --older-than 1d`";

/// The reserve on a file system of `bytes`.
pub fn of(settings: &Values, bytes: u64) -> u64 {
    let set = effective(settings, "failover_reserve").and_then(|gibibytes| gibibytes.parse::<u64>().ok());
    set.map_or((bytes / DEFAULT_PART).min(DEFAULT_MOST), |gibibytes| gibibytes << 30)
}

/// Below this much free room, the points of failed-over VMs give way to the guests. On large storage that is half of the
/// usual reserve, so the alert comes hours before. A larger reserve only makes the alert earlier.
pub fn last_of(settings: &Values, bytes: u64) -> u64 {
    (of(settings, bytes) / 2).clamp(LAST_LEAST, DEFAULT_MOST / 2).min(bytes / DEFAULT_PART)
}

/// Whether points that take `bytes` are worth giving up for guests that have less than their `last` room left.
pub fn is_worth_giving_up(bytes: u64, last: u64) -> bool {
    bytes >= (last / 100).max(1 << 20)
}

/// What is wrong with the room at one storage location of `member`.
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
