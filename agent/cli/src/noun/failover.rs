//! `landfall failover`.

use clap::{Args, Subcommand};
use hyper::Method;
use landfall_proto::Refusal;
use landfall_proto::model::Side;

use crate::amount::{Waiting, bytes};
use crate::session::{Ended, Session};
use crate::style::Style;
use crate::table::{Facts, ToText, or_dash, printable, word};
use landfall_api::client::route;
use landfall_api::shapes::failover::{FailoverAction, FailoverPlan, FailoverRequest, FailoverStatus, FailoverWord};
use landfall_api::shapes::loss::{self, LossIfDied};
use landfall_api::shapes::vm::{VmDetail, VmSelector};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Starts a copy of the replica from a recovery point, with its network adapters disconnected. Replication
    /// continues. Run it in the replica's cluster.
    Test {
        /// The UUID or name of the VM.
        vm: VmSelector,
        /// The point, by its number in `point list`. Default: the newest. Example: --point 41
        #[arg(long, value_name = "POINT", conflicts_with = "stop")]
        point: Option<u64>,
        /// Ends the test and removes what the copy wrote. Default: off.
        #[arg(long)]
        stop: bool,
        /// Starts immediately, even from a point that was never verified. Otherwise such a point is verified first.
        /// Default: off.
        #[arg(long, conflicts_with = "stop")]
        skip_verify: bool,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Stops the VM, sends its last changes, and gives the other cluster the right to run it. No data is lost. Run it
    /// in the primary's cluster.
    Planned {
        /// The UUID or name of the VM.
        vm: VmSelector,
        #[command(flatten)]
        sure: Confirmation,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Starts the replica from a recovery point after the primary was lost. Run it in the replica's cluster.
    Unplanned {
        /// The UUID or name of the VM.
        vm: VmSelector,
        /// The point, by its number in `point list`. Default: the newest. Example: --point 41
        #[arg(long, value_name = "POINT")]
        point: Option<u64>,
        #[command(flatten)]
        sure: Confirmation,
        /// Fails over even if the point is damaged, or if the primary still runs, so that the VM runs twice. Default:
        /// off.
        #[arg(long)]
        force: bool,
        /// Starts immediately, even from a point that was never verified. Otherwise such a point is verified first.
        /// Default: off.
        #[arg(long)]
        skip_verify: bool,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Makes a failover final and removes the other recovery points of the replica. Run it in the replica's cluster.
    Complete {
        /// The UUID or name of the VM.
        vm: VmSelector,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
    },
    /// Cancels a failover. In the replica's cluster, it stops the VM and discards what the VM wrote since the failover.
    /// Then replication continues.
    Cancel {
        /// The UUID or name of the VM.
        vm: VmSelector,
        #[command(flatten)]
        sure: Confirmation,
        /// Cancels without the node that runs the VM. Use it only if that node does not answer, is lost for good and
        /// stays off. Another copy of the replica then takes over. Only in the replica's cluster. Default: off.
        #[arg(long)]
        force: bool,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Reverses the direction of replication. The other cluster makes a replica of the disks that the VM had there, and
    /// only the differences are sent. Run it in the cluster where the VM runs now, after a planned or a completed
    /// failover.
    Reverse {
        /// The UUID or name of the VM.
        vm: VmSelector,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Chooses which of two branches of a VM to keep. If it is unknown after `cluster recover` which cluster may run a
    /// VM, this command decides that too. What the other branch wrote is set aside. Run it in either cluster.
    Resolve {
        /// The UUID or name of the VM.
        vm: VmSelector,
        /// The branch to keep, or the cluster that may run the VM: `here` is this agent's cluster, `there` the other
        /// one. Example: --keep there
        #[arg(long, value_name = "here|there", value_parser = side)]
        keep: Side,
        #[command(flatten)]
        sure: Confirmation,
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Removes what a branch wrote that was not kept. There is no other copy of this data. Run it in the cluster that
    /// has it.
    Discard {
        /// The UUID or name of the VM.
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
    /// Shows the progress of a failover.
    Status {
        /// The UUID or name of the VM.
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

/// How an operator confirms a command that can lose data.
#[derive(Debug, Args)]
pub(crate) struct Confirmation {
    /// Confirms the command without the VM's name. Default: off.
    #[arg(long)]
    yes: bool,
    /// Confirms the command with the VM's name. Example: --name web
    #[arg(long, value_name = "NAME", conflicts_with = "yes")]
    name: Option<String>,
}

/// Shown instead of the time of verification. The content was compared with its root when it was received, which `vm
/// show` calls verified, but it was not read from the disk since.
const UNVERIFIED: &str = "unverified: not read from disk since it was received";
/// How long images may take to be made and a VM to start: 15 minutes.
const RUN_WAIT_SECONDS: u64 = 900;
/// How long the last changes may take to be sent and applied: an hour.
const PLANNED_WAIT_SECONDS: u64 = 3600;
/// How long a VM may take to stop.
const STOP_WAIT_SECONDS: u64 = 60;
/// How long a branch may take to end: its guest has two minutes to shut down.
const RESOLVE_WAIT_SECONDS: u64 = 180;

fn plain(action: FailoverAction) -> FailoverRequest {
    FailoverRequest {
        action,
        point: None,
        name: None,
        yes: false,
        force: false,
        skip_verify: false,
        dry_run: false,
        keep: None,
        branch: None,
        wait_seconds: None,
    }
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), Ended> {
    let (vm, request, doing) = match verb {
        Verb::Test { vm, stop: true, waiting, dry_run, .. } => {
            let wait_seconds = waiting.or(STOP_WAIT_SECONDS);
            (vm, FailoverRequest { wait_seconds, dry_run, ..plain(FailoverAction::StopTest) }, "ending the test")
        }
        Verb::Test { vm, point, skip_verify, dry_run, waiting, .. } => {
            let wait_seconds = waiting.or(RUN_WAIT_SECONDS);
            let request = FailoverRequest { point, skip_verify, dry_run, wait_seconds, ..plain(FailoverAction::Test) };
            (vm, request, "starting the test")
        }
        Verb::Planned { vm, sure, dry_run, waiting } => {
            let (wait_seconds, Confirmation { yes, name }) = (waiting.or(PLANNED_WAIT_SECONDS), sure);
            let request = FailoverRequest { yes, name, dry_run, wait_seconds, ..plain(FailoverAction::Planned) };
            (vm, request, "waiting for the other cluster to start the VM")
        }
        Verb::Unplanned { vm, point, sure, force, skip_verify, dry_run, waiting } => {
            let (action, wait_seconds) = (FailoverAction::Unplanned, waiting.or(RUN_WAIT_SECONDS));
            let Confirmation { yes, name } = sure;
            let request =
                FailoverRequest { point, name, yes, force, skip_verify, dry_run, wait_seconds, ..plain(action) };
            (vm, request, "waiting for the VM to start")
        }
        Verb::Complete { vm, dry_run } => {
            (vm, FailoverRequest { dry_run, ..plain(FailoverAction::Complete) }, "completing")
        }
        Verb::Cancel { vm, sure, force, dry_run, waiting } => {
            let (wait_seconds, Confirmation { yes, name }) = (waiting.or(STOP_WAIT_SECONDS), sure);
            let request = FailoverRequest { yes, name, force, dry_run, wait_seconds, ..plain(FailoverAction::Cancel) };
            (vm, request, "cancelling the failover")
        }
        Verb::Reverse { vm, dry_run, waiting } => {
            let wait_seconds = waiting.or(RUN_WAIT_SECONDS);
            let request = FailoverRequest { dry_run, wait_seconds, ..plain(FailoverAction::Reverse) };
            (vm, request, "waiting for the other cluster to make the replica")
        }
        Verb::Resolve { vm, keep, sure, dry_run, waiting } => {
            let (wait_seconds, Confirmation { yes, name }) = (waiting.or(RESOLVE_WAIT_SECONDS), sure);
            let keep = Some(keep);
            let request = FailoverRequest { keep, yes, name, dry_run, wait_seconds, ..plain(FailoverAction::Resolve) };
            (vm, request, "waiting for the other branch to end")
        }
        Verb::Discard { vm, branch, sure, dry_run } => {
            let (branch, Confirmation { yes, name }) = (Some(branch), sure);
            (
                vm,
                FailoverRequest { branch, yes, name, dry_run, ..plain(FailoverAction::Discard) },
                "removing the branch",
            )
        }
        Verb::Status { vm } => {
            session.read::<FailoverStatus>(&route(&["vms", &vm.to_string(), "failover"])).await?;
            say_what_is_next(&vm, None, session).await;
            return stale_disks(&vm, session).await;
        }
    };
    let path = route(&["vms", &vm.to_string(), "failover"]);
    let request = confirmed(request, &path, session).await?;
    let answer = session.ask(Method::POST, &path, Some(&request), request.wait_seconds, doing).await?;
    if request.dry_run {
        return session.print::<FailoverPlan>(&answer);
    }
    session.print::<FailoverStatus>(&answer)?;
    say_what_is_next(&vm, Some(request.action), session).await;
    Ok(())
}

/// Tells a person at a terminal how the VM stands after a step, and what to type next.
async fn say_what_is_next(vm: &VmSelector, done: Option<FailoverAction>, session: &mut Session<'_>) {
    if !session.prints_tables() || session.console().style.zone.is_none() {
        return;
    }
    // The step itself has succeeded: without the VM's details nothing is added.
    let Ok(VmDetail { status, .. }) = session.fetch(&route(&["vms", &vm.to_string()])).await else { return };
    let on_its_way = status.health_details.iter().filter(|reason| matches!(&*reason.code, "failed_over" | "branched"));
    let next = match (on_its_way.filter_map(|reason| reason.remedy.as_ref()).next(), done) {
        (Some(remedy), _) => format!("{} is not protected now. Next: {remedy}", status.name),
        (None, Some(FailoverAction::Reverse)) => {
            format!("{} is protected again once `landfall vm list` says `replicating`.", status.name)
        }
        (None, _) => return,
    };
    session.console().hint(&printable(&next));
}

/// Shows a person what a step that needs a confirmation would do, and asks for the VM's name.
async fn confirmed(request: FailoverRequest, path: &str, session: &mut Session<'_>) -> Result<FailoverRequest, Ended> {
    use FailoverAction::{Cancel, Discard, Planned, Resolve, Unplanned};
    let is_open = !request.yes && !request.dry_run && request.name.is_none();
    if !is_open
        || !matches!(request.action, Planned | Unplanned | Cancel | Resolve | Discard)
        || !session.console().can_ask()
    {
        return Ok(request);
    }
    let trial = FailoverRequest { dry_run: true, wait_seconds: None, ..request.clone() };
    let plan: FailoverPlan = session.ask(Method::POST, path, Some(&trial), None, "checking").await?.shape()?;
    // The agent refuses what is blocked; a cancel that discards nothing needs no name.
    if !plan.blockers.is_empty()
        || (request.action == Cancel
            && !session.fetch::<FailoverStatus>(path).await.is_ok_and(|status| status.point.is_some()))
    {
        return Ok(request);
    }
    let loss = plan.taken_at.zip(plan.loss_seconds).map(|(at, age)| {
        let lost = loss::text(age, plan.loss_if_died, crate::amount::seconds);
        format!("all that {} has written after {at}: {lost}", plan.name)
    });
    let facts = Facts::default().each("lost", loss).each("step", &plan.steps).each("warning", &plan.warnings);
    let console = session.console();
    console.message(&facts.text(&console.style));
    match console.prompt(&format!("To go on, type the VM's name ({}):", printable(&plan.name))) {
        typed if typed.is_empty() => Ok(request),
        typed => Ok(FailoverRequest { name: Some(typed), ..request }),
    }
}

/// Tells a person which disks the VM has left behind.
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

impl ToText for FailoverStatus {
    fn text(&self, style: &Style) -> String {
        let verified = self.point_verified_at.map(|at| at.to_string()).or(self.point.map(|_| UNVERIFIED.to_owned()));
        let text =
            Facts::default()
                .fact("uuid", self.uuid)
                .fact("name", &self.name)
                .fact("kind", self.kind.map_or_else(|| "-".to_owned(), |kind| word(&kind)))
                .fact("step", &self.step)
                // An unplanned failover never has it, which would only alarm whoever has just made one.
                .each(
                    "right to run here",
                    (style.width.is_none() || self.kind != Some(FailoverWord::Unplanned))
                        .then_some(if self.right_to_run { "yes" } else { "no" }),
                )
                .fact("point", or_dash(self.point))
                .fact("point verified", or_dash(verified))
                .fact("started", or_dash(self.started_at))
                .fact("loss", lost_time(self.loss_seconds, self.loss_if_died))
                .fact("lost changes", lost_changes(self.loss_seconds, self.loss_bytes))
                .fact("node", or_dash(self.node.as_ref()))
                .fact("runs as", or_dash(self.run_vm))
                .fact("parent", or_dash(self.parent.as_ref()))
                .each("branch there", self.branch.iter().map(|branch| format!("{} at {}", branch.promotion, branch.at)))
                .each("branch kept", &self.branches)
                .known_only(style);
        match &self.fault {
            Some(fault) => text.fact("fault", &fault.message).each("remedy", &fault.remedy).text(style),
            None => text.text(style),
        }
    }
}

impl ToText for FailoverPlan {
    fn text(&self, style: &Style) -> String {
        let mut text = Facts::default()
            .fact("uuid", self.uuid)
            .fact("name", &self.name)
            .fact("point", or_dash(self.point))
            .fact("taken", or_dash(self.taken_at))
            .fact("verified", self.verified_at.map_or_else(|| UNVERIFIED.to_owned(), |at| at.to_string()))
            .fact("node", or_dash(self.node.as_ref()))
            .fact("loss", lost_time(self.loss_seconds, self.loss_if_died))
            .fact("lost changes", lost_changes(self.loss_seconds, self.loss_bytes))
            .fact("command", self.command.join(" "));
        for (number, step) in self.steps.iter().enumerate() {
            text = text.fact(&format!("step {}", number + 1), step);
        }
        for warning in &self.warnings {
            text = text.fact("warning", warning);
        }
        for blocker in &self.blockers {
            text = text.fact("blocked", &blocker.message).each("remedy", &blocker.remedy);
        }
        text.text(style)
    }
}

fn lost_time(age: Option<u64>, if_died: Option<LossIfDied>) -> String {
    or_dash(age.map(|age| loss::text(age, if_died, |seconds| format!("{seconds} s"))))
}

/// Only what was received and is not used can be counted; what the VM wrote after that is not known here.
fn lost_changes(seconds: Option<u64>, counted: Option<u64>) -> String {
    match counted {
        Some(0) if seconds > Some(0) => "unknown".to_owned(),
        counted => or_dash(counted.map(bytes)),
    }
}
