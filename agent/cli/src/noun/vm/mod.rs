//! `landfall vm`: shows, starts and stops VMs, and manages their replication.

mod behind;
pub(super) mod brief;
mod restore;
mod seed;
mod text;

use clap::{Args, Subcommand};
use hyper::Method;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::failover::Restart;
use landfall_api::shapes::next::Phase;
use landfall_api::shapes::settings::RetentionPreview;
use landfall_api::shapes::site::{BootSet, VmBoot};
use landfall_api::shapes::storage::{VmStorageMove, VmStorageMoved};
use landfall_api::shapes::third_site::{VmExtend, VmExtended};
use landfall_api::shapes::vm::{
    DiskSelection, RecoveryPoints, VmAcknowledged, VmDetail, VmDisabled, VmEnable, VmLocation, VmMove, VmPause,
    VmPower, VmSelector, VmSet, VmStart, VmStatus, replication_target,
};
use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Fqdn, NodeName, StorageName};
use landfall_proto::model::{Bandwidth, Frequency};

use super::point::rewind::{self, vm_route};
use crate::amount::{HOUR, MINUTE, WaitArgs, parse_duration, wait_query};
use crate::codes;
use crate::peer_name::{PeerFilter, PeerName};
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::{Summary, vm_argument};
use crate::table::{ToText, json_name, printable};
use crate::time_argument;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the primary VMs and replicas at this site.
    List(PeerFilter),
    /// Show the status of a VM and its replication. Use --wide for full details.
    Show {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
    },
    /// Restore a VM to an earlier point in time. The VM is stopped and restarted from that point. Its current state is
    /// saved first, as a recovery point for undo or as a branch. Run at the site where the VM is running, even after a
    /// failover or move. With --as, the point becomes a new VM instead, at either site.
    Restore(restore::RestoreArgs),
    /// End the warning that a VM has changed an unusual amount of data. The held recovery point stays until it
    /// expires. Run at the replica site.
    Acknowledge {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
    },
    /// Abandon images that a restore or failback left partially written. Use only when `doctor` reports that the
    /// operation can never finish.
    Unbar {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// Confirm the action. Without this option, the command only shows the consequences. Default: off.
        #[arg(long)]
        yes: bool,
    },
    /// Start a VM on its host. To start a replica, use a failover instead.
    Start {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// Start the VM even if an unreachable host or another site may be running it. Default: off.
        #[arg(long)]
        force: bool,
    },
    /// Shut down a VM gracefully, waiting up to two minutes. If it is off already, confirm that it should stay off.
    Stop {
        /// VM name, UUID, or first 8 digits of the UUID.
        #[arg(required_unless_present = "all")]
        vm: Option<VmSelector>,
        /// Shut down all VMs on this host. Default: off.
        #[arg(long, conflicts_with = "vm")]
        all: bool,
    },
    /// Show which host receives a VM's replica.
    Locate {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
    },
    /// Start replicating a VM from this site to another site.
    Enable(EnableArgs),
    /// Change a VM's replication options without interrupting replication. Options that you omit are unchanged. Run at
    /// the primary site.
    Set {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        /// Bandwidth limit for this VM in Mbit/s, or a weekly schedule of limits in the site's time zone. Use
        /// `unlimited` to remove the limit. Takes effect immediately. Default: unchanged. Example: --limit
        /// "08:00-18:00=5, else=unlimited"
        #[arg(long, value_name = "MBIT", value_parser = Bandwidth::parse)]
        limit: Option<Bandwidth>,
        /// Replication interval: 5, 15, 30, 300 or 900 seconds. Units are accepted, as in 30s or 5m. Default:
        /// unchanged. Example: --frequency 30
        #[arg(long, value_name = "SECONDS", value_parser = parse_frequency)]
        frequency: Option<Frequency>,
        /// Number of recovery points to keep in addition to the latest (0 to 24). Default: unchanged. Example:
        /// --recovery-points 4
        #[arg(long, value_name = "COUNT", value_parser = parse_point_count)]
        recovery_points: Option<RecoveryPoints>,
        /// Boot order within the site, from 1 (first) to 9 (last); initially 5. Can be set at either site. Default:
        /// unchanged. Example: --order 1
        #[arg(long, value_name = "1..9", value_parser = clap::value_parser!(u8).range(1..=9))]
        order: Option<u8>,
        /// TCP port to probe to check that the VM is ready; 0 uses the guest agent instead. Can be set at either site.
        /// Default: unchanged. Example: --port 5432
        #[arg(long, value_name = "PORT")]
        port: Option<u16>,
        /// Stops replicating this disk. Existing recovery points keep it until they expire. Can be repeated. Default:
        /// unchanged. Example: --exclude vdb
        #[arg(long, value_name = "DISK")]
        exclude: Vec<DiskTarget>,
        /// Replicates an excluded disk again. Can be repeated. Default: unchanged. Example: --include vdb
        #[arg(long, value_name = "DISK")]
        include: Vec<DiskTarget>,
        /// Name or CAP of a third site, to which the replica site forwards the VM, or `off`. Default: unchanged.
        /// Example: --extend-to Far
        #[arg(long, value_name = "SITE")]
        extend_to: Option<String>,
        /// Do not ask before a lower --recovery-points deletes points. Default: ask on a terminal.
        #[arg(long)]
        yes: bool,
    },
    /// Stop replicating a VM. No files are deleted. At the primary site, this disables replication at both sites; an
    /// unreachable replica site follows when it reconnects. At the replica site, it affects only that site, and a
    /// primary that is still replicating sets up the replica again. If the VM runs here after a completed failover and
    /// the other site is unreachable, this site adopts the VM, which keeps running. `site protect` skips the VM until
    /// you run `vm enable`.
    Disable {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
        #[command(flatten)]
        waiting: WaitArgs<MINUTE>,
    },
    /// Pause a VM's replication at this site until `vm resume`. The VM keeps running, and its changes are sent after
    /// you resume. With --wait, returns when other software can back up the VM.
    Pause(PauseArgs),
    /// Resume a VM's replication. If the VM is not paused but its initial replication is scheduled for later, start
    /// that now.
    Resume {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
    },
    /// Compare a VM's disks with the replica now and send the differences. Run at the primary site.
    ///
    /// At a replica site that waits because its points are older than the third site's, it forwards them anyway.
    Resync(ResyncArgs),
    /// Reset the statistics for the current monitoring window. Run at the primary site.
    ResetStatistics {
        /// VM name, UUID, or first 8 digits of the UUID.
        vm: VmSelector,
    },
    /// Move a VM's replica to another host or storage location of this site without interrupting replication.
    Move(MoveArgs),
    /// Use a portable disk instead of the network for initial replication.
    #[command(subcommand)]
    Seed(seed::Verb),
    /// Show the progress of a VM's exports and seeds at this site, or stop them.
    Exports(super::point::exports::Arguments),
}

