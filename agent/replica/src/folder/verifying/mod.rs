//! Acts on the results of verification, including files that a VM has overwritten, and repairs damage.

pub mod repair;

use landfall_proto::id::{DiskTarget, UnixMillis};
use landfall_proto::model::FailoverId;
use landfall_proto::{Class, Refusal};

use self::repair::{LeafSource, WantedLeaf, apply_patch, fetch_valid_leaves, layers_of, recreate_broken_overlays};
use super::branches::instance::link_into_instance;
use super::chains::fold::Patch;
use super::damage::Verifier;
use super::damage::proofs::{Damage, Proof};
use super::damage::sweep::Slice;
use super::damage::verify::confirm_damage;
use super::manifest::PointEntry;
use super::store::ReplicaStore;
use crate::codes;
use crate::evidence::Uses;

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
        let newest_damage = |store: &Self| store.core.manifest.newest().map(|newest| store.damage_of(newest));
        let previous_damage = newest_damage(self);
        let damaged = self.verifier.record_examined(&self.core, point, at, damage, prior_damage)?;
        let newest = self.core.manifest.newest().map(|newest| newest.sequence);
        if newest.is_some_and(|newest| damaged.contains(&newest)) {
            // If the damage was already known, keep the batches (parts) of the resync that is repairing it.
            if !self.core.manifest.doubted || newest_damage(self) != previous_damage {
                self.drop_damaged_parts()?;
            }
            for range in damage {
                self.intake.trusted_indexes.remove(&range.disk);
            }
            if !self.core.manifest.doubted {
                self.core.manifest.doubted = true;
                self.core.save_manifest()?;
            }
        }
        Ok(damaged)
    }

    /// Returns the points whose files may have been changed or damaged since they were last verified.
    pub fn suspects(&self) -> Vec<u64> {
        let suspect = |point: &&PointEntry| self.verifier.proofs.of(point).is_some_and(|proof| proof.suspect);
        self.core.manifest.points.iter().filter(suspect).map(|point| point.sequence).collect()
    }

    /// Returns a one-line description of all known damage, or `None` if there is none.
    pub fn damage(&self) -> Option<String> {
        self.verifier.describe_damage(&self.core)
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
        let point = self.core.manifest.point(sequence);
        point.is_some_and(|point| !self.verifier.proofs.of(point).is_some_and(was_examined))
    }

    /// Returns a description of the external modification that made the newest point unreliable, if any.
    pub fn doubt(&self) -> Option<&str> {
        self.verifier.doubt.as_deref().filter(|_| self.core.manifest.doubted)
    }

    /// Records that a VM is using the replica file `name` as its disk image.
    pub fn mark_overwritten(&mut self, name: &str) -> Result<(), Refusal> {
        self.merge_queue.abandon();
        self.verifier.mark_overwritten(&self.core, name)
    }

    /// Hard-links the overwritten file `name` into the images of failover `id`, so that a later branch includes it.
    pub fn link_into_instance(&self, id: FailoverId, target: &DiskTarget, name: &str) -> Result<(), Refusal> {
        link_into_instance(self.folder(), id, target, name)
    }

    /// Takes the overwritten files back into the replica. Fails if `uses` shows that a VM still uses any. Each file is
    /// replaced by a copy, because a branch may have a hard link to it.
    pub fn reclaim(&mut self, uses: &Uses) -> Result<(), Refusal> {
        self.verifier.reclaim(&self.core, uses)?;
        self.detect_external_changes()
    }

    /// Returns the sequence numbers of the points that are lost because a VM overwrote their files.
    pub fn overwritten_points(&self) -> Vec<u64> {
        let is_lost = |point: &&PointEntry| !self.verifier.overwritten_disks(&self.core, point).is_empty();
        self.core.manifest.points.iter().filter(is_lost).map(|point| point.sequence).collect()
    }

    /// Returns up to `limit` leaves within `damage` that are wrong in a listed point, oldest point first. Performs
    /// blocking I/O.
    pub fn wanted(&self, damage: &[Damage], limit: usize) -> Result<Vec<WantedLeaf>, Refusal> {
        repair::wanted_leaves(&self.core, damage, limit)
    }

    /// Repairs the ranges `damage` in every affected point, as far as `source` provides correct data.
    ///
    /// Returns the number of repaired leaves. Fails while the replica is being read or written. Performs blocking I/O.
    pub fn repair(&mut self, damage: &[Damage], source: &mut dyn LeafSource) -> Result<u64, Refusal> {
        self.verifier.ensure_not_overwritten()?;
        // A change set that failed to apply does not block the repair, since this damage may have caused the failure.
        let is_writing = self.intake.applying.is_some() && self.fault().is_none();
        if self.core.shared.has_pins() || is_writing {
            let message = "the replica cannot be repaired while it is being read or written";
            return Err(Refusal::new(Class::Refused, codes::POINT_IN_USE, message)
                .remedy("wait for the export, copy or test that is using the replica to finish, then try again"));
        }
        let (mut repaired, mut damage) = (0, damage.to_vec());
        // Oldest first: repairing a shared file also repairs the newer points.
        for point in self.core.manifest.points.clone() {
            let lost = recreate_broken_overlays(&self.core, &mut self.verifier, &mut self.merge_queue, &point, source)?;
            damage.extend(lost);
            for range in confirm_damage(self.layout(), &point, &damage)? {
                for (leaf, data) in fetch_valid_leaves(&self.core, &point, &range, source, false)? {
                    if self.core.manifest.doubted {
                        // The batches (parts) received so far were verified against the damaged content.
                        self.drop_parts()?;
                    }
                    if let Some(layers) = layers_of(&self.core, &point, &leaf)? {
                        self.merge_queue.abandon();
                        let patch = Patch { offset: leaf.offset, data };
                        apply_patch(&self.core, &mut self.verifier, &layers, leaf.disk_bytes, &patch)?;
                        repaired += 1;
                    }
                    // The disk's index may describe the damaged content.
                    self.intake.trusted_indexes.remove(&leaf.disk);
                }
            }
        }
        self.recheck_damage(repaired > 0)?;
        Ok(repaired)
    }

    /// Verifies all recorded damage again and drops the ranges that are now correct.
    ///
    /// Clears the manifest's `doubted` flag once the newest point is intact. If the flag was set because of an external
    /// modification rather than recorded damage, the newest point is first read in full.
    fn recheck_damage(&mut self, did_repair: bool) -> Result<(), Refusal> {
        let newest = self.core.manifest.newest().cloned();
        let is_damaged = |verifier: &Verifier| newest.iter().any(|newest| !verifier.recorded_damage(newest).is_empty());
        let had_damage = is_damaged(&self.verifier);
        self.verifier.recheck_damage(&self.core)?;
        let may_be_intact = did_repair && self.core.manifest.doubted && !is_damaged(&self.verifier);
        if may_be_intact && (had_damage || self.verify_newest().is_ok()) {
            (self.core.manifest.doubted, self.verifier.doubt) = (false, None);
            self.core.save_manifest()?;
        }
        Ok(())
    }

    /// Returns the known damaged ranges of all points.
    pub fn known_damage(&self) -> Vec<Damage> {
        let points = self.core.manifest.points.iter();
        let mut damage: Vec<Damage> = points.flat_map(|point| self.verifier.recorded_damage(point)).cloned().collect();
        damage.sort_by(|left, right| (&left.disk, left.start, left.end).cmp(&(&right.disk, right.start, right.end)));
        damage.dedup();
        damage
    }

    /// Returns the ranges of `damage`, and of any damage recorded since, that are still wrong in `point`. Returns
    /// `damage` unchanged if the point is no longer listed. Performs blocking I/O.
    pub fn left_of(&self, point: &PointEntry, mut damage: Vec<Damage>) -> Result<Vec<Damage>, Refusal> {
        let listed = self.core.manifest.points.iter().find(|listed| listed.tip() == point.tip());
        let Some(listed) = listed else { return Ok(damage) };
        damage.extend_from_slice(self.verifier.recorded_damage(listed));
        confirm_damage(self.layout(), listed, &damage)
    }
}
