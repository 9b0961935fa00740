//! `landfall failover`: tests, starts, completes, cancels and reverses the failover of a single VM, and allows a
//! failback.

pub(super) mod restart;
mod text;
mod waits;

use clap::{Args, Subcommand};
use hyper::Method;
use landfall_api::client::{Patience, route};
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::failover::{
    BranchStatus, FailbackAllow, FailbackAllowed, FailoverAction, FailoverPlan, FailoverRequest, FailoverStatus,
    LostHost,
};
use landfall_api::shapes::next::{Need, NextStep};
use landfall_api::shapes::point::{PointProof, PointVerify};
use landfall_api::shapes::vm::{VmDetail, VmSelector};
use landfall_proto::id::NodeName;
use landfall_proto::model::Side;
use landfall_proto::{Code, Refusal};

use super::confirmation::Confirmation;
use super::point::rewind::PointArgs;
use super::vm::brief;
use crate::amount::{HOUR, MINUTE, WaitArgs};
use crate::session::{EarlyExit, Session};
use crate::summary::Summary;
use crate::table::{ToText, printable};
use waits::{follow_reversal, report_test_boot};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Start a test copy of a VM from a recovery point, with its network adapters disconnected. Replication continues.
    /// Run at the replica site.
    Test {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        #[command(flatten)]
        point: PointArgs,
        /// Start a copy of this branch (a saved version of the disks) instead of a recovery point. See `failover
        /// status` for IDs. Default: none. Example: --branch 0123456789abcdef0123456789abcdef
        #[arg(long, value_name = "ID", conflicts_with_all = ["point", "before", "stop"])]
        branch: Option<String>,
        /// Stop the test and discard the test copy's changes. With this option, --wait waits at most 1m. Default: off.
        #[arg(long, conflicts_with_all = ["point", "before"])]
        stop: bool,
        /// Start immediately instead of first verifying a recovery point that has never been verified. Default: off.
        #[arg(long, conflicts_with = "stop")]
        skip_verify: bool,
        /// Show the plan and anything that blocks it, without making changes. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: WaitArgs<START_TIMEOUT_SECS>,
    },
    /// Move a VM to the other site without data loss. Shuts the VM down, sends its final changes and starts it at the
    /// other site. Run at the site where the VM is running.
    Planned {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        #[command(flatten)]
        sure: Confirmation,
        /// Move the VM even if the other site does not have enough memory or disk space. Default: off.
        #[arg(long)]
        overcommit: bool,
        /// Show the plan and anything that blocks it, without making changes. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: WaitArgs<HOUR, true>,
    },
    /// Start a VM's replica from a recovery point after the primary has failed. Run at the replica site.
    Unplanned {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        #[command(flatten)]
        point: PointArgs,
        /// Start a copy of this branch (a saved version of the disks) instead of a recovery point. See `failover
        /// status` for IDs. Default: none. Example: --branch 0123456789abcdef0123456789abcdef
        #[arg(long, value_name = "ID", conflicts_with_all = ["point", "before", "verify_first"])]
        branch: Option<String>,
        /// Recover a failed-over VM from this failed host by starting it on another host, from its latest recovery
        /// point. Default: none. Example: --lost-host r2
        #[arg(long, value_name = "HOST", conflicts_with_all = ["point", "before", "branch", "force", "verify_first"])]
        lost_host: Option<NodeName>,
        #[command(flatten)]
        sure: Confirmation,
        /// Fail over even if the recovery point is damaged, or the primary is still running (split brain: the VM then
        /// runs at both sites). With --point, a VM that is already at this site is stopped and restarted from that
        /// point. Default: off.
        #[arg(long)]
        force: bool,
        /// Start immediately instead of first checking an unverified recovery point for up to 3 s. In both cases,
        /// verification finishes while the VM runs. Default: off.
        #[arg(long)]
        skip_verify: bool,
        /// Verify the entire recovery point before starting the VM. This can take hours. Default: off.
        #[arg(long, conflicts_with = "skip_verify")]
        verify_first: bool,
        /// Show the plan and anything that blocks it, without making changes. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: WaitArgs<START_TIMEOUT_SECS>,
    },
    /// Make a failover final and delete the replica's older recovery points, except the starting point, labelled
    /// points, rewind points and those retained by keep_days. Run at the replica site.
    Complete {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// Show the plan and anything that blocks it, without making changes. Default: off.
        #[arg(long)]
        dry_run: bool,
    },
    /// Cancel a failover and resume replication. At the replica site, this stops the VM and saves its changes as a
    /// branch until you discard it.
    Cancel {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        #[command(flatten)]
        sure: Confirmation,
        /// Cancel without involving the host that runs the VM; another copy of the replica takes over. Use only if that
        /// host is unreachable, permanently lost and will stay off, or if it has lost its storage. Replica site only.
        /// Default: off.
        #[arg(long)]
        force: bool,
        /// Show the plan and anything that blocks it, without making changes. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: WaitArgs<MINUTE>,
    },
    /// Reverse the direction of replication. The VM's old disks at the other site become the replica, so only
    /// differences are sent. Run at the site where the VM is now running, after a planned or completed failover. On a
    /// terminal, --wait also shows progress until the differences are transferred.
    Reverse {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// Show the plan and anything that blocks it, without making changes. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: WaitArgs<START_TIMEOUT_SECS, true>,
    },
    /// Resolve a split brain, in which both sites have their own version (branch) of a VM after an unplanned failover.
    /// You choose one version, and the changes in the other are set aside. After `cluster recover`, this also decides
    /// which site may run a VM. Run at either site.
    Resolve {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// Site that keeps its version and may run the VM: `here` for this site, `there` for the other site. Example:
        /// --keep there
        #[arg(long, value_name = "here|there", value_parser = parse_side)]
        keep: Side,
        #[command(flatten)]
        sure: Confirmation,
        /// Show the plan and anything that blocks it, without making changes. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: WaitArgs<RESOLVE_TIMEOUT_SECS>,
    },
    /// Delete a branch, a version of a VM's disks that was saved after a cancelled failover, a failback, a restore,
    /// `resolve` or a host failure. This may be the only copy of that data. List branches with `failover status`. Run
    /// at the site that stores the branch.
    Discard {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// Branch ID from `failover status`. Example: --branch 1f6a0c3e5b7d48298d0f4a6c2e18b395
        #[arg(long, value_name = "BRANCH")]
        branch: String,
        #[command(flatten)]
        sure: Confirmation,
        /// Show the plan and anything that blocks it, without making changes. Default: off.
        #[arg(long)]
        dry_run: bool,
    },
    /// Approve an action that a failback is waiting for. The approval lasts until the VM has failed back. Run at the
    /// VM's home site.
    Allow(Allow),
    /// Show the progress of a failover and the next step.
    Status {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
    },
}

