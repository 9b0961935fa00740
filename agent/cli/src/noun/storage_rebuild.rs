//! `landfall storage rebuild`: replaces the replicas that were lost with their storage.

use clap::Args;
use hyper::Method;
use landfall_api::shapes::rebuild::{RebuildAction, RebuiltVm, StorageRebuild, StorageRebuilt};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::Class;

use crate::session::{EarlyExit, Session};
use crate::summary::{Summary, pluralize};

const REBUILD_PATH: &str = "/v1/site/storage/rebuild";

#[derive(Debug, Args)]
pub(crate) struct Rebuild {
    /// Names or UUIDs of the VMs. Default: all VMs whose replica is lost.
    #[arg(value_name = "VM")]
    vms: Vec<VmSelector>,
    /// Show which replicas are lost and how each would be rebuilt, without making changes. Default: off.
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation. Default: off.
    #[arg(long)]
    yes: bool,
}

pub(super) async fn run(args: Rebuild, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let mut request = StorageRebuild {
        vms: args.vms.iter().map(ToString::to_string).collect(),
        dry_run: args.dry_run || (!args.yes && session.console().can_prompt()),
    };
    let mut answer = session.request_long(Method::POST, REBUILD_PATH, Some(&request), None, "checking").await?;
    let mut result: StorageRebuilt = answer.shape()?;
    let mut is_incomplete = has_refusal(&result);
    if request.dry_run && !args.dry_run && result.vms.iter().any(is_rebuilt) {
        let console = session.console();
        console.message(&summary(&result, true).text(&console.style));
        console.confirm("Rebuild?")?;
        // Act only on what was shown, although more storage may have disappeared meanwhile.
        request.vms = result.vms.iter().filter(|vm| is_rebuilt(vm)).map(|vm| vm.uuid.to_string()).collect();
        request.dry_run = false;
        answer = session.request_long(Method::POST, REBUILD_PATH, Some(&request), None, "rebuilding").await?;
        result = answer.shape()?;
        result.warnings.clear();
        is_incomplete |= has_refusal(&result);
    }
    let text = match session.prints_tables() {
        true => summary(&result, request.dry_run).text(&session.console().style).into_bytes(),
        false => answer.line(),
    };
    session.console().write_data(&text)?;
    if is_incomplete { Err(EarlyExit::Exit(Class::Refused.exit_code())) } else { Ok(()) }
}

fn is_rebuilt(vm: &RebuiltVm) -> bool {
    matches!(vm.action, RebuildAction::Resend | RebuildAction::SecondCopy)
}

fn has_refusal(result: &StorageRebuilt) -> bool {
    result.vms.iter().any(|vm| vm.action == RebuildAction::Refused)
}

fn summary(result: &StorageRebuilt, is_planned: bool) -> Summary {
    let count = result.vms.iter().filter(|vm| is_rebuilt(vm)).count();
    let headline = match (count, is_planned) {
        (0, _) => "No replica was changed.".to_owned(),
        (_, true) => format!("{} would be rebuilt.", pluralize(count, "replica")),
        (_, false) => format!("Started to rebuild {}.", pluralize(count, "replica")),
    };
    let line = |vm: &RebuiltVm| match is_rebuilt(vm) {
        true => format!("{}: {}", vm.name, vm.detail),
        false => format!("{} is not rebuilt: {}", vm.name, vm.detail),
    };
    let next = (count > 0 && !is_planned).then_some("run `landfall vm list` to see the progress.");
    Summary::new(headline).and(result.vms.iter().map(line)).each("Warning: ", &result.warnings).each("Next: ", next)
}
