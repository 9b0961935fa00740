//! Puts indexes, spools and the logs of restores where the node's file wants them.
//!
//! Their folders in `data_dir` become links into `work_dir`. So their users know one path, and so does an older version.

use std::path::Path;

use landfall_api::events::{Events, Happening};
use landfall_proto::Refusal;
use landfall_replica::image::relocation::Relocation;
use landfall_vm::config::NodeConfig;

use super::blocking::blocking;

/// The folder of what senders keep.
pub(crate) const SENDERS: &str = "senders";
/// The folder of the logs of restores. Only a node that has had a `work_dir` has it.
pub(crate) const RESTORES: &str = "restores";

/// Refuses a `work_dir` that is missing. It is never made: its file system may not be mounted yet.
pub(crate) fn check(folder: &Path) -> Result<(), Refusal> {
    if folder.is_dir() {
        return Ok(());
    }
    Err(Refusal::invalid("work_dir", &folder.to_string_lossy(), "mount or create the directory"))
}

/// Moves the folders if `work_dir` has changed. The caller has the store open, so no other agent uses them.
/// A failure does not end the agent: the site may need its vote and its replicas.
pub(crate) async fn follow(config: &NodeConfig, work_dir: Option<&Path>, events: &Events) {
    for name in [SENDERS, RESTORES] {
        // Hosts may share a file system.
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