#[derive(Debug, Args)]
pub(crate) struct EnableArgs {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// Name or CAP of the paired site to replicate to (see `peer list`). Example: --to Away
    #[arg(long, value_name = "CAP", value_parser = parse_target)]
    to: PeerName,
    /// Replication interval: 5, 15, 30, 300 or 900 seconds. Units are accepted, as in 30s or 5m. Default: 300.
    /// Example: --frequency 30
    #[arg(long, value_name = "SECONDS", default_value = "300", hide_default_value = true, value_parser = parse_frequency)]
    #[arg(default_value_if("untracked", "true", "900"))]
    frequency: Frequency,
    /// Number of recovery points to keep in addition to the latest (0 to 24). Default: the previous value if the VM
    /// was replicated before, otherwise 12. Example: --recovery-points 4
    #[arg(long, value_name = "COUNT", value_parser = parse_point_count)]
    recovery_points: Option<RecoveryPoints>,
    /// When to start initial replication, up to seven days ahead. Accepts a time of day, a date and time, or
    /// +DURATION. Default: immediately. Example: --start +8h
    #[arg(long, value_name = "TIME", value_parser = time_argument::parse_future)]
    start: Option<landfall_api::shapes::Utc>,
    /// Bandwidth limit for this VM in Mbit/s, or a weekly schedule of limits in the site's time zone. Default:
    /// unlimited. Example: --limit "mon-fri 08:00-18:00=5, else=50"
    #[arg(long, value_name = "MBIT", value_parser = Bandwidth::parse)]
    limit: Option<Bandwidth>,
    /// Exclude the disk with this target name. Can be repeated. The replica will not have the disk, so you must
    /// recreate it after a failover. Default: replicate all disks. Example: --exclude vdb
    #[arg(long, value_name = "DISK")]
    exclude: Vec<DiskTarget>,
    /// Take over the existing replica and recovery points of a VM that moved here from another site. The previous
    /// site can then no longer replicate the VM. If it is still replicating, first run `vm pause` at the replica
    /// site, unless that site has assigned both sites to the same named trust group. Default: off.
    #[arg(long)]
    take_over: bool,
    /// Allow raw disks above 8 GiB for a libvirt VM on a host with `qemu_monitor = false`. These disks are read in
    /// full every 900 seconds, and the VM cannot migrate during the read. Default: off.
    #[arg(long)]
    untracked: bool,
    /// Allow disks encrypted by QEMU. Their replica, spool and scratch files are not encrypted; the original disks
    /// remain encrypted. Default: off.
    #[arg(long)]
    decrypted: bool,
    #[command(flatten)]
    waiting: WaitArgs<HOUR, true>,
}

