//! `landfall site`: defines and dispatches the commands that act on all VMs, and implements `site protect`.

mod adopt;
mod connect;
mod estimate;
mod report;
mod resolve;
pub(crate) mod run;
mod start;
pub(super) mod text;

use clap::{Args, Subcommand};
use hyper::Method;
use landfall_api::shapes::Utc;
use landfall_api::shapes::failover::LostHost;
use landfall_api::shapes::run::{Goal, RunRequest, RunSelector, RunStatus};
use landfall_api::shapes::site::SiteProtected;
use landfall_api::shapes::site::{SiteProtect, SiteStatus};
use landfall_api::shapes::third_site::ReplicaSites;
use landfall_api::shapes::vm::{RecoveryPoints, VmSelector};
use landfall_proto::id::NodeName;
use landfall_proto::model::Frequency;

use super::{selftest, vm};
use crate::amount::{HOUR, WaitArgs};
use crate::peer_name::{PeerName, resolve_peer};
use crate::session::{EarlyExit, Session};
use crate::time_argument;
use estimate::{PROTECTION_PATH, request_protection};
use run::Confirmation;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Replicate all VMs of this site. New VMs are added ten minutes after they appear. Use `vm disable` to exclude a
    /// VM.
    Protect(Protect),
    /// Fail over all VMs of a site, in boot order. Run at the replica site to start the VMs of a failed site. Run at
    /// the VMs' own site to move them to the other site without data loss and reverse replication. Ctrl-C stops only
    /// the progress display; repeat the command to reattach and retry anything that failed.
    Failover {
        /// Name or CAP of the site to fail over from.
        #[arg(required_unless_present = "lost_host")]
        site: Option<String>,
        /// Recover the failed-over VMs of this failed host by starting them on other hosts, from their latest recovery
        /// points. Default: none. Example: --lost-host r2
        #[arg(long, value_name = "HOST", conflicts_with_all = ["before", "force", "peer", "skip_verify"])]
        lost_host: Option<NodeName>,
        #[command(flatten)]
        points: PointOptions,
        /// Start VMs even if they may still be running at their own site (split brain). Implies --overcommit. Default:
        /// off.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        common: RunOptions,
        #[command(flatten)]
        sure: Confirmation,
    },
    /// Return failed-over VMs to their home site, using their original images and definitions. Each VM restarts once.
    /// Run at either site.
    Failback {
        /// Names or UUIDs of the VMs to fail back. Default: all.
        #[arg(value_name = "VM")]
        vms: Vec<VmSelector>,
        /// Time at which to restart the VMs, up to seven days ahead. Default: as soon as all are ready. Example:
        /// --start 22:00
        #[arg(long, value_name = "TIME", value_parser = time_argument::parse_future)]
        start: Option<Utc>,
        /// Paired site to use as the VMs' new home, if the original site is gone. Default: the original site. Example:
        /// --to New-Home
        #[arg(long, value_name = "CAP")]
        to: Option<PeerName>,
        /// Also move this VM, which belongs to this site, to the same home site. Can be repeated. Default: none.
        /// Example: --with wiki
        #[arg(long, value_name = "VM")]
        with: Vec<VmSelector>,
        #[command(flatten)]
        flags: run::FailbackFlags,
        /// Same as --overcommit. Default: off.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        common: RunOptions,
        #[command(flatten)]
        sure: Confirmation,
    },
    /// End a split brain, in which VMs have run at both sites since a failover, by keeping the versions at one site. The
    /// other versions are stopped and saved as branches. Run at either site.
    Resolve(resolve::Resolve),
    /// Make this site the home of VMs that failed over from a permanently lost site. Their failovers become final.
    Adopt(adopt::Adopt),
    /// Test disaster recovery. Starts copies of all replicas in boot order on an isolated network, and checks that they
    /// boot. Replication continues.
    Drill {
        #[command(flatten)]
        points: PointOptions,
        /// Leave the test copies running until `site cancel`, for up to one day. Default: off.
        #[arg(long)]
        keep: bool,
        #[command(flatten)]
        common: RunOptions,
        /// Has no effect, because a drill never prompts for confirmation. Default: off.
        #[arg(long)]
        yes: bool,
    },
    /// Try replication, restore, failover and failback between this host and another site, with a temporary VM. Other
    /// VMs are not affected. Run as root on a libvirt host.
    Selftest(selftest::Selftest),
    /// Forward a port on localhost to a TCP port of a VM's test copy in a drill, until you press Ctrl-C. Only your user
    /// and root can connect. Run on any host of the site. Example: landfall site connect web 80
    Connect(connect::Connect),
    /// Show which VMs are protected, whether this site is ready to take over, and the progress of a run (a failover,
    /// failback, drill or restore).
    Status {
        /// Run number, or `last`. Default: show the whole site.
        #[arg(value_name = "ID")]
        run: Option<RunSelector>,
        /// Name or CAP of the run's other site. Default: any site. Example: --peer Acme
        #[arg(long, value_name = "CAP", requires = "run")]
        peer: Option<PeerName>,
    },
    /// Cancel a run (a failover, failback, drill or restore). Cancelling a failover stops the VMs that it started, in
    /// reverse boot order, and saves their changes as branches until you discard them. A failback can be cancelled
    /// until the first VM is handed over.
    Cancel {
        /// Run number. Default: the run in progress, otherwise the last run that was not a drill.
        #[arg(value_name = "ID", default_value = "last", hide_default_value = true)]
        run: RunSelector,
        /// Name or CAP of the run's other site. Required without ID if there are runs with several sites. Default: the
        /// only such site. Example: --peer Acme
        #[arg(long, value_name = "CAP")]
        peer: Option<PeerName>,
        /// Show what would be cancelled, without making changes. Default: off.
        #[arg(long)]
        dry_run: bool,
        /// Wait for the cancellation to finish. Default: on.
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        sure: Confirmation,
    },
    /// Start the VMs that a cancelled failover has left off at every site, in boot order. Run at the VMs' own site.
    Start(start::Start),
    /// Print the report of a run, such as a drill or failover, or of a whole month, as a single HTML file. Example:
    /// landfall site report > drill.html
    Report(report::Report),
}

