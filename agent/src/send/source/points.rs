//! Reads a replica's newest recovery point instead of a VM's disks, to send it to a failed-over VM's next destination or
//! to a VM's third site.
//!
//! The sender's index describes the destination, as always. Comparing its summary hashes with those of the point gives
//! the backlog, without the store's lock and at a cost proportional to the difference. A newer point can therefore take
//! the pinned one's place at any time, and the batches already sent remain useful.

use std::sync::Arc;
use std::time::Duration;

use landfall_api::shapes::values::Activity;
use landfall_proto::level::Since;
use landfall_proto::message::data::{ChangeSet, Descent, Tip};
use landfall_proto::model::{Replica, SeenDisk};
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::{Offer, PinnedPoint};
use landfall_replica::home::sources::differing_leaves;
use landfall_replica::image::ChangeSetWriter;
use landfall_vm::launching::is_disk_of_guest;

use super::instant::disk_identity;
use super::{SourceReader, baseline};
use crate::codes;
use crate::send::destination::Destination;
use crate::send::spool::Spool;
use crate::send::spool::backlog::{Backlog, DiskBacklog};
use crate::send::transport::session::{Session, SessionError};

/// After how many minutes a newer point is pinned, because a pin delays merges.
const PIN_MINUTES: u64 = 60;

/// The recovery point that a sender is reading.
pub(crate) struct SourcePoint {
    pub(super) pinned: Arc<PinnedPoint>,
    pinned_at: Time,
    /// How many breaks the replica's history had before the point was pinned.
    pub(super) breaks: u32,
    /// The number under which this replica has had the third site's newest point, if it has.
    pub(super) forwarded_as: Option<u64>,
}

pub(super) fn not_ready_error(why: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::NOT_SENT, format!("the VM's newest recovery point cannot be sent yet: {why}"))
        .remedy("this is retried automatically; if the problem persists, run `landfall doctor`")
}

impl SourceReader {
    /// Spools the next part (batch) of the pinned recovery point, or the final change set that completes the point.
    /// Spools nothing if a third site already has the point.
    pub(super) async fn spool_from_point(
        &mut self,
        spool: &mut Spool,
        session: &mut Session,
    ) -> Result<(), SessionError> {
        let saved = spool.saved_backlog().await?;
        let is_resumed = self.point.is_some() && !self.is_pin_outdated();
        let mut backlog = match saved {
            Some(saved) if is_resumed && saved.base == session.newest => saved,
            saved => {
                self.point = None;
                let aligned = Box::pin(self.align_with_destination(spool, session, saved)).await?;
                spool.progress = None;
                self.pin_newest_point(aligned, session).await?
            }
        };
        session.is_prepared = true;
        while backlog.pending_bytes() > 0 && spool.in_flight.is_none() {
            self.reporter.set_activity(Activity::Copying);
            backlog = Box::pin(self.spool_next_part(spool, backlog)).await?;
        }
        match self.point.take_if(|_| spool.in_flight.is_none()) {
            Some(point) => Box::pin(self.complete_point(spool, session, &backlog, &point)).await,
            None => Ok(()),
        }
    }

    /// Returns true if the pinned point should make way for the newest one. Low disk space shortens its time.
    pub(super) fn is_pin_outdated(&self) -> bool {
        self.point.as_ref().is_some_and(|point| {
            let minutes = if self.replicas.space.has_shortage() { 1 } else { PIN_MINUTES };
            let limit = Duration::from_millis(minutes * self.node.config.testing.minute_ms());
            self.node.outside.clock.now().since(point.pinned_at) >= limit
        })
    }

    fn source_replica(&self) -> Result<Replica, Refusal> {
        let replica = self.node.state().vm(self.primary.vm.id).replica().cloned();
        replica.ok_or_else(|| not_ready_error("this site no longer has the VM's replica"))
    }

    /// Returns a backlog with an index of the destination's content for each disk.
    async fn align_with_destination(
        &mut self,
        spool: &mut Spool,
        session: &mut Session,
        saved: Option<Backlog>,
    ) -> Result<Backlog, SessionError> {
        let has_content = session.newest.is_some() || session.comparable;
        let known = saved.or_else(|| self.backlog_from_last_point(spool, session.newest)).filter(|_| has_content);
        let mut backlog = match known {
            Some(known) => self.with_usable_indexes(known).await?.0,
            None => Backlog::new(&self.primary, session.newest),
        };
        let is_current = baseline::is_same_content(backlog.base, session.newest);
        backlog.disks.iter_mut().for_each(|disk| disk.is_aligned &= is_current);
        backlog.base = session.newest;
        for (position, spec) in self.primary.vm.disks.iter().enumerate() {
            if backlog.disks.iter().any(|disk| disk.spec == *spec) {
                continue;
            }
            let disk = match baseline::is_new_to_replica(session, spec).await? {
                true => DiskBacklog { is_replaced: session.has_points(), ..self.zeroed_disk_backlog(spec).await? },
                // The destination is probably close to the newest point, so few hashes must be fetched to align that.
                false => {
                    let mut store = self.replicas.lock_with_fork(&self.source_replica()?).await?;
                    let newest = self.sender_folder.run_locked(move |folder| folder.import_indexes(&mut store)).await?;
                    let newest =
                        newest.ok_or_else(|| not_ready_error("a large batch of changes is still being saved"))?;
                    let (_, root) =
                        newest.specs().into_iter().find(|(disk, _)| disk == spec).ok_or_else(layout_error)?;
                    DiskBacklog { is_aligned: false, ..DiskBacklog::in_sync(spec.clone(), root) }
                }
            };
            backlog.disks.insert(position, disk);
        }
        self.align_disks(spool, session, backlog).await
    }

