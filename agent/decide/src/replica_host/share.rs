//! How much a primary may still store on a node: by its quota, by what other primaries need, and by the reserve.

use landfall_proto::id::NodeName;
use landfall_proto::model::Replica;
use landfall_proto::{Class, Code, Refusal};

use super::reserve::FREE_ROOM;
use crate::codes;

/// What helps a VM that keeps no older points.
const ENLARGE: &str = "enlarge the storage, or run `landfall storage list` to see what else uses it";

/// What stays free for the next change set of each replica of other primaries.
const KEPT_FOR_EACH: u64 = 256 << 20;

/// No more than this part of a file system is kept free for them.
const KEPT_PART: u64 = 10;

/// How much a primary may still store, and what limits it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Room {
    /// The bytes.
    pub bytes: u64,
    /// The node on which they are counted.
    pub node: NodeName,
    /// What its replicas take there, with what they are about to.
    pub taken: u64,
    /// What limits it.
    pub limit: Limit,
}

/// What limits a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// Its quota, of so many bytes.
    Quota(u64),
    /// So many bytes of the file system are kept for other primaries.
    Kept(u64),
    /// So many bytes of the file system are reserved for failovers.
    Reserve(u64),
}

/// The bytes that are kept free for so many replicas of other primaries, on a file system of `size`.
pub fn kept(size: u64, others: usize) -> u64 {
    KEPT_FOR_EACH.saturating_mul(others as u64).min(size / KEPT_PART)
}

/// Whether a primary that takes `own` must leave that room to the primaries that take `others`: the room is for those
/// that take less than the average.
pub fn must_leave(own: u64, others: &[u64]) -> bool {
    let together: u128 = others.iter().copied().map(u128::from).sum();
    !others.is_empty() && u128::from(own) * others.len() as u128 >= together
}

/// A size for people.
pub fn size(bytes: u64) -> String {
    let (unit, shift) =
        [("TiB", 40), ("GiB", 30)].into_iter().find(|(_, shift)| bytes >> shift > 0).unwrap_or(("MiB", 20));
    let tenths = (u128::from(bytes) * 10) >> shift;
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}

/// Why the replication of `replica` to the cluster `here` waits, whose changes have `needed` more room. Both sites show it.
pub fn refusal(replica: &Replica, here: &str, needed: u64, room: &Room) -> Refusal {
    let primary = &replica.primary;
    let lack = format!("the changes need at least {}, and {} are available", size(needed), size(room.bytes));
    let Room { node, taken, .. } = room;
    let fewer = "keep fewer recovery points (`landfall vm set VM --recovery-points N`)";
    let (code, why, remedy) = match room.limit {
        Limit::Quota(quota) => (
            codes::OVER_QUOTA,
            format!("the next changes would exceed the quota of {}", size(quota)),
            format!("run `landfall authorization add {primary} --quota SIZE` at {here} with a larger size"),
        ),
        Limit::Kept(kept) => (
            codes::ROOM_KEPT,
            format!("the next changes do not fit because the last {} are reserved for other primary sites", size(kept)),
            format!("free disk space in the storage location of {node}"),
        ),
        // A fault of the disk, so that a node with more room takes the replica over.
        Limit::Reserve(reserve) => {
            let message = format!(
                "the storage of {node} at {here} is too full for the next changes (the last {} are reserved for \
                 failovers); {lack}",
                size(reserve)
            );
            let free_room = if replica.recovery_points == 0 { ENLARGE } else { FREE_ROOM };
            return Refusal::new(Class::Failed, Code::DiskFull.word(), message)
                .field("failover_reserve")
                .remedy(format!("at {here}, {free_room}; replication then continues automatically"));
        }
    };
    let message = format!("the replicas of {primary} use {} on {node} at {here}, and {why}; {lack}", size(*taken));
    Refusal::new(Class::Failed, code, message)
        .remedy(format!("{remedy}, or {fewer}; replication then continues automatically"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_room_is_for_the_primaries_that_take_less_than_the_average() {
        assert!(!must_leave(900, &[]));
        assert!(must_leave(900, &[100]) && !must_leave(100, &[900]));
        assert!(must_leave(500, &[600, 10, 10]), "the second largest as well");
        assert_eq!([kept(1 << 40, 0), kept(1 << 40, 4), kept(20 << 20, 4)], [0, 1 << 30, 2 << 20]);
        assert_eq!([size(14 << 20), size(3 << 29), size(1 << 40)], ["14.0 MiB", "1.5 GiB", "1.0 TiB"]);
    }
}
