//! `landfall failover allow`: approves a failback that drops encryption or overwrites images that may be in use.

use clap::Args;
use hyper::Method;
use landfall_api::client::route;
use landfall_api::shapes::consent::{FailbackAllow, FailbackAllowed};
use landfall_api::shapes::vm::VmSelector;

use super::confirmation::Confirmation;
use crate::session::{EarlyExit, Session};
use crate::summary::Summary;
use crate::table::{ToText, printable};

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("consent").required(true).multiple(true))]
pub(crate) struct Allow {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// Allow an encrypted disk to fail back without encryption. Default: off.
    #[arg(long, group = "consent")]
    unencrypted: bool,
    /// Allow the VM's images to be overwritten, even though a VM that cannot be checked may be using them. Default:
    /// off.
    #[arg(long, group = "consent")]
    overwrite: bool,
    #[command(flatten)]
    sure: Confirmation,
}

pub(super) async fn run(args: Allow, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let mut request = FailbackAllow {
        unencrypted: args.unencrypted,
        overwrite: args.overwrite,
        yes: args.sure.yes,
        name: args.sure.name,
    };
    if !request.yes && request.name.is_none() && session.console().can_prompt() {
        request.name =
            Some(session.console().prompt("To continue, type the VM's name:")).filter(|typed| !typed.is_empty());
    }
    let path = route(&["vms", &args.vm.to_string(), "failover", "allow"]);
    let answer = session.request(Method::POST, &path, Some(&request), None, "saving the approval").await?;
    session.report(&answer, |FailbackAllowed { summary, .. }| Summary::new(summary))
}

impl ToText for FailbackAllowed {
    fn text(&self, _: &crate::style::Style) -> String {
        format!("{}\n", printable(&self.summary))
    }
}