pub(super) fn parse_frequency(text: &str) -> Result<Frequency, Refusal> {
    // A bare number is seconds.
    let seconds = text.parse::<u32>().ok().or_else(|| u32::try_from(parse_duration(text).ok()?.as_secs()).ok());
    let invalid_error = || Refusal::invalid("frequency", text, "use 5, 15, 30, 300 or 900 seconds, such as 300 or 5m");
    Frequency::try_from(seconds.ok_or_else(invalid_error)?)
}

fn parse_target(text: &str) -> Result<PeerName, Refusal> {
    // An IP address would parse as a site name. Use the parser whose error explains why addresses are rejected.
    if text.parse::<std::net::IpAddr>().is_ok() { replication_target(text).map(PeerName::Cap) } else { text.parse() }
}

pub(super) fn parse_point_count(text: &str) -> Result<RecoveryPoints, Refusal> {
    // Report overflow with the same advice as any other out-of-range value.
    RecoveryPoints::try_from(
        text.parse::<u64>().map_err(|_| Refusal::invalid("recovery_points", text, "use a number from 0 to 24"))?,
    )
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::List(filter) => filter.print("/v1/vms", session, retain_vms_of).await,
        Verb::Show { vm } => rewind::show_vm(&vm, session).await,
        Verb::Restore(args) => restore::restore(args, session).await,
        Verb::Acknowledge { vm } => acknowledge(&vm, session).await,
        Verb::Unbar { vm, yes } => restore::unbar(&vm, yes, session).await,
        Verb::Start { vm, force } => change_power(session, &vm_route(&vm, &["start"]), force, "starting").await,
        Verb::Stop { vm: Some(vm), .. } => {
            change_power(session, &vm_route(&vm, &["stop"]), false, "waiting for the guest").await
        }
        Verb::Stop { vm: None, .. } => {
            change_power(session, "/v1/vm-service/stop-vms", false, "waiting for the guests").await
        }
        Verb::Locate { vm } => session.fetch_and_print::<VmLocation>(&vm_route(&vm, &["location"])).await,
        Verb::Enable(args) => enable(args, session).await,
        Verb::Set { vm, limit, frequency, recovery_points, order, port, exclude, include, extend_to, yes } => {
            if recovery_points.is_some() && !yes {
                let change = RetentionPreview { vm: Some(vm.to_string()), recovery_points, ..Default::default() };
                super::settings::confirm_retention(&change, session).await?;
            }
            let disks = DiskSelection { exclude, include };
            let options = VmSet { frequency_seconds: frequency, recovery_points, limit };
            let boot = BootSet { order, port };
            let is_all = options == VmSet::default() && boot == BootSet::default() && disks == DiskSelection::default();
            match extend_to {
                Some(site) if is_all => return extend(&vm, site, true, session).await,
                Some(site) => extend(&vm, site, false, session).await?,
                None => {}
            }
            set(&vm, options, boot, disks, session).await
        }
        Verb::Disable { vm, waiting } => disable(&vm, waiting.limit(), session).await,
        Verb::Move(args) => move_replica(args, session).await,
        Verb::Pause(args) => pause(args, session).await,
        Verb::Resume { vm } => {
            request_change(session, Method::POST, &vm_route(&vm, &["resume"]), "replication resumed").await
        }
        Verb::Resync(args) => resync_selected(args, session).await,
        Verb::ResetStatistics { vm } => {
            request_change(session, Method::DELETE, &vm_route(&vm, &["statistics"]), "statistics reset").await
        }
        Verb::Exports(given) => super::point::exports::run(given, session).await,
        Verb::Seed(verb) => seed::run(verb, session).await,
    }
}

