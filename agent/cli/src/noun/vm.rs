//! `landfall vm`.

use clap::Subcommand;
use hyper::Method;
use landfall_api::client::route;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::disabled::VmDisabled;
use landfall_api::shapes::disks::DiskSelection;
use landfall_api::shapes::next::Phase;
use landfall_api::shapes::restart::Restart;
use landfall_api::shapes::site::{BootSet, VmBoot};
use landfall_api::shapes::vm::{
    RecoveryPoints, VmDetail, VmEnable, VmLocation, VmMove, VmPower, VmSelector, VmStatus, replication_target,
};
use landfall_api::shapes::vm_set::VmSet;
use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, NodeName};
use landfall_proto::model::{Bandwidth, Frequency};

use super::{rewind, vm_brief, vm_disks, vm_pause, vm_restore};
use crate::amount::{HOUR, MINUTE, Waiting, duration, query};
use crate::moment;
use crate::peer_name::PeerName;
use crate::session::{Ended, Session};
use crate::summary::{Summary, vm_argument};
use crate::table::word;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Lists the VMs of this site, primaries and replicas.
    List,
    /// Shows how one VM and its replication are. --wide shows every detail.
    Show {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
    },
    /// Gives a VM an older state: it is stopped, and starts with that. Its present state stays, as a point that undoes this
    /// or as a branch. Run it at the site that runs the VM, also if it is failed over or has moved.
    Restore(vm_restore::Restoring),
    /// Gives up images that a restore or a failback has left half written. Only for what `doctor` says that nothing will
    /// complete.
    Unbar {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        /// Confirms it. Without this it only says what would follow. Default: off.
        #[arg(long)]
        yes: bool,
    },
    /// Starts a VM on the host that has it. Only a failover starts a replica.
    Start {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
    },
    /// Asks the guest of a VM to shut down, and waits up to two minutes for that.
    Stop {
        /// The VM's name, its UUID, or the first 8 digits of that.
        #[arg(required_unless_present = "all")]
        vm: Option<VmSelector>,
        /// Stops all VMs of this host. Default: off.
        #[arg(long, conflicts_with = "vm")]
        all: bool,
    },
    /// Shows the host that receives the replica of a VM.
    Locate {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
    },
    /// Starts the replication of a VM of this site to another site.
    Enable {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        /// The paired site, by its name or its CAP; `peer list` shows both. Example: --to Away
        #[arg(long, value_name = "CAP", value_parser = target)]
        to: PeerName,
        /// How often changes are sent: every 5, 15, 30, 300 or 900 seconds, or the same as 30s or 5m. Default: 300. Example:
        /// --frequency 30
        #[arg(long, value_name = "SECONDS", default_value = "300", hide_default_value = true, value_parser = frequency)]
        #[arg(default_value_if("untracked", "true", "900"))]
        frequency: Frequency,
        /// How many older recovery points to keep besides the newest, 0 to 24. Default: as many as an earlier replication of
        /// the VM kept, or 0. Example: --recovery-points 4
        #[arg(long, value_name = "COUNT", value_parser = points)]
        recovery_points: Option<RecoveryPoints>,
        /// When the first copy starts, at most seven days from now: a time of day, a date and a time, or + and a duration. Default:
        /// immediately. Example: --start +8h
        #[arg(long, value_name = "TIME", value_parser = moment::coming)]
        start: Option<landfall_api::shapes::Utc>,
        /// The bandwidth limit of this VM's replication in Mbit/s, or a weekly schedule of limits in the site's time zone. Default:
        /// unlimited. Example: --limit "mon-fri 08:00-18:00=5, else=50"
        #[arg(long, value_name = "MBIT", value_parser = Bandwidth::parse)]
        limit: Option<Bandwidth>,
        /// A disk that is not replicated, by its target. Repeat the option for more disks. The replica does not have
        /// this disk: create it anew after a failover. Default: all disks are replicated. Example: --exclude vdb
        #[arg(long, value_name = "DISK")]
        exclude: Vec<DiskTarget>,
        /// For a VM that has moved here from another site: takes over its replica and recovery points. That site
        /// may no longer send. If it still does, the replica's site must run `vm pause` first, or have named a trust group
        /// for both. Default: off.
        #[arg(long)]
        take_over: bool,
        /// Accepts raw disks of a libvirt VM above 8 GiB on a host with `qemu_monitor = false`. They are read whole every
        /// 900 seconds, and the VM cannot migrate meanwhile. Default: off.
        #[arg(long)]
        untracked: bool,
        /// Accepts disks that QEMU encrypts. Their replica, spool and scratch files are plain; at home they stay encrypted.
        /// Default: off.
        #[arg(long)]
        decrypted: bool,
        #[command(flatten)]
        waiting: Waiting<HOUR>,
    },
    /// Changes the replication options of a VM while replication continues. Run it at the primary's site. Options
    /// that are not given stay unchanged.
    Set {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        /// The bandwidth limit of this VM's replication in Mbit/s, or a weekly schedule of limits in the site's time zone. `unlimited`
        /// removes the limit. Takes effect immediately. Default: unchanged. Example: --limit "08:00-18:00=5,
        /// else=unlimited"
        #[arg(long, value_name = "MBIT", value_parser = Bandwidth::parse)]
        limit: Option<Bandwidth>,
        /// How often changes are sent: every 5, 15, 30, 300 or 900 seconds, or the same as 30s or 5m. Default: unchanged.
        /// Example: --frequency 30
        #[arg(long, value_name = "SECONDS", value_parser = frequency)]
        frequency: Option<Frequency>,
        /// How many older recovery points to keep besides the newest, 0 to 24. Default: unchanged. Example:
        /// --recovery-points 4
        #[arg(long, value_name = "COUNT", value_parser = points)]
        recovery_points: Option<RecoveryPoints>,
        /// When it starts with its site: 1 first, 9 last. A new VM has 5. Either site takes this. Default: unchanged. Example:
        /// --order 1
        #[arg(long, value_name = "1..9", value_parser = clap::value_parser!(u8).range(1..=9))]
        order: Option<u8>,
        /// The TCP port that shows that it is ready; 0 leaves that to its guest agent. Either site takes this. Default:
        /// unchanged. Example: --port 5432
        #[arg(long, value_name = "PORT")]
        port: Option<u16>,
        #[command(flatten)]
        disks: vm_disks::DiskOptions,
    },
    /// Ends the replication of a VM. At the primary's site, this ends it on both sides; at the replica's site,
    /// only there, and a primary that still sends places the replica again.
    /// No file is removed. If the replica's site does not answer, replication ends there automatically
    /// once it answers. If the VM runs here after a completed failover and the other site does not answer, the VM
    /// becomes this site's own and keeps running. Under `site protect` the VM is exempt until `vm enable`.
    Disable {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        #[command(flatten)]
        waiting: Waiting<MINUTE>,
    },
    /// Pauses the replication of a VM at this site until `vm resume`. The VM keeps running, and its changes are sent
    /// afterwards. With --wait, the command ends once other programs can back the VM up.
    Pause(vm_pause::Pausing),
    /// Resumes the replication of a VM. If it is not paused but its first copy is scheduled for later, the copy
    /// starts immediately.
    Resume {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
    },
    /// Compares the disks of both sides immediately and sends what differs. Run it at the primary's site.
    Resync {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
    },
    /// Resets the statistics of the current monitoring window. Run it at the primary's site.
    ResetStatistics {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
    },
    /// Moves the replica of a VM to another host of this site while replication continues.
    Move {
        /// The VM's name, its UUID, or the first 8 digits of that.
        vm: VmSelector,
        /// The new host. Example: --to r2
        #[arg(long, value_name = "HOST")]
        to: NodeName,
        /// Moves a failed-over VM: it shuts down, and starts on that host without loss. Default: off.
        #[arg(long)]
        restart: bool,
        /// With --restart: starts it although memory is short. Default: off.
        #[arg(long, requires = "restart")]
        overcommit: bool,
        #[command(flatten)]
        waiting: Waiting<{ 15 * MINUTE }>,
    },
    /// Carries the first copy on a portable disk instead of sending it over the network.
    #[command(subcommand)]
    Seed(super::seed::Verb),
    /// Shows the progress of the VM's exports and seeds at this site, or stops them.
    Exports(super::exports::Arguments),
}

