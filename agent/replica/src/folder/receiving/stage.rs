//! Stages a change set: appends its extents to the redo log, verifies the resulting root hash and syncs the log.
//!
//! Staging never modifies a listed point. Before the first point, most data bypasses the log (`intake::direct`). A
//! change set is *fully staged* ("whole") once its base plus its extents have been shown to give the expected root, and
//! its data, the log and the folder are synced. The caller then chooses [`ReplicaStore::commit`] or
//! [`ReplicaStore::drop_staged`].

use std::path::Path;

use landfall_proto::message::data::{ChangeSet, Extent, Staged, Tip};
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::Class;
use landfall_proto::{Code, Refusal};

use super::parts::follows_part;
use crate::codes;
use crate::folder::chains::chain;
use crate::folder::intake::direct::{Tail, images_of};
use crate::folder::intake::{DiskContent, Staging};
use crate::folder::layout::{STAGED, filling_name, point_name};
use crate::folder::reading::read_back::open_stored_leaves;
use crate::folder::store::{Epochs, ReplicaStore};
use crate::image::change_set::digest::{Digest, DigestWriter, ExtentDigest};
use crate::image::change_set::{ChangeSetReader, ChangeSetWriter};
use crate::image::extent::{self, Order};
use crate::image::{
    durable,
    index::{leaves, regions},
    tree,
};

/// The result of starting a change set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Begun {
    /// The sender continues from this extent, which is [`ChangeSet::resume_at`].
    Staging(u64),
    /// The change set is already fully staged, so nothing has to be sent.
    Whole,
    /// The change set has already been applied. An earlier response was lost.
    Listed,
}

/// Returns true if two change sets are equal apart from their resume position.
fn is_same_set(first: &ChangeSet, second: &ChangeSet) -> bool {
    ChangeSet { resume_at: 0, ..first.clone() } == ChangeSet { resume_at: 0, ..second.clone() }
}

fn describe_tip(tip: Tip) -> String {
    format!("{}point {}", if tip.is_part() { "a batch of " } else { "" }, tip.point_number())
}

fn refused_error(code: &str, message: String, remedy: &str) -> Refusal {
    Refusal::new(Class::Refused, code, message).remedy(remedy)
}

impl ReplicaStore {
    /// Starts staging a change set, or resumes it from an earlier session.
    ///
    /// A different, partly staged change set is dropped. A fully staged one must be committed or dropped first.
    pub fn begin(&mut self, epochs: &Epochs, set: &ChangeSet) -> Result<Begun, Refusal> {
        self.check_session(epochs)?;
        if self.intake.rewriting && self.intake.applying.is_some() {
            self.commit()?;
        }
        self.ensure_writable()?;
        self.detect_external_changes()?;
        if self.intake.applying.is_some() {
            self.complete_commit()?;
        }
        if self.core.top_entry().into_iter().chain(self.core.manifest.newest()).any(|entry| entry.tip() == set.tip) {
            return Ok(Begun::Listed);
        }
        if self.last_part().is_some() && !follows_part(set) {
            self.drop_parts()?;
        }
        self.drop_unusable_parts(&[])?;
        self.validate_set(set)?;
        match self.intake.staging.take() {
            Some(staging) if is_same_set(&staging.set, set) && staging.is_complete => {
                self.intake.staging = Some(staging);
                return Ok(Begun::Whole);
            }
            Some(staging) if staging.is_complete => {
                let message =
                    format!("recovery point {} was received but has not been applied yet", staging.set.tip.sequence);
                self.intake.staging = Some(staging);
                return Err(refused_error(
                    Code::StagedPending.word(),
                    message,
                    "wait for the replica host to apply or discard that recovery point",
                ));
            }
            // The usual case after a reconnect: the log is still open and need not be read again.
            Some(staging) if is_same_set(&staging.set, set) && set.resume_at == staging.writer.counts().extents => {
                self.intake.staging = Some(staging);
                return Ok(Begun::Staging(set.resume_at));
            }
            Some(staging) if is_same_set(&staging.set, set) && set.resume_at < staging.writer.counts().extents => {
                let mut writer = staging.writer;
                writer.flush()?;
                drop(writer);
                self.intake.resume_staging(&self.core, set.clone(), set.resume_at)?;
                return Ok(Begun::Staging(set.resume_at));
            }
            _ => {}
        }
        if set.resume_at != 0 {
            let message = format!("the interrupted transfer cannot be resumed at extent {}", set.resume_at);
            return Err(refused_error(Code::BadResume.word(), message, "send the change set again from extent 0"));
        }
        self.begin_anew(set).map(|()| Begun::Staging(0))
    }

