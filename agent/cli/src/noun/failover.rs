//! `landfall failover`.

use clap::Subcommand;
use hyper::Method;
use landfall_api::client::{Patience, route};
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::branch::BranchStatus;
use landfall_api::shapes::failover::{FailoverAction, FailoverPlan, FailoverRequest, FailoverStatus};
use landfall_api::shapes::next::{Need, NextStep};
use landfall_api::shapes::point::{PointProof, PointVerify};
use landfall_api::shapes::restart::LostHost;
use landfall_api::shapes::vm::{VmDetail, VmSelector};
use landfall_proto::id::NodeName;
use landfall_proto::model::Side;
use landfall_proto::{Code, Refusal};

use super::confirmation::Confirmation;
use super::failover_waits::{follow_reversal, show_proof};
use super::rewind::Chosen;
use super::{failover_text, vm_brief};
use crate::amount::{HOUR, MINUTE, Waiting};
use crate::session::{Ended, Session};
use crate::table::printable;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Starts a copy of the replica from a recovery point, with its network adapters disconnected. Replication
    /// continues. Run it at the replica's site.
    Test {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        #[command(flatten)]
        point: Chosen,
        /// Starts a copy of a branch instead, as `failover status` shows it. Default: none. Example: --branch
        /// 0123456789abcdef0123456789abcdef
        #[arg(long, value_name = "ID", conflicts_with_all = ["point", "before", "stop"])]
        branch: Option<String>,
        /// Ends the test and removes what the copy wrote. --wait then waits at most 1m. Default: off.
        #[arg(long, conflicts_with_all = ["point", "before"])]
        stop: bool,
        /// Starts immediately, even from a point that was never verified. Otherwise such a point is verified first.
        /// Default: off.
        #[arg(long, conflicts_with = "stop")]
        skip_verify: bool,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting<START>,
    },
    /// Moves a VM to the other site without loss: shuts it down, sends its last changes, and starts it there. Run it
    /// at the site where the VM runs.
    Planned {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        #[command(flatten)]
        sure: Confirmation,
        /// Moves the VM although memory is short at the other site. Default: off.
        #[arg(long)]
        overcommit: bool,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting<HOUR>,
    },
    /// Starts the replica from a recovery point after the primary was lost. Run it at the replica's site.
    Unplanned {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        #[command(flatten)]
        point: Chosen,
        /// Starts a copy of a branch instead, as `failover status` shows it. Default: none. Example: --branch
        /// 0123456789abcdef0123456789abcdef
        #[arg(long, value_name = "ID", conflicts_with_all = ["point", "before", "verify_first"])]
        branch: Option<String>,
        /// Starts a VM that is failed over to this dead host on another one, from its newest point. Default: none.
        /// Example: --lost-host r2
        #[arg(long, value_name = "HOST", conflicts_with_all = ["point", "before", "branch", "force", "verify_first"])]
        lost_host: Option<NodeName>,
        #[command(flatten)]
        sure: Confirmation,
        /// Fails over even if the point is damaged, or if the primary still runs, so that the VM runs twice. With
        /// --point, a VM that is at this site already stops and starts from that point. Default: off.
        #[arg(long)]
        force: bool,
        /// Starts immediately. Otherwise an unverified point is read back for up to 3 s first. Either way the rest is
        /// read while the VM runs. Default: off.
        #[arg(long)]
        skip_verify: bool,
        /// Reads the whole point back before the VM starts, which can take hours. Default: off.
        #[arg(long, conflicts_with = "skip_verify")]
        verify_first: bool,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting<START>,
    },
    /// Makes a failover final and removes the other recovery points of the replica. Run it at the replica's site.
    Complete {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
    },
    /// Cancels a failover. At the replica's site, it stops the VM, whose writes stay as a branch for a week.
    /// Then replication continues.
    Cancel {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        #[command(flatten)]
        sure: Confirmation,
        /// Cancels without the host that runs the VM. Use it only if that host does not answer, is lost for good and
        /// stays off, or has lost its storage. Another copy of the replica then takes over. Only at
        /// the replica's site. Default: off.
        #[arg(long)]
        force: bool,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting<MINUTE>,
    },
    /// Reverses the direction of replication. The other site makes a replica of the disks that the VM had there, and
    /// only the differences are sent. Run it at the site where the VM runs now, after a planned or a completed
    /// failover. On a terminal, --wait also shows the progress until the differences have arrived.
    Reverse {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting<START>,
    },
    /// Chooses which version (branch) of a VM to keep if both sites have one after an unplanned failover. What the other
    /// branch wrote is set aside. After `cluster recover`, it also decides which site may run a VM. Run it at either
    /// site.
    Resolve {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        /// The branch to keep, or the site that may run the VM: `here` is this agent's site, `there` the other
        /// one. Example: --keep there
        #[arg(long, value_name = "here|there", value_parser = side)]
        keep: Side,
        #[command(flatten)]
        sure: Confirmation,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting<RESOLVE>,
    },
    /// Removes a branch: disks that a cancel, a failback, a restore, `resolve` or the loss of a host has set aside. There
    /// may be no other copy of this data. `failover status` lists the branches. Run it at the site that has the branch.
    Discard {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        /// The branch, as `failover status` shows it. Example: --branch 1f6a0c3e5b7d48298d0f4a6c2e18b395
        #[arg(long, value_name = "BRANCH")]
        branch: String,
        #[command(flatten)]
        sure: Confirmation,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
    },
    /// Gives the consent that a failback has asked for. It applies until the VM is home. Run it at the VM's home.
    Allow(super::failover_allow::Allow),
    /// Shows how far a failover is, and what comes next.
    Status {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
    },
}