fn parse_side(text: &str) -> Result<Side, Refusal> {
    match text {
        "here" => Ok(Side::Here),
        "there" => Ok(Side::There),
        other => Err(Refusal::invalid("keep", other, "use here or there")),
    }
}

/// The default timeout for preparing a VM's images and starting the VM.
const START_TIMEOUT_SECS: u64 = 15 * MINUTE;
/// The default timeout for `failover resolve`. The guest that is not kept has two minutes to shut down.
const RESOLVE_TIMEOUT_SECS: u64 = 3 * MINUTE;
pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let (vm, request, label) = match verb {
        Verb::Test { vm, stop: true, waiting, dry_run, .. } => {
            let wait_seconds = waiting.limit_or(MINUTE);
            (vm, FailoverRequest { wait_seconds, dry_run, ..FailoverAction::StopTest.into() }, "stopping the test")
        }
        Verb::Test { vm, point, branch, skip_verify, dry_run, waiting, .. } => {
            let (point, wait_seconds) = (point.resolve(&vm, session).await?, waiting.limit());
            let request =
                FailoverRequest { point, branch, skip_verify, dry_run, wait_seconds, ..FailoverAction::Test.into() };
            (vm, request, "starting the test")
        }
        Verb::Planned { vm, sure, overcommit: force, dry_run, waiting } => {
            let (wait_seconds, Confirmation { yes, name }) =
                (waiting.transfer_limit(session.console().can_prompt()), sure);
            let request = FailoverRequest { yes, name, force, dry_run, wait_seconds, ..FailoverAction::Planned.into() };
            (vm, request, "moving the VM")
        }
        Verb::Unplanned { vm, lost_host: Some(host), sure, dry_run, waiting, .. } => {
            let request = lost_host_request(host, &vm, sure, dry_run);
            return restart::recover_lost_host(request, waiting.limit().is_some(), session).await;
        }
        Verb::Unplanned { vm, point, branch, sure, force, skip_verify, verify_first, dry_run, waiting, .. } => {
            let (action, wait_seconds) = (FailoverAction::Unplanned, waiting.limit());
            let Confirmation { yes, name } = sure;
            let request = FailoverRequest {
                point: point.resolve(&vm, session).await?,
                branch,
                name,
                yes,
                force,
                skip_verify,
                dry_run,
                wait_seconds,
                ..action.into()
            };
            let request = if verify_first && !dry_run { verify_point(&vm, request, session).await? } else { request };
            (vm, request, "waiting for the VM to start")
        }
        Verb::Complete { vm, dry_run } => {
            (vm, FailoverRequest { dry_run, ..FailoverAction::Complete.into() }, "completing")
        }
        Verb::Cancel { vm, sure, force, dry_run, waiting } => {
            let (wait_seconds, Confirmation { yes, name }) = (waiting.limit(), sure);
            let request = FailoverRequest { yes, name, force, dry_run, wait_seconds, ..FailoverAction::Cancel.into() };
            (vm, request, "cancelling the failover")
        }
        Verb::Reverse { vm, dry_run, waiting } => {
            let wait_seconds = waiting.transfer_limit(session.console().can_prompt());
            let request = FailoverRequest { dry_run, wait_seconds, ..FailoverAction::Reverse.into() };
            (vm, request, "reversing the replication")
        }
        Verb::Resolve { vm, keep, sure, dry_run, waiting } => {
            let (wait_seconds, Confirmation { yes, name }) = (waiting.limit(), sure);
            let keep = Some(keep);
            let request = FailoverRequest { keep, yes, name, dry_run, wait_seconds, ..FailoverAction::Resolve.into() };
            (vm, request, "waiting for the other version of the VM to stop")
        }
        Verb::Discard { vm, branch, sure, dry_run } => {
            let (branch, Confirmation { yes, name }) = (Some(branch), sure);
            let request = FailoverRequest { branch, yes, name, dry_run, ..FailoverAction::Discard.into() };
            (vm, request, "removing the branch")
        }
        Verb::Allow(args) => return allow(args, session).await,
        Verb::Status { vm } => return print_status(&vm, session).await,
    };
    execute(&vm, request, label, session).await
}

