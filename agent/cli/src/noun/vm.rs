//! `landfall vm`.

use clap::Subcommand;
use hyper::Method;
use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Fqdn, NodeName, UnixMillis};
use landfall_proto::model::{Bandwidth, Frequency};

use crate::amount::{Start, Waiting, duration, query};
use crate::session::{Ended, Session};
use landfall_api::client::route;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::disabled::VmDisabled;
use landfall_api::shapes::vm::{
    RecoveryPoints, VmDetail, VmEnable, VmLocation, VmMove, VmPower, VmSelector, VmStatus, replication_target,
};
use landfall_api::shapes::vm_set::VmSet;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Lists the VMs of this cluster, primaries and replicas.
    List,
    /// Shows one VM with all details of its replication.
    Show {
        /// The UUID or name of the VM.
        vm: VmSelector,
    },
    /// Starts a VM on the node that has it. Only a failover starts a replica.
    Start {
        /// The UUID or name of the VM.
        vm: VmSelector,
    },
    /// Asks the guest of a VM to shut down, and waits up to two minutes for that.
    Stop {
        /// The UUID or name of the VM.
        #[arg(required_unless_present = "all")]
        vm: Option<VmSelector>,
        /// Stops all VMs of this node. Default: off.
        #[arg(long, conflicts_with = "vm")]
        all: bool,
    },
    /// Shows the node that receives the replica of a VM.
    Locate {
        /// The UUID or name of the VM.
        vm: VmSelector,
    },
    /// Starts the replication of a VM of this cluster to another cluster.
    Enable {
        /// The UUID or name of the VM.
        vm: VmSelector,
        /// The other cluster's CAP, or a standalone server's FQDN. It must be a name, not an IP address. Example: --to
        /// r-broker-cap.contoso.com
        #[arg(long, value_name = "CAP", value_parser = replication_target)]
        to: Fqdn,
        /// The time between change sets: 30, 300 or 900 seconds, or the same as 30s, 5m or 15m. Default: 300. Example:
        /// --frequency 30
        #[arg(long, value_name = "SECONDS", default_value = "300", hide_default_value = true, value_parser = frequency)]
        #[arg(default_value_if("untracked", "true", "900"))]
        frequency: Frequency,
        /// How many older recovery points to keep besides the newest, 0 to 24. Default: 0. Example: --recovery-points 4
        #[arg(long, value_name = "COUNT", default_value = "0", hide_default_value = true, value_parser = points)]
        recovery_points: RecoveryPoints,
        /// When the initial copy starts, at most seven days from now: an RFC 3339 time, or + and a duration. Default:
        /// immediately. Example: --start +8h
        #[arg(long, value_name = "TIME")]
        start: Option<Start>,
        /// The bandwidth limit of this VM's replication in Mbit/s, or a weekly schedule of limits in the cluster's time zone. Default:
        /// unlimited. Example: --limit "mon-fri 08:00-18:00=5, else=50"
        #[arg(long, value_name = "MBIT", value_parser = limit)]
        limit: Option<Bandwidth>,
        /// A disk that is not replicated, by its target. Repeat the option for more disks. The replica does not have
        /// this disk: create it anew after a failover. Default: all disks are replicated. Example: --exclude vdb
        #[arg(long, value_name = "DISK")]
        exclude: Vec<DiskTarget>,
        /// The VM has moved here from another cluster: this one takes its replica over, with its recovery points, and the
        /// other one may no longer send. Default: off.
        #[arg(long)]
        take_over: bool,
        /// Accepts raw disks of a libvirt VM above 8 GiB. They are read whole every 900 seconds, and the VM cannot migrate
        /// meanwhile. Default: off.
        #[arg(long)]
        untracked: bool,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Changes the replication options of a VM while replication continues. Run it in the primary's cluster. Options
    /// that are not given stay unchanged.
    Set {
        /// The UUID or name of the VM.
        vm: VmSelector,
        /// The bandwidth limit of this VM's replication in Mbit/s, or a weekly schedule of limits in the cluster's time zone. `unlimited`
        /// removes the limit. Takes effect immediately. Default: unchanged. Example: --limit "08:00-18:00=5,
        /// else=unlimited"
        #[arg(long, value_name = "MBIT", value_parser = limit)]
        limit: Option<Bandwidth>,
        /// The time between change sets: 30, 300 or 900 seconds, or the same as 30s, 5m or 15m. Default: unchanged.
        /// Example: --frequency 30
        #[arg(long, value_name = "SECONDS", value_parser = frequency)]
        frequency: Option<Frequency>,
        /// How many older recovery points to keep besides the newest, 0 to 24. Default: unchanged. Example:
        /// --recovery-points 4
        #[arg(long, value_name = "COUNT", value_parser = points)]
        recovery_points: Option<RecoveryPoints>,
    },
    /// Ends the replication of a VM. In the primary's cluster, this ends it on both sides; in the replica's cluster,
    /// only there. No file is removed. If the replica's cluster does not answer, replication ends there automatically
    /// once it answers. If the VM runs here after a completed failover and the other site does not answer, the VM
    /// becomes this cluster's own and keeps running.
    Disable {
        /// The UUID or name of the VM.
        vm: VmSelector,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Pauses the replication of a VM on this side until `vm resume`. The VM keeps running, and its changes are sent
    /// afterwards.
    Pause {
        /// The UUID or name of the VM.
        vm: VmSelector,
    },
    /// Resumes the replication of a VM. If it is not paused but its initial copy is scheduled for later, the copy
    /// starts immediately.
    Resume {
        /// The UUID or name of the VM.
        vm: VmSelector,
    },
    /// Compares the disks of both sides immediately and sends what differs. Run it in the primary's cluster.
    Resync {
        /// The UUID or name of the VM.
        vm: VmSelector,
    },
    /// Resets the statistics of the current monitoring window. Run it in the primary's cluster.
    ResetStatistics {
        /// The UUID or name of the VM.
        vm: VmSelector,
    },
    /// Moves the replica of a VM to another node of this cluster while replication continues.
    Move {
        /// The UUID or name of the VM.
        vm: VmSelector,
        /// The new node. Example: --to r2
        #[arg(long, value_name = "NODE")]
        to: NodeName,
        #[command(flatten)]
        waiting: Waiting,
    },
    /// Carries the initial copy on a portable disk instead of sending it over the network.
    #[command(subcommand)]
    Seed(super::seed::Verb),
}

/// How long `--wait` waits for the first recovery point by default: an hour for the initial copy.
const ENABLE_WAIT_SECONDS: u64 = 3600;
/// How long `--wait` waits by default until the other cluster has ended replication.
const DISABLE_WAIT_SECONDS: u64 = 60;
/// How long `--wait` waits by default until the other node has the replica's files: 15 minutes.
const MOVE_WAIT_SECONDS: u64 = 900;

fn now() -> UnixMillis {
    let since = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    UnixMillis(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

fn frequency(text: &str) -> Result<Frequency, Refusal> {
    // A bare number is seconds, as it always was.
    let seconds = text.parse::<u32>().ok().or_else(|| u32::try_from(duration(text).ok()?.as_secs()).ok());
    let wrong = || Refusal::invalid("frequency", text, "use 30, 300 or 900 seconds, such as 300 or 5m");
    Frequency::try_from(seconds.ok_or_else(wrong)?)
}

fn limit(text: &str) -> Result<Bandwidth, Refusal> {
    Bandwidth::parse(text)
}

fn points(text: &str) -> Result<RecoveryPoints, Refusal> {
    // A number too large for its type is as wrong as 25.
    RecoveryPoints::try_from(
        text.parse::<u64>().map_err(|_| Refusal::invalid("recovery_points", text, "keep from 0 to 24 older points"))?,
    )
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), Ended> {
    let at = |vm: VmSelector, verb: &[&str]| route(&[&["vms", &vm.to_string()], verb].concat());
    match verb {
        Verb::List => session.read::<Vec<VmStatus>>("/v1/vms").await,
        Verb::Show { vm } => session.read::<VmDetail>(&at(vm, &[])).await,
        Verb::Start { vm } => power(session, &at(vm, &["start"]), "starting").await,
        Verb::Stop { vm: Some(vm), .. } => power(session, &at(vm, &["stop"]), "waiting for the guest").await,
        Verb::Stop { vm: None, .. } => power(session, "/v1/vm-service/stop-vms", "waiting for the guests").await,
        Verb::Locate { vm } => session.read::<VmLocation>(&at(vm, &["location"])).await,
        Verb::Enable { vm, to, frequency, recovery_points, start, limit, exclude, take_over, untracked, waiting } => {
            let wait = waiting.or(ENABLE_WAIT_SECONDS);
            let (frequency_seconds, start_at) = (frequency, start.map(|start| start.at(now())));
            let wait_seconds = wait;
            let request = VmEnable {
                to,
                frequency_seconds,
                recovery_points,
                start_at,
                limit,
                exclude,
                take_over,
                untracked,
                wait_seconds,
            };
            session.copying = Some(at(vm.clone(), &[]));
            let (path, doing) = (at(vm, &["replication"]), "waiting for the first recovery point");
            let answer = session.ask(Method::PUT, &path, Some(&request), wait, doing).await?;
            session.print::<VmDetail>(&answer)
        }
        Verb::Set { vm, limit, frequency, recovery_points } => {
            let request = VmSet { frequency_seconds: frequency, recovery_points, limit };
            let answer = session
                .ask(Method::PATCH, &at(vm, &["replication"]), Some(&request), None, "changing replication")
                .await?;
            session.print::<VmDetail>(&answer)
        }
        Verb::Disable { vm, waiting } => {
            let wait = waiting.or(DISABLE_WAIT_SECONDS);
            let path = at(vm, &["replication"]) + &query(wait);
            let answer = session.ask(Method::DELETE, &path, None::<&()>, wait, "disabling").await?;
            session.print::<VmDisabled>(&answer)
        }
        Verb::Move { vm, to, waiting } => {
            let wait = waiting.or(MOVE_WAIT_SECONDS);
            let doing = format!("moving the replica to {to}");
            let request = VmMove { to: to.clone(), wait_seconds: wait };
            let answer = session.ask(Method::POST, &at(vm, &["move"]), Some(&request), wait, &doing).await?;
            if answer.shape::<VmLocation>()?.node != to {
                session
                    .console()
                    .hint(&format!("The move to {to} has started. `landfall vm locate` shows when it is complete."));
            }
            session.print::<VmLocation>(&answer)
        }
        Verb::Pause { vm } => change(session, Method::POST, &at(vm, &["pause"]), "pausing").await,
        Verb::Resume { vm } => change(session, Method::POST, &at(vm, &["resume"]), "resuming").await,
        Verb::Resync { vm } => change(session, Method::POST, &at(vm, &["resync"]), "requesting a comparison").await,
        Verb::ResetStatistics { vm } => {
            change(session, Method::DELETE, &at(vm, &["statistics"]), "resetting statistics").await
        }
        Verb::Seed(verb) => super::seed::run(verb, session).await,
    }
}

/// Requests a change that takes no arguments, and prints the VM's new state.
async fn change(session: &mut Session<'_>, method: Method, path: &str, doing: &str) -> Result<(), Ended> {
    let answer = session.ask(method, path, None::<&()>, None, doing).await?;
    session.print::<VmDetail>(&answer)
}

async fn power(session: &mut Session<'_>, path: &str, doing: &str) -> Result<(), Ended> {
    let wait = WaitSeconds::try_from(landfall_vm::service::STOP_DEADLINE.as_secs()).ok();
    let answer = session.ask(Method::POST, path, None::<&()>, wait, doing).await?;
    session.print::<Vec<VmPower>>(&answer)
}
