//! Dates change sets for the rewind journal, and lists replayed rewind points as recovery points.

use landfall_proto::id::UnixMillis;
use landfall_proto::message::data::Tip;
use landfall_proto::{Class, Refusal};

use super::journal::replay::{Replay, Replayed, replayed_points};
use super::manifest::PointEntry;
use super::store::ReplicaStore;
use crate::codes;

/// Maximum number of replayed points listed at a time, unless more are in use.
const REPLAYED_POINTS_MAX: usize = 4;

impl ReplicaStore {
    /// Records that the change set for `tip` started to arrive at time `at`.
    pub fn date(&mut self, tip: Tip, at: UnixMillis) {
        self.recorder.arrival = Some((tip, at));
    }

    /// Returns when the change set for `tip` started to arrive, if this process still knows.
    pub fn date_of(&self, tip: Tip) -> Option<UnixMillis> {
        self.recorder.date_of(tip)
    }

    /// Returns the listed points that have no known damage.
    pub fn sound_points(&self) -> Vec<Tip> {
        let is_sound = |point: &&PointEntry| !self.verifier.is_damaged(&self.core, point);
        self.core.manifest.points.iter().filter(is_sound).map(PointEntry::tip).collect()
    }

    /// Prepares to replay the rewind point `sequence`, or returns `None` if it is already listed. Only one replay can
    /// run at a time.
    pub fn begin_replay(&mut self, sequence: u64) -> Result<Option<Replay>, Refusal> {
        if self.core.manifest.point(sequence).is_some() {
            return Ok(None);
        }
        self.free_replay_slot()?;
        Replay::prepare(&self.core, &self.sound_points(), sequence, |start| self.pin(Some(start))).map(Some)
    }

    fn free_replay_slot(&mut self) -> Result<(), Refusal> {
        let replayed: Vec<u64> = replayed_points(&self.core).collect();
        let is_unused =
            |point: &&u64| !self.core.shared.is_in_use(**point) && !self.core.shared.is_branch_base(**point);
        if let Some(unused) = replayed.iter().find(is_unused).filter(|_| replayed.len() >= REPLAYED_POINTS_MAX) {
            self.core.change_points(|points| points.retain(|point| point.sequence != *unused))?;
            self.apply_retention()?;
        }
        // Leave a slot for the next change set's point.
        if self.core.manifest.points.len() + 2 >= self.core.shared.points_max() {
            let message = "too many recovery points are in use to prepare a rewind point";
            return Err(Refusal::new(Class::Failed, codes::TOO_MANY_POINTS, message)
                .remedy("stop the exports, copies and test failovers that are using old recovery points"));
        }
        Ok(())
    }

    /// Lists a replayed point. The next change set unlists it unless it is pinned or held.
    pub fn list_replayed(&mut self, replayed: Replayed) -> Result<(), Refusal> {
        self.detect_external_changes()?;
        replayed.list(&mut self.core)?;
        self.verifier.record_stamps(&self.core)
    }
}
