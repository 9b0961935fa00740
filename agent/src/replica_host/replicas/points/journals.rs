//! Lists the rewind journals on this node, keeps them within their limits, and reports their problems.
//!
//! A journal consists of segments, each a base recovery point followed by rewind points.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_proto::display::format_duration;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::data::Tip;
use landfall_proto::message::reading::Note;
use landfall_proto::message::rewind::{JournalListing, Window};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::journal::{Journal, RewindPoint};
use landfall_store::State;
use tokio::time::sleep;

use super::Points;
use crate::codes;
use crate::decide::replica_host::holds;
use crate::decide::replica_host::quota::Limit;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::space::journals::{IfTooSmall, PruneFor};

/// The number of replication intervals without a rewind point that counts as a gap.
const GAP_INTERVALS: u64 = 3;
/// Rewind journals leave one twentieth of the quota free, because a replica host that needs space cannot prune the
/// journals on other nodes.
const QUOTA_HEADROOM_DIVISOR: u64 = 20;

/// Returns the points from which a replay can start. A point that lacks writes is one, as its files are intact.
fn intact_tips(state: &State, vm: VmId, points: &[Point]) -> Vec<Tip> {
    let is_intact = |point: &&Point| point.state == PointState::Listed || state.vm(vm).lacks_writes(point.sequence);
    let listed = points.iter().filter(is_intact);
    listed.map(|point| Tip { sequence: point.sequence, root: point.root }).collect()
}

impl Points {
    /// Returns the replica of `vm`, its folder and its recovery points. Uses the cache to avoid waiting for the store.
    async fn replica_with_points(&self, vm: VmId) -> Result<(Replica, PathBuf, Vec<Point>), Refusal> {
        let replica = self.stores.find_replica(vm).await?;
        let points = match self.stores.stats(vm).await {
            Some(stats) => stats.points,
            None => self.former_points(vm).await?.1,
        };
        self.stores.folder(&replica.storage, vm).map(|folder| (replica, folder, points))
    }

    pub(crate) async fn list_journal(&self, vm: VmId, window: Window) -> Result<JournalListing, Refusal> {
        let (replica, folder, points) = self.replica_with_points(vm).await?;
        let gap_ms = self.gap_threshold_ms(&replica);
        let state = self.node.state();
        let intact = intact_tips(&state, vm, &points);
        let mut journal = blocking(move || Ok(Journal::of(&folder)?.figures(window, &intact, gap_ms))).await?;
        journal.rows.retain(|row| !state.vm(vm).lacks_writes(row.sequence));
        Ok(JournalListing {
            node: self.node.name.clone(),
            rewind_seconds: state.vm(vm).journal_retention(self.node.retention_clock.now()).map(|span| span.as_secs()),
            journal,
            points,
            labels: state.vm(vm).labels(self.node.retention_clock.now()).cloned().collect(),
        })
    }

    fn gap_threshold_ms(&self, replica: &Replica) -> u64 {
        let interval = self.node.config.testing.interval.map(|interval| interval.as_millis() as u64);
        GAP_INTERVALS * interval.unwrap_or(u64::from(u32::from(replica.frequency)) * 1000)
    }

    /// Returns the newest rewind point that had arrived by `time` and that no failover has abandoned. Fails if `time`
    /// is ambiguous because the clock was set back. Performs blocking I/O.
    pub(super) fn find_rewind_point(
        &self,
        replica: &Replica,
        journal: &Journal,
        intact: &[Tip],
        time: UnixMillis,
    ) -> Result<Option<RewindPoint>, Refusal> {
        let vm = replica.vm.id;
        if journal.has_shown_twice(time, self.gap_threshold_ms(replica)) {
            let message = format!(
                "the time is ambiguous because the clock of {} was set back and passed {} twice",
                self.node.name,
                Utc(time)
            );
            let remedy = format!(
                "run `landfall point list {vm} --from {}` to see the points in order, then choose one by number \
                 with --point",
                Utc(time)
            );
            return Err(Refusal::new(Class::Refused, codes::TIME_SHOWN_TWICE, message).field("before").remedy(remedy));
        }
        let state = self.node.state();
        let is_abandoned = holds::abandoned_filter(&state, vm, Some(time));
        Ok(journal.before(time, intact, |sequence| !is_abandoned(sequence) && !state.vm(vm).lacks_writes(sequence)))
    }

