//! The flags that confirm a command for one VM.

use clap::Args;

/// How an operator confirms a command that can lose data.
#[derive(Debug, Args)]
pub(crate) struct Confirmation {
    /// Do not prompt for the VM's name to confirm. Default: off.
    #[arg(long)]
    pub(super) yes: bool,
    /// Confirm with the VM's name instead of being prompted. Example: --name web
    #[arg(long, value_name = "NAME", conflicts_with = "yes")]
    pub(super) name: Option<String>,
}