/// Keeps the VMs that belong to `peer`, or replicate to or from it.
fn retain_vms_of(vms: &mut Vec<VmStatus>, peer: &Fqdn) {
    vms.retain(|vm| vm.site.as_ref() == Some(peer) || vm.connection_point.as_ref() == Some(peer));
}

async fn enable(args: EnableArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let (vm, points) = (&args.vm, args.recovery_points);
    let request = VmEnable {
        to: args.to.paired_cap("to", session).await?,
        frequency_seconds: args.frequency,
        recovery_points: points,
        start_at: args.start,
        limit: args.limit,
        exclude: args.exclude,
        take_over: args.take_over,
        untracked: args.untracked,
        decrypted: args.decrypted,
        wait_seconds: args.waiting.transfer_limit(session.console().can_prompt()),
    };
    session.watch(vm_route(vm, &[]), |answer| brief::progress_line(&answer.shape().ok()?));
    let (path, label) = (vm_route(vm, &["replication"]), "waiting for the first recovery point");
    let mut answer = session.request(Method::PUT, &path, Some(&request), request.wait_seconds, label).await?;
    // The agent reads 0 recovery points as "keep the replica's setting", so an explicit 0 needs a second request.
    if points.is_some_and(|points| points.get() == 0) && answer.shape::<VmDetail>()?.recovery_points > Some(0) {
        let zero_points = VmSet { recovery_points: points, ..VmSet::default() };
        answer = session.request(Method::PATCH, &path, Some(&zero_points), None, "changing replication").await?;
    }
    session.report(&answer, |detail| enable_summary(vm, &request, &detail))
}

/// Sets the third site of `vm`. Prints only its warnings, unless this `is_all` that the command does.
async fn extend(vm: &VmSelector, site: String, is_all: bool, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let request = VmExtend { extend_to: site };
    let path = vm_route(vm, &["third-site"]);
    let answer = session.request_long(Method::PUT, &path, Some(&request), None, "changing the third site").await?;
    if is_all {
        return session.print::<VmExtended>(&answer);
    }
    for warning in answer.shape::<VmExtended>()?.warnings {
        session.console().message(&format!("Warning: {warning}\n"));
    }
    Ok(())
}

async fn set(
    vm: &VmSelector,
    request: VmSet,
    boot: BootSet,
    disks: DiskSelection,
    session: &mut Session<'_>,
) -> Result<(), EarlyExit> {
    let summary =
        |vm: VmDetail| Summary::new(format!("{} now replicates {}.", vm.status.name, brief::format_options(&vm)));
    if disks != DiskSelection::default() {
        let answer =
            session.request(Method::PATCH, &vm_route(vm, &["disks"]), Some(&disks), None, "changing the disks").await?;
        if request == VmSet::default() && boot == BootSet::default() {
            return session.report(&answer, summary);
        }
    }
    if boot != BootSet::default() {
        let answer = session
            .request(Method::PATCH, &vm_route(vm, &["boot"]), Some(&boot), None, "changing the boot options")
            .await?;
        if request == VmSet::default() {
            return session.print::<VmBoot>(&answer);
        }
    }
    let answer = session
        .request(Method::PATCH, &vm_route(vm, &["replication"]), Some(&request), None, "changing replication")
        .await?;
    session.report(&answer, summary)
}

