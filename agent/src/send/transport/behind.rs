//! Holds back a sender that is behind its replica, until an operator has chosen between the two states.
//!
//! `vm resync` keeps the VM's disks. `vm restore` takes the replica's data, and lets the sender run for its undo point.
//! The wait ends only when that restore has written the disks. See `decide::send::behind` for the detection.

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::control::Point;
use landfall_proto::message::rewind::{RestoreRequest, RewindRequest};
use landfall_proto::model::{BehindReport, Label, PointName, RunStep};
use landfall_proto::{Refusal, feature};
use landfall_store::State;

use super::Transport;
use crate::decide::replica_host::arrival_times::point_name;
use crate::decide::send::behind::{self, Continuity, SenderTerm};
use crate::node::replication::rewind;
use crate::send::spool::Spool;

const REPLACED_LABEL: &str = "the last point before the VM's host went back in time";

/// Returns the target of the restore of `vm`, if that restore still needs an undo point.
pub(crate) fn target_awaiting_undo(state: &State, vm: VmId) -> Option<PointName> {
    let (_, run, row) = state.runs.restore_of(vm)?;
    row.progress.point.filter(|_| row.progress.step < RunStep::Stopped && !state.runs.choices_of(run).no_undo)
}

fn is_newest(point: PointName, listed: &[Point]) -> bool {
    listed.last().map(point_name) == Some(point)
}

impl Transport {
    /// Records the points that the replica host has `listed`, and fails if the sender must wait for an operator.
    pub(super) async fn accept_points(&self, spool: &mut Spool, listed: &[Point]) -> Result<(), Refusal> {
        let (state, vm) = (self.node.state(), self.primary.vm.id);
        // A failed-over VM sends from or to a replica at this site, whose points it makes itself.
        if !state.vm(vm).primary().is_some() {
            return spool.record_listed_points(listed).await;
        }
        let is_only_host = state.cluster.members.values().all(|member| member.witness || member.id == self.node.me);
        let term = SenderTerm { epoch: self.primary.sender_epoch, is_only_host, resync: self.primary.resync };
        let saved = spool.continuity;
        if let Some(newer) = behind::newer_point(&saved, term, &spool.knowledge(), listed) {
            if !behind::is_resync_chosen(&saved, term, state.vm(vm).ordered_resync()) {
                spool
                    .save_continuity(Continuity { term: saved.term.or(Some(term)), newer: Some(newer), ..saved })
                    .await?;
                self.wait_for_restore(newer, listed).await?;
                return spool.record_listed_points(listed).await;
            }
            self.retain_replaced(newer, listed).await?;
            self.report_behind(None).await?;
        }
        // Record the points first. With the new term but without them, a migration would look like a rollback.
        spool.record_listed_points(listed).await?;
        spool.save_continuity(Continuity { term: Some(term), newer: None, ..saved }).await
    }

    /// Fails unless a restore needs the VM's present state as its undo point.
    async fn wait_for_restore(&self, newer: PointName, listed: &[Point]) -> Result<(), Refusal> {
        let vm = self.primary.vm.id;
        let newest = listed.last().map_or(0, |point| point.sequence);
        let Some(target) = target_awaiting_undo(&self.node.state(), vm) else {
            // Each attempt repeats the report, and the wait is the error that matters.
            _ = self.report_behind(Some(BehindReport { point: newer.sequence, newest })).await;
            return Err(behind::waiting_error(vm, self.node.name.as_str(), newer.sequence));
        };
        // Each session sends at most one point. A failover must not take that one for the VM's newest data.
        self.report_behind(Some(BehindReport { point: newer.sequence, newest: newest + 1 })).await?;
        if target != newer {
            return self.retain_replaced(newer, listed).await;
        }
        // The restore has pinned its target. The label outlasts it, for any disk that the VM no longer has.
        if is_newest(newer, listed) {
            _ = self.retain_replaced(newer, listed).await;
        }
        Ok(())
    }

    /// Has a replica site below level 10 retain the `newer` point for a week, before the VM's older disks displace it.
    async fn retain_replaced(&self, newer: PointName, listed: &[Point]) -> Result<(), Refusal> {
        if self.destination.level(&self.node.state()) >= feature::DESCENT {
            return Ok(());
        }
        // Only the newest point can be labelled. An unfinished restore may have added a point after its target.
        let request = if is_newest(newer, listed) {
            let until = UnixMillis(Label::DAYS * self.node.config.testing.day_ms());
            RewindRequest::Label(Label { point: newer, text: REPLACED_LABEL.to_owned(), until, undoes: true })
        } else {
            if listed.iter().any(|point| point_name(point) == newer) {
                rewind::notify_restore_step(&self.node, &self.primary, RestoreRequest::Pin(newer)).await?;
            }
            RewindRequest::Restore(RestoreRequest::Postpone(newer))
        };
        rewind::ask_replica_site(&self.node, &self.primary, request).await.map(drop)
    }

    /// Tells the replica site, so that it alerts too and knows which point has the newest data.
    async fn report_behind(&self, report: Option<BehindReport>) -> Result<(), Refusal> {
        rewind::ask_replica_site(&self.node, &self.primary, RewindRequest::Behind(report)).await.map(drop)
    }
}
