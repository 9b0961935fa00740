//! The callbacks through which the command line reaches code that this crate does not depend on.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use landfall_proto::id::NodeName;
use landfall_proto::{Class, Refusal};

use crate::codes;

/// Callbacks that the executable supplies: commands that run in this process, and help text from other crates.
///
/// Each call blocks until it is done, and writes its own output. A call may return several errors, in which case the
/// class of the first determines the exit code.
pub trait Hooks {
    /// `landfall agent`: runs the daemon until it is asked to stop.
    fn agent(&self, config: &Path) -> Result<(), Vec<Refusal>>;
    /// `landfall agent --no-vm-service`: runs the daemon without starting a VM service.
    fn agent_alone(&self, _config: &Path) -> Result<(), Vec<Refusal>> {
        Err(vec![Refusal::new(Class::Usage, codes::NOT_SUPPORTED, "this program does not support --no-vm-service")])
    }
    /// `landfall vm-service`: runs the VM service of the host until it is asked to stop.
    fn vm_service(&self, config: &Path) -> Result<(), Vec<Refusal>>;
    /// `landfall demo`: runs the demo.
    fn demo(&self, demo: &Demo) -> Result<(), Vec<Refusal>>;
    /// `landfall config check`: validates a configuration file and returns all of its errors.
    fn config_check(&self, file: &Path) -> Result<(), Vec<Refusal>>;
    /// `landfall cluster reset`: sets the host's state aside, and prints nothing. Returns the host's name and the
    /// directory that now has the state, if there was any.
    fn cluster_reset(&self, _config: &Path) -> Result<(NodeName, Option<PathBuf>), Vec<Refusal>> {
        Err(vec![Refusal::new(Class::Usage, codes::NOT_SUPPORTED, "this program does not support `cluster reset`")])
    }
    /// `landfall guest`, a hidden command: runs the simulated guest of the tests and the demo.
    fn guest(&self, arguments: &[OsString]) -> Result<(), Vec<Refusal>>;
    /// Returns the list of settings for `landfall settings set --help`, one per line with its values and default.
    fn settings_help(&self) -> String;
}

/// The options of `landfall demo`.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Demo {
    /// Disk image to replicate (raw or qcow2). The demo works on a copy. Default: a generated image. Example: --disk
    /// debian.qcow2
    #[arg(long, value_name = "IMAGE")]
    pub disk: Option<PathBuf>,
    /// Run faster, with smaller disks and shorter intervals. Default: off.
    #[arg(long)]
    pub fast: bool,
    /// Use real Linux guests under libvirt and QEMU, on hosts simulated with namespaces. Requires root, but not KVM.
    /// Default: off.
    #[arg(long, conflicts_with_all = ["disk", "fast"])]
    pub libvirt: bool,
    /// Keep two sites running and print the URLs of their web interfaces. Press Enter to kill or restart the first
    /// site. With --libvirt, the web interfaces also show boot checks and screenshots. Default: off.
    #[arg(long)]
    pub web: bool,
}