fn side(text: &str) -> Result<Side, Refusal> {
    match text {
        "here" => Ok(Side::Here),
        "there" => Ok(Side::There),
        other => Err(Refusal::invalid("keep", other, "use here or there")),
    }
}

/// The default wait for a VM's images to be made and for its start.
const START: u64 = 15 * MINUTE;
/// The default wait for a branch to end: its guest has two minutes to shut down.
const RESOLVE: u64 = 3 * MINUTE;
pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), Ended> {
    let (vm, request, doing) = match verb {
        Verb::Test { vm, stop: true, waiting, dry_run, .. } => {
            let wait_seconds = waiting.or(MINUTE);
            (vm, FailoverRequest { wait_seconds, dry_run, ..FailoverAction::StopTest.into() }, "ending the test")
        }
        Verb::Test { vm, point, branch, skip_verify, dry_run, waiting, .. } => {
            let (point, wait_seconds) = (point.number(&vm, session).await?, waiting.limit());
            let request =
                FailoverRequest { point, branch, skip_verify, dry_run, wait_seconds, ..FailoverAction::Test.into() };
            (vm, request, "starting the test")
        }
        Verb::Planned { vm, sure, overcommit: force, dry_run, waiting } => {
            let (wait_seconds, Confirmation { yes, name }) = (waiting.for_transfer(session.console().can_ask()), sure);
            let request = FailoverRequest { yes, name, force, dry_run, wait_seconds, ..FailoverAction::Planned.into() };
            (vm, request, "moving the VM")
        }
        Verb::Unplanned { vm, lost_host: Some(host), sure, dry_run, waiting, .. } => {
            let request = after_loss_of(host, &vm, sure, dry_run);
            return super::restart::lost_host(request, waiting.limit().is_some(), session).await;
        }
        Verb::Unplanned { vm, point, branch, sure, force, skip_verify, verify_first, dry_run, waiting, .. } => {
            let (action, wait_seconds) = (FailoverAction::Unplanned, waiting.limit());
            let Confirmation { yes, name } = sure;
            let request = FailoverRequest {
                point: point.number(&vm, session).await?,
                branch,
                name,
                yes,
                force,
                skip_verify,
                dry_run,
                wait_seconds,
                ..action.into()
            };
            let request = if verify_first && !dry_run { verified(&vm, request, session).await? } else { request };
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
            let wait_seconds = waiting.for_transfer(session.console().can_ask());
            let request = FailoverRequest { dry_run, wait_seconds, ..FailoverAction::Reverse.into() };
            (vm, request, "reversing the replication")
        }
        Verb::Resolve { vm, keep, sure, dry_run, waiting } => {
            let (wait_seconds, Confirmation { yes, name }) = (waiting.limit(), sure);
            let keep = Some(keep);
            let request = FailoverRequest { keep, yes, name, dry_run, wait_seconds, ..FailoverAction::Resolve.into() };
            (vm, request, "waiting for the other branch to end")
        }
        Verb::Discard { vm, branch, sure, dry_run } => {
            let (branch, Confirmation { yes, name }) = (Some(branch), sure);
            (
                vm,
                FailoverRequest { branch, yes, name, dry_run, ..FailoverAction::Discard.into() },
                "removing the branch",
            )
        }
        Verb::Allow(asked) => return super::failover_allow::run(asked, session).await,
        Verb::Status { vm } => return status(&vm, session).await,
    };
    carry_out(&vm, request, doing, session).await
}

