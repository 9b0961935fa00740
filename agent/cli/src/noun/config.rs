//! `landfall config`: creates and validates configuration files.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use landfall_vm::directory::{VM_FILE, check_vm_file};
use serde_json::json;

use super::config_new::{self, DEFAULT_FILE};
use crate::console::{Console, Format};
use crate::hooks::Hooks;
use crate::session::EarlyExit;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Generate a configuration file from this machine's name and address, and create the replica directory.
    New(config_new::NewArgs),
    /// Validate a configuration file or a VM's vm.toml, and print each error with its line number. Exits with 2 if
    /// there are errors.
    Check {
        /// File or VM directory to check. Example: landfall config check /etc/landfall/r1.toml
        #[arg(default_value = DEFAULT_FILE)]
        file: PathBuf,
    },
}

pub(crate) fn run(verb: &Verb, output: Format, console: &mut Console, hooks: &dyn Hooks) -> Result<(), EarlyExit> {
    let file = match verb {
        Verb::New(args) => return config_new::run(args, output, console),
        Verb::Check { file } => file,
    };
    match vm_file(file) {
        Some(file) => check_vm_file(&file).map_err(|errors| errors.refusals())?,
        None => hooks.config_check(file)?,
    }
    let line = match output {
        Format::Json => json!({"file": file.display().to_string(), "valid": true}).to_string(),
        Format::Table if console.style.is_terminal() => format!("{}: no problem found", file.display()),
        Format::Table => format!("{}: no fault found", file.display()),
    };
    Ok(console.write_data(format!("{line}\n").as_bytes())?)
}

/// Returns the path of the `vm.toml` that `file` is or contains, or `None` for a host configuration file.
fn vm_file(file: &Path) -> Option<PathBuf> {
    if file.is_dir() {
        return Some(file.join(VM_FILE));
    }
    file.file_name().is_some_and(|name| name == VM_FILE).then(|| file.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_check_treats_only_a_directory_or_a_file_named_vm_toml_as_vm_config() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("vm.toml");
        assert_eq!(vm_file(folder.path()), Some(file.clone()));
        assert_eq!(vm_file(&file), Some(file));
        assert_eq!(vm_file(&folder.path().join("r1.toml")), None);
    }
}
