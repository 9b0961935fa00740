//! Confirms, starts, follows and cancels runs. A run is a site-wide operation, such as a failover, failback or drill.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use hyper::Method;
use landfall_api::client::Answer;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::next::Phase;
use landfall_api::shapes::run::{
    FailbackStart, Goal, RunCancel, RunRequest, RunResult, RunSelector, RunState, RunStatus, RunStep, RunVmStatus,
};
use landfall_api::shapes::values::timed_out;
use landfall_api::shapes::vm::{VmRole, VmStatus};
use landfall_proto::model::Action;
use landfall_proto::{Class, Refusal};
use tokio::time::Instant;
use unicode_width::UnicodeWidthStr;

use super::text;
use crate::codes;
use crate::noun::vm::brief;
use crate::peer_name::{PeerName, resolve_peer};
use crate::session::{EarlyExit, Session};
use crate::table::{ToText, printable};

/// The interval at which a run's status is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long to keep polling while the agent is unavailable, for example during a restart.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// How an operator confirms a run that stops VMs, or can lose data.
#[derive(Debug, Args)]
pub(crate) struct Confirmation {
    /// Do not prompt for the site's name to confirm. Default: off.
    #[arg(long)]
    pub(crate) yes: bool,
    /// Confirm with the site's name instead of being prompted. Example: --name home.example.com
    #[arg(long, value_name = "NAME", conflicts_with = "yes")]
    pub(crate) name: Option<String>,
}

pub(crate) fn run_path(RunSelector(run): RunSelector, rest: &str) -> String {
    format!("/v1/site/runs/{}{rest}", run.map_or("last".to_owned(), |run| run.to_string()))
}

/// Shows the plan and returns the name that the user types to confirm it. Fails if the plan has blockers.
fn confirm_plan(plan: &RunStatus, session: &mut Session<'_>) -> Result<Option<String>, EarlyExit> {
    if !plan.blockers.is_empty() {
        return Err(EarlyExit::Failed(plan.blockers.iter().map(text::to_refusal).collect()));
    }
    let Some(site) = &plan.confirm_with else { return Ok(None) };
    let console = session.console();
    console.message(&plan.text(&console.style));
    Ok(Some(console.prompt(&format!("Type {site} to continue:"))).filter(|typed| !typed.is_empty()))
}

/// The flags that only `site failback` has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Args)]
pub(crate) struct FailbackFlags {
    /// Write changes to the original images in batches if the home site lacks the disk space to stage them all. Until
    /// this finishes, the running VM is the only complete copy. Default: off.
    #[arg(long)]
    in_place: bool,
    /// Overwrite the VMs' old disks at the home site without saving them first. Changes that were never replicated are
    /// lost. Default: off.
    #[arg(long)]
    discard_old_copy: bool,
}

async fn request_run(start: &RunRequest, flags: FailbackFlags, session: &mut Session<'_>) -> Result<Answer, EarlyExit> {
    let label = if start.dry_run { "checking" } else { "starting" };
    if flags == FailbackFlags::default() {
        return session.request_long(Method::POST, "/v1/site/runs", Some(start), None, label).await;
    }
    let mut start = FailbackStart::from(start.clone());
    (start.in_place, start.discard_old_copy) = (flags.in_place, flags.discard_old_copy);
    session.request_long(Method::POST, "/v1/site/failback", Some(&start), None, label).await
}

pub(super) async fn start_run(
    mut start: RunRequest,
    flags: FailbackFlags,
    should_wait: bool,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    let RunRequest { yes, dry_run, .. } = start;
    if !yes && !dry_run && start.name.is_none() && session.console().can_prompt() {
        let mut dry_run_request = start.clone();
        dry_run_request.dry_run = true;
        let plan = request_run(&dry_run_request, flags, session).await?.shape()?;
        start.name = confirm_plan(&plan, session)?;
    }
    let answer = request_run(&start, flags, session).await?;
    if dry_run || !should_wait {
        return session.print::<RunStatus>(&answer);
    }
    watch(answer.shape()?, session).await
}

pub(super) async fn cancel(
    run: RunSelector,
    peer: Option<PeerName>,
    dry_run: bool,
    confirmation: Confirmation,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    let peer = resolve_peer(peer, "peer", session).await?;
    let (mut run, mut request) = (run, RunCancel { peer, dry_run, name: confirmation.name, yes: confirmation.yes });
    if !request.yes && !dry_run && request.name.is_none() && session.console().can_prompt() {
        let preview = RunCancel { dry_run: true, ..request.clone() };
        let plan: RunStatus = session
            .request(Method::POST, &run_path(run, "/cancel"), Some(&preview), None, "checking")
            .await?
            .shape()?;
        (run, request.name) = (RunSelector(plan.id), confirm_plan(&plan, session)?);
    }
    let answer = session.request(Method::POST, &run_path(run, "/cancel"), Some(&request), None, "cancelling").await?;
    if dry_run {
        return session.print::<RunStatus>(&answer);
    }
    let mut outcome = follow(answer.shape()?, session).await?;
    if outcome.goal == Goal::Failover && outcome.vms.iter().any(|vm| vm.step == RunStep::Cancelled) {
        let start = Action::SiteStart.bare().at(&outcome.from);
        outcome.warnings.push(format!("A cancellation starts no VM. To start those that are now off, run {start}."));
    }
    let errors = outcome.vms.iter().filter(|vm| vm.step == RunStep::Cancelled).filter_map(vm_error).collect();
    report_result(&outcome, errors, session)
}

