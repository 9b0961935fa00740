//! `landfall check` and `landfall metrics`: output for Nagios-style monitoring and Prometheus.

use std::time::Duration;

use clap::Args;
use hyper::Method;
use landfall_api::client::Patience;
use landfall_api::shapes::doctor::{Finding, Level};
use landfall_api::shapes::vm::VmStatus;
use landfall_proto::{Class, Refusal};

use super::status::Overview;
use crate::codes;
use crate::console::Console;
use crate::session::{Ended, Session};
use crate::table::{printable, word};

/// Just below NRPE's timeout of ten seconds.
const DEADLINE: Duration = Duration::from_secs(9);

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Ignore the `doctor` finding with this code. Can be repeated. Default: none. Example: --accept no_loss_survivable
    #[arg(long, value_name = "CODE", value_delimiter = ',')]
    accept: Vec<String>,
}

pub(crate) async fn run(asked: &Check, session: &mut Session<'_>) -> Result<(), Ended> {
    let silent = |_| {
        Err(Refusal::new(
            Class::Unreachable,
            codes::UNREACHABLE,
            "the agent does not answer; check it with `systemctl status landfall`",
        ))
    };
    let overview = match tokio::time::timeout(DEADLINE, Overview::fetch(session)).await.unwrap_or_else(silent) {
        Ok(overview) => overview,
        Err(refusal) => return unknown(session.console(), &refusal),
    };
    let found: Vec<&Finding> =
        overview.doctor.shown().iter().filter(|finding| !asked.accept.contains(&finding.code)).collect();
    let level = found.iter().map(|finding| finding.level).max().unwrap_or(Level::Ok);
    let summary =
        found.first().map_or_else(|| overview.exposure(), |first| format!("{}: {}", first.about, first.message));
    let figures: String = overview.vms.iter().filter_map(performance_data).collect();
    let bar = if figures.is_empty() { "" } else { " |" };
    let mut text = format!("LANDFALL {}: {}{bar}{figures}\n", word(&level).to_uppercase(), plain(&summary));
    for Finding { code, about, message, remedy, .. } in found {
        text += &(plain(&format!("{code} {about}: {message}; {remedy}")) + "\n");
    }
    text.extend(overview.verdicts().iter().chain(&overview.host_loss()).map(|verdict| plain(verdict) + "\n"));
    // A reader may close the pipe after the first line; the exit code must still be the check's.
    _ = session.console().data(text.as_bytes());
    Err(Ended::Exit(match level {
        Level::Ok => 0,
        Level::Warning => 1,
        Level::Critical => 2,
    }))
}

/// Prints the UNKNOWN status for a check that could not run, and returns exit code 3.
pub(crate) fn unknown(console: &mut Console, refusal: &Refusal) -> Result<(), Ended> {
    _ = console.data(format!("LANDFALL UNKNOWN: {}\n", plain(&refusal.to_string())).as_bytes());
    Err(Ended::Exit(3))
}

/// Makes `text` printable and replaces `|`, which would start the performance data.
fn plain(text: &str) -> String {
    printable(text).replace('|', "/")
}

fn performance_data(vm: &VmStatus) -> Option<String> {
    vm.exposure()?;
    Some(format!(" '{}'={}s;;;0", plain(&vm.name).replace(['\'', '='], "_"), vm.recoverable_rpo_seconds?))
}

pub(crate) async fn metrics(session: &mut Session<'_>) -> Result<(), Ended> {
    let answer = session.client().send(Method::GET, "/metrics", None::<&()>, Patience::Quick).await?;
    Ok(session.console().data(&answer.line())?)
}
