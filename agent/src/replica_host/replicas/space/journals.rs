//! Prunes rewind journals when disk space is short.

use std::collections::BTreeMap;

use landfall_api::events::Happening;
use landfall_api::shapes::Utc;
use landfall_proto::id::{StorageName, VmId};
use landfall_proto::model::Replica;
use landfall_replica::folder::journal::{Journal, Segment};
use landfall_store::State;

use super::Space;
pub(crate) use crate::decide::replica_host::journal_pruning::PruneFor;
use crate::decide::replica_host::journal_pruning::Shortfall;
use crate::decide::replica_host::quota::Limit;
use crate::latest::Latest;
use crate::replica_host::replicas::stored::is_own_folder;

/// What to do if pruning all journal logs would free less disk space than is needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfTooSmall {
    /// Prune them anyway, because merging their base points may free the rest.
    Remove,
    Spare,
}

impl Space {
    /// Returns the rewind journals at the storage locations that match `filter`, including those of former replicas.
    /// Performs blocking I/O.
    pub(crate) fn scan_journals(&self, filter: impl Fn(&StorageName) -> bool) -> Vec<(VmId, Journal)> {
        let locations = self.node.config.storage.iter().filter(|location| filter(&location.name));
        let folders = locations.flat_map(|location| std::fs::read_dir(&location.path)).flatten().flatten();
        let state = self.node.state();
        folders
            .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
            .filter(|(vm, folder)| state.vms.replicas.contains(vm) || is_own_folder(&state, folder, *vm))
            .filter_map(|(vm, folder)| Some((vm, Journal::of(&folder).ok()?)))
            .collect()
    }

    /// Returns the space that pruning the journal of `replica` on this host would free at once. Performs blocking I/O.
    pub(super) fn journal_bytes(&self, replica: &Replica) -> u64 {
        let folder = self.stores.folder(&replica.storage, replica.vm.id).ok();
        let journal = folder.filter(|_| replica.is_kept_at(self.node.me)).and_then(|folder| Journal::of(&folder).ok());
        journal.map_or(0, |journal| journal.segments.iter().map(Segment::stored_bytes).sum())
    }

    /// Returns the space that the unfinished transfers of the primary of `replica` use, except for the one that
    /// `purpose` names. Performs blocking I/O.
    pub(super) fn other_transfers(&self, state: &State, replica: &Replica, purpose: PruneFor) -> u64 {
        let of_site = state.vms.replicas.values().filter(|other| other.primary == replica.primary);
        let others = of_site.filter(|other| purpose == PruneFor::Stored || other.vm.id != replica.vm.id);
        others.map(|other| self.transfer_bytes(other)).fold(0, u64::saturating_add)
    }

    /// Prunes the oldest journal segments that count against `limit`, to free `bytes` for `replica`. Performs blocking
    /// I/O.
    ///
    /// Stops once running merges will free the rest. Merges lose no history, so replication waits for them instead.
    pub(super) fn prune_segments(
        &self,
        replica: &Replica,
        limit: &Limit,
        mut bytes: u64,
        (purpose, if_too_small): (PruneFor, IfTooSmall),
    ) {
        let (state, now) = (self.node.state(), self.node.outside.clock.wall());
        let is_reserve = matches!(limit, Limit::Reserve(_));
        let usage = if is_reserve { self.usage_of_primaries(&state, replica) } else { BTreeMap::new() };
        let shortfall = Shortfall { state: &state, replica, limit: *limit, purpose, usage };
        // Skip a journal that is being replayed, or from which a failover may be about to choose a rewind point.
        let is_needed = |vm: VmId| {
            state.runs.run_of(vm).is_some_and(|(run, _)| run.options.before.is_some())
                || self.stores.replays.lock().get(&vm).is_some_and(|(_, outcome)| outcome.latest().is_none())
        };
        let journals = self.scan_journals(|storage| *storage == replica.storage || matches!(limit, Limit::Quota(_)));
        let segments = journals.iter().filter(|(vm, _)| !is_needed(*vm));
        let segments: Vec<(VmId, &Segment)> = segments
            .flat_map(|(vm, journal)| journal.segments_using_space().iter().map(|segment| (*vm, segment)))
            .collect();
        let segments = shortfall.pruning_order(segments, |segment| (segment.base, segment.first.at));
        if if_too_small == IfTooSmall::Spare
            && segments.iter().map(|(_, segment)| segment.stored_bytes()).sum::<u64>() < bytes
        {
            return;
        }
        let shares_limit = |other: &Replica| {
            (other.primary == replica.primary || is_reserve)
                && (other.storage == replica.storage || matches!(limit, Limit::Quota(_)))
        };
        // Count segment sizes instead of measuring free space, which some file systems update only later.
        for (vm, segment) in segments {
            if bytes <= self.bytes_being_merged(shares_limit) {
                return;
            }
            if let Err(refusal) = segment.give_way(now) {
                tracing::warn!(%vm, %refusal, "failed to prune a rewind journal to free disk space");
                continue;
            }
            bytes = bytes.saturating_sub(segment.stored_bytes());
            self.stores.retention.merge_queue.add_after_prune(vm);
            let message = format!(
                "disk space is low, so the rewind points of {vm} up to {} were pruned early; add disk space or \
                 lower the `rewind` setting",
                Utc(segment.last.at)
            );
            self.node.events.record(Happening::warning("trail_short", message).vm(vm).node(&self.node.name));
        }
    }
}