    /// Starts staging `set` from its first extent, in place of any partly staged change set.
    fn begin_anew(&mut self, set: &ChangeSet) -> Result<(), Refusal> {
        self.drop_staged()?;
        // An abandoned change set may have had this sequence number, and its files would be taken as complete.
        let files = set.disks.iter().map(|(disk, _)| point_name(&disk.target, set.tip.sequence));
        for file in files.filter(|file| !self.verifier.overwritten.contains(file)) {
            durable::remove(&self.layout().path(&file))?;
        }
        let tails = self.find_tails(set)?;
        self.intake.direct.begin(self.core.layout(), tails)?;
        let path = self.layout().path(STAGED);
        let writer = ChangeSetWriter::create(&path, Some(set))?;
        let digest = Some(DigestWriter::create(&path)?);
        self.intake.staging =
            Some(Staging { set: set.clone(), writer, digest, order: Order::default(), is_complete: false, padding: 0 });
        Ok(())
    }

    /// Returns the ranges in which the data of `set` may go straight into the base images.
    fn find_tails(&mut self, set: &ChangeSet) -> Result<Vec<Tail>, Refusal> {
        let mut tails = Vec::new();
        if !self.core.manifest.points.is_empty() {
            return Ok(tails);
        }
        for (disk, (spec, _)) in (0..).zip(&set.disks) {
            let (file, zero_from) = match self.intake.newest_content(&self.core, &spec.target) {
                Some(DiskContent::Filling(filled)) => {
                    (filling_name(&spec.target), self.open_filling(&filled)?.zero_from)
                }
                Some(DiskContent::Point(entry))
                    if entry.bytes == spec.bytes
                        && !self.is_renamed(&spec.target)
                        && self.is_base_of_parts(&entry)? =>
                {
                    let zero_from =
                        open_stored_leaves(self.layout(), &entry)?.as_ref().map_or(Ok(u64::MAX), leaves::zero_from)?;
                    (entry.file, zero_from)
                }
                _ => continue,
            };
            let start = regions::data_end(&self.content_index(&spec.target)?, zero_from)?;
            tails.extend((start < spec.bytes).then(|| Tail::new(disk, file, start, spec.bytes)));
        }
        Ok(tails)
    }

    /// Fails if the header of `set` shows that it cannot be applied to this replica. Registers any new disks.
    fn validate_set(&mut self, set: &ChangeSet) -> Result<(), Refusal> {
        let disks: Vec<DiskSpec> = set.disks.iter().map(|(disk, _)| disk.clone()).collect();
        tree::check_disks(&disks)?;
        self.intake.track_disk_renames(&self.core, &disks)?;
        if set.tip.root != tree::content_root_of(&set.disks) {
            let message = format!("{} does not match the root hash of its disks", describe_tip(set.tip));
            return Err(refused_error(Code::BadRoot.word(), message, "scan the disks again"));
        }
        let newest = self.state().newest;
        if let Some(base) = set.base
            && Some(base) != newest
            && !planted::is(Bug::BaseNotCompared)
        {
            let describe = |tip: Option<Tip>| tip.map_or("nothing".to_owned(), describe_tip);
            let message = format!(
                "the change set is based on {}, but the replica is at {}",
                describe(Some(base)),
                describe(newest)
            );
            return Err(refused_error(
                Code::BaseMismatch.word(),
                message,
                "run `landfall vm resync VM` at the primary site if a resync does not start automatically",
            ));
        }
        let newest_listed = self.core.manifest.newest().map_or(0, |point| point.sequence);
        if set.tip.point_number() <= newest_listed || self.core.is_applied(set) {
            let message = format!(
                "received {}, but the replica is already at point {newest_listed} or later",
                describe_tip(set.tip)
            );
            return Err(refused_error(Code::StaleSequence.word(), message, "number points in ascending order"));
        }
        // A second copy on an older version could not follow.
        let top = self.core.top_entry().filter(|_| !self.core.shared.supports_smaller_disks());
        for (disk, old) in disks.iter().filter_map(|disk| Some((disk, top?.disk(&disk.target)?))) {
            if disk.bytes < old.bytes {
                let message = format!("disk {} shrank from {} to {} bytes", disk.target, old.bytes, disk.bytes);
                let remedy = "restore the disk's old size, or upgrade every host of the replica site to Landfall 0.8.0";
                return Err(refused_error(codes::SHRUNK, message, remedy).field("disk.bytes"));
            }
        }
        self.begin_new_disks(&disks)
    }