/// Waits until every VM that this site replicates has a recovery point, and returns the number of these VMs.
pub(super) async fn wait_for_first_points(limit: WaitSeconds, session: &mut Session<'_>) -> Result<usize, EarlyExit> {
    let started = Instant::now();
    loop {
        let vms: Vec<VmStatus> = session.fetch("/v1/vms").await?;
        session.console().progress("");
        let is_sent = |vm: &&VmStatus| vm.role == VmRole::Primary && vm.replica_cluster.is_some();
        let vm_without_point = vms.iter().filter(is_sent).find(|vm| vm.last_point_at.is_none());
        let Some(vm) = vm_without_point.or(vms.iter().find(|vm| vm.phase == Some(Phase::Reversing))) else {
            return Ok(vms.iter().filter(is_sent).count());
        };
        if started.elapsed() >= limit.duration() {
            return Err(timed_out(
                "site protection is enabled",
                &format!("{} has no recovery point yet", vm.name),
                limit,
            )
            .into());
        }
        if let Some(activity) = brief::progress_line(vm) {
            session.console().progress(&format!("{}: {activity}", vm.name));
        }
        tokio::time::sleep(4 * POLL_INTERVAL).await;
    }
}

/// Follows a run until it finishes and prints the result. The exit code is 1 unless the run succeeds.
pub(crate) async fn watch(run: RunStatus, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let outcome = follow(run, session).await?;
    let vm_errors = outcome.vms.iter().filter(|vm| vm.result == RunResult::Failed).filter_map(vm_error);
    let errors = match (outcome.state, &outcome.fault) {
        (RunState::Cancelled, _) => {
            vec![Refusal::new(
                Class::Failed,
                codes::CANCELLED,
                "this operation was cancelled by another command; run `landfall site status` for details",
            )]
        }
        (_, Some(fault)) => {
            // List the VMs' errors only if a hook script failed. Otherwise they just follow from the run's error.
            let independent_errors = vm_errors.filter(|_| fault.code == landfall_proto::model::StepOutcome::FAILED);
            [Refusal { class: Class::Failed, ..text::to_refusal(fault) }]
                .into_iter()
                .chain(independent_errors)
                .collect()
        }
        _ => vm_errors.collect(),
    };
    report_result(&outcome, errors, session)
}

fn vm_error(vm: &RunVmStatus) -> Option<Refusal> {
    vm.fault.as_ref().map(|fault| text::vm_error(&vm.name, fault))
}

fn report_result(outcome: &RunStatus, errors: Vec<Refusal>, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    session.print_value(outcome)?;
    if errors.is_empty() { Ok(()) } else { Err(EarlyExit::Failed(errors)) }
}

/// Polls a run until it finishes, printing each change in a VM's progress.
async fn follow(run: RunStatus, session: &mut Session<'_>) -> Result<RunStatus, EarlyExit> {
    let (path, mut last_lines, mut last_response) =
        (run_path(RunSelector(run.id), ""), BTreeMap::new(), Instant::now());
    if run.state == RunState::Running {
        let cancel = Action::SiteCancel.bare();
        session.console().hint(&format!("Ctrl-C stops only this display. To cancel the operation, run {cancel}."));
    }
    let width = run.vms.iter().map(|vm| vm.name.width()).max().unwrap_or_default().min(24);
    let mut detail = run;
    while detail.state == RunState::Running {
        let is_active = |vm: &&RunVmStatus| !matches!(vm.step, RunStep::Waiting | RunStep::LeftOut);
        for vm in detail.vms.iter().filter(|vm| is_active(vm) || vm.obstacle.is_some()) {
            let obstacle = vm.obstacle.as_ref().map(|why| format!(", but {}", why.with_remedy())).unwrap_or_default();
            let line = printable(&format!("{}  {}{obstacle}", crate::table::pad(&vm.name, width), vm.words));
            if last_lines.insert(vm.uuid, line.clone()).as_ref() != Some(&line) {
                session.console().hint(&format!("{}  {line}", jiff::ZonedDateTime::now().strftime("%T")));
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        match session.fetch(&path).await {
            Ok(latest_detail) => (detail, last_response) = (latest_detail, Instant::now()),
            // The agent may be restarting, and does not know the run right after it starts.
            Err(_) if last_response.elapsed() < RECONNECT_TIMEOUT => {}
            Err(refusal) => {
                return Err(refusal
                    .remedy("the operation continues; run `landfall site status` on any host to see its progress")
                    .into());
            }
        }
    }
    Ok(detail)
}
