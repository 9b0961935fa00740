//! Chooses the kept point to prune when disk space is low ([`crate::decide::replica_host::default_retention`]).
//!
//! What a point frees is known only after its merge, so points are pruned one at a time.

use std::collections::BTreeSet;

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::model::{HeldPoint, PointName, Replica};
use landfall_replica::folder::{Merges, PointEntry};
use landfall_store::State;
use tokio::time::timeout;

use super::Space;
use super::merge::LOCK_TIMEOUT;
use crate::decide::replica_host::default_retention::{
    headroom, is_in_outage, largest_safe_merge, may_prune_for, oldest_prunable,
};
use crate::decide::replica_host::quota::{self, Limit};
use crate::node::workers::blocking::blocking;

/// A kept point that has to make room for new data.
pub(crate) struct PrunablePoint {
    pub(crate) replica: Replica,
    pub(crate) point: PointName,
    pub(crate) kept_at: UnixMillis,
}

impl Space {
    /// Returns the oldest kept point among those that take the space which a replica on this host lacks.
    pub(crate) async fn next_prunable_point(&self) -> Result<Option<PrunablePoint>, Refusal> {
        let state = self.node.state();
        let has_kept = |replica: &Replica| state.vm(replica.vm.id).kept_points().next().is_some();
        let is_local = |replica: &&Replica| replica.is_kept_at(self.node.me);
        if !self.node.consensus.has_caught_up() || !state.vms.replicas.values().filter(is_local).any(has_kept) {
            return Ok(None);
        }
        let this = self.clone();
        let mut prunable = Vec::new();
        for (replica, is_urgent) in blocking(move || Ok(this.crowded_replicas())).await? {
            match self.inspect_kept_points(replica, is_urgent).await {
                // The merge may free enough.
                Ok((Merges::Unfinished, _)) => return Ok(None),
                Ok((Merges::Done, point)) => prunable.extend(point),
                // While a replica cannot merge, pruning its points frees nothing.
                Ok(_) | Err(_) => {}
            }
        }
        Ok(prunable.into_iter().min_by_key(|point| point.kept_at))
    }

    /// Returns the replicas that share a limit which is nearly reached, each with whether that is urgent. Performs
    /// blocking I/O.
    fn crowded_replicas(&self) -> Vec<(Replica, bool)> {
        let (state, me, now) = (self.node.state(), self.node.me, self.node.retention_clock.now());
        let local = || state.vms.replicas.values().filter(|replica| replica.is_kept_at(me));
        let (mut measured, mut crowded) = (BTreeSet::new(), Vec::new());
        for replica in local().filter(|replica| !state.vm(replica.vm.id).ended_at().is_some()) {
            let refused = self.shortages().get(&replica.vm.id).map(|shortage| shortage.needed);
            let is_first =
                measured.insert((&replica.primary, &replica.storage, state.vm(replica.vm.id).makes_own_points()));
            let limit = if self.is_merge_at_risk(replica) {
                self.space_above_reserve(&state, replica).map(|allowance| allowance.limit)
            } else if is_first || refused.is_some() {
                self.nearly_reached_limit(replica, refused.unwrap_or(0))
            } else {
                None
            };
            let may_prune =
                |limit: &Limit| self.is_own_shortage(&state, replica, limit) && may_prune_for(&state, replica, me, now);
            let Some(limit) = limit.filter(may_prune) else { continue };
            let shares_limit = |other: &&Replica| {
                other.primary == replica.primary
                    && (other.storage == replica.storage || matches!(limit, Limit::Quota(_)))
            };
            let is_urgent = refused.is_some() || is_in_outage(&state, replica, me);
            crowded.extend(local().filter(shares_limit).map(|other| (other.clone(), is_urgent)));
        }
        crowded.sort_by_key(|(replica, is_urgent)| (replica.vm.id, !is_urgent));
        crowded.dedup_by_key(|(replica, _)| replica.vm.id);
        crowded
    }

    /// Returns the limit that leaves `replica` too little for `bytes` and the change sets after them. Performs blocking
    /// I/O.
    fn nearly_reached_limit(&self, replica: &Replica, bytes: u64) -> Option<Limit> {
        let total = self.space_balance(replica)?.total;
        let allowance = self.available_space(replica.vm.id, Some(bytes.saturating_add(headroom(total))))?;
        let size = if let Limit::Quota(quota) = allowance.limit { quota.min(total) } else { total };
        (allowance.bytes < bytes.saturating_add(headroom(size))).then_some(allowance.limit)
    }

    /// Returns true if a merge of `replica` will soon no longer fit. From then on, pruning its points would free
    /// nothing. Performs blocking I/O.
    fn is_merge_at_risk(&self, replica: &Replica) -> bool {
        let folder = self.stores.folder(&replica.storage, replica.vm.id);
        folder.ok().zip(self.space_balance(replica)).is_some_and(|(folder, balance)| {
            // A running merge has reserved its space, which must not count against it.
            let free = balance.free.saturating_sub(balance.kept);
            self.merge_sizes.lock().any_exceeds(&folder, largest_safe_merge(free, balance.total))
        })
    }

    /// Returns false if other sites are the reason why `replica` is near `limit`. Performs blocking I/O.
    fn is_own_shortage(&self, state: &State, replica: &Replica, limit: &Limit) -> bool {
        let has_its_share = || {
            let (own, others) = self.usage_by_primary(state, replica);
            others.is_empty() || quota::must_leave_reserve(own, &others)
        };
        !matches!(limit, Limit::Reserve(_)) || is_in_outage(state, replica, self.node.me) || has_its_share()
    }

    /// Returns the state of the merges of `replica`, and its oldest point that may be pruned.
    async fn inspect_kept_points(
        &self,
        replica: Replica,
        is_urgent: bool,
    ) -> Result<(Merges, Option<PrunablePoint>), Refusal> {
        let Ok(mut store) = timeout(LOCK_TIMEOUT, self.stores.store(&replica).await?.lock_owned()).await else {
            return Ok((Merges::Waiting, None));
        };
        let node = self.node.clone();
        blocking(move || {
            let merges = store.merge_some(&|| false)?;
            let held = |point: &PointEntry| HeldPoint {
                point: point.sequence,
                is_abandoned: false,
                holds: store.holds(point),
            };
            let holds: Vec<HeldPoint> = store.manifest().points.iter().map(held).collect();
            let mut points = store.points();
            points.retain(|point| store.manifest().point(point.sequence).is_some());
            let time = (node.retention_clock.now(), node.config.testing.day_ms());
            let oldest = oldest_prunable(&node.state(), &replica, (&points, &holds), time, is_urgent);
            Ok((merges, oldest.map(|(kept_at, point)| PrunablePoint { replica, point, kept_at })))
        })
        .await
    }
}
