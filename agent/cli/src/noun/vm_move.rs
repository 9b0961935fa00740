//! `landfall vm move`: moves a VM's replica to another host or storage location.

use clap::Args;
use hyper::Method;
use landfall_api::shapes::restart::Restart;
use landfall_api::shapes::storage_move::{VmStorageMove, VmStorageMoved};
use landfall_api::shapes::vm::{VmLocation, VmMove, VmSelector};
use landfall_proto::Refusal;
use landfall_proto::id::{NodeName, StorageName};

use super::rewind::vm_route;
use crate::amount::{MINUTE, WaitArgs};
use crate::session::{EarlyExit, Session};
use crate::summary::Summary;
use crate::table::{ToText, printable};

#[derive(Debug, Args)]
pub(crate) struct MoveArgs {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// Destination host. Example: --to r2
    #[arg(long, value_name = "HOST", required_unless_present = "storage")]
    to: Option<NodeName>,
    /// Destination storage location, on every host that has a copy. The replica's present location cancels a move.
    /// Example: --storage large
    #[arg(long, value_name = "NAME", conflicts_with = "restart")]
    storage: Option<StorageName>,
    /// Move a failed-over VM by shutting it down and starting it on the destination host, without data loss.
    /// Default: off.
    #[arg(long)]
    restart: bool,
    /// With --restart, start the VM even if there is not enough memory. Default: off.
    #[arg(long, requires = "restart")]
    overcommit: bool,
    #[command(flatten)]
    waiting: WaitArgs<{ 15 * MINUTE }, true>,
}

pub(super) async fn run(args: MoveArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let MoveArgs { vm, to, storage, restart, overcommit, waiting } = args;
    let wait_seconds = waiting.transfer_limit(session.console().can_prompt());
    if let Some(storage) = storage {
        let mut request = VmStorageMove::new(storage);
        request.to = to;
        request.wait_seconds = wait_seconds;
        return move_to_storage(&vm, request, session).await;
    }
    let to = to.ok_or_else(|| Refusal::invalid("to", "", "add --to HOST or --storage NAME"))?;
    if !restart {
        return move_to_host(&vm, VmMove { to, wait_seconds }, session).await;
    }
    let request = Restart { overcommit, vm: Some(vm.to_string()), to: Some(to), wait_seconds, ..Restart::default() };
    super::restart::move_vm(request, session).await
}

async fn move_to_host(vm: &VmSelector, request: VmMove, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let (path, to) = (vm_route(vm, &["move"]), &request.to);
    let label = format!("moving the replica to {to}");
    let answer = session.request(Method::POST, &path, Some(&request), request.wait_seconds, &label).await?;
    let started_hint = (answer.shape::<VmLocation>()?.node != *to)
        .then(|| format!("The move to {to} has started. Run `landfall vm locate` to see whether it has finished."));
    if let Some(started_hint) = started_hint.as_ref().filter(|_| !session.is_brief()) {
        session.console().hint(started_hint);
    }
    // The response does not tell whether the replica was on this host before, so the summary must fit both cases.
    let arrived =
        || format!("The replica of {vm} is on {to}. Its storage location, which --storage sets, is unchanged.");
    session.report(&answer, |_: VmLocation| Summary::new(started_hint.unwrap_or_else(arrived)))
}

async fn move_to_storage(vm: &VmSelector, request: VmStorageMove, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let path = vm_route(vm, &["storage"]);
    let label = format!("moving the replica to '{}'", request.storage);
    let answer = session.request(Method::POST, &path, Some(&request), request.wait_seconds, &label).await?;
    session.report(&answer, |moved: VmStorageMoved| Summary::new(moved.summary).and(moved.warnings))
}

impl ToText for VmStorageMoved {
    fn text(&self, _: &crate::style::Style) -> String {
        let lines: Vec<String> =
            [&self.summary].into_iter().chain(&self.warnings).map(|line| printable(line)).collect();
        format!("{}\n", lines.join("\n"))
    }
}
