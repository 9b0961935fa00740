//! Stores the service's applied settings in `<path>/.landfall/settings.json`, where other programs can read them.

use std::path::{Path, PathBuf};

use landfall_proto::{Class, Refusal};

use super::durable;
use super::owner::PRIVATE_FOLDER;
use crate::codes;
use crate::service::SettingsView;

/// The maximum size of the settings file.
const SETTINGS_BYTES_MAX: u64 = 1 << 20;

/// Returns the path of the settings file of the service at `path`.
pub fn settings_file(path: &Path) -> PathBuf {
    path.join(PRIVATE_FOLDER).join("settings.json")
}

/// Reads the settings that the service at `path` has applied. Returns `None` if it has not applied any yet.
pub fn applied_settings(path: &Path) -> Result<Option<SettingsView>, Refusal> {
    let file = settings_file(path);
    let bytes = durable::read(&file, SETTINGS_BYTES_MAX).map_err(|error| settings_error(&file, &error))?;
    bytes.map(|bytes| serde_json::from_slice(&bytes).map_err(|error| settings_error(&file, &error))).transpose()
}

/// Saves the settings atomically. A power failure may restore the previous settings, which is harmless because the
/// agent sends the current settings again after a restart.
pub(crate) fn apply(path: &Path, settings: &SettingsView) -> Result<(), Refusal> {
    let file = settings_file(path);
    let bytes = serde_json::to_vec_pretty(settings).map_err(|error| settings_error(&file, &error))?;
    durable::replace_atomic(&file, &bytes).map_err(|error| settings_error(&file, &error))
}

fn settings_error(file: &Path, error: &dyn std::fmt::Display) -> Refusal {
    Refusal::new(Class::Failed, codes::SETTINGS_NOT_APPLIED, format!("{}: {error}", file.display()))
        .field("vm_service.path")
        .remedy(
            "check that the directory has free space and is writable; the agent then resends the settings \
             automatically",
        )
}
