//! Limits how much a primary site may store on a node, by its quota, other primaries' needs and the failover reserve.

use std::collections::{BTreeMap, BTreeSet};

use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::peer::QuotaUse;
use landfall_proto::display::format_size;
use landfall_proto::id::{Fqdn, MemberId, NodeName};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Code, Refusal};
use landfall_store::State;

use super::reserve::FREE_SPACE_REMEDY;
use crate::codes;

/// The remedy for full storage if the VM retains no older recovery points.
const ENLARGE_REMEDY: &str = "enlarge the storage, or run `landfall storage list` to see what else uses it";

/// Space reserved for the next change set of each replica from other primaries.
const RESERVED_PER_REPLICA: u64 = 256 << 20;

/// At most 1/N of a file system is reserved for other primaries.
const RESERVED_DIVISOR: u64 = 10;

/// The use of a quota that raises a warning, early enough to raise the quota before replication stops.
const WARNING_PERCENT: u64 = 80;

/// The space that a primary site may still use on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpaceAllowance {
    /// The remaining space.
    pub bytes: u64,
    /// The node to which the allowance applies.
    pub node: NodeName,
    /// The bytes that the primary's replicas use or are about to use on the node.
    pub used_bytes: u64,
    /// The limit that determines the allowance.
    pub limit: Limit,
}

/// A limit on a primary site's disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Limit {
    /// The primary's quota in bytes.
    Quota(u64),
    /// The bytes of the file system that are reserved for other primaries.
    Kept(u64),
    /// The bytes of the file system that are reserved for failovers.
    Reserve(u64),
}

/// Returns the nodes that store the files of `replica` or are copying them.
pub fn storing_nodes(replica: &Replica) -> BTreeSet<MemberId> {
    let joiner = replica.joiner.map(|joiner| joiner.member);
    replica.in_sync.iter().copied().chain([replica.receiver()]).chain(joiner).collect()
}

/// Returns what counts against the quota of `primary` on each node, given the `size` of a replica.
pub fn usage_by_node(state: &State, primary: &Fqdn, size: impl Fn(&Replica) -> u64) -> BTreeMap<MemberId, u64> {
    let mut usage = BTreeMap::<MemberId, u64>::new();
    for replica in state.vms.replicas.values().filter(|replica| replica.primary == *primary) {
        let bytes = size(replica);
        for member in storing_nodes(replica) {
            let sum = usage.entry(member).or_default();
            *sum = sum.saturating_add(bytes);
        }
    }
    usage
}

/// Returns each paired site that has a quota, with that quota.
pub fn quotas(state: &State) -> impl Iterator<Item = (&Fqdn, u64)> {
    state.peers.keys().filter_map(|cap| Some((cap, state.trust.allowance(cap).quota.0?)))
}

/// Returns a warning if the site `primary` has nearly used up its quota.
pub fn low_quota_finding(primary: &Fqdn, usage: &QuotaUse) -> Option<Problem> {
    let message = format!("the site's replicas have nearly reached their quota: {usage}");
    let remedy = format!(
        "run `landfall authorization add {primary} --quota SIZE` with a larger size, or keep fewer recovery points; \
         near the quota, that site's oldest rewind points are pruned, and then its replication stops"
    );
    (usage.used_bytes > 0 && usage.percent() >= WARNING_PERCENT)
        .then(|| Problem::warning(codes::QUOTA_LOW, primary, message, remedy))
}

/// Returns the space to reserve for `others` replicas of other primaries on a file system of `size`.
pub fn reserved_for_others(size: u64, others: usize) -> u64 {
    RESERVED_PER_REPLICA.saturating_mul(others as u64).min(size / RESERVED_DIVISOR)
}

/// Returns true if a primary that uses `own_bytes` must leave the reserved space to the other primaries, whose usage is
/// in `others`. Only primaries with below-average usage may use that space.
pub fn must_leave_reserve(own_bytes: u64, others: &[u64]) -> bool {
    let others_total: u128 = others.iter().copied().map(u128::from).sum();
    !others.is_empty() && u128::from(own_bytes) * others.len() as u128 >= others_total
}

/// Returns the error for changes of `replica` that need more space than `site` allows. Both sites display it.
pub fn space_limit_error(replica: &Replica, site: &str, needed: u64, allowance: &SpaceAllowance) -> Refusal {
    let primary = &replica.primary;
    let shortfall = format!(
        "the changes need at least {}, and {} are available",
        format_size(needed),
        format_size(allowance.bytes)
    );
    let SpaceAllowance { node, used_bytes, .. } = allowance;
    let fewer_points_remedy = "keep fewer recovery points (`landfall vm set VM --recovery-points N`), or delete held \
         ones there (`landfall point remove VM --point N`)";
    let (code, why, remedy) = match allowance.limit {
        Limit::Quota(quota) => (
            codes::OVER_QUOTA,
            format!("the next changes would exceed the quota of {}", format_size(quota)),
            format!("run `landfall authorization add {primary} --quota SIZE` at {site} with a larger size"),
        ),
        Limit::Kept(reserved_bytes) => (
            codes::ROOM_KEPT,
            format!(
                "the next changes do not fit because the last {} are reserved for other primary sites",
                format_size(reserved_bytes)
            ),
            format!("free disk space in the storage location of {node}"),
        ),
        // Report this as a disk failure, so that a node with more space takes over the replica.
        Limit::Reserve(reserve) => {
            let message = format!(
                "the storage of {node} at {site} is too full for the next changes (the last {} are reserved for \
                 failovers); {shortfall}",
                format_size(reserve)
            );
            let space_remedy = if replica.recovery_points == 0 { ENLARGE_REMEDY } else { FREE_SPACE_REMEDY };
            return Refusal::new(Class::Failed, Code::DiskFull.word(), message)
                .field("failover_reserve")
                .remedy(format!("at {site}, {space_remedy}; replication then continues automatically"));
        }
    };
    let message = format!(
        "the replicas of {primary} use {} on {node} at {site}, and {why}; {shortfall}",
        format_size(*used_bytes)
    );
    Refusal::new(Class::Failed, code, message)
        .remedy(format!("{remedy}, or {fewer_points_remedy}; replication then continues automatically"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warning_starts_at_four_fifths_of_the_quota() {
        let finding = |used_bytes, quota_bytes| {
            let usage = QuotaUse { quota_bytes, used_bytes, node: Some("r1".parse().unwrap()) };
            low_quota_finding(&"acme.test".parse().unwrap(), &usage)
        };
        assert_eq!(finding((8 << 30) - 1, 10 << 30), None);
        assert!(finding(8 << 30, 10 << 30).unwrap().message.ends_with("8.0 GiB of 10.0 GiB (80%) on r1"));
        assert!(finding(1, 0).is_some() && finding(0, 0).is_none());
    }

    #[test]
    fn last_free_space_is_reserved_for_sites_with_below_average_usage() {
        assert!(!must_leave_reserve(900, &[]));
        assert!(must_leave_reserve(900, &[100]) && !must_leave_reserve(100, &[900]));
        assert!(must_leave_reserve(500, &[600, 10, 10]), "the second largest as well");
        assert_eq!(
            [reserved_for_others(1 << 40, 0), reserved_for_others(1 << 40, 4), reserved_for_others(20 << 20, 4)],
            [0, 1 << 30, 2 << 20]
        );
        assert_eq!(
            [format_size(14 << 20), format_size(3 << 29), format_size(1 << 40)],
            ["14.0 MiB", "1.5 GiB", "1.0 TiB"]
        );
    }
}
