//! `landfall vm restore`, which restores a VM's disks to an earlier point or makes that point into a new VM, and
//! `vm unbar`, which abandons a restore that cannot finish.

use std::path::PathBuf;

use clap::Args;
use hyper::Method;
use landfall_api::client::Answer;
use landfall_api::shapes::Utc;
use landfall_api::shapes::point::{PointChoice, RestoreAs, RestoreStart, RestoredAs, VmRestore, VmUnbar, VmUnbarred};
use landfall_api::shapes::run::{RunState, RunStatus};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::display::{format_size, shell_word};
use landfall_proto::id::VmName;
use landfall_proto::{Class, Refusal};

use super::behind;
use crate::codes;
use crate::noun::confirmation::Confirmation;
use crate::noun::point::exports::watch_progress;
use crate::noun::point::rewind::vm_route;
use crate::noun::site::run;
use crate::session::{EarlyExit, Session};
use crate::summary::Summary;
use crate::table::{ToText, printable};
use crate::time_argument::parse_past;

#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// VM name, UUID, or first 8 digits of the UUID.
    #[arg(required_unless_present = "behind")]
    vm: Option<VmSelector>,
    /// Restore every VM that waits because it is older than its replica, each to the point with its newer data.
    /// Default: off.
    #[arg(long, conflicts_with_all = ["vm", "before", "point", "name"])]
    behind: bool,
    /// Restore the latest point received at or before this time. Default: none. Example: --before 14:03:20
    #[arg(long, value_name = "TIME", value_parser = parse_past, required_unless_present_any = ["point", "behind"])]
    before: Option<Utc>,
    /// Restore this recovery point from `point list`. Default: none. Example: --point 41
    #[arg(long, value_name = "POINT", conflicts_with = "before")]
    point: Option<u64>,
    /// Leave the VM alone, and make the point into a new VM of this name, which is off and has disconnected adapters.
    /// Works at either site. Default: none. Example: --as db-old
    #[arg(
        long = "as",
        value_name = "NAME",
        conflicts_with_all = ["behind", "in_place", "no_undo", "discard_damaged", "overwrite", "name", "no_wait"]
    )]
    new_name: Option<VmName>,
    /// Write to the images in batches if the VM's host lacks the disk space to stage all changes. The VM is then off
    /// during the transfer, and the restore cannot be cancelled. Default: off.
    #[arg(long)]
    in_place: bool,
    /// Do not replicate the VM's current state first. Changes that have not been replicated are lost. Default: off.
    #[arg(long)]
    no_undo: bool,
    /// Directory on the VM's host for new images that replace damaged ones, or for the directory of a new VM. Default:
    /// the directory of the VM's images, or else of libvirt's default pool. Example: --image-dir /srv/vms
    #[arg(long, value_name = "DIR")]
    image_dir: Option<PathBuf>,
    /// Delete damaged images to free disk space for the new ones. Default: off.
    #[arg(long)]
    discard_damaged: bool,
    /// Overwrite this disk although it is not the disk that had its name at that point. Can be repeated. Default: such a
    /// disk is overwritten only if it is empty. Example: --overwrite vdb
    #[arg(long, value_name = "DISK", value_delimiter = ',', conflicts_with = "behind")]
    overwrite: Vec<landfall_proto::id::DiskTarget>,
    #[command(flatten)]
    sure: Confirmation,
    /// Show the plan without making changes. Default: off.
    #[arg(long)]
    dry_run: bool,
    /// Return as soon as the restore starts. Default: off.
    #[arg(long)]
    no_wait: bool,
    /// Wait for the restore to finish. Default: on.
    #[arg(long, conflicts_with = "no_wait")]
    wait: bool,
}

impl RestoreArgs {
    async fn send_request(
        &self,
        vm: &VmSelector,
        request: &VmRestore,
        session: &mut Session<'_>,
    ) -> Result<Answer, EarlyExit> {
        let label = if request.dry_run { "checking" } else { "starting" };
        let start = RestoreStart {
            restore: request.clone(),
            in_place: self.in_place,
            no_undo: self.no_undo,
            discard_damaged: self.discard_damaged,
            overwrite: self.overwrite.clone(),
            image_dir: self.image_dir.as_deref().map(crate::amount::absolute_dir).transpose()?,
        };
        session.request_long(Method::PUT, &vm_route(vm, &["restore"]), Some(&start), None, label).await
    }
}