pub(super) fn frequency(text: &str) -> Result<Frequency, Refusal> {
    // A bare number is seconds.
    let seconds = text.parse::<u32>().ok().or_else(|| u32::try_from(duration(text).ok()?.as_secs()).ok());
    let wrong = || Refusal::invalid("frequency", text, "use 5, 15, 30, 300 or 900 seconds, such as 300 or 5m");
    Frequency::try_from(seconds.ok_or_else(wrong)?)
}

fn target(text: &str) -> Result<PeerName, Refusal> {
    // An IP address has the form of a cluster's name, but gets the refusal that explains it.
    if text.parse::<std::net::IpAddr>().is_ok() { replication_target(text).map(PeerName::Cap) } else { text.parse() }
}

pub(super) fn points(text: &str) -> Result<RecoveryPoints, Refusal> {
    // A number too large for its type is as wrong as 25.
    RecoveryPoints::try_from(
        text.parse::<u64>().map_err(|_| Refusal::invalid("recovery_points", text, "keep from 0 to 24 older points"))?,
    )
}

fn at(vm: &VmSelector, verb: &[&str]) -> String {
    route(&[&["vms", &vm.to_string()], verb].concat())
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), Ended> {
    match verb {
        Verb::List => session.read::<Vec<VmStatus>>("/v1/vms").await,
        Verb::Show { vm } => rewind::show(&vm, session).await,
        Verb::Restore(asked) => vm_restore::restore(asked, session).await,
        Verb::Unbar { vm, yes } => vm_restore::unbar(&vm, yes, session).await,
        Verb::Start { vm } => power(session, &at(&vm, &["start"]), "starting").await,
        Verb::Stop { vm: Some(vm), .. } => power(session, &at(&vm, &["stop"]), "waiting for the guest").await,
        Verb::Stop { vm: None, .. } => power(session, "/v1/vm-service/stop-vms", "waiting for the guests").await,
        Verb::Locate { vm } => session.read::<VmLocation>(&at(&vm, &["location"])).await,
        Verb::Enable {
            vm,
            to,
            frequency,
            recovery_points,
            start,
            limit,
            exclude,
            take_over,
            untracked,
            decrypted,
            waiting,
        } => {
            let request = VmEnable {
                to: to.paired_cap("to", session).await?,
                frequency_seconds: frequency,
                recovery_points: recovery_points.unwrap_or_default(),
                start_at: start,
                limit,
                exclude,
                take_over,
                untracked,
                decrypted,
                wait_seconds: waiting.for_transfer(session.console().can_ask()),
            };
            enable(&vm, &request, recovery_points, session).await
        }
        Verb::Set { vm, limit, frequency, recovery_points, order, port, disks } => {
            let options = VmSet { frequency_seconds: frequency, recovery_points, limit };
            set(&vm, options, BootSet { order, port }, disks.into(), session).await
        }
        Verb::Disable { vm, waiting } => disable(&vm, waiting.limit(), session).await,
        Verb::Move { vm, to, restart: true, overcommit, waiting } => {
            let mut request = Restart::default();
            request.overcommit = overcommit;
            (request.vm, request.to, request.wait_seconds) =
                (Some(vm.to_string()), Some(to), waiting.for_transfer(session.console().can_ask()));
            super::restart::move_vm(request, session).await
        }
        Verb::Move { vm, to, restart: false, waiting, .. } => {
            move_replica(&vm, VmMove { to, wait_seconds: waiting.for_transfer(session.console().can_ask()) }, session)
                .await
        }
        Verb::Pause(asked) => vm_pause::run(asked, session).await,
        Verb::Resume { vm } => change(session, Method::POST, &at(&vm, &["resume"]), "replication is resumed").await,
        Verb::Resync { vm } => resync(&vm, session).await,
        Verb::ResetStatistics { vm } => {
            change(session, Method::DELETE, &at(&vm, &["statistics"]), "the statistics are reset").await
        }
        Verb::Exports(given) => super::exports::run(given, session).await,
        Verb::Seed(verb) => super::seed::run(verb, session).await,
    }
}

