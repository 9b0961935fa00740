//! `landfall site selftest`: takes a temporary VM through replication, a restore, a failover and a failback.
//!
//! The command is an ordinary client of the local API and of libvirt. The guest keeps a log on its own disk, and that
//! log is the evidence for each step, because a VM that runs may still have the wrong data.

mod domain;
mod guest;
mod host;
mod plan;
mod record;
mod removal;
mod report;
mod steps;
mod volume;
mod waiting;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use landfall_api::shapes::WaitSeconds;
use landfall_proto::{Class, Refusal};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::Instant;

use self::host::Host;
use self::plan::Plan;
use self::report::{Cleaned, Report, StepReport};
use self::steps::{Step, Tester};
use self::waiting::Deadline;
use super::config::DEFAULT_FILE;
use crate::amount::parse_timeout;
use crate::codes;
use crate::peer_name::PeerName;
use crate::session::{EXIT_INTERRUPTED, EarlyExit, Session};

/// The default time limit of one step. On idle hosts, the longest takes a fraction of it.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
pub(crate) struct Selftest {
    /// Use the domain type, machine type, CPU, disk format, cache mode and storage of this VM, which must be defined on
    /// this host. The VM itself is not touched. Default: a q35 machine. Example: --like web
    #[arg(long, value_name = "NAME")]
    like: Option<String>,
    /// libvirt storage pool for the temporary 64 MiB volume. Default: the storage of --like, otherwise the pool
    /// `default` if it is active, otherwise /var/lib/libvirt/images. Example: --pool vms
    #[arg(long, value_name = "POOL")]
    pool: Option<String>,
    /// Name or CAP of the paired site to fail over to. Default: the only paired site. Example: --to Away
    #[arg(long, value_name = "CAP")]
    to: Option<PeerName>,
    /// Only remove the VM and volume that an interrupted self-test left behind. Default: off.
    #[arg(long, conflicts_with_all = ["like", "pool", "to"])]
    clean: bool,
    /// Time limit for each step (s, m, h). Default: 2m. Example: --timeout 10m
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    timeout: Option<WaitSeconds>,
    /// Path to the host's configuration file (TOML). Example: --config /etc/landfall/p1.toml
    #[arg(long, value_name = "FILE", default_value = DEFAULT_FILE)]
    config: PathBuf,
}

pub(super) async fn run(args: Selftest, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let limit = args.timeout.map_or(STEP_TIMEOUT, WaitSeconds::duration);
    let host = Host::open(&args.config, session.client().clone())?;
    let leftover = host.state.load()?;
    if let Some(record) = &leftover {
        let removal = Box::pin(removal::remove(&host, record, Deadline::after(limit)));
        session.wait_for(removal, false, "removing the VM of an earlier self-test").await??;
    }
    if args.clean {
        return session.print_value(&Cleaned { removed: leftover.map(|record| record.vm()) });
    }
    let to = match args.to {
        Some(to) => Some(to.paired_cap("to", session).await?),
        None => None,
    };
    let planning = Box::pin(Plan::new(&host, to, args.like.as_deref(), args.pool.as_deref(), Deadline::after(limit)));
    let plan = session.wait_for(planning, false, "checking").await??;
    Box::pin(execute(&host, &plan, limit, session)).await
}

/// Runs the steps until one fails or a signal arrives, then removes the VM in any case, and prints the report.
async fn execute(host: &Host, plan: &Plan, limit: Duration, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let mut signals = Signals::catch()?;
    host.state.save(&plan.record)?;
    let mut tester = Tester::new(host, plan);
    let mut report = Report::new(plan);
    let mut errors = Vec::new();
    let mut is_interrupted = false;
    for step in Step::ALL {
        if step != Step::Remove && (is_interrupted || !errors.is_empty()) {
            continue;
        }
        let started = Instant::now();
        let work = Box::pin(tester.run(step, Deadline::after(limit)));
        let result = tokio::select! {
            result = session.wait_for(work, false, step.name()) => result?,
            () = signals.next() => {
                is_interrupted = true;
                session.console().progress("");
                session.console().hint(match step {
                    Step::Remove => "Interrupted. Run `landfall site selftest --clean` to finish the removal.",
                    _ => "Interrupted. Removing the temporary VM; press Ctrl-C again to leave it.",
                });
                continue;
            }
        };
        let row = StepReport::new(step.name(), started.elapsed(), &result);
        if session.prints_tables() {
            // A closed pipe must not prevent the removal.
            _ = session.console().write_data(row.line().as_bytes());
        }
        report.steps.push(row);
        errors.extend(result.err().map(|error| step_error(step, error)));
    }
    report.passed = errors.is_empty() && !is_interrupted;
    (report.home.hypervisor, report.other.hypervisor) = (tester.home_hypervisor, tester.remote_hypervisor);
    report.other.host = tester.remote_host;
    let printed = session.print_value(&report);
    match (errors.is_empty(), is_interrupted) {
        (false, _) => Err(errors.into()),
        (true, true) => Err(EarlyExit::Exit(EXIT_INTERRUPTED)),
        (true, false) => printed,
    }
}

/// Names the step in `error`. The exit code is always 1, whichever request has failed.
fn step_error(step: Step, error: Refusal) -> Refusal {
    let message = format!("the self-test failed in the step '{}': {}", step.name(), error.message);
    Refusal { class: Class::Failed, message, ..error }
}

/// The signals that end a self-test: Ctrl-C, `kill`, and the loss of the terminal.
struct Signals([Signal; 3]);

impl Signals {
    fn catch() -> Result<Self, Refusal> {
        let catch = |kind| {
            signal(kind).map_err(|error| {
                Refusal::new(Class::Failed, codes::NO_RUNTIME, format!("cannot handle signals: {error}"))
                    .remedy("check the limit on open files (`ulimit -n`)")
            })
        };
        Ok(Self([catch(SignalKind::interrupt())?, catch(SignalKind::terminate())?, catch(SignalKind::hangup())?]))
    }

    async fn next(&mut self) {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
            _ = hangup.recv() => {}
        }
    }
}
