//! `landfall check` and `landfall metrics`: for monitoring programs.

use std::time::Duration;

use clap::Args;
use hyper::Method;
use landfall_api::client::Patience;
use landfall_api::shapes::doctor::{Finding, Level};
use landfall_api::shapes::vm::VmStatus;
use landfall_proto::{Class, Refusal};

use super::status::Whole;
use crate::console::Console;
use crate::session::{Ended, Session};
use crate::table::{printable, word};

/// NRPE gives a check ten seconds.
const DEADLINE: Duration = Duration::from_secs(9);

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// A finding of `doctor` that does not count, by its code. Repeat the option for more. Default: all count. Example:
    /// --accept no_loss_survivable
    #[arg(long, value_name = "CODE", value_delimiter = ',')]
    accept: Vec<String>,
}

pub(crate) async fn run(asked: &Check, session: &mut Session<'_>) -> Result<(), Ended> {
    let silent = |_| Err(Refusal::new(Class::Unreachable, "unreachable", "the agent does not answer"));
    let whole = match tokio::time::timeout(DEADLINE, Whole::fetch(session)).await.unwrap_or_else(silent) {
        Ok(whole) => whole,
        Err(refusal) => return unknown(session.console(), &refusal),
    };
    let found: Vec<&Finding> =
        whole.doctor.shown().iter().filter(|finding| !asked.accept.contains(&finding.code)).collect();
    let level = found.iter().map(|finding| finding.level).max().unwrap_or(Level::Ok);
    let summary = found.first().map_or_else(|| whole.exposure(), |first| format!("{}: {}", first.about, first.message));
    let figures: String = whole.vms.iter().filter_map(figure).collect();
    let bar = if figures.is_empty() { "" } else { " |" };
    let mut text = format!("LANDFALL {}: {}{bar}{figures}\n", word(&level).to_uppercase(), plain(&summary));
    for Finding { code, about, message, remedy, .. } in found {
        text += &(plain(&format!("{code} {about}: {message}; {remedy}")) + "\n");
    }
    // The exit code counts also if only the first line is read.
    _ = session.console().data(text.as_bytes());
    Err(Ended::Exit(match level {
        Level::Ok => 0,
        Level::Warning => 1,
        Level::Critical => 2,
    }))
}

/// Ends a check that could not be made.
pub(crate) fn unknown(console: &mut Console, refusal: &Refusal) -> Result<(), Ended> {
    _ = console.data(format!("LANDFALL UNKNOWN: {}\n", plain(&refusal.to_string())).as_bytes());
    Err(Ended::Exit(3))
}

/// A bar would begin the figures.
fn plain(text: &str) -> String {
    printable(text).replace('|', "/")
}

fn figure(vm: &VmStatus) -> Option<String> {
    vm.exposure()?;
    Some(format!(" '{}'={}s;;;0", plain(&vm.name).replace(['\'', '='], "_"), vm.recoverable_rpo_seconds?))
}

pub(crate) async fn metrics(session: &mut Session<'_>) -> Result<(), Ended> {
    let answer = session.client().send(Method::GET, "/metrics", None::<&()>, Patience::Quick).await?;
    Ok(session.console().data(&answer.line())?)
}