pub(super) async fn restore(args: RestoreArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let Some(vm) = &args.vm else { return restore_waiting(&args, session).await };
    if let Some(name) = &args.new_name {
        return restore_as(vm, name, &args, session).await;
    }
    let RestoreArgs { before, point, sure: Confirmation { yes, ref name }, dry_run, no_wait, .. } = args;
    let mut request = VmRestore { before, point, name: name.clone(), yes, dry_run };
    if !yes && !dry_run && request.name.is_none() && session.console().can_prompt() {
        let dry_run_request = VmRestore { dry_run: true, ..request.clone() };
        let plan: RunStatus = args.send_request(vm, &dry_run_request, session).await?.shape()?;
        if let Some(row) = plan.vms.first().filter(|_| plan.state == RunState::Planned) {
            let console = session.console();
            console.message(&plan.text(&console.style));
            let typed_name = console.prompt(&format!("To continue, type the VM's name ({}):", printable(&row.name)));
            // Pin the request to the point that the user confirmed.
            request = VmRestore {
                point: row.point,
                // Each site numbers its points separately. Keeping `before` marks this point as one of this site's.
                before: before.filter(|_| plan.from == plan.to),
                name: Some(typed_name).filter(|typed_name| !typed_name.is_empty()),
                ..VmRestore::default()
            };
        }
    }
    let answer = args.send_request(vm, &request, session).await?;
    if dry_run || no_wait {
        return session.print::<RunStatus>(&answer);
    }
    run::watch(answer.shape()?, session).await
}

/// Makes a point of `vm` into the new VM `name`. That loses no data, so it needs no confirmation.
async fn restore_as(
    vm: &VmSelector,
    name: &VmName,
    args: &RestoreArgs,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    let request = RestoreAs {
        name: name.clone(),
        from: PointChoice { before: args.before, point: args.point },
        image_dir: args.image_dir.as_deref().map(crate::amount::absolute_dir).transpose()?,
        dry_run: args.dry_run,
    };
    watch_progress(vm, session);
    let label = if args.dry_run { "checking" } else { "restoring" };
    let answer = session.request_export(&vm_route(vm, &["restore", "as"]), &request, None, label).await?;
    session.print::<RestoredAs>(&answer)
}

impl ToText for RestoredAs {
    fn text(&self, style: &crate::style::Style) -> String {
        let Self { uuid, name, node, point, taken_at, dir, needed_bytes, notes } = self;
        let (dir, size) = (dir.display(), format_size(*needed_bytes));
        let what =
            format!("the VM {name} on {node} from recovery point {point} ({taken_at}), with its images in {dir}");
        let sentence = match uuid {
            Some(_) => format!("Created {what}. It is off, and is not replicated."),
            None => format!("Would create {what}. They need about {size}."),
        };
        let start = uuid.map(|_| format!("`virsh start {}` on {node}", shell_word(name.as_str())));
        Summary::new(sentence).each("Note: ", notes).each("Next: ", start).text(style)
    }
}

/// Restores all VMs that are behind their replicas, after one confirmation. The restores run concurrently.
async fn restore_waiting(args: &RestoreArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let mut vms = behind::find(session).await?;
    let mut errors = Vec::new();
    let request =
        |point, dry_run: bool| VmRestore { point: Some(point), yes: !dry_run, dry_run, ..VmRestore::default() };
    if !args.sure.yes && !args.dry_run {
        let unconfirmed = Refusal::new(Class::Refused, codes::NOT_CONFIRMED, "restoring these VMs needs confirmation")
            .field("yes")
            .remedy("add --dry-run to see the plans, and --yes to confirm them");
        if !session.console().can_prompt() {
            return Err(unconfirmed.into());
        }
        for waiting in std::mem::take(&mut vms) {
            let planned = args.send_request(&waiting.vm, &request(waiting.point, true), session).await;
            let Some(plan) = waiting.collect_errors(planned, &mut errors)? else { continue };
            let console = session.console();
            console.message(&plan.shape::<RunStatus>()?.text(&console.style));
            vms.push(waiting);
        }
        let question = format!("To continue, type the number of VMs ({}):", vms.len());
        if !vms.is_empty() && session.console().prompt(&question) != vms.len().to_string() {
            return behind::conclude([errors, vec![unconfirmed]].concat());
        }
    }
    let mut started = Vec::new();
    for waiting in &vms {
        let answer = args.send_request(&waiting.vm, &request(waiting.point, args.dry_run), session).await;
        started.extend(waiting.collect_errors(answer, &mut errors)?.map(|answer| (waiting, answer)));
    }
    for (waiting, answer) in started {
        let result = match args.dry_run || args.no_wait {
            true => session.print::<RunStatus>(&answer),
            false => run::watch(answer.shape()?, session).await,
        };
        waiting.collect_errors(result, &mut errors)?;
    }
    behind::conclude(errors)
}

pub(super) async fn unbar(vm: &VmSelector, yes: bool, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let answer =
        session.request(Method::POST, &vm_route(vm, &["unbar"]), Some(&VmUnbar { yes }), None, "unbarring").await?;
    session.report(&answer, |VmUnbarred { summary, .. }| Summary::new(summary))
}

impl ToText for VmUnbarred {
    fn text(&self, _: &crate::style::Style) -> String {
        format!("{}\n", printable(&self.summary))
    }
}
