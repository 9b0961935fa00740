//! Moves indexes, spools and restore logs to the configured `work_dir`.
//!
//! Their directories in `data_dir` become symlinks into `work_dir`, so other code and older versions use the same
//! paths.

use std::path::Path;

use landfall_api::events::{Events, Happening};
use landfall_proto::Refusal;
use landfall_replica::image::relocation::Relocation;
use landfall_vm::config::NodeConfig;

use super::blocking::blocking;

/// The directory for the senders' indexes and spools.
pub(crate) const SENDERS_DIR: &str = "senders";
/// The directory for restore logs. Exists only on a node that has had a `work_dir`.
pub(crate) const RESTORES_DIR: &str = "restores";

/// Fails if `work_dir` does not exist. It is never created, because its file system may not be mounted yet.
pub(crate) fn check_exists(folder: &Path) -> Result<(), Refusal> {
    if folder.is_dir() {
        return Ok(());
    }
    Err(Refusal::invalid("work_dir", &folder.to_string_lossy(), "mount or create the directory"))
}

/// Moves the directories if `work_dir` has changed. The caller must have the store open, which locks out other agents.
///
/// A failure is only recorded as an event, because the site may need this node's vote and replicas.
pub(crate) async fn relocate_dirs(config: &NodeConfig, work_dir: Option<&Path>, events: &Events) {
    for name in [SENDERS_DIR, RESTORES_DIR] {
        // Include the node name, because hosts may share a file system.
        let relocation = Relocation::new(config.data_dir.join(name), work_dir, format!("{name}-of-{}", config.node));
        if !relocation.is_done()
            && let Err(refusal) = blocking(move || relocation.run()).await
        {
            let message = format!(
                "cannot move the directory '{name}' to match the work_dir setting: {}; check that work_dir is \
                 correct, mounted and large enough, then restart the agent",
                refusal.message
            );
            events.record(Happening::critical("work_dir_unusable", message).node(&config.node));
        }
    }
}
