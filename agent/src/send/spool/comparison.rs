//! Stores how far the comparison after a cold start has come; see `source/comparison.rs`.

use landfall_proto::Refusal;
use landfall_proto::message::data::Comparison;
use landfall_proto::message::write_map::ComparisonProgress;
use landfall_replica::image::durable;

use super::folder::SenderFolder;

const FILE: &str = "comparison.json";

impl SenderFolder {
    /// Reads the saved progress, and returns it. Performs blocking I/O.
    pub(crate) fn load_comparison(&self) -> Result<ComparisonProgress, Refusal> {
        let path = self.path.join(FILE);
        let read = std::fs::read(&path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
        let saved: ComparisonProgress = durable::none_if_missing("read", &path, read)?.unwrap_or_default();
        self.comparison.lock().clone_from(&saved);
        Ok(saved)
    }

    pub(crate) fn comparison(&self) -> ComparisonProgress {
        self.comparison.lock().clone()
    }

    pub(crate) fn is_comparing(&self) -> bool {
        !self.comparison.lock().offsets.is_empty()
    }

    /// Saves `progress` durably, if it has changed.
    pub(crate) async fn save_comparison(&self, progress: ComparisonProgress) -> Result<(), Refusal> {
        if progress == self.comparison() {
            return Ok(());
        }
        self.run_locked(move |folder| {
            durable::replace(&folder.path.join(FILE), &serde_json::to_vec(&progress).unwrap_or_default())?;
            *folder.comparison.lock() = progress;
            Ok(())
        })
        .await
    }
}

/// Returns what a change set says about `progress`.
pub(crate) fn state_of(progress: &ComparisonProgress) -> Comparison {
    match (progress.offsets.is_empty(), progress.has_failed) {
        (false, _) => Comparison::Pending,
        (true, true) => Comparison::Failed,
        (true, false) => Comparison::Done,
    }
}
