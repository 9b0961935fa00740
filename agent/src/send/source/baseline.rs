//! Builds the backlog between the replica and the VM's disks, in the cheapest reliable way for each disk.
//!
//! To *align* an index is to compare it with the replica host's hashes and update it to match.
//!
//! | the sender has | the replica host has | action |
//! |---|---|---|
//! | an index | the indexed content | none |
//! | an index of a saved backlog | other content | align the index without reading the disk |
//! | no index | nothing | send every block |
//! | no index | some content | hash the disk, then align its index |
//!
//! A cached index is safe because it describes the replica, not the VM. It is named by its root hash and used only
//! while the replica host reports that root, and the host verifies the root of each change set. The dirty bitmap is
//! requested under the same root, so it cannot belong to another point. The weekly `tracking_check` finds writes that
//! no bitmap has recorded.

use std::collections::BTreeMap;

use landfall_api::events::Happening;
use landfall_proto::id::DiskTarget;
use landfall_proto::message::control::Compared;
use landfall_proto::message::data::Tip;
use landfall_proto::model::{DiskSpec, LaunchImage, VmSpec};
use landfall_proto::planted::Bug;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Code, Refusal, planted};
use landfall_replica::image::{BLOCK_BYTES, Blocks, Question};
use landfall_vm::instant::Mark;

use super::{SourceReader, unsupported_disks};
use crate::codes;
use crate::decide::send::resync;
use crate::decide::send::resync::IndexState;
use crate::latest::Latest;
use crate::node::replication::half_written::{half_written_error, is_half_written};
use crate::node::replication::zeroes;
use crate::send::spool::Spool;
use crate::send::spool::backlog::{Backlog, DiskBacklog};
use crate::send::transport::session::{Session, SessionError};

/// For each known disk, whether it replaces the same-named disk in the replica. The flag survives a resize.
type ReplacedDisks = BTreeMap<DiskTarget, bool>;

/// Returns true if the replica's `newest` content matches `known_tip`. A fork, which lists an earlier point again as
/// the newest, raises the sequence number but keeps the root hash.
pub(super) fn is_same_content(known_tip: Option<Tip>, newest: Option<Tip>) -> bool {
    known_tip
        .zip(newest)
        .is_some_and(|(known_tip, newest)| known_tip.root == newest.root && known_tip.sequence <= newest.sequence)
}

/// Returns true if the replica's newest point is not the content from which this sender has tracked the VM's changes.
pub(super) fn has_foreign_point(spool: &Spool, session: &Session) -> bool {
    let acknowledged = spool.record.acknowledged.as_ref().map(|content| content.tip.root);
    session.newest_point().is_some_and(|newest| Some(newest.root) != acknowledged)
}

impl SourceReader {
    /// Returns the backlog relative to the replica host of `session`, with an index for each disk.
    pub(super) async fn prepare_backlog(
        &mut self,
        spool: &mut Spool,
        session: &mut Session,
    ) -> Result<Backlog, SessionError> {
        self.ensure_sendable()?;
        self.inherit_precopy_statistics(session)?;
        let mut saved = spool.saved_backlog().await?;
        let can_resume =
            saved.as_ref().is_some_and(|saved| session.is_prepared || is_same_content(saved.base, session.newest));
        self.tried_index_fetch |= can_resume;
        if self.fetch_missing_indexes(spool, session.newest).await? {
            saved = None;
            spool.drop_backlog().await?;
        }
        let is_empty = session.newest.is_none() && !session.comparable;
        let known_backlog =
            saved.filter(|_| can_resume || !is_empty).or_else(|| self.backlog_from_last_point(spool, session.newest));
        let known_disks = known_backlog.iter().flat_map(|known_backlog| &known_backlog.disks);
        let replaced: ReplacedDisks = known_disks.map(|disk| (disk.spec.target.clone(), disk.is_replaced)).collect();
        let (mut backlog, mut indexes) = match known_backlog {
            Some(backlog) => self.with_usable_indexes(backlog).await?,
            None => (Backlog::new(&self.primary, session.newest), IndexState::Lost),
        };
        if backlog.is_saved && !can_resume {
            indexes = IndexState::Ahead;
            backlog.disks.iter_mut().for_each(|disk| disk.is_aligned = false);
        }
        backlog.base = session.newest;
        if has_foreign_point(spool, session) {
            backlog.disks.iter_mut().for_each(|disk| disk.is_untracked.0 = true);
        }
        if indexes != IndexState::Whole {
            let mut unindexed =
                self.primary.vm.disks.iter().filter(|spec| backlog.disks.iter().all(|disk| disk.spec != **spec));
            unindexed.try_for_each(|spec| zeroes::check_local(&self.node, spec))?;

            self.record_resync(session, indexes, spool.continuity.newer.is_some())?;
            backlog = self.add_missing_disks(backlog, &replaced, session).await?;
            self.reporter.set_source(if is_empty { "initial" } else { "compare" });
            spool.progress = None;
        } else if !backlog.is_saved {
            self.reporter.set_source("index");
        }
        self.reporter
            .status
            .send_if_modified(|status| status.fault.take_if(|fault| fault.code == codes::ZEROES_PENDING).is_some());
        session.is_prepared = true;
        Ok(backlog)
    }