fn enable_summary(selector: &VmSelector, request: &VmEnable, vm: &VmDetail) -> Summary {
    let (status, to) = (&vm.status, &request.to);
    let summary = Summary::new(format!("{} replicates to {to}, {}.", status.name, brief::format_options(vm)));
    let summary = summary.each("Note: ", &vm.notes);
    match (status.last_point_at, vm.starts_at) {
        (Some(_), _) => summary.and(["The first recovery point is complete."]).next(format!(
            "to test the replica, run `landfall failover test {} --wait` at the other site",
            vm_argument(selector, status.uuid)
        )),
        (None, Some(start)) => {
            summary.and([format!("The VM will be protected after initial replication, which starts {start}.")])
        }
        (None, None) => summary
            .and(["The VM will be protected after initial replication. Run `landfall vm list` to see the progress."]),
    }
}

async fn disable(vm: &VmSelector, wait: Option<WaitSeconds>, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    // Fetch the VM's role first: the response does not include it, and this site may forget the VM afterwards.
    let before = if session.prints_tables() { session.fetch::<VmDetail>(&vm_route(vm, &[])).await.ok() } else { None };
    let replica = before
        .map(|before| before.status)
        .filter(|status| matches!(status.phase, Some(Phase::Receiving | Phase::Returning)));
    let one_sided = replica.and_then(|replica| {
        Some(format!(
            "replication was disabled at this site only. If {} is still replicating the VM, it will set up the \
             replica again; to prevent that, run `landfall vm disable {}` at that site",
            replica.connection_point?,
            vm_argument(vm, replica.uuid)
        ))
    });
    let path = vm_route(vm, &["replication"]) + &wait_query(wait);
    let answer = session.request(Method::DELETE, &path, None::<&()>, wait, "disabling").await?;
    session.report(&answer, |result| disable_summary(vm, result, one_sided.as_deref()))?;
    if let Some(warning) = one_sided.filter(|_| !session.is_brief()) {
        session.console().write_data(format!("Warning: {warning}\n").as_bytes())?;
    }
    Ok(())
}

fn disable_summary(selector: &VmSelector, result: VmDisabled, one_sided: Option<&str>) -> Summary {
    let VmDisabled { uuid, name, replica_left, ends_by_itself } = result;
    let vm = vm_argument(selector, uuid);
    let replica_warning = replica_left.map(|why| {
        let advice = if ends_by_itself {
            "That site will disable replication when it reconnects; to do so now"
        } else {
            "To disable replication there too"
        };
        format!("the other site still has the replica: {why}. {advice}, run `landfall vm disable {vm}` at that site")
    });
    Summary::new(format!("Replication of {name} has ended. No files were deleted."))
        .each("Warning: ", replica_warning.as_deref().or(one_sided))
        .next(format!(
            "{}to free the disk space, run `landfall storage remove {vm}` on each host that stored the replica",
            if replica_warning.is_some() { "after that, " } else { "" }
        ))
}

/// Sends a request without a body, and prints `message` on success.
async fn request_change(session: &mut Session<'_>, method: Method, path: &str, message: &str) -> Result<(), EarlyExit> {
    let answer = session.request(method, path, None::<&()>, None, "waiting for the agent").await?;
    session.report(&answer, |VmDetail { status, .. }: VmDetail| {
        // A pause that remains after `vm resume` is the other site's.
        let pauses = status.health_details.iter().filter(|problem| problem.code == codes::PAUSED);
        let pauses = pauses.take(1).map(|pause| format!("{}; {}", pause.message, pause.remedy));
        Summary::new(format!("{}: {message}.", status.name)).each("Warning: ", pauses)
    })
}