/// `points` are those that were typed.
async fn enable(
    vm: &VmSelector,
    request: &VmEnable,
    points: Option<RecoveryPoints>,
    session: &mut Session<'_>,
) -> Result<(), Ended> {
    session.watch(at(vm, &[]), |answer| vm_brief::activity(&answer.shape().ok()?));
    let (path, doing) = (at(vm, &["replication"]), "waiting for the first recovery point");
    let mut answer = session.ask(Method::PUT, &path, Some(request), request.wait_seconds, doing).await?;
    // The request cannot tell a typed 0 from none, with which the replica keeps its points.
    if points.is_some_and(|points| points.get() == 0) && answer.shape::<VmDetail>()?.recovery_points > Some(0) {
        let fewer = VmSet { recovery_points: points, ..VmSet::default() };
        answer = session.ask(Method::PATCH, &path, Some(&fewer), None, "changing replication").await?;
    }
    session.report(&answer, |detail| enabled(vm, request, &detail))
}

async fn resync(vm: &VmSelector, session: &mut Session<'_>) -> Result<(), Ended> {
    let done = "both sides are compared now, and what differs is sent. `landfall vm list` shows when that is done";
    change(session, Method::POST, &at(vm, &["resync"]), done).await
}

async fn set(
    vm: &VmSelector,
    request: VmSet,
    boot: BootSet,
    disks: DiskSelection,
    session: &mut Session<'_>,
) -> Result<(), Ended> {
    let summary = |vm: VmDetail| Summary::of(format!("{} now replicates {}.", vm.status.name, vm_brief::options(&vm)));
    if disks != DiskSelection::default() {
        let answer = session.ask(Method::PATCH, &at(vm, &["disks"]), Some(&disks), None, "changing the disks").await?;
        if request == VmSet::default() && boot == BootSet::default() {
            return session.report(&answer, summary);
        }
    }
    if boot != BootSet::default() {
        let answer = session.ask(Method::PATCH, &at(vm, &["boot"]), Some(&boot), None, "changing the plan").await?;
        if request == VmSet::default() {
            return session.print::<VmBoot>(&answer);
        }
    }
    let answer =
        session.ask(Method::PATCH, &at(vm, &["replication"]), Some(&request), None, "changing replication").await?;
    session.report(&answer, summary)
}

