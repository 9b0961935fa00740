//! What the program provides to the command line.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use landfall_proto::{Class, Refusal};

use crate::codes;

/// What the program provides to the command line: commands that run in this process, and texts of other crates.
///
/// Each call blocks until its work is done, and writes to standard output and error itself. Several faults are returned
/// together; the first one's class is the exit code.
pub trait Hooks {
    /// `landfall agent`: runs the daemon until it is asked to stop.
    fn agent(&self, config: &Path) -> Result<(), Vec<Refusal>>;
    /// `landfall agent --no-vm-service`.
    fn agent_alone(&self, _config: &Path) -> Result<(), Vec<Refusal>> {
        Err(vec![Refusal::new(Class::Usage, codes::NOT_SUPPORTED, "this program does not offer --no-vm-service")])
    }
    /// `landfall vm-service`: runs the VM service of the host until it is asked to stop.
    fn vm_service(&self, config: &Path) -> Result<(), Vec<Refusal>>;
    /// `landfall demo`.
    fn demo(&self, demo: &Demo) -> Result<(), Vec<Refusal>>;
    /// `landfall config check`: every fault of the file.
    fn config_check(&self, file: &Path) -> Result<(), Vec<Refusal>>;
    /// `landfall guest`, which is not in the help: the guest of tests and of the demo.
    fn guest(&self, arguments: &[OsString]) -> Result<(), Vec<Refusal>>;
    /// The list of settings for `landfall settings set --help`: one a line, with values and default.
    fn settings_help(&self) -> String;
}

/// The options of `landfall demo`.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Demo {
    /// A disk image to replicate, raw or qcow2. The demo works on a copy. Default: an image made for the demo. Example:
    /// --disk debian.qcow2
    #[arg(long, value_name = "IMAGE")]
    pub disk: Option<PathBuf>,
    /// Takes less time: smaller disks, shorter intervals. Default: off.
    #[arg(long)]
    pub fast: bool,
    /// Shows a real Linux guest under libvirt and QEMU instead, on hosts in namespaces. Needs root, but no KVM. Default:
    /// off.
    #[arg(long, conflicts_with_all = ["disk", "fast"])]
    pub libvirt: bool,
    /// Keeps two sites running instead, and prints the addresses of their pages. Enter kills the first site, and starts
    /// it again. With --libvirt, the pages also have proofs of boot and screenshots. Default: off.
    #[arg(long)]
    pub web: bool,
}