/// Builds the request to restart `vm` elsewhere after the loss of `host`.
fn lost_host_request(host: NodeName, vm: &VmSelector, confirmation: Confirmation, dry_run: bool) -> LostHost {
    let mut request = LostHost::new(host);
    (request.vms, request.dry_run) = (vec![vm.to_string()], dry_run);
    // Accept the VM's name as confirmation, as the other forms of this command do.
    let names_vm = confirmation.name.as_deref() == Some(&vm.to_string());
    (request.yes, request.name) = (confirmation.yes || names_vm, confirmation.name.filter(|_| !names_vm));
    request
}

/// Confirms the request and verifies its recovery point. Returns the request pinned to the verified point, because a
/// newer point may have arrived meanwhile.
async fn verify_point(
    vm: &VmSelector,
    request: FailoverRequest,
    session: &mut Session<'_>,
) -> Result<FailoverRequest, EarlyExit> {
    let path = route(&["vms", &vm.to_string(), "failover"]);
    let request = confirm_request(request, &path, session).await?;
    // If the VM has already failed over, adding a point to the request would restart it from that point.
    if request.point.is_none()
        && session.fetch::<FailoverStatus>(&path).await.is_ok_and(|current| current.run_vm == Some(current.uuid))
    {
        return Ok(request);
    }
    let wait_seconds = Some(request.wait_seconds.map_or_else(|| WaitSeconds::try_from(WaitSeconds::MAX), Ok)?);
    let (verify, path) =
        (PointVerify { point: request.point, wait_seconds }, route(&["vms", &vm.to_string(), "points", "verify"]));
    match session.request(Method::POST, &path, Some(&verify), wait_seconds, "verifying").await {
        Ok(answer) => Ok(FailoverRequest { point: Some(answer.shape::<PointProof>()?.point), ..request }),
        // The agent has recorded that the point is damaged, so the failover will look for an intact copy.
        Err(EarlyExit::Failed(errors)) if errors.iter().all(|error| Code::of(error) == Some(Code::Damaged)) => {
            Ok(request)
        }
        Err(exit) => Err(exit),
    }
}