fn enabled(typed: &VmSelector, request: &VmEnable, vm: &VmDetail) -> Summary {
    let (status, to) = (&vm.status, &request.to);
    let summary = Summary::of(format!("{} replicates to {to}, {}.", status.name, vm_brief::options(vm)));
    let summary = summary.each("Note: ", &vm.notes);
    match (status.last_point_at, vm.starts_at) {
        (Some(_), _) => summary.and(["Its first recovery point is complete."]).next(format!(
            "try it at the other site: `landfall failover test {} --wait`",
            vm_argument(typed, status.uuid)
        )),
        (None, Some(start)) => summary.and([format!("It is protected after its first copy, which starts {start}.")]),
        (None, None) => {
            summary.and(["It is protected after its first copy: `landfall vm list` shows how far that is."])
        }
    }
}

async fn disable(vm: &VmSelector, wait: Option<WaitSeconds>, session: &mut Session<'_>) -> Result<(), Ended> {
    // The answer does not say which side has ended, and afterwards this site no longer knows the VM.
    let before = if session.prints_tables() { session.fetch::<VmDetail>(&at(vm, &[])).await.ok() } else { None };
    let replica = before
        .map(|before| before.status)
        .filter(|status| matches!(status.phase, Some(Phase::Receiving | Phase::Returning)));
    let one_sided = replica.and_then(|replica| {
        Some(format!(
            "only this site's side has ended. If {} still sends the VM, it places the replica again; to end both sides, \
             run there `landfall vm disable {}`",
            replica.connection_point?,
            vm_argument(vm, replica.uuid)
        ))
    });
    let path = at(vm, &["replication"]) + &query(wait);
    let answer = session.ask(Method::DELETE, &path, None::<&()>, wait, "disabling").await?;
    session.report(&answer, |ended| disabled(vm, ended, one_sided.as_deref()))?;
    if let Some(warning) = one_sided.filter(|_| !session.is_brief()) {
        session.console().data(format!("Warning: {warning}\n").as_bytes())?;
    }
    Ok(())
}

