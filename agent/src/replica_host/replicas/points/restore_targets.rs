//! Pins and releases the recovery point to which a primary restores its VM, records how far the restore is, and
//! *relists* the point as the newest. See `store/src/state/vms/history/retention.rs`.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::level::Form;
use landfall_proto::model::{Label, PointName, RecoveryStep, ReportedRestore};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_store::state::is_relisting;
use tokio::time::timeout;

use super::Points;
use crate::codes;
use crate::decide::replica_host::arrival_times::point_name;
use crate::node::workers::blocking::blocking;

/// The timeout for locking the store to relist a point. Without an answer the primary starts its VM, and the point must
/// not be relisted after that.
const RELIST_DEADLINE: Duration = Duration::from_secs(3);

impl Points {
    fn days_from_now(&self, days: u64) -> UnixMillis {
        self.node.retention_clock.after(days * self.node.config.testing.day_ms())
    }

    /// Pins `point` as the target of a restore. Each session of the restore renews the pin.
    pub(crate) async fn pin_target(&self, vm: VmId, point: PointName) -> Result<(), Refusal> {
        self.announce_download(vm, point).await?;
        if planted::is(Bug::TargetNotPinned) {
            return Ok(());
        }
        self.node
            .proposer
            .commit(RecoveryStep::Pin(point, self.days_from_now(Label::DAYS_MAX)).command(vm))
            .await
            .map(drop)
    }

    /// Pins the `point` from which the primary site makes a new VM, or releases it.
    pub(crate) async fn pin_source(&self, vm: VmId, point: PointName, is_needed: bool) -> Result<(), Refusal> {
        if is_needed {
            self.announce_download(vm, point).await?;
        }
        let until = if is_needed { self.days_from_now(Label::DAYS) } else { UnixMillis::default() };
        self.node.proposer.commit(RecoveryStep::PinSource(Form, point, until).command(vm)).await.map(drop)
    }

    /// Records that the primary site begins to download `point`. Fails if there is no such point.
    async fn announce_download(&self, vm: VmId, point: PointName) -> Result<(), Refusal> {
        let listed = self.stores.stats(vm).await.map(|stats| stats.points).unwrap_or_default();
        if listed.iter().all(|candidate| point_name(candidate) != point) {
            return Err(Refusal::not_found("point", &point.sequence.to_string()));
        }
        let state = self.node.state();
        if let Some(replica) =
            state.vm(vm).replica().filter(|_| state.vm(vm).readable_points().all(|pinned| pinned != point))
        {
            let message = format!(
                "{} is downloading recovery point {} of {} for a restore",
                replica.primary, point.sequence, replica.vm.name
            );
            self.node.events.record(Happening::info("point_fetched", message).vm(vm).node(&self.node.name));
        }
        Ok(())
    }

    /// Releases the pin on `point`, immediately or after `days` days.
    pub(crate) async fn release_target(&self, vm: VmId, point: PointName, days: Option<u64>) -> Result<(), Refusal> {
        // A finished restore keeps its pin only if its result is not replicated, and must then be remembered too.
        let is_over = |restore: ReportedRestore| days.is_none() || restore.finished_at.is_none();
        if self
            .node
            .state()
            .vm(vm)
            .reported_restore()
            .is_some_and(|restore| restore.target == point && is_over(restore))
        {
            self.record_restore(vm, None).await?;
        }
        if self.node.state().vm(vm).pinned_points().all(|pinned| pinned != point) {
            return Ok(());
        }
        let until = days.map(|days| self.days_from_now(days)).unwrap_or_default();
        self.node.proposer.commit(RecoveryStep::Pin(point, until).command(vm)).await.map(drop)
    }

    async fn record_restore(&self, vm: VmId, restore: Option<ReportedRestore>) -> Result<(), Refusal> {
        let state = self.node.state();
        if state.vm(vm).reported_restore() == restore {
            return Ok(());
        }
        self.node.proposer.commit(RecoveryStep::Restore(restore).command(vm)).await.map(drop)
    }

    /// Records that the VM's disks contain the restore's `target`.
    pub(crate) async fn record_finished(&self, vm: VmId, target: PointName) -> Result<(), Refusal> {
        let is_open = |restore: &ReportedRestore| restore.target == target && restore.finished_at.is_none();
        let Some(restore) = self.node.state().vm(vm).reported_restore().filter(is_open) else { return Ok(()) };
        let finished_at = Some(self.node.retention_clock.after(0));
        self.record_restore(vm, Some(ReportedRestore { finished_at, ..restore })).await
    }

    /// Prepares for the first write of a restore: records the restore, and retains the newest point for a week, unless
    /// it has the content of the restore's `target`.
    pub(crate) async fn keep_newest(&self, vm: VmId, target: PointName) -> Result<(), Refusal> {
        // The restore drops the changes that did not fit, and its sender is stopped until the disks are written.
        self.stores.statistics.shortages.lock().remove(&vm);
        // Do not wait for the store's lock: a transfer that the restore does not wait for may hold it.
        if let Some(newest) = self.newest_listed_name(vm).await {
            if newest.root == target.root {
                return self.record_restore(vm, None).await;
            }
            let step = RecoveryStep::KeepPrevious(newest, self.days_from_now(Label::DAYS));
            self.node.proposer.commit(step.command(vm)).await?;
            self.record_restore(vm, Some(ReportedRestore { target, replaced: newest, finished_at: None })).await?;
            if self.newest_listed_name(vm).await == Some(newest) {
                return Ok(());
            }
        }
        let message = "the newest recovery point changed or was unavailable while it was being labelled";
        Err(Refusal::new(Class::Failed, codes::POINT_IN_USE, message).remedy("try again in a moment"))
    }

    async fn newest_listed_name(&self, vm: VmId) -> Option<PointName> {
        self.stores.stats(vm).await?.points.last().map(point_name)
    }

    /// Lists the pinned point `from` again as the newest.
    pub(crate) async fn relist_target(&self, vm: VmId, from: PointName) -> Result<(), Refusal> {
        let replica = self.stores.find_replica(vm).await?;
        let busy_error = |_| Refusal::new(Class::Failed, codes::POINT_IN_USE, "the replica is busy receiving changes");
        // Hold the store's lock until `Relist` is committed, or a change set could take the same sequence number.
        let lock_and_number = async {
            let mut store = self.stores.lock_with_fork(&replica).await?;
            blocking(move || store.fork_number().map(|number| (store, number))).await
        };
        let (store, number) = timeout(RELIST_DEADLINE, lock_and_number).await.map_err(busy_error)??;
        let points = store.points();
        let previous = points.last().map(point_name).filter(|_| points.iter().any(|point| point_name(point) == from));
        let previous = previous.ok_or_else(|| Refusal::not_found("point", &from.sequence.to_string()))?;
        if self
            .node
            .state()
            .vm(vm)
            .fork()
            .is_some_and(|fork| is_relisting(&fork) && (fork.from, fork.number) == (from, previous.sequence))
        {
            return Ok(());
        }
        let step = RecoveryStep::Relist {
            epoch: replica.epoch,
            from,
            number,
            previous,
            until: self.days_from_now(Label::DAYS),
        };
        self.node.proposer.commit(step.command(vm)).await?;
        drop(store);
        let message = format!(
            "{} restored {} to recovery point {}, which is now also point {number}",
            replica.primary, replica.vm.name, from.sequence
        );
        self.node.events.record(Happening::info("point_restored", message).vm(vm).node(&self.node.name));
        self.stores.lock_with_fork(&replica).await.map(drop)
    }
}
