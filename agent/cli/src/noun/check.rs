//! `landfall check` and `landfall metrics`: output for Nagios-style monitoring and Prometheus.

use std::time::Duration;

use clap::Args;
use hyper::Method;
use landfall_api::client::Patience;
use landfall_api::shapes::doctor::{Level, Problem};
use landfall_api::shapes::vm::VmStatus;
use landfall_proto::{Class, Refusal};

use super::status::Overview;
use crate::codes;
use crate::console::Console;
use crate::session::{EarlyExit, Session};
use crate::table::{json_name, printable};

/// Just below NRPE's timeout of ten seconds.
const CHECK_TIMEOUT: Duration = Duration::from_secs(9);

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Ignore the `doctor` finding with this code. Can be repeated. Default: none. Example: --accept no_loss_survivable
    #[arg(long, value_name = "CODE", value_delimiter = ',')]
    accept: Vec<String>,
}

pub(crate) async fn run(args: &Check, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let timeout_error = |_| {
        Err(Refusal::new(
            Class::Unreachable,
            codes::UNREACHABLE,
            "the agent does not answer; check it with `systemctl status landfall`",
        ))
    };
    let overview =
        match tokio::time::timeout(CHECK_TIMEOUT, Overview::fetch(session)).await.unwrap_or_else(timeout_error) {
            Ok(overview) => overview,
            Err(refusal) => return report_unknown(session.console(), &refusal),
        };
    let findings: Vec<&Problem> =
        overview.doctor.shown().iter().filter(|finding| !args.accept.contains(&finding.code)).collect();
    let level = findings.iter().map(|finding| finding.level).max().unwrap_or(Level::Ok);
    let summary =
        findings.first().map_or_else(|| overview.describe_rpo(), |first| format!("{}: {}", first.about, first.message));
    let perf_data: String = overview.vms.iter().filter_map(performance_data).collect();
    let separator = if perf_data.is_empty() { "" } else { " |" };
    let mut text =
        format!("LANDFALL {}: {}{separator}{perf_data}\n", json_name(&level).to_uppercase(), sanitize(&summary));
    for Problem { code, about, message, remedy, .. } in findings {
        text += &(sanitize(&format!("{code} {about}: {message}; {remedy}")) + "\n");
    }
    text.extend(
        overview.takeover_verdicts().iter().chain(&overview.host_loss()).map(|verdict| sanitize(verdict) + "\n"),
    );
    // A reader may close the pipe after the first line; the exit code must still be the check's.
    _ = session.console().write_data(text.as_bytes());
    Err(EarlyExit::Exit(match level {
        Level::Ok => 0,
        Level::Warning => 1,
        Level::Critical => 2,
    }))
}

/// Prints the UNKNOWN status for a check that could not run, and returns exit code 3.
pub(crate) fn report_unknown(console: &mut Console, refusal: &Refusal) -> Result<(), EarlyExit> {
    _ = console.write_data(format!("LANDFALL UNKNOWN: {}\n", sanitize(&refusal.to_string())).as_bytes());
    Err(EarlyExit::Exit(3))
}

/// Makes `text` printable and replaces `|`, which would start the performance data.
fn sanitize(text: &str) -> String {
    printable(text).replace('|', "/")
}

fn performance_data(vm: &VmStatus) -> Option<String> {
    vm.rpo()?;
    Some(format!(" '{}'={}s;;;0", sanitize(&vm.name).replace(['\'', '='], "_"), vm.recoverable_rpo_seconds?))
}

pub(crate) async fn print_metrics(session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let answer = session.client().send(Method::GET, "/metrics", None::<&()>, Patience::Quick).await?;
    Ok(session.console().write_data(&answer.line())?)
}
