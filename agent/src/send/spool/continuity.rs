//! Stores what a sender needs in order to notice that it has gone back in time. See `decide::send::behind`.

use landfall_proto::Refusal;
use landfall_replica::image::durable;

use super::Spool;
use super::folder::SenderFolder;
use crate::decide::send::behind::{Continuity, Knowledge};

const CONTINUITY_FILE: &str = "continuity.json";

impl SenderFolder {
    /// Performs blocking I/O.
    pub(super) fn read_continuity(&self) -> Continuity {
        let bytes = std::fs::read(self.path.join(CONTINUITY_FILE)).ok();
        bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default()
    }

    /// Ends the wait for an operator, if there is one. Performs blocking I/O.
    pub(in crate::send) fn end_wait(&self) -> Result<(), Refusal> {
        let saved = self.read_continuity();
        if saved.newer.is_some() { self.write_continuity(Continuity { newer: None, ..saved }) } else { Ok(()) }
    }

    fn write_continuity(&self, continuity: Continuity) -> Result<(), Refusal> {
        durable::replace(&self.path.join(CONTINUITY_FILE), &serde_json::to_vec(&continuity).unwrap_or_default())
    }

    /// Starts over, because the sender's record is being reset on purpose. Performs blocking I/O.
    pub(super) fn forget_continuity(&self) -> Result<(), Refusal> {
        let file = self.path.join(CONTINUITY_FILE);
        if file.exists() { durable::remove(&file).and_then(|()| durable::sync_folder(&self.path)) } else { Ok(()) }
    }
}

impl Spool {
    /// Saves `continuity` durably, if it has changed.
    pub(in crate::send) async fn save_continuity(&mut self, continuity: Continuity) -> Result<(), Refusal> {
        if self.continuity != continuity {
            self.sender_folder.run_locked(move |folder| folder.write_continuity(continuity)).await?;
            self.continuity = continuity;
        }
        Ok(())
    }

    /// Returns what this sender knows of the replica's points.
    pub(in crate::send) fn knowledge(&self) -> Knowledge {
        let record = &self.record;
        let points = record.points.iter().chain(&record.told).map(|point| point.root);
        let acknowledged = record.acknowledged.iter().map(|content| content.tip.root);
        let in_flight = self.in_flight.iter().map(|change_set| change_set.tip.root);
        Knowledge {
            last_sequence: record.last_sequence(),
            roots: points.chain(acknowledged).chain(in_flight).collect(),
        }
    }
}
