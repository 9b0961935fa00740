//! `landfall event`: lists the stored events of the site's hosts, and follows the agent's event log.

use clap::{Args, Subcommand};
use hyper::Method;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::peer_name::{PeerName, resolve_peer};
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::table::{ToText, json_name, or_dash, printable};
use crate::time_argument::parse_past;
use landfall_api::shapes::Utc;
use landfall_api::shapes::event::{
    Event, EventList, LIST_DEFAULT, LIST_MAX, RECENT_DEFAULT, RECENT_MAX, Severity, StoredEvent,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the events of all hosts of this site from the last 400 days, including who changed what.
    List(ListArgs),
    /// Print this agent's recent events, then follow new ones. With -o json, prints one line of JSON per event.
    Tail {
        /// Number of past events to print first (0 to 1000). Default: 20. Example: --recent 100
        #[arg(long, value_name = "COUNT", default_value_t = RECENT_DEFAULT, hide_default_value = true)]
        #[arg(value_parser = clap::value_parser!(u32).range(0..=i64::from(RECENT_MAX)))]
        recent: u32,
        /// Exit after printing past events. Default: follow new events. Example: --no-follow
        #[arg(long)]
        no_follow: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Omit events before this time or age. Example: --since 60d
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_bound("since", text))]
    since: Option<Utc>,
    /// Omit events at or after this time or age. Example: --until 2026-12-15
    #[arg(long, value_name = "TIME", value_parser = |text: &str| parse_bound("until", text))]
    until: Option<Utc>,
    /// List only events about this site, its VMs and its runs. Name a site that is no longer paired by its CAP.
    /// Example: --peer Bakery
    #[arg(long, value_name = "SITE")]
    peer: Option<PeerName>,
    /// List at most this many of the newest events (1 to 10000). Default: 1000. Example: --limit 50
    #[arg(long, value_name = "COUNT", default_value_t = LIST_DEFAULT, hide_default_value = true)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=LIST_MAX))]
    limit: u64,
}

fn parse_bound(field: &str, text: &str) -> Result<Utc, Refusal> {
    parse_past(text).map_err(|refusal| Refusal::invalid(field, text, &refusal.remedy.unwrap_or_default()))
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::List(args) => list(args, session).await,
        Verb::Tail { recent, no_follow } => tail(recent, !no_follow, session).await,
    }
}

async fn list(args: ListArgs, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let peer = resolve_peer(args.peer, "peer", session).await?;
    let mut path = format!("/v1/events/history?limit={}", args.limit);
    path.extend(args.since.map(|since| format!("&since={since}")));
    path.extend(args.until.map(|until| format!("&until={until}")));
    path.extend(peer.map(|peer| format!("&peer={peer}")));
    let answer = session.request_long(Method::GET, &path, None::<&()>, None, "Reading the hosts' events").await?;
    session.print::<EventList>(&answer)
}

impl ToText for EventList {
    fn text(&self, style: &Style) -> String {
        let mut lines: Vec<String> = self.events.iter().map(format_stored_event).collect();
        if lines.is_empty() {
            lines.push("No events.".to_owned());
        }
        if self.has_older {
            lines.push("Older events are left out. To see them, raise --limit or add --until.".to_owned());
        }
        lines.extend(self.missing.iter().map(|host| format!("Events of {} are missing: {}", host.node, host.reason)));
        lines.iter().map(|line| style.localize_times(&printable(line)) + "\n").collect()
    }
}

fn format_stored_event(stored: &StoredEvent) -> String {
    let StoredEvent { event, recorded_by, .. } = stored;
    if event.is_request() {
        let [user, command, result] = ["user", "command", "result"].map(|name| or_dash(event.fields.get(name)));
        return format!("{}  {user} at {recorded_by}  {command}  {result}", event.at);
    }
    let severity = (event.severity != Severity::Info).then(|| json_name(&event.severity));
    let prefixes: String = severity.iter().chain(&stored.vm_name).map(|prefix| prefix.clone() + ": ").collect();
    format!("{}  {recorded_by}  {prefixes}{}", event.at, event.message)
}

async fn tail(recent: u32, follow: bool, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let mut feed = session.client().feed(&format!("/v1/events?recent={recent}&follow={follow}")).await?;
    while let Some(message) = feed.next().await? {
        session.print_event::<Event>(&message, format_event)?;
    }
    if follow {
        return Err(Refusal::new(Class::Unreachable, codes::FEED_ENDED, "the agent closed the event stream")
            .remedy("check that the agent is running, then run `landfall event tail` again")
            .into());
    }
    Ok(())
}

fn format_event(event: &Event) -> String {
    let (node, severity) = (or_dash(event.node.as_ref()), json_name(&event.severity));
    format!("{}  {severity:<8}  {:<20}  {node:<8}  {}", event.at, printable(&event.kind), printable(&event.message))
}
