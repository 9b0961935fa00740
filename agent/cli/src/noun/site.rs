//! `landfall site`: the declaration of its verbs, and those that need no watching.

use clap::{Args, Subcommand};
use hyper::Method;
use landfall_api::shapes::Utc;
use landfall_api::shapes::readiness::SiteOverview;
use landfall_api::shapes::restart::LostHost;
use landfall_api::shapes::run::{Goal, RunReport, RunRequest, RunSelector, RunStart, RunStatus};
use landfall_api::shapes::site::{SiteProtect, SiteProtected, SiteStatus};
use landfall_api::shapes::vm::{RecoveryPoints, VmSelector};
use landfall_proto::id::{Fqdn, NodeName};
use landfall_proto::model::Frequency;

use super::site_run::{self, Confirmation, path};
use super::{site_adopt, site_connect, site_estimate, site_text, vm};
use crate::amount::{HOUR, Waiting};
use crate::moment;
use crate::peer_name::PeerName;
use crate::session::{Ended, Session};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Replicates every VM of this site, and every new one ten minutes after it appears. `vm disable` exempts a VM.
    Protect(Protect),
    /// Starts the VMs of a lost site here, in boot order. At that site itself, it moves them to the other one without loss
    /// and replicates them back. Ctrl-C stops only the display: the same command watches again, and retries what failed.
    Failover {
        /// The site that the VMs leave, by its name or its CAP.
        #[arg(required_unless_present = "lost_host")]
        site: Option<String>,
        /// Starts the failed-over VMs of this dead host on the other hosts, from their newest points. Default: none.
        /// Example: --lost-host r2
        #[arg(long, value_name = "HOST", conflicts_with_all = ["before", "force", "peer", "skip_verify"])]
        lost_host: Option<NodeName>,
        #[command(flatten)]
        points: Points,
        /// Starts VMs although they may run at their own site, so that they run twice. Includes --overcommit. Default: off.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        sure: Confirmation,
    },
    /// Brings the failed-over VMs home to their own images and definitions. They restart once.
    /// Run it at either site.
    Failback {
        /// The only VMs to bring home, by name or UUID. Default: all.
        #[arg(value_name = "VM")]
        vms: Vec<VmSelector>,
        /// When the VMs restart, at most seven days from now. Default: as soon as all are ready. Example: --start 22:00
        #[arg(long, value_name = "TIME", value_parser = moment::coming)]
        start: Option<Utc>,
        /// The paired site that becomes their home, if theirs is gone. Default: their home. Example: --to New-Home
        #[arg(long, value_name = "CAP")]
        to: Option<PeerName>,
        /// A VM of this site that goes along, and gets the same home. Repeat the option for more. Default: none. Example:
        /// --with wiki
        #[arg(long, value_name = "VM")]
        with: Vec<VmSelector>,
        #[command(flatten)]
        flags: site_run::FailbackFlags,
        /// The same as --overcommit. Default: off.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        common: Common,
        #[command(flatten)]
        sure: Confirmation,
    },
    /// Makes this site the home of the VMs that have come from another one, which is gone for good. Their failovers become
    /// final.
    Adopt(site_adopt::Adopt),
    /// Starts copies of all replicas in boot order, on a network that reaches nothing else, and proves that they boot.
    /// Replication goes on.
    Drill {
        #[command(flatten)]
        points: Points,
        /// Leaves the copies running until `site cancel`, for a day at most. Default: off.
        #[arg(long)]
        keep: bool,
        #[command(flatten)]
        common: Common,
        /// Changes nothing: a drill asks for no confirmation. Default: off.
        #[arg(long)]
        yes: bool,
    },
    /// Offers a TCP port of a VM's copy in a drill on this host's loopback, to your user alone, until Ctrl-C. Run it on
    /// any host of the site. Example: landfall site connect web 80
    Connect(site_connect::Connect),
    /// Shows what is protected, whether this site could take over, and how far a run is.
    Status {
        /// A run by its number, or `last`. Default: the whole site.
        #[arg(value_name = "ID")]
        run: Option<RunSelector>,
    },
    /// Takes a run back. A failover stops the VMs that it started, in reverse order; what they wrote stays as a branch for
    /// a week. A failback stops if no VM is handed over yet.
    Cancel {
        /// The run's number. Default: the one under way, or else the last one that was no drill.
        #[arg(value_name = "ID", default_value = "last", hide_default_value = true)]
        run: RunSelector,
        /// Only shows what would be taken back. Default: off.
        #[arg(long)]
        dry_run: bool,
        /// Waits until it is taken back. Default: on.
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        sure: Confirmation,
    },
    /// Prints the report of a run, as one HTML file. Example: landfall site report > drill.html
    Report {
        /// The run's number. Default: the last one that has its result.
        #[arg(value_name = "ID", default_value = "last", hide_default_value = true)]
        run: RunSelector,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Protect {
    /// The paired site, by its name or its CAP. VMs that are failed over from another one, or whose own does not answer,
    /// replicate to it as well, and keep their home. Default: the only one. Example: --to Away
    #[arg(long, value_name = "CAP")]
    to: Option<PeerName>,
    /// How often changes are sent: every 5, 15, 30, 300 or 900 seconds. Default: 300. Example: --frequency 30
    #[arg(long, value_name = "SECONDS", value_parser = vm::frequency)]
    frequency: Option<Frequency>,
    /// How many hourly points to keep besides the newest, 0 to 24. Default: 12. Example: --recovery-points 4
    #[arg(long, value_name = "COUNT", value_parser = vm::points)]
    recovery_points: Option<RecoveryPoints>,
    /// A VM that stays without a replica. Repeat the option for more. Default: none. Example: --except scratch
    #[arg(long, value_name = "VM")]
    except: Vec<VmSelector>,
    /// Ends the rule. What is replicated stays so. Default: off.
    #[arg(long, conflicts_with_all = ["to", "frequency", "recovery_points", "except", "dry_run"])]
    off: bool,
    /// Only shows what would be done, and estimates the line and the room that it takes. No site need be paired for that.
    /// Default: off.
    #[arg(long)]
    dry_run: bool,
    /// With --dry-run: the speed of the line to the other site in Mbit/s, for the time of the first copy. Default: the
    /// setting bandwidth_limit. Example: --line 50
    #[arg(long, value_name = "MBIT", requires = "dry_run", value_parser = site_estimate::line_kbit)]
    line: Option<u32>,
    /// Does not ask. A script is never asked. Default: off.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    waiting: Waiting<{ 24 * HOUR }>,
}

#[derive(Debug, Default, Args)]
pub(crate) struct Points {
    /// Starts each VM from its newest point before this time. Default: the newest point. Example: --before "2026-11-22 08:00"
    #[arg(long, value_name = "TIME", value_parser = moment::past, allow_hyphen_values = true)]
    before: Option<Utc>,
    /// Reads no point back before its VM starts, nor after a drill. Default: off.
    #[arg(long)]
    skip_verify: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Common {
    /// A VM that takes no part. Repeat the option for more. Default: none. Example: --except web
    #[arg(long, value_name = "VM")]
    except: Vec<VmSelector>,
    /// The other site, if this one has several peers. Default: the only one that it can be. Example: --peer Branch-7
    #[arg(long, value_name = "CAP")]
    peer: Option<PeerName>,
    /// Only shows what would be done, and what prevents it. Default: off.
    #[arg(long)]
    dry_run: bool,
    /// Starts VMs although memory is short, and moves them although room is. Default: off.
    #[arg(long)]
    overcommit: bool,
    /// Watches the run until it has its result. Default: on.
    #[arg(long, conflicts_with = "no_wait")]
    wait: bool,
    /// Returns once the run has begun. Default: off.
    #[arg(long)]
    no_wait: bool,
}

fn names(vms: &[VmSelector]) -> Vec<String> {
    vms.iter().map(ToString::to_string).collect()
}

async fn paired(peer: Option<PeerName>, option: &str, session: &mut Session<'_>) -> Result<Option<Fqdn>, Ended> {
    match peer {
        Some(peer) => Ok(Some(peer.paired_cap(option, session).await?)),
        None => Ok(None),
    }
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), Ended> {
    let of = |goal| RunRequest { goal: Some(goal), ..RunRequest::default() };
    let flags = if let Verb::Failback { flags, .. } = verb { flags } else { Default::default() };
    let mut further = RunStart::default();
    let (request, Points { before, skip_verify }, common, Confirmation { yes, name }) = match verb {
        Verb::Failover { lost_host: Some(host), common, sure, .. } => {
            let mut request = LostHost::new(host);
            (request.except, request.dry_run) = (names(&common.except), common.dry_run);
            (request.yes, request.name) = (sure.yes, sure.name);
            return super::restart::lost_host(request, !common.no_wait, session).await;
        }
        Verb::Failover { site, points, force, common, sure, .. } => {
            (RunRequest { site, force, ..of(Goal::Failover) }, points, common, sure)
        }
        Verb::Failback { vms, start, to, with, force, common, sure, .. } => {
            further.to = paired(to, "to", session).await?;
            further.with = names(&with);
            let request = RunRequest { vms: names(&vms), start_at: start, force, ..of(Goal::Failback) };
            (request, Points::default(), common, sure)
        }
        Verb::Adopt(asked) => return site_adopt::run(asked, session).await,
        Verb::Drill { points, keep, common, .. } => {
            (RunRequest { keep, ..of(Goal::Drill) }, points, common, Confirmation { yes: true, name: None })
        }
        Verb::Connect(asked) => return site_connect::run(asked, session).await,
        Verb::Protect(asked) => return protect(asked, session).await,
        Verb::Status { run: None } => return session.read::<SiteOverview>("/v1/site").await,
        Verb::Status { run: Some(run) } => return session.read::<RunStatus>(&path(run, "")).await,
        Verb::Cancel { run, dry_run, sure, .. } => return site_run::cancel(run, dry_run, sure, session).await,
        Verb::Report { run } => return session.read::<RunReport>(&path(run, "/report")).await,
    };
    let Common { except, peer, dry_run, overcommit, no_wait, .. } = common;
    let peer = paired(peer, "peer", session).await?;
    let request = RunRequest { before, skip_verify, except: names(&except), peer, dry_run, yes, name, ..request };
    site_run::begin(RunStart { request, overcommit, ..further }, flags, !no_wait, session).await
}

async fn protect(asked: Protect, session: &mut Session<'_>) -> Result<(), Ended> {
    const PATH: &str = "/v1/site/protection";
    let Protect { to, frequency, recovery_points, except, off, dry_run, line, yes, waiting } = asked;
    if off {
        let answer = session.ask(Method::DELETE, PATH, None::<&()>, None, "ending the rule").await?;
        return session.print::<SiteStatus>(&answer);
    }
    let to = paired(to, "to", session).await?;
    let request = SiteProtect { to, frequency_seconds: frequency, recovery_points, except: names(&except), dry_run };
    if dry_run {
        return site_estimate::run(request, line, session).await;
    }
    if !yes && session.console().can_ask() {
        let plan = SiteProtect { dry_run: true, ..request.clone() };
        let plan: SiteProtected = session.ask(Method::PUT, PATH, Some(&plan), None, "checking").await?.shape()?;
        let console = session.console();
        console.message(&site_text::protected(&plan, true).text(&console.style));
        console.confirm("Continue?")?;
    }
    let answer = session.ask_to_end(Method::PUT, PATH, Some(&request), None, "placing the replicas").await?;
    if session.prints_tables() {
        let text = site_text::protected(&answer.shape()?, false).text(&session.console().style);
        session.console().data(text.as_bytes())?;
    } else {
        session.console().data(&answer.line())?;
    }
    match waiting.for_transfer(session.console().can_ask()) {
        Some(limit) => site_run::first_points(limit, session).await,
        None => Ok(()),
    }
}