    /// Pins the newest recovery point, and fills `backlog` with the leaves in which it differs from the destination.
    async fn pin_newest_point(&mut self, mut backlog: Backlog, session: &Session) -> Result<Backlog, Refusal> {
        let breaks = self.node.state().vm(self.primary.vm.id).extension().map_or(0, |row| row.breaks);
        let store = self.replicas.lock_with_fork(&self.source_replica()?).await?;
        let (pinned, offer) = (store.pin(None)?, Offer::new(store.pin(None)?));
        self.check_forwardable()?;
        let forwarded_as = self.check_third_site_point(store, pinned.entry(), session).await?;
        if !pinned.entry().specs().iter().map(|(spec, _)| spec).eq(&self.primary.vm.disks) {
            return Err(layout_error());
        }
        if self.is_forwarded(pinned.entry(), session) {
            backlog.disks.iter_mut().for_each(|disk| disk.left = Default::default());
            return Ok(backlog);
        }
        let comparing = self.sender_folder.run_locked(move |folder| {
            for disk in &mut backlog.disks {
                disk.left = differing_leaves(&offer, &disk.spec.target, &folder.open_index(disk)?)?;
            }
            backlog.save(folder).map(|()| backlog)
        });
        let backlog = comparing.await?;
        self.point = Some(SourcePoint {
            pinned: Arc::new(pinned),
            pinned_at: self.node.outside.clock.now(),
            breaks,
            forwarded_as,
        });
        Ok(backlog)
    }

    /// Spools the empty change set that turns the sent parts into a recovery point. Fails if they do not match `point`.
    async fn complete_point(
        &mut self,
        spool: &mut Spool,
        session: &Session,
        backlog: &Backlog,
        point: &SourcePoint,
    ) -> Result<(), SessionError> {
        let entry = point.pinned.entry();
        spool.progress = None;
        if backlog.disks.iter().map(|disk| disk.root).ne(entry.disks.iter().map(|disk| disk.root)) {
            spool.root_mismatches += 1;
            spool.record.acknowledged = None;
            spool.drop_backlog().await?;
            let message = format!("recovery point {} does not match its checksum", entry.sequence);
            let remedy = format!("run `landfall point verify {}` to check and repair the replica", self.primary.vm.id);
            return Err(Refusal::new(Class::Failed, codes::DAMAGED, message).remedy(remedy).into());
        }
        let sequence = spool.next_sequence(backlog.base);
        let guest_disks = backlog.disks.iter().filter(|disk| is_disk_of_guest(disk.spec.target.as_str()));
        let identify = |disk: &DiskBacklog| SeenDisk {
            target: disk.spec.target.clone(),
            image: None,
            keeps_data: !disk.is_replaced,
        };
        let disks = guest_disks.map(identify).collect();
        let mut descent = Descent::Tracked;
        if matches!(self.destination, Destination::ThirdSite(..)) {
            self.describe_to_third_site(session, point, sequence, disks).await?;
        } else {
            disk_identity::announce_disks(&self.node, &self.primary, sequence, disks).await?;
            descent = if baseline::has_foreign_point(spool, session) { Descent::Unknown } else { descent };
        }
        let change_set = ChangeSet {
            base: backlog.base,
            tip: Tip { sequence, root: entry.root },
            disks: entry.specs(),
            taken_at: entry.taken_at,
            consistency: entry.consistency,
            stays: false,
            resume_at: 0,
            descent: Since(descent),
            comparison: Default::default(),
        };
        let sealed = change_set.clone();
        self.sender_folder
            .run_locked(move |folder| ChangeSetWriter::create(&folder.spool_path(), None)?.seal(Some(&sealed)))
            .await?;
        spool.in_flight = Some(change_set);
        Ok(())
    }
}

fn layout_error() -> Refusal {
    not_ready_error("the VM's disk layout changed after the point was created")
}