async fn change_power(session: &mut Session<'_>, path: &str, force: bool, label: &str) -> Result<(), EarlyExit> {
    let wait = WaitSeconds::try_from(landfall_vm::service::STOP_DEADLINE.as_secs()).ok();
    let answer = session.request(Method::POST, path, force.then_some(&VmStart { force }), wait, label).await?;
    session.report(&answer, |vms: Vec<VmPower>| {
        let mut lines = vms.iter().map(|vm| format!("{} is {} on {}.", vm.name, json_name(&vm.vm_state), vm.node));
        Summary::new(lines.next().unwrap_or_else(|| "No VMs are running on this host.".to_owned())).and(lines)
    })
}

#[derive(Debug, Args)]
pub(crate) struct PauseArgs {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// Resume automatically after this time (at most 7d), unless a longer pause is already in effect. Default: never.
    /// Example: --for 2h
    #[arg(long = "for", value_name = "DURATION", value_parser = parse_pause_length)]
    length: Option<WaitSeconds>,
    /// Remove Landfall's dirty bitmaps from the VM's images so that QEMU can revert to an internal snapshot. The disks
    /// are resynced afterwards. Implies --wait. Default: off.
    #[arg(long)]
    drop_bitmaps: bool,
    #[command(flatten)]
    waiting: WaitArgs<{ VmPause::WAIT_SECONDS }>,
}

fn parse_pause_length(text: &str) -> Result<WaitSeconds, Refusal> {
    WaitSeconds::try_from(parse_duration(text)?.as_secs())
        .map_err(|_| Refusal::invalid("for", text, "use a duration from 1s to 7d"))
}

async fn pause(args: PauseArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let PauseArgs { vm, length, drop_bitmaps, waiting } = args;
    let path = vm_route(&vm, &["pause"]);
    let request = VmPause { for_seconds: length, drop_bitmaps, wait_seconds: waiting.limit() };
    let answer = match request == VmPause::default() {
        true => session.request(Method::POST, &path, None::<&()>, None, "pausing").await?,
        false => session.request(Method::PUT, &path, Some(&request), request.wait(), "pausing").await?,
    };
    session.report(&answer, |VmDetail { status, notes, .. }| {
        let resume = format!("`landfall vm resume {}`", vm_argument(&vm, status.uuid));
        Summary::new(format!(
            "Replication of {} is paused. The replica will not be updated until replication resumes.",
            status.name
        ))
        .each("Note: ", notes.iter().filter(|_| length.is_some()))
        .next(if drop_bitmaps { format!("revert the VM to the snapshot, then run {resume}") } else { resume })
    })
}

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

async fn move_replica(args: MoveArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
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
    super::failover::restart::move_vm(request, session).await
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
    fn text(&self, _: &Style) -> String {
        let lines: Vec<String> =
            [&self.summary].into_iter().chain(&self.warnings).map(|line| printable(line)).collect();
        format!("{}\n", lines.join("\n"))
    }
}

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

async fn resync_selected(args: ResyncArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    if let Some(vm) = &args.vm {
        return resync(vm, session).await;
    }
    let mut errors = Vec::new();
    for waiting in behind::find(session).await? {
        waiting.collect_errors(resync(&waiting.vm, session).await, &mut errors)?;
    }
    behind::conclude(errors)
}

async fn resync(vm: &VmSelector, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let message = "resync started; only the differences will be sent. Run `landfall vm list` to see the progress";
    let path = vm_route(vm, &["resync"]);
    let answer = session.request(Method::POST, &path, None::<&()>, None, "waiting for the agent").await?;
    session.report(&answer, |vm: VmDetail| Summary::new(format!("{}: {message}.", vm.status.name)))
}

async fn acknowledge(vm: &VmSelector, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let answer =
        session.request(Method::POST, &vm_route(vm, &["acknowledge"]), None::<&()>, None, "acknowledging").await?;
    session.report(&answer, |acknowledged: VmAcknowledged| Summary::new(describe_acknowledgement(&acknowledged)))
}

fn describe_acknowledgement(acknowledged: &VmAcknowledged) -> String {
    let mut text = "Acknowledged the unusual change.".to_owned();
    text.extend(acknowledged.held_points.iter().map(|point| format!(" Point {point} remains held.")));
    text
}

impl ToText for VmAcknowledged {
    fn text(&self, _: &Style) -> String {
        format!("{}\n", describe_acknowledgement(self))
    }
}