async fn execute(
    vm: &VmSelector,
    request: FailoverRequest,
    label: &str,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    let path = route(&["vms", &vm.to_string(), "failover"]);
    let request = confirm_request(request, &path, session).await?;
    session.watch(path.clone(), |answer| brief::wait_reason(answer.shape::<FailoverStatus>().ok()?.next.as_ref()));
    let mut answer = session.request(Method::POST, &path, Some(&request), request.wait_seconds, label).await?;
    if request.dry_run {
        return session.print::<FailoverPlan>(&answer);
    }
    let mut is_protected = false;
    if let Some(wait) = request.wait_seconds.filter(|_| request.action == FailoverAction::Reverse && session.is_brief())
    {
        is_protected = follow_reversal(vm, wait, label, session).await?;
        answer = session.client().send(Method::GET, &path, None::<&()>, Patience::Quick).await.unwrap_or(answer);
    }
    session.report(&answer, |status| text::summary(&request, &status, is_protected))?;
    if let Some(wait) =
        request.wait_seconds.filter(|_| request.action == FailoverAction::Test && session.prints_tables())
    {
        report_test_boot(vm, wait, session).await?;
    }
    hint_next(answer.shape::<FailoverStatus>()?.next, session);
    Ok(())
}

async fn print_status(vm: &VmSelector, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let path = route(&["vms", &vm.to_string(), "failover"]);
    let answer = session.client().send(Method::GET, &path, None::<&()>, Patience::Quick).await?;
    let status: FailoverStatus = answer.shape()?;
    session.prefetch_vm_names_in(&format!("VM {}", status.uuid)).await;
    session.print::<FailoverStatus>(&answer)?;
    hint_next(status.next, session);
    // If this fails, the status above still has the IDs of the branches.
    if session.prints_tables()
        && !status.branches.is_empty()
        && let Ok(branches) = session.fetch::<Vec<BranchStatus>>(&route(&["vms", &vm.to_string(), "branches"])).await
    {
        let text = text::format_branches(&branches, &session.console().style);
        session.console().write_data(text.as_bytes())?;
    }
    print_stale_disks(vm, session).await
}

/// Prints the next step as a hint, but only on a terminal with `--wide`. The short form already includes that step.
fn hint_next(next: Option<NextStep>, session: &mut Session<'_>) {
    let is_wide = session.prints_tables() && !session.is_brief() && session.console().style.zone.is_some();
    if let Some(next) = next.filter(|next| is_wide && next.need != Need::Optional) {
        session.console().hint(&printable(&format!("Next: {}", next.sentence)));
    }
}

/// On a terminal, shows the consequences of an unconfirmed destructive action and prompts for the VM's name.
async fn confirm_request(
    request: FailoverRequest,
    path: &str,
    session: &mut Session<'_>,
) -> Result<FailoverRequest, EarlyExit> {
    use FailoverAction::{Cancel, Discard, Planned, Resolve, Unplanned};
    let is_unconfirmed = !request.yes && !request.dry_run && request.name.is_none();
    if !is_unconfirmed
        || !matches!(request.action, Planned | Unplanned | Cancel | Resolve | Discard)
        || !session.console().can_prompt()
    {
        return Ok(request);
    }
    let dry_run = FailoverRequest { dry_run: true, wait_seconds: None, ..request.clone() };
    let plan: FailoverPlan = session.request(Method::POST, path, Some(&dry_run), None, "checking").await?.shape()?;
    // Skip the prompt if the agent will refuse anyway, or if a cancel discards no data.
    if !plan.blockers.is_empty()
        || (request.action == Cancel
            && !session.fetch::<FailoverStatus>(path).await.is_ok_and(|status| status.point.is_some()))
    {
        return Ok(request);
    }
    let console = session.console();
    console.message(&text::consequences(&plan).text(&console.style));
    match console.prompt(&format!("To continue, type the VM's name ({}):", printable(&plan.name))) {
        typed_name if typed_name.is_empty() => Ok(request),
        typed_name => Ok(FailoverRequest { name: Some(typed_name), ..request }),
    }
}

/// Prints the disk images that the VM no longer uses.
async fn print_stale_disks(vm: &VmSelector, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    if !session.prints_tables() {
        return Ok(());
    }
    // Ignore errors, since the failover status has already been printed.
    let Ok(VmDetail { stale_images, .. }) = session.fetch(&route(&["vms", &vm.to_string()])).await else {
        return Ok(());
    };
    if stale_images.is_empty() {
        return Ok(());
    }
    let heading = "These disk images are out of date and no longer in use, because the VM has since run elsewhere:";
    let mut text = format!("\n{}", session.console().style.paragraph("", heading));
    for image in &stale_images {
        text += &format!("{}\n", printable(&image.to_string()));
    }
    Ok(session.console().write_data(text.as_bytes())?)
}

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

async fn allow(args: Allow, session: &mut Session<'_>) -> Result<(), EarlyExit> {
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