fn disabled(typed: &VmSelector, ended: VmDisabled, one_sided: Option<&str>) -> Summary {
    let VmDisabled { uuid, name, replica_left, ends_by_itself } = ended;
    let vm = vm_argument(typed, uuid);
    let left = replica_left.map(|why| {
        let then = if ends_by_itself { "It ends its side once it answers; to do that now" } else { "To end its side" };
        format!("the other site still has the replica: {why}. {then}, run there `landfall vm disable {vm}`")
    });
    Summary::of(format!("Replication of {name} has ended. No file was removed."))
        .each("Warning: ", left.as_deref().or(one_sided))
        .next(format!(
            "to free the space, at the replica's site on each host that kept it: `landfall storage remove {vm}`"
        ))
}

async fn move_replica(vm: &VmSelector, request: VmMove, session: &mut Session<'_>) -> Result<(), Ended> {
    let (path, to) = (at(vm, &["move"]), &request.to);
    let doing = format!("moving the replica to {to}");
    let answer = session.ask(Method::POST, &path, Some(&request), request.wait_seconds, &doing).await?;
    let begun = (answer.shape::<VmLocation>()?.node != *to)
        .then(|| format!("The move to {to} has started. `landfall vm locate` shows when it is complete."));
    if let Some(begun) = begun.as_ref().filter(|_| !session.is_brief()) {
        session.console().hint(begun);
    }
    session.report(&answer, |_: VmLocation| {
        Summary::of(begun.unwrap_or_else(|| format!("The replica of {vm} is on {to} now.")))
    })
}

/// Requests a change that takes no arguments; `done` says what has happened.
async fn change(session: &mut Session<'_>, method: Method, path: &str, done: &str) -> Result<(), Ended> {
    let answer = session.ask(method, path, None::<&()>, None, "waiting for the agent").await?;
    session.report(&answer, |vm: VmDetail| Summary::of(format!("{}: {done}.", vm.status.name)))
}

async fn power(session: &mut Session<'_>, path: &str, doing: &str) -> Result<(), Ended> {
    let wait = WaitSeconds::try_from(landfall_vm::service::STOP_DEADLINE.as_secs()).ok();
    let answer = session.ask(Method::POST, path, None::<&()>, wait, doing).await?;
    session.report(&answer, |vms: Vec<VmPower>| {
        let mut lines = vms.iter().map(|vm| format!("{} is {} on {}.", vm.name, word(&vm.vm_state), vm.node));
        Summary::of(lines.next().unwrap_or_else(|| "No VM runs on this host.".to_owned())).and(lines)
    })
}