/// The request to start `vm` on another host than the lost one.
fn after_loss_of(host: NodeName, vm: &VmSelector, sure: Confirmation, dry_run: bool) -> LostHost {
    let mut request = LostHost::new(host);
    (request.vms, request.dry_run) = (vec![vm.to_string()], dry_run);
    // The other forms of this command are confirmed by the VM's name.
    let names_vm = sure.name.as_deref() == Some(&vm.to_string());
    (request.yes, request.name) = (sure.yes || names_vm, sure.name.filter(|_| !names_vm));
    request
}

/// Has the request confirmed and its point read back. Returns it for that point, which may not be the newest any more.
async fn verified(
    vm: &VmSelector,
    request: FailoverRequest,
    session: &mut Session<'_>,
) -> Result<FailoverRequest, Ended> {
    let path = route(&["vms", &vm.to_string(), "failover"]);
    let request = confirmed(request, &path, session).await?;
    // With a point the request would mean that the VM starts again from it.
    if request.point.is_none()
        && session.fetch::<FailoverStatus>(&path).await.is_ok_and(|is| is.run_vm == Some(is.uuid))
    {
        return Ok(request);
    }
    let wait_seconds = Some(request.wait_seconds.map_or_else(|| WaitSeconds::try_from(WaitSeconds::MAX), Ok)?);
    let (verify, path) =
        (PointVerify { point: request.point, wait_seconds }, route(&["vms", &vm.to_string(), "points", "verify"]));
    match session.ask(Method::POST, &path, Some(&verify), wait_seconds, "verifying").await {
        Ok(answer) => Ok(FailoverRequest { point: Some(answer.shape::<PointProof>()?.point), ..request }),
        // The failover now knows of the damage, and looks for a whole copy.
        Err(Ended::Failed(errors)) if errors.iter().all(|one| Code::of(one) == Some(Code::Damaged)) => Ok(request),
        Err(ended) => Err(ended),
    }
}

async fn carry_out(
    vm: &VmSelector,
    request: FailoverRequest,
    doing: &str,
    session: &mut Session<'_>,
) -> Result<(), Ended> {
    let path = route(&["vms", &vm.to_string(), "failover"]);
    let request = confirmed(request, &path, session).await?;
    session.watch(path.clone(), |answer| vm_brief::waiting(answer.shape::<FailoverStatus>().ok()?.next.as_ref()));
    let mut answer = session.ask(Method::POST, &path, Some(&request), request.wait_seconds, doing).await?;
    if request.dry_run {
        return session.print::<FailoverPlan>(&answer);
    }
    let mut is_protected = false;
    if let Some(wait) = request.wait_seconds.filter(|_| request.action == FailoverAction::Reverse && session.is_brief())
    {
        is_protected = follow_reversal(vm, wait, doing, session).await?;
        answer = session.client().send(Method::GET, &path, None::<&()>, Patience::Quick).await.unwrap_or(answer);
    }
    session.report(&answer, |status| failover_text::summary(&request, &status, is_protected))?;
    if let Some(wait) =
        request.wait_seconds.filter(|_| request.action == FailoverAction::Test && session.prints_tables())
    {
        show_proof(vm, wait, session).await?;
    }
    hint_next(answer.shape::<FailoverStatus>()?.next, session);
    Ok(())
}