#[derive(Debug, Args)]
pub(crate) struct Protect {
    /// Name or CAP of the paired site to replicate to. VMs that failed over from a different site, or whose own site is
    /// unreachable, also replicate there, and keep their home site. Default: the only paired site. Example: --to Away
    #[arg(long, value_name = "CAP")]
    to: Option<PeerName>,
    /// Name or CAP of a third site, to which the replica site forwards the VMs, or `off`. All three sites must be
    /// paired. Default: unchanged. Example: --extend-to Far
    #[arg(long, value_name = "SITE")]
    extend_to: Option<String>,
    /// Also move the VMs that replicate to another site. That site keeps the recovery points that it retains. Default:
    /// off.
    #[arg(long = "move", requires = "to")]
    moves: bool,
    /// Replication interval: 5, 15, 30, 300 or 900 seconds. Default: 300. Example: --frequency 30
    #[arg(long, value_name = "SECONDS", value_parser = vm::parse_frequency)]
    frequency: Option<Frequency>,
    /// Number of hourly recovery points to keep in addition to the latest (0 to 24). Default: 12. Example:
    /// --recovery-points 4
    #[arg(long, value_name = "COUNT", value_parser = vm::parse_point_count)]
    recovery_points: Option<RecoveryPoints>,
    /// Do not replicate this VM. Can be repeated. Default: none. Example: --except scratch
    #[arg(long, value_name = "VM")]
    except: Vec<VmSelector>,
    /// Stop protecting new VMs automatically. Existing replication continues. Default: off.
    #[arg(long, conflicts_with_all = ["to", "extend_to", "frequency", "recovery_points", "except", "dry_run"])]
    off: bool,
    /// Show the plan and estimate the bandwidth and disk space required, without making changes. Works without a paired
    /// site. Default: off.
    #[arg(long)]
    dry_run: bool,
    /// Bandwidth to the other site in Mbit/s, used by --dry-run to estimate how long initial replication takes. Also
    /// available as --bandwidth. Default: the bandwidth_limit setting. Example: --line 50
    #[arg(long, visible_alias = "bandwidth", value_name = "MBIT", requires = "dry_run")]
    #[arg(value_parser = estimate::parse_bandwidth_kbit)]
    line: Option<u32>,
    /// Do not prompt for confirmation. Scripts are never prompted. Default: off.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    waiting: WaitArgs<{ 24 * HOUR }, true>,
}

#[derive(Debug, Default, Args)]
pub(crate) struct PointOptions {
    /// Start each VM from its latest point before this time. Default: the latest point. Example: --before "2026-11-22
    /// 08:00"
    #[arg(long, value_name = "TIME", value_parser = time_argument::parse_past, allow_hyphen_values = true)]
    before: Option<Utc>,
    /// Do not verify recovery points before starting the VMs or after a drill. Default: off.
    #[arg(long)]
    skip_verify: bool,
}

#[derive(Debug, Args)]
pub(crate) struct RunOptions {
    /// Skip this VM. Can be repeated. Default: none. Example: --except web
    #[arg(long, value_name = "VM")]
    except: Vec<VmSelector>,
    /// Name or CAP of the other site, if several sites are paired. Default: the only site that applies. Example: --peer
    /// Branch-7
    #[arg(long, value_name = "CAP")]
    peer: Option<PeerName>,
    /// Show the plan and anything that blocks it, without making changes. Default: off.
    #[arg(long)]
    dry_run: bool,
    /// Start VMs even if there is not enough memory, and move them even if there is not enough disk space. Default:
    /// off.
    #[arg(long)]
    overcommit: bool,
    /// Show progress and wait for the result. Default: on.
    #[arg(long, conflicts_with = "no_wait")]
    wait: bool,
    /// Return as soon as the operation starts. Default: off.
    #[arg(long)]
    no_wait: bool,
}

