//! `landfall event`: prints and follows the agent's event log.

use clap::Subcommand;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::session::{EarlyExit, Session};
use crate::table::{json_name, or_dash, printable};
use landfall_api::shapes::event::{Event, RECENT_DEFAULT, RECENT_MAX};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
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

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let Verb::Tail { recent, no_follow } = verb;
    let follow = !no_follow;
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
