//! The `landfall` binary: the command line, and the processes that it starts.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use landfall_agent::daemon;
use landfall_cli::{Console, Demo, Hooks, demo};
use landfall_proto::Refusal;
use landfall_proto::id::NodeName;

struct DaemonHooks;

impl Hooks for DaemonHooks {
    fn agent(&self, config: &Path) -> Result<(), Vec<Refusal>> {
        daemon::agent(config)
    }

    fn agent_alone(&self, config: &Path) -> Result<(), Vec<Refusal>> {
        daemon::agent_alone(config)
    }

    fn vm_service(&self, config: &Path) -> Result<(), Vec<Refusal>> {
        daemon::vm_service(config)
    }

    fn demo(&self, options: &Demo) -> Result<(), Vec<Refusal>> {
        demo::run(options)
    }

    fn config_check(&self, file: &Path) -> Result<(), Vec<Refusal>> {
        daemon::check_config(file)
    }

    fn cluster_reset(&self, config: &Path) -> Result<(NodeName, Option<PathBuf>), Vec<Refusal>> {
        daemon::reset_state(config)
    }

    fn guest(&self, arguments: &[OsString]) -> Result<(), Vec<Refusal>> {
        landfall_vm::guest::command(arguments)
    }

    fn settings_help(&self) -> String {
        landfall_store::settings::help()
    }
}

fn main() -> ExitCode {
    let arguments: Vec<OsString> = std::env::args_os().collect();
    // The VM service launches a VM's command through `vm-exec`; see `landfall_vm::directory`.
    if arguments.get(1).is_some_and(|verb| verb == "vm-exec") {
        return landfall_vm::directory::launch();
    }
    // The guard process aborts the backup jobs of a dead VM service; see `landfall_vm::libvirt`.
    if arguments.get(1).is_some_and(|verb| verb == "vm-guard") {
        return landfall_vm::libvirt::guard(&arguments[2..]);
    }
    // libvirt's hook opens and closes the write maps of a VM's volumes.
    if arguments.get(1).is_some_and(|verb| verb == "vm-hook") {
        return landfall_vm::libvirt::run_hook(&arguments[2..]);
    }
    // landfall-boot.service runs `vm-boot` when the host boots, and landfall-guests.service `vm-shutdown` when it shuts down.
    if let [_, verb, file] = arguments.as_slice()
        && (verb == "vm-boot" || verb == "vm-shutdown")
    {
        let run = if verb == "vm-boot" { daemon::bar_guests } else { daemon::shut_down_guests };
        let errors = run(file.as_ref()).err().unwrap_or_default();
        errors.iter().for_each(|error| eprintln!("{error}"));
        return ExitCode::from(u8::from(!errors.is_empty()));
    }
    ExitCode::from(landfall_cli::run(arguments, &mut Console::process(), &DaemonHooks))
}
