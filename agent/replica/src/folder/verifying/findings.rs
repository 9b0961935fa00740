//! Records and reports what verification found, including files that a VM has overwritten.

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, UnixMillis};
use landfall_proto::model::PromotionId;

use crate::evidence::{Uses, refuse_used};
use crate::folder::branches::run::{IMAGES_FOLDER, run_name};
use crate::folder::damage::overwritten::{MARKER_FILE, marked_in};
use crate::folder::damage::proofs::{Damage, Proof};
use crate::folder::damage::sweep::Slice;
use crate::folder::damage::verify::confirm_damage;
use crate::folder::manifest::PointEntry;
use crate::folder::store::ReplicaStore;
use crate::image::durable::{self, fault};
use crate::image::links;

impl ReplicaStore {
    /// Scrubs the next slice, reading up to about `budget` bytes per point. `now` is the wall-clock time. Performs
    /// blocking I/O.
    pub fn read_back_slice(&mut self, now: UnixMillis, budget: u64) -> Result<Slice, Refusal> {
        self.intake.ensure_not_rewriting()?;
        self.verifier.read_back_slice(&self.core, now, budget)
    }

    /// Returns the time since which every byte has been verified or written, or `None` if there are no points.
    pub fn read_back_at(&self) -> Option<UnixMillis> {
        self.core.manifest.newest().map(|_| self.verifier.sweep.since)
    }

    /// Durably records the result of verifying `point` at wall-clock time `at`, and returns the damaged points.
    ///
    /// Every other listed point that shares the damage is marked too. If the newest point is damaged, the next change
    /// set must be a resync. Performs blocking I/O.
    ///
    /// `prior_damage` is the result of [`ReplicaStore::damage_of`] from when verification started. Damage recorded
    /// since is checked again, because the range may still have been intact when it was read.
    pub fn take_examined(
        &mut self,
        point: &PointEntry,
        at: UnixMillis,
        damage: &[Damage],
        prior_damage: &[Damage],
    ) -> Result<Vec<u64>, Refusal> {
        let layout = self.layout().clone();
        let mut damaged = Vec::new();
        let newest_damage = |store: &Self| store.core.manifest.newest().map(|newest| store.damage_of(newest));
        let previous_damage = newest_damage(self);
        for listed in self.core.manifest.points.clone() {
            let is_examined = (listed.sequence, listed.root) == (point.sequence, point.root);
            let point_damage = if is_examined {
                let mut new_damage = self.damage_of(&listed);
                new_damage.retain(|range| !prior_damage.contains(range) && !damage.contains(range));
                [damage, &confirm_damage(&layout, &listed, &new_damage)?].concat()
            } else {
                confirm_damage(&layout, &listed, damage)?
            };
            if !is_examined && point_damage.is_empty() {
                continue;
            }
            let proof = self.verifier.proofs.of_mut(&listed);
            proof.suspect &= !is_examined;
            if point_damage.is_empty() {
                proof.verified_at = Some(at);
            } else {
                damaged.push(listed.sequence);
                proof.verified_at = None;
            }
            proof.damage = point_damage;
        }
        self.verifier.proofs.trim(&self.core.manifest);
        self.verifier.proofs.save(&layout)?;
        let newest = self.core.manifest.newest().map(|newest| newest.sequence);
        if newest.is_some_and(|newest| damaged.contains(&newest)) {
            // If the damage was already known, keep the batches (parts) of the resync that is repairing it.
            if !self.core.manifest.doubted || newest_damage(self) != previous_damage {
                self.drop_damaged_parts()?;
            }
            self.mark_newest_doubted(damage)?;
        }
        Ok(damaged)
    }

    /// Marks the newest point as doubted, which forces a resync before more data is applied.
    fn mark_newest_doubted(&mut self, damage: &[Damage]) -> Result<(), Refusal> {
        for range in damage {
            self.intake.trusted_indexes.remove(&range.disk);
        }
        if !self.core.manifest.doubted {
            self.core.manifest.doubted = true;
            self.core.save_manifest()?;
        }
        Ok(())
    }

    /// Returns the points whose files may have been changed or damaged since they were last verified.
    pub fn suspects(&self) -> Vec<u64> {
        let suspect = |point: &&PointEntry| self.verifier.proofs.of(point).is_some_and(|proof| proof.suspect);
        self.core.manifest.points.iter().filter(suspect).map(|point| point.sequence).collect()
    }

