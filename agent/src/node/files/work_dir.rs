//! Moves indexes, spools and restore logs to the configured `work_dir`.
//!
//! Their directories in `data_dir` become symlinks into `work_dir`, so other code and older versions use the same
//! paths.

use std::path::Path;

use landfall_api::events::{Events, Happening};
use landfall_proto::Refusal;
use landfall_replica::image::file_system::relocation::Relocation;
use landfall_vm::config::NodeConfig;

use crate::node::workers::blocking::blocking;

/// The directory for the senders' indexes and spools.
pub(crate) const SENDERS_DIR: &str = "senders";
/// The directory for the indexes and spools with which replicas are forwarded to a third site.
pub(crate) const FORWARDERS_DIR: &str = "forwarders";
/// The directory for restore logs. Exists only on a node that has had a `work_dir`.
pub(crate) const RESTORES_DIR: &str = "restores";
/// The directories that `ProtectSystem=full` in `landfall.service` makes read-only; see `systemd.exec(5)`.
const PROTECTED_DIRS: [&str; 4] = ["/usr", "/boot", "/efi", "/etc"];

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
    for name in [SENDERS_DIR, FORWARDERS_DIR, RESTORES_DIR] {
        // Include the node name, because hosts may share a file system.
        let relocation = Relocation::new(config.data_dir.join(name), work_dir, format!("{name}-of-{}", config.node));
        if !relocation.is_done()
            && let Err(refusal) = blocking(move || relocation.run()).await
        {
            let message = format!(
                "cannot move the directory '{name}' to match the work_dir setting: {}; {}, then restart the agent",
                refusal.message,
                remedy(work_dir)
            );
            events.record(Happening::critical("work_dir_unusable", message).node(&config.node));
        }
    }
}

/// Returns the advice for a failed move to `work_dir`.
fn remedy(work_dir: Option<&Path>) -> String {
    const CHECK: &str = "check that work_dir is correct, mounted and large enough";
    match PROTECTED_DIRS.into_iter().find(|top| work_dir.is_some_and(|folder| folder.starts_with(top))) {
        Some(top) => format!(
            "{top} is read-only for landfall.service, so choose another work_dir, or add it to ReadWritePaths= with \
             `systemctl edit landfall`; also {CHECK}"
        ),
        None => CHECK.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_directory_error_suggests_systemd_read_write_paths_only_for_sandboxed_paths() {
        let names_sandbox = |folder: &str| remedy(Some(Path::new(folder))).contains("ReadWritePaths=");
        assert_eq!(["/usr/local/landfall", "/usr2/landfall", "/srv/work"].map(names_sandbox), [true, false, false]);
    }
}
