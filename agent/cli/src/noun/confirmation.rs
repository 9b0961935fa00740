//! The flags that confirm a command for one VM.

use clap::Args;

/// How an operator confirms a command that can lose data.
#[derive(Debug, Args)]
pub(crate) struct Confirmation {
    /// Does not ask for the VM's name as a confirmation. Default: off.
    #[arg(long)]
    pub(super) yes: bool,
    /// Gives the VM's name as the confirmation, instead of being asked for it. Example: --name web
    #[arg(long, value_name = "NAME", conflicts_with = "yes")]
    pub(super) name: Option<String>,
}