    /// Returns a one-line description of all known damage, or `None` if there is none.
    pub fn damage(&self) -> Option<String> {
        let points = self.core.manifest.points.iter().filter_map(|point| {
            let damage = Some(self.damage_of(point)).filter(|damage| !damage.is_empty())?;
            let ranges: Vec<String> = damage.iter().take(3).map(Damage::to_string).collect();
            let more = damage.len().saturating_sub(ranges.len());
            let more = if more > 0 { format!(" and {more} more ranges") } else { String::new() };
            Some(format!("point {} is damaged: {}{more}", point.sequence, ranges.join("; ")))
        });
        let lines: Vec<String> = points.collect();
        (!lines.is_empty()).then(|| lines.join("; "))
    }

    /// Returns true if another program changed a file of any point, or point `sequence` is suspect. Reads no disk data.
    pub fn is_touched(&mut self, sequence: u64) -> bool {
        self.branches.accept_relabeling(&self.core, &mut self.verifier);
        let changed = self.verifier.proofs.clone().stamp(self.layout(), &self.core.manifest);
        self.suspects().contains(&sequence) || !changed.is_ok_and(|changed| changed.is_empty())
    }

    /// Returns true if the point is listed but has not been verified yet.
    pub fn is_unread(&self, sequence: u64) -> bool {
        let was_examined = |proof: &Proof| proof.verified_at.is_some() || !proof.damage.is_empty();
        self.core
            .manifest
            .point(sequence)
            .is_some_and(|point| !self.verifier.proofs.of(point).is_some_and(was_examined))
    }

    /// Returns a description of the external modification that made the newest point unreliable, if any.
    pub fn doubt(&self) -> Option<&str> {
        self.verifier.doubt.as_deref().filter(|_| self.core.manifest.doubted)
    }

    /// Records that a VM is using the replica file `name` as its disk image.
    pub fn mark_overwritten(&mut self, name: &str) -> Result<(), Refusal> {
        self.merge_queue.abandon();
        if self.verifier.overwritten.insert(name.to_owned()) || !marked_in(self.folder()).contains(name) {
            let names: Vec<&str> = self.verifier.overwritten.iter().map(String::as_str).collect();
            durable::replace(&self.layout().path(MARKER_FILE), names.join("\n").as_bytes())?;
        }
        Ok(())
    }

    /// Hard-links the overwritten file `name` into the images of failover `id`, so that a later branch includes it.
    pub fn link_into_run(&self, id: PromotionId, target: &DiskTarget, name: &str) -> Result<(), Refusal> {
        let file = self.layout().path(name);
        let images = self.layout().path(&run_name(id, false)).join(IMAGES_FOLDER);
        let image = images.join(format!("{target}.qcow2"));
        // Backing file names are relative, so only a base image can replace the disk's image in another folder.
        let link = if links::bases(&file)?.is_empty() { image } else { images.join(name) };
        if !images.exists() || links::identity(&link) == links::identity(&file) {
            return Ok(());
        }
        if link.exists() {
            durable::rename(&link, &link.with_extension("committed"))?;
        }
        std::fs::hard_link(&file, &link).map_err(|error| fault("link", &link, &error))?;
        durable::sync_folder(&images)
    }

    /// Takes the overwritten files back into the replica. Fails if `uses` shows that a VM still uses any. Each file is
    /// replaced by a copy, because a branch may have a hard link to it.
    pub fn reclaim(&mut self, uses: &Uses) -> Result<(), Refusal> {
        let files: Vec<_> = self.verifier.overwritten.iter().map(|name| self.layout().path(name)).collect();
        files.iter().try_for_each(|file| refuse_used(file, uses, |_| true))?;
        for file in files.iter().filter(|file| file.exists()) {
            let copy = durable::temporary(file);
            let copied = std::fs::copy(file, &copy).and_then(|_| std::fs::File::open(&copy)?.sync_all());
            copied.map_err(|error| fault("copy", file, &error)).inspect_err(|_| _ = durable::remove(&copy))?;
            durable::set_read_only(&copy, true)?;
            durable::rename(&copy, file)?;
        }
        for point in self.core.manifest.points.clone() {
            let damage = self.damage_of(&point);
            let proof = self.verifier.proofs.of_mut(&point);
            proof.suspect |= !damage.is_empty();
            proof.damage = damage;
        }
        self.verifier.proofs.save(&self.core.shared.layout)?;
        durable::sync_folder(self.folder())?;
        durable::remove(&self.layout().path(MARKER_FILE))?;
        self.verifier.overwritten.clear();
        self.detect_external_changes()
    }

    /// Returns the sequence numbers of the points that are lost because a VM overwrote their files.
    pub fn overwritten_points(&self) -> Vec<u64> {
        let lost = self
            .core
            .manifest
            .points
            .iter()
            .filter(|point| !self.verifier.overwritten_disks(&self.core, point).is_empty());
        lost.map(|point| point.sequence).collect()
    }
}