    /// Starts initial replication for the disks that the replica does not have yet.
    fn begin_new_disks(&mut self, disks: &[DiskSpec]) -> Result<(), Refusal> {
        let before = self.core.manifest.filling.clone();
        for disk in disks {
            match self.intake.newest_content(&self.core, &disk.target) {
                None => self.core.manifest.filling.push(disk.clone()),
                // An earlier disk of this name never arrived.
                Some(DiskContent::Filling(existing))
                    if existing.bytes != disk.bytes && self.core.top_entry().is_some() =>
                {
                    self.drop_staged()?;
                    self.intake.drop_filling(&self.core, &disk.target)?;
                    self.core.manifest.filling.retain(|other| other.target != disk.target);
                    self.core.manifest.filling.push(disk.clone());
                }
                Some(DiskContent::Filling(existing)) if existing.bytes != disk.bytes => {
                    let message = format!(
                        "disk {} changed size during initial replication (it was {} bytes)",
                        disk.target, existing.bytes
                    );
                    return Err(refused_error(
                        Code::Resized.word(),
                        message,
                        "the sending host must reconnect with the disk's new size",
                    ));
                }
                Some(_) => {}
            }
        }
        if self.core.manifest.filling != before {
            self.core.save_manifest()?;
        }
        Ok(())
    }

    fn staging_mut(&mut self) -> Result<&mut Staging, Refusal> {
        self.intake.staging.as_mut().ok_or_else(|| {
            refused_error(
                codes::NOTHING_STAGED,
                "the replica host received data, but no change set was started".to_owned(),
                "start a change set first",
            )
        })
    }

    /// Returns the disk space that applying the next `extent` takes beyond its data. In the overlay of a large disk, a
    /// single block takes a whole cluster, and another for its table.
    pub fn padding_of(&self, extent: &Extent) -> u64 {
        let Some(staging) = &self.intake.staging else { return 0 };
        let Some((disk, _)) = staging.set.disks.get(usize::from(extent.disk)) else { return 0 };
        let cluster = chain::overlay_cluster_bytes(disk.bytes);
        if cluster == tree::BLOCK_BYTES || self.core.manifest.points.is_empty() {
            return 0;
        }
        let data = extent::data_length(extent);
        let ends = [extent.offset, extent.offset.saturating_add(extent::length(extent))];
        // Zeroes take space only in the clusters that they cover partly.
        let clusters_max =
            if data > 0 { u64::MAX } else { ends.iter().filter(|end| !end.is_multiple_of(cluster)).count() as u64 };
        let clusters = staging.order.count_new_units(extent, cluster).min(clusters_max);
        let tables = staging.order.count_new_units(extent, cluster * cluster / 8);
        ((clusters + tables).saturating_mul(cluster)).saturating_sub(data)
    }

    /// Returns the sum of `padding_of` over the extents that this process has staged for the current change set.
    pub fn staged_padding(&self) -> u64 {
        self.intake.staging.as_ref().map_or(0, |staging| staging.padding)
    }

    /// Stores the next extent. It is durable only once [`ReplicaStore::finish`] has returned.
    pub fn append(&mut self, epochs: &Epochs, extent: &Extent) -> Result<(), Refusal> {
        self.check_session(epochs)?;
        self.core.ensure_not_frozen()?;
        let padding = self.padding_of(extent);
        let staging = self.staging_mut()?;
        let Some((disk, _)) = staging.set.disks.get(usize::from(extent.disk)) else {
            return extent::check(extent, &[]);
        };
        let mut sizes = vec![0; usize::from(extent.disk)];
        sizes.push(disk.bytes);
        extent::check_place(extent, &sizes)?;
        let change = ExtentDigest::compute(extent);
        extent::verify_hash(extent, Some(&change.hashes))?;
        staging.order.check(extent)?;
        staging.padding += padding;
        // The log may end in a partial record. Recover the complete records, or keep nothing.
        self.store_extent(extent, &change).inspect_err(|_| drop(self.intake.recover_staging(&self.core)))
    }

    fn store_extent(&mut self, extent: &Extent, change: &ExtentDigest) -> Result<(), Refusal> {
        // A sealed log rejects the extent, which must not reach the base either.
        let is_in_image = !self.staging_mut()?.is_complete && self.intake.direct.write(self.core.layout(), extent)?;
        let staging = self.staging_mut()?;
        if is_in_image { staging.writer.append_in_image(extent) } else { staging.writer.append(extent) }?;
        staging.digest.iter_mut().try_for_each(|digest| digest.push(extent, change))
    }

