//! Reads a failed-over VM's newest recovery point instead of its disks, to send it to the VM's next destination.

use std::sync::Arc;

use landfall_api::shapes::words::Activity;
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::model::SeenDisk;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::PinnedPoint;
use landfall_replica::image::{Blocks, ChangeSetWriter};
use landfall_vm::launching::is_disk_of_guest;

use super::instant::disk_identity;
use super::{SourceReader, baseline};
use crate::codes;
use crate::send::spool::Spool;
use crate::send::spool::backlog::{Backlog, DiskBacklog};
use crate::send::transport::session::{Session, SessionError};

fn not_ready_error(why: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::NOT_SENT, format!("the VM's newest recovery point cannot be sent yet: {why}"))
        .remedy("this is retried automatically; if the problem persists, run `landfall doctor`")
}

impl SourceReader {
    /// Spools the next part (batch) of the pinned recovery point, or the final change set that completes the point.
    pub(super) async fn spool_from_point(
        &mut self,
        spool: &mut Spool,
        session: &mut Session,
    ) -> Result<(), SessionError> {
        let saved = spool.saved_backlog().await?.filter(|saved| saved.base == session.newest);
        let mut backlog = match saved.filter(|_| self.point.is_some()) {
            Some(saved) => saved,
            None => self.pin_newest_point(spool, session).await?,
        };
        session.is_prepared = true;
        backlog = Box::pin(self.resync_backlog(spool, session, backlog)).await?;
        while backlog.pending_bytes() > 0 && spool.in_flight.is_none() {
            self.reporter.set_activity(Activity::Copying);
            backlog = Box::pin(self.spool_next_part(spool, backlog)).await?;
        }
        match self.point.clone().filter(|_| spool.in_flight.is_none()) {
            Some(point) => Ok(self.complete_point(spool, &backlog, &point).await?),
            None => Ok(()),
        }
    }

    /// Pins the newest recovery point, and returns a backlog that assumes nothing about the destination's content.
    async fn pin_newest_point(&mut self, spool: &mut Spool, session: &mut Session) -> Result<Backlog, SessionError> {
        spool.drop_backlog().await?;
        self.point = None;
        let replica = self.node.state().replicas.get(&self.primary.vm.id).cloned();
        let replica = replica.ok_or_else(|| not_ready_error("the VM's failover has ended"))?;
        let mut store = self.replicas.lock_with_fork(&replica).await?;
        let pinning = self.sender_folder.run_locked(move |folder| {
            let newest = folder.import_indexes(&mut store)?;
            let newest =
                newest.ok_or_else(|| not_ready_error("a large batch of the VM's changes is still being saved"))?;
            store.pin(Some(newest.sequence))
        });
        let point = pinning.await?;
        let disks = point.entry().specs();
        if !disks.iter().map(|(spec, _)| spec).eq(&self.primary.vm.disks) {
            return Err(not_ready_error("the VM's disk layout changed after the point was created").into());
        }
        let mut backlog = Backlog::new(&self.primary, session.newest);
        for (spec, root) in disks {
            let mut disk = DiskBacklog { is_aligned: false, ..DiskBacklog::in_sync(spec.clone(), root) };
            if baseline::is_new_to_replica(session, &spec).await? {
                disk = self.zeroed_disk_backlog(&spec).await?;
                disk.left = Blocks::all(spec.bytes);
                disk.is_replaced = session.has_points();
            }
            backlog.disks.push(disk);
        }
        self.point = Some(Arc::new(point));
        Ok(self.sender_folder.run_locked(move |folder| backlog.save(folder).map(|()| backlog)).await?)
    }

    /// Spools the empty change set that turns the sent parts into a recovery point. Fails if they do not match `point`.
    async fn complete_point(
        &mut self,
        spool: &mut Spool,
        backlog: &Backlog,
        point: &PinnedPoint,
    ) -> Result<(), Refusal> {
        let entry = point.entry();
        spool.progress = None;
        if backlog.disks.iter().map(|disk| disk.root).ne(entry.disks.iter().map(|disk| disk.root)) {
            self.point = None;
            spool.root_mismatches += 1;
            let message = format!("recovery point {} does not match its checksum", entry.sequence);
            return Err(Refusal::new(Class::Failed, codes::DAMAGED, message).remedy(format!(
                "run `landfall point verify {}` to check and repair the replica",
                self.primary.vm.id
            )));
        }
        let sequence = spool.next_sequence(backlog.base);
        let guest_disks = backlog.disks.iter().filter(|disk| is_disk_of_guest(disk.spec.target.as_str()));
        let identities = guest_disks.map(|disk| SeenDisk {
            target: disk.spec.target.clone(),
            image: None,
            keeps_data: !disk.is_replaced,
        });
        disk_identity::announce_disks(&self.node, &self.primary, sequence, identities.collect()).await?;
        let change_set = ChangeSet {
            base: backlog.base,
            tip: Tip { sequence, root: entry.root },
            disks: entry.specs(),
            taken_at: entry.taken_at,
            consistency: entry.consistency,
            stays: false,
            resume_at: 0,
        };
        let sealed = change_set.clone();
        self.sender_folder
            .run_locked(move |folder| ChangeSetWriter::create(&folder.spool_path(), None)?.seal(Some(&sealed)))
            .await?;
        spool.in_flight = Some(change_set);
        Ok(())
    }
}
