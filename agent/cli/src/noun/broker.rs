//! `landfall broker`: shows or moves the site's leader, which serves the client access point (CAP).

use clap::Subcommand;
use hyper::Method;
use landfall_proto::id::NodeName;

use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::Summary;
use crate::table::{Facts, ToText, or_dash};
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::cluster::{BrokerMove, BrokerMoved, BrokerStatus, CapAddressStatus};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Show the leader (the owner of the CAP), when it took over, its election term, and the CAP's IP address, if any.
    Status,
    /// Make another host the leader (the owner of the CAP), and report how long the site had no leader. A witness
    /// cannot be the leader.
    Move {
        /// Host that becomes the leader. Example: landfall broker move r2
        #[arg(value_name = "HOST")]
        node: NodeName,
    },
}

/// The timeout for `broker move`. Allows for a regular election if the chosen host does not take over.
const MOVE_TIMEOUT_SECS: u64 = 30;

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::Status => session.fetch_and_print::<BrokerStatus>("/v1/broker").await,
        Verb::Move { node } => {
            let wait = WaitSeconds::try_from(MOVE_TIMEOUT_SECS).ok();
            let request = BrokerMove { to: node };
            let answer = session.request(Method::POST, "/v1/broker/move", Some(&request), wait, "handing over").await?;
            session.report(&answer, |BrokerMoved { cap, owner, gap_ms, .. }| {
                Summary::new(format!(
                    "{owner} is now the leader of {cap}. The site had no leader for at most {gap_ms} ms."
                ))
            })
        }
    }
}

impl ToText for BrokerMoved {
    fn text(&self, style: &Style) -> String {
        Facts::default()
            .fact("cap", &self.cap)
            .fact("owner", &self.owner)
            .fact("term", self.term)
            .fact("gap", format!("{} ms", self.gap_ms))
            .text(style)
    }
}

/// Describes which host has the site's floating IP address, followed by any errors and address conflicts.
pub(crate) fn address_lines(status: &CapAddressStatus) -> Vec<String> {
    let addresses = status.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
    let location = match &status.holder {
        Some(node) => format!("{addresses} port {}, on {node}", status.port),
        None => format!("{addresses} port {}, on no host", status.port),
    };
    let conflicts = status.foreign.iter().map(|who| format!("ADDRESS CONFLICT: also used by {who}"));
    [location].into_iter().chain(status.fault.clone()).chain(conflicts).collect()
}

impl ToText for BrokerStatus {
    fn text(&self, style: &Style) -> String {
        Facts::default()
            .fact("cap", &self.cap)
            .fact("owner", or_dash(self.owner.as_ref()))
            .fact("owner since", or_dash(self.owner_since))
            .fact("term", or_dash(self.term))
            .fact("address", or_dash(self.address))
            .each("address", self.cap_address.iter().flat_map(address_lines))
            .text(style)
    }
}