    /// Completes staging: verifies that base and extents give the expected root hash, and syncs the log.
    ///
    /// Idempotent. A change set that fails verification is dropped.
    pub fn finish(&mut self, epochs: &Epochs, extents: u64) -> Result<Staged, Refusal> {
        self.check_session(epochs)?;
        self.core.ensure_not_frozen()?;
        let staging = self.staging_mut()?;
        let staged = staging.staged();
        if staged.extents != extents {
            let message =
                format!("the transfer is incomplete, with only {} of {extents} extents received", staged.extents);
            return Err(refused_error(Code::ExtentsMissing.word(), message, "send the change set again"));
        }
        if staging.is_complete {
            return Ok(staged);
        }
        staging.writer.flush()?;
        let set = staging.set.clone();
        let digest = match staging.digest.take() {
            Some(digest) => digest.finish()?,
            None => self.compute_digest(&set, STAGED, ChangeSetReader::open)?,
        };
        for disk in 0..set.disks.len() {
            self.verify_disk(&set, disk, &digest)?;
            self.sync_filling(&set.disks[disk].0)?;
        }
        let synced = self.intake.direct.sync(self.core.layout());
        let staging = self.staging_mut()?;
        if let Err(refusal) = synced.and_then(|()| staging.writer.seal(None)) {
            // After a failed sync, the file's content is unknown: a retry would report success for lost pages.
            self.drop_staged()?;
            return Err(refusal);
        }
        staging.is_complete = true;
        self.intake.digest = Some(digest);
        Ok(staged)
    }

    /// Computes the digest of `set` from the log with the name `log`.
    pub(super) fn compute_digest(
        &self,
        set: &ChangeSet,
        log: &str,
        open: fn(&Path) -> Result<ChangeSetReader, Refusal>,
    ) -> Result<Digest, Refusal> {
        let (path, sizes) = (self.layout().path(log), Vec::from_iter(set.disks.iter().map(|(disk, _)| disk.bytes)));
        Digest::compute(&path, open(&path)?, &images_of(&self.core, set), &sizes, &|| self.layout().pulse.beat())
    }

    /// Syncs a disk's initial replication image. Discards the image and the change set if the sync fails.
    fn sync_filling(&mut self, spec: &DiskSpec) -> Result<(), Refusal> {
        if !matches!(self.intake.newest_content(&self.core, &spec.target), Some(DiskContent::Filling(_))) {
            return Ok(());
        }
        let synced = self.open_filling(spec)?.base.sync();
        if synced.is_err() {
            self.drop_staged()?;
            self.intake.drop_filling(&self.core, &spec.target)?;
        }
        synced
    }

    fn verify_disk(&mut self, set: &ChangeSet, disk: usize, digest: &Digest) -> Result<(), Refusal> {
        let (spec, expected) = &set.disks[disk];
        if self.write_new_leaves(set, disk, digest)?.0 == *expected || planted::is(Bug::RootNotVerified) {
            return Ok(());
        }
        // The index itself may be wrong. Rebuild it once from the disk's content and retry.
        if let Some(DiskContent::Point(entry)) = self.intake.newest_content(&self.core, &spec.target)
            && !self.intake.trusted_indexes.contains(&spec.target)
        {
            let root = self.rebuild_index(&entry)?;
            if root == entry.root && self.write_new_leaves(set, disk, digest)?.0 == *expected {
                return Ok(());
            }
        }
        self.drop_staged()?;
        let message = format!(
            "disk {} of {} failed checksum verification on the replica host",
            spec.target,
            describe_tip(set.tip)
        );
        Err(refused_error(
            Code::RootMismatch.word(),
            message,
            "run `landfall vm resync VM` at the primary site if a resync does not start automatically",
        ))
    }

    /// Returns the log size of a partly staged change set, if there is one.
    pub fn partly_staged_bytes(&self) -> Option<u64> {
        self.intake.staging.as_ref().filter(|staging| !staging.is_complete)?;
        Some(std::fs::metadata(self.layout().path(STAGED)).map_or(0, |log| log.len()))
    }

    /// Drops the staged change set, if any.
    pub fn drop_staged(&mut self) -> Result<(), Refusal> {
        self.intake.drop_staged(&self.core)
    }
}
