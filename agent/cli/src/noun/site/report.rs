//! `landfall site report`: prints the report of a run or of a month.

use std::time::Duration;

use clap::Args;
use hyper::Method;
use landfall_api::shapes::event::{Month, MonthReport};
use landfall_api::shapes::run::{RunReport, RunSelector};

use super::run::run_path;
use crate::amount::parse_duration;
use crate::peer_name::{PeerName, resolve_peer};
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::table::ToText;

#[derive(Debug, Args)]
pub(crate) struct Report {
    /// Run number. Default: the last run with a result.
    #[arg(value_name = "ID", default_value = "last", hide_default_value = true)]
    run: RunSelector,
    /// Report each VM's RPO and all runs in this month, which is in the site's time zone. Example: --month 2026-12
    #[arg(long, value_name = "MONTH", conflicts_with = "run")]
    month: Option<Month>,
    /// Name or CAP of the other site. Required with --month if several sites are paired. Example: --peer Acme
    #[arg(long, value_name = "CAP")]
    peer: Option<PeerName>,
    /// Target for the age of each VM's newest recovery point. Default: 15m, or 30m if a VM replicates every 15 minutes.
    /// Example: --rpo 1h
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "month", conflicts_with = "run")]
    rpo: Option<Duration>,
}

pub(super) async fn run(args: Report, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let Report { run, month, peer, rpo } = args;
    let Some(month) = month else {
        let path = path_with_peer(run, "/report", peer, session).await?;
        return session.fetch_and_print::<RunReport>(&path).await;
    };
    let peer = resolve_peer(peer, "peer", session).await?;
    let mut path = format!("/v1/site/report?month={month}");
    path.extend(peer.map(|peer| format!("&peer={peer}")));
    path.extend(rpo.map(|rpo| format!("&rpo_seconds={}", rpo.as_secs())));
    let answer = session.request_long(Method::GET, &path, None::<&()>, None, "Reading the hosts' records").await?;
    session.print::<MonthReport>(&answer)
}

/// Returns the path of `run` among the runs with `peer`, if one is given.
pub(super) async fn path_with_peer(
    run: RunSelector,
    rest: &str,
    peer: Option<PeerName>,
    session: &Session<'_>,
) -> Result<String, EarlyExit> {
    let peer = resolve_peer(peer, "peer", session).await?;
    Ok(run_path(run, rest) + &peer.map(|peer| format!("?peer={peer}")).unwrap_or_default())
}

impl ToText for MonthReport {
    fn text(&self, style: &Style) -> String {
        match style.is_brief() {
            true => format!("The report is an HTML file. To save it, repeat the command with: > {}.html\n", self.month),
            false => self.html.clone(),
        }
    }
}