    pub(super) fn ensure_sendable(&self) -> Result<(), Refusal> {
        let vm = &self.primary.vm;
        if is_half_written(&self.node, vm.id) && self.destination.is_peer() && !planted::is(Bug::HalfRestoredSent) {
            return Err(half_written_error(vm.id));
        }
        self.node.vms.vm(vm.id).and_then(|report| format_change_error(vm, &report.vm)).map_or(Ok(()), Err)
    }

    /// Returns the empty backlog of an ordinary cycle if `newest` is the last acknowledged point. If `newest` was
    /// pre-copied before a reversal, returns a backlog whose indexes only need aligning. Otherwise returns `None`.
    pub(super) fn backlog_from_last_point(&self, spool: &Spool, newest: Option<Tip>) -> Option<Backlog> {
        let point = spool.record.acknowledged.as_ref()?;
        let is_aligned = is_same_content(Some(point.tip), newest);
        let precopied_root = self.sender_folder.precopied_root.lock().filter(|_| spool.record.points.is_empty());
        if !is_aligned && newest.is_none_or(|newest| Some(newest.root) != precopied_root) {
            return None;
        }
        let disk = |spec: &DiskSpec| {
            let (_, root) = point.disks.iter().find(|(target, _)| *target == spec.target)?;
            Some(DiskBacklog {
                scan: spool.record.last_scan(&spec.target).copied(),
                is_aligned,
                ..DiskBacklog::in_sync(spec.clone(), *root)
            })
        };
        let mut backlog = Backlog::new(&self.primary, newest);
        backlog.since = Some(Mark(point.tip.root));
        backlog.disks = self.primary.vm.disks.iter().filter_map(disk).collect();
        Some(backlog)
    }

    /// Keeps only the disks of `backlog` that the VM still has and whose indexes are usable, in the VM's disk order.
    pub(super) async fn with_usable_indexes(&self, mut backlog: Backlog) -> Result<(Backlog, IndexState), Refusal> {
        let specs = self.primary.vm.disks.clone();
        let state = self.node.state();
        let vm = self.primary.vm.id;
        // The VM is stopped or about to stop, so converting an index would add to its downtime.
        let is_urgent = state.vm(vm).awaits_last_point();
        self.sender_folder
            .run_locked(move |folder| {
                let mut index_state = IndexState::Whole;
                let mut old_disks = std::mem::take(&mut backlog.disks);
                let has_same_disks = old_disks.iter().map(|disk| &disk.spec).eq(&specs);
                for spec in &specs {
                    let Some(disk) = old_disks.extract_if(.., |disk| disk.spec == *spec).next() else { continue };
                    let index = if is_urgent {
                        folder.indexes()?.find(&spec.target, &disk.root)?
                    } else {
                        folder.find_and_convert_index(&disk)?
                    };
                    match index {
                        Some(index) if index.disk_bytes() == spec.bytes => backlog.disks.push(disk),
                        Some(_) => {}
                        None => index_state = IndexState::Lost,
                    }
                }
                if index_state == IndexState::Whole && backlog.disks.len() < specs.len() {
                    index_state = IndexState::Reshaped;
                } else if index_state == IndexState::Whole && backlog.is_saved && !has_same_disks {
                    backlog.save(folder)?;
                }
                Ok((backlog, index_state))
            })
            .await
    }

    /// Creates an all-zero index for the disk `spec`, and returns an empty backlog based on it.
    pub(super) async fn zeroed_disk_backlog(&self, spec: &DiskSpec) -> Result<DiskBacklog, Refusal> {
        let spec = spec.clone();
        self.sender_folder
            .run_locked(move |folder| {
                let _reservation = folder.reserve_empty_index(&spec)?;
                let root = folder.indexes()?.keep_zeroes(&spec.target, spec.bytes)?;
                Ok(DiskBacklog::in_sync(spec, root))
            })
            .await
    }

    /// Adds each missing disk to `backlog` with an all-zero index. Saves the backlog, which deletes their old indexes.
    async fn add_missing_disks(
        &self,
        mut backlog: Backlog,
        replaced: &ReplacedDisks,
        session: &mut Session,
    ) -> Result<Backlog, SessionError> {
        unsupported_disks::blocking_error(&self.primary, &self.vm_report()?).map_or(Ok(()), Err)?;
        let reads_by_instants = self.node.vms.abilities().await?.reads_by_instants;
        for (position, spec) in self.primary.vm.disks.iter().enumerate() {
            if backlog.disks.iter().any(|disk| disk.spec == *spec) {
                continue;
            }
            let mut disk = self.zeroed_disk_backlog(spec).await?;
            if is_new_to_replica(session, spec).await? {
                disk.left = Blocks::all(spec.bytes);
                disk.is_replaced = session.has_points();
                backlog.in_round = true;
            } else {
                disk.is_aligned = false;
                disk.unread_from = Some(0);
                disk.is_untracked.0 = session.has_points();
                // Parts from another sender may have replaced the disk. There is no way to tell, so assume they did.
                let has_parts = session.has_points() && session.newest.is_some_and(|tip| tip.is_part());
                disk.is_replaced = replaced.get(&spec.target).copied().unwrap_or(has_parts);
            }
            backlog.disks.insert(position, disk);
            backlog.needs_mark = reads_by_instants;
        }
        // Without an existing recovery point, send the differences in parts rather than hold a view of the VM open.
        backlog.in_round |= !session.has_points();
        let backlog = self.sender_folder.run_locked(move |folder| backlog.save(folder).map(|()| backlog)).await?;
        self.end_comparison_of_resynced(&backlog).await?;
        Ok(backlog)
    }