    /// Returns the newest usable rewind point of `vm` that had arrived by `time`, without waiting for the store.
    pub(crate) async fn rewind_point_before(&self, vm: VmId, time: UnixMillis) -> Result<Point, Refusal> {
        let (replica, folder, points) = self.replica_with_points(vm).await?;
        let (this, intact) = (self.clone(), intact_tips(&self.node.state(), vm, &points));
        let rewind_point =
            blocking(move || this.find_rewind_point(&replica, &Journal::of(&folder)?, &intact, time)).await?;
        rewind_point
            .map(|rewind_point| rewind_point.point())
            .ok_or_else(|| Refusal::not_found("point", "for the requested time"))
    }

    /// Keeps rewind journals within their disk space limits, and deletes them when `rewind` is turned off. Never
    /// returns.
    pub(crate) async fn watch_journals(&self) {
        let mut states = self.node.consensus.watch_state();
        while states.wait_for(|state| state.site().rewind_span().is_some()).await.is_ok() {
            loop {
                sleep(Duration::from_millis(self.node.config.testing.minute_ms() / 6)).await;
                if !self.node.consensus.has_caught_up() {
                    continue;
                }
                let (this, state) = (self.clone(), self.node.state());
                let is_off = state.site().rewind_span().is_none();
                match blocking(move || this.check_journals(&state)).await {
                    Ok(notes) => *self.node.vms.journal_notes.lock() = notes,
                    Err(refusal) => tracing::warn!(%refusal, "failed to prune a rewind journal; retrying"),
                }
                if is_off {
                    break;
                }
            }
        }
        std::future::pending().await
    }

    fn check_journals(&self, state: &State) -> Result<Vec<Note>, Refusal> {
        let Some(rewind) = state.site().rewind_span() else {
            // An imported journal has its own retention.
            let (journals, now) = (self.space.scan_journals(|_| true), self.node.retention_clock.now());
            let mut unwanted = journals.iter().filter(|(vm, _)| state.vm(*vm).journal_retention(now).is_none());
            return unwanted.try_for_each(|(_, journal)| journal.remove()).map(|()| Vec::new());
        };
        let (mut checked, mut notes) = (BTreeSet::new(), Vec::new());
        for replica in state.vms.replicas.values().filter(|replica| replica.is_kept_at(self.node.me)) {
            // No quota applies to a failed-over VM, so its check does not stand for the site's other VMs.
            if checked.insert((&replica.primary, &replica.storage, state.vm(replica.vm.id).makes_own_points())) {
                self.space.prune_journals(replica, PruneFor::Stored, IfTooSmall::Remove, |limit| {
                    if let Limit::Quota(quota) = limit { quota / QUOTA_HEADROOM_DIVISOR } else { 1 }
                });
            }
            let Ok(folder) = self.stores.folder(&replica.storage, replica.vm.id) else { continue };
            let Ok(journal) = Journal::of(&folder) else { continue };
            if self.node.probed_storage.limits_of(&replica.storage).missing.hard_links {
                // Such a journal only holds points back. `doctor` names the cause.
                journal.remove()?;
                continue;
            }
            notes.extend(pruned_warning(replica, &journal, rewind, self.node.outside.clock.wall()));
            notes.extend(damage_warning(replica.vm.id, &journal));
        }
        Ok(notes)
    }
}

/// Returns a warning if the journal was pruned within the `rewind` period. A journal that is merely new gets none.
fn pruned_warning(replica: &Replica, journal: &Journal, rewind: Duration, now: UnixMillis) -> Option<Note> {
    let age = |at: UnixMillis| now.0.saturating_sub(at.0) / 1000;
    let (vm, cut_at) = (replica.vm.id, journal.cut_at().filter(|at| age(*at) < rewind.as_secs())?);
    let reach = format_duration(journal.segments.first().map_or(0, |segment| age(segment.first.at)));
    Some(Note {
        vm,
        code: codes::TRAIL_SHORT.to_owned(),
        message: format!(
            "the VM's rewind points were removed early for lack of disk space, most recently at {}; they cover \
             {reach} instead of {}",
            Utc(cut_at),
            format_duration(rewind.as_secs())
        ),
        remedy: format!(
            "add disk space, raise the quota of {}, or lower `rewind`; other VMs may have used the space, and \
             `landfall point list {vm} --from 1h` shows how much this one has written",
            replica.primary
        ),
    })
}

fn damage_warning(vm: VmId, journal: &Journal) -> Option<Note> {
    let point = journal.segments.iter().find_map(|segment| segment.damaged().pop_first())?;
    Some(Note {
        vm,
        code: codes::TRAIL_DAMAGED.to_owned(),
        message: format!(
            "the VM's rewind journal is damaged at point {point}, so the rewind points from that one to the next \
             recovery point are lost"
        ),
        remedy: format!(
            "check the host's disk for errors, and run `landfall point list {vm}` to see which points remain"
        ),
    })
}
