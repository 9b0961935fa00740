//! `landfall vm resync`: compares a VM's disks with its replica, and sends the differences.

use clap::Args;
use hyper::Method;
use landfall_api::shapes::vm::{VmDetail, VmSelector};

use super::rewind::vm_route;
use super::vm_behind;
use crate::session::{EarlyExit, Session};
use crate::summary::Summary;

#[derive(Debug, Args)]
pub(crate) struct ResyncArgs {
    /// VM name, UUID, or first 8 digits of the UUID.
    #[arg(required_unless_present = "behind")]
    vm: Option<VmSelector>,
    /// Resync every VM that waits because it is older than its replica. The replica's newer data is kept for a week.
    /// Default: off.
    #[arg(long, conflicts_with = "vm")]
    behind: bool,
}

pub(super) async fn run(args: ResyncArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    if let Some(vm) = &args.vm {
        return resync(vm, session).await;
    }
    let mut errors = Vec::new();
    for waiting in vm_behind::find(session).await? {
        waiting.collect_errors(resync(&waiting.vm, session).await, &mut errors)?;
    }
    vm_behind::conclude(errors)
}

async fn resync(vm: &VmSelector, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let message = "resync started; only the differences will be sent. Run `landfall vm list` to see the progress";
    let path = vm_route(vm, &["resync"]);
    let answer = session.request(Method::POST, &path, None::<&()>, None, "waiting for the agent").await?;
    session.report(&answer, |vm: VmDetail| Summary::new(format!("{}: {message}.", vm.status.name)))
}