    /// Records the reason for an upcoming resync. Fails if the resync must wait for the `auto_resync` window.
    /// `is_for_undo` is true if a sender that is behind runs for the undo point of a restore.
    fn record_resync(&self, session: &Session, indexes: IndexState, is_for_undo: bool) -> Result<(), Refusal> {
        let (acknowledged, has_new_host) = {
            let status = self.reporter.status.latest();
            let acknowledged = status.acknowledged.as_ref();
            let sent_last = status.unconfirmed.as_ref().or(acknowledged);
            let lacks_last_point = |receiver| sent_last.is_some_and(|point| !point.copies.contains(receiver));
            let tip = acknowledged.map(|point| Tip { sequence: point.sequence, root: point.root });
            (tip, status.receiver.as_ref().is_some_and(lacks_last_point))
        };
        let requested = is_for_undo
            || self.primary.resync.is_some_and(|requested| self.reporter.counters.is_resync_pending(requested));
        let (newest, comparable, has_points) = (session.newest, session.comparable, session.has_points());
        let reason =
            resync::resync_reason(requested, acknowledged, newest, comparable, has_new_host, has_points, indexes);
        let Some(reason) = reason else { return Ok(()) };
        let now = self.node.outside.clock.wall();
        let window = self.node.state().resolved_settings().auto_resync;
        let (name, why) = (&self.primary.vm.name, reason.description());
        if reason.waits_for_window()
            && self.destination.has_resync_window()
            && !resync::is_in_resync_window(now, window)
        {
            let message = format!(
                "{name} needs a resync because {why}; replication is on hold until auto_resync={window} allows it"
            );
            return Err(Refusal::new(Class::Refused, Code::ResyncRequired.word(), message)
                .remedy(format!("to start the resync now, run `landfall vm resync {}`", self.primary.vm.id)));
        }
        let compared = Compared { code: reason.code().to_owned(), message: why.to_owned(), at: now };
        self.reporter.status.send_modify(|status| status.compared = Some(compared));
        let message = format!("{name} is being resynced because {why}");
        let event = Happening::info("resync", message).vm(self.primary.vm.id).node(&self.node.name);
        self.node.events.record(event.with("because", reason.code()));
        Ok(())
    }

    /// Adds the pre-copy's traffic and resync to the statistics of the first sender after a reversal.
    fn inherit_precopy_statistics(&self, session: &Session) -> Result<(), Refusal> {
        let Some(traffic) = self.sender_folder.precopy_traffic.lock().take_if(|_| self.destination.is_peer()) else {
            return Ok(());
        };
        self.reporter.counters.count_traffic(traffic.sent_bytes, traffic.wire_bytes);
        self.record_resync(session, IndexState::Whole, false)
    }
}

/// Returns true if the replica host does not know `disk`, and therefore treats it as all zeroes.
pub(super) async fn is_new_to_replica(session: &mut Session, disk: &DiskSpec) -> Result<bool, SessionError> {
    if session.newest.is_none() && !session.comparable {
        return Ok(true);
    }
    let first_block = Question { node_bytes: BLOCK_BYTES as u32, first: 0, count: 1 };
    Ok(session.fetch_hashes(&disk.target, &[first_block]).await?.iter().all(Vec::is_empty))
}

/// Returns an error if an image that was raw is now reported in another format at the same path.
///
/// After a migration, the new node may have probed the format, and the guest controls what a probe finds. The old
/// node's VM service does not probe.
pub(crate) fn format_change_error(before: &VmSpec, current: &VmSpec) -> Option<Refusal> {
    let was_raw = |image: &&LaunchImage| {
        let is_same = |old: &LaunchImage| old.raw && old.target == image.target && old.path == image.path;
        !image.raw && before.launch.images.iter().any(is_same)
    };
    let image = current.launch.images.iter().find(was_raw)?;
    let message = format!("image {} of disk '{}' was raw but now looks like qcow2", quoted(&image.path), image.target);
    Some(Refusal::new(Class::Refused, codes::FORMAT_UNCLEAR, message).field("disk.format").remedy(format!(
        "if the guest wrote the qcow2 header, add format = \"raw\" to this [[disk]] in vm.toml; if you converted \
         the image, run `landfall vm enable {}` again with the original options",
        current.id
    )))
}