async fn status(vm: &VmSelector, session: &mut Session<'_>) -> Result<(), Ended> {
    let path = route(&["vms", &vm.to_string(), "failover"]);
    let answer = session.client().send(Method::GET, &path, None::<&()>, Patience::Quick).await?;
    session.print::<FailoverStatus>(&answer)?;
    let status: FailoverStatus = answer.shape()?;
    hint_next(status.next, session);
    // An agent of an older version names only the branches' IDs.
    if session.prints_tables()
        && !status.branches.is_empty()
        && let Ok(branches) = session.fetch::<Vec<BranchStatus>>(&route(&["vms", &vm.to_string(), "branches"])).await
    {
        session.console().data(failover_text::branches(&branches).as_bytes())?;
    }
    stale_disks(vm, session).await
}

/// With `--wide`, the rows do not have the next step, so a terminal gets it as a hint.
fn hint_next(next: Option<NextStep>, session: &mut Session<'_>) {
    let is_wide = session.prints_tables() && !session.is_brief() && session.console().style.zone.is_some();
    if let Some(next) = next.filter(|next| is_wide && next.need != Need::Optional) {
        session.console().hint(&printable(&format!("Next: {}", next.sentence)));
    }
}

/// Shows a person what a step that needs a confirmation would do, and asks for the VM's name.
async fn confirmed(request: FailoverRequest, path: &str, session: &mut Session<'_>) -> Result<FailoverRequest, Ended> {
    use FailoverAction::{Cancel, Discard, Planned, Resolve, Unplanned};
    let is_unconfirmed = !request.yes && !request.dry_run && request.name.is_none();
    if !is_unconfirmed
        || !matches!(request.action, Planned | Unplanned | Cancel | Resolve | Discard)
        || !session.console().can_ask()
    {
        return Ok(request);
    }
    let dry_run = FailoverRequest { dry_run: true, wait_seconds: None, ..request.clone() };
    let plan: FailoverPlan = session.ask(Method::POST, path, Some(&dry_run), None, "checking").await?.shape()?;
    // The agent refuses what is blocked; a cancel that discards nothing needs no name.
    if !plan.blockers.is_empty()
        || (request.action == Cancel
            && !session.fetch::<FailoverStatus>(path).await.is_ok_and(|status| status.point.is_some()))
    {
        return Ok(request);
    }
    let console = session.console();
    console.message(&failover_text::consequences(&plan).text(&console.style));
    match console.prompt(&format!("To go on, type the VM's name ({}):", printable(&plan.name))) {
        typed if typed.is_empty() => Ok(request),
        typed => Ok(FailoverRequest { name: Some(typed), ..request }),
    }
}

/// Lists the disks that the VM no longer uses.
async fn stale_disks(vm: &VmSelector, session: &mut Session<'_>) -> Result<(), Ended> {
    if !session.prints_tables() {
        return Ok(());
    }
    // The failover's status is printed already: without the VM's details nothing is added.
    let Ok(VmDetail { stale_images, .. }) = session.fetch(&route(&["vms", &vm.to_string()])).await else {
        return Ok(());
    };
    if stale_images.is_empty() {
        return Ok(());
    }
    let mut text = "\nThe VM has run elsewhere since it used these disks. Nothing uses them now:\n".to_owned();
    for image in &stale_images {
        text += &format!("{}\n", printable(&image.to_string()));
    }
    Ok(session.console().data(text.as_bytes())?)
}