fn selector_strings(vms: &[VmSelector]) -> Vec<String> {
    vms.iter().map(ToString::to_string).collect()
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let request_for = |goal| RunRequest { goal: Some(goal), ..RunRequest::default() };
    let flags = if let Verb::Failback { flags, .. } = verb { flags } else { Default::default() };
    let (request, PointOptions { before, skip_verify }, common, Confirmation { yes, name }) = match verb {
        Verb::Failover { lost_host: Some(host), common, sure, .. } => {
            let mut request = LostHost::new(host);
            (request.except, request.dry_run) = (selector_strings(&common.except), common.dry_run);
            (request.yes, request.name) = (sure.yes, sure.name);
            return super::failover::restart::recover_lost_host(request, !common.no_wait, session).await;
        }
        Verb::Failover { site, points, force, common, sure, .. } => {
            (RunRequest { site, force, ..request_for(Goal::Failover) }, points, common, sure)
        }
        Verb::Failback { vms, start, to, with, force, common, sure, .. } => {
            let (to, with) = (resolve_peer(to, "to", session).await?, selector_strings(&with));
            let request = RunRequest {
                vms: selector_strings(&vms),
                start_at: start,
                force,
                to,
                with,
                ..request_for(Goal::Failback)
            };
            (request, PointOptions::default(), common, sure)
        }
        Verb::Resolve(args) => return resolve::run(args, session).await,
        Verb::Start(args) => return start::run(args, session).await,
        Verb::Adopt(args) => return adopt::run(args, session).await,
        Verb::Drill { points, keep, common, .. } => {
            (RunRequest { keep, ..request_for(Goal::Drill) }, points, common, Confirmation { yes: true, name: None })
        }
        Verb::Connect(args) => return connect::run(args, session).await,
        Verb::Selftest(args) => return Box::pin(selftest::run(args, session)).await,
        Verb::Protect(args) => return protect(args, session).await,
        Verb::Status { run: None, .. } => return super::hops::print_site_status(session).await,
        Verb::Status { run: Some(run), peer } => {
            let path = report::path_with_peer(run, "", peer, session).await?;
            return session.fetch_and_print::<RunStatus>(&path).await;
        }
        Verb::Cancel { run, peer, dry_run, sure, .. } => return run::cancel(run, peer, dry_run, sure, session).await,
        Verb::Report(args) => return report::run(args, session).await,
    };
    let RunOptions { except, peer, dry_run, overcommit, no_wait, .. } = common;
    let peer = resolve_peer(peer, "peer", session).await?;
    let request = RunRequest {
        before,
        skip_verify,
        except: selector_strings(&except),
        peer,
        dry_run,
        yes,
        name,
        overcommit,
        ..request
    };
    run::start_run(request, flags, !no_wait, session).await
}

async fn protect(args: Protect, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let Protect { to, extend_to, moves, frequency, recovery_points, except, off, dry_run, line, yes, waiting } = args;
    if off {
        let answer = session
            .request(Method::DELETE, PROTECTION_PATH, None::<&()>, None, "turning off automatic protection")
            .await?;
        return session.print::<SiteStatus>(&answer);
    }
    let to = resolve_peer(to, "to", session).await?;
    let request = ReplicaSites {
        protect: SiteProtect {
            to,
            frequency_seconds: frequency,
            recovery_points,
            except: selector_strings(&except),
            dry_run,
        },
        extend_to,
        moves,
    };
    if dry_run {
        return estimate::run(request, line, session).await;
    }
    if !yes && session.console().can_prompt() {
        let mut plan = request.clone();
        plan.protect.dry_run = true;
        let plan: SiteProtected = request_protection(&plan, "checking", session).await?.shape()?;
        let console = session.console();
        console.message(&text::protection_summary(&plan, true).text(&console.style));
        console.confirm("Continue?")?;
    }
    let answer = request_protection(&request, "placing the replicas", session).await?;
    let limit = waiting.transfer_limit(session.console().can_prompt());
    let result: SiteProtected = answer.shape()?;
    let refused = result.not_moved.iter().chain(&result.not_extended).find_map(|vm| vm.fault.as_ref());
    if session.prints_tables() {
        let next =
            "follow initial replication with `landfall vm list`, then run `landfall site drill` at the other site";
        let next = (limit.is_none() && refused.is_none()).then_some(next);
        let text = text::protection_summary(&result, false).each("Next: ", next).text(&session.console().style);
        session.console().write_data(text.as_bytes())?;
    } else {
        session.console().write_data(&answer.line())?;
    }
    if let Some(why) = refused {
        return Err(EarlyExit::Exit(text::to_refusal(why).class.exit_code()));
    }
    let Some(limit) = limit else { return Ok(()) };
    let vm_count = run::wait_for_first_points(limit, session).await?;
    if session.prints_tables() {
        let text = text::first_points_summary(vm_count).text(&session.console().style);
        session.console().write_data(text.as_bytes())?;
    }
    Ok(())
}
