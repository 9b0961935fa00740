//! The time zone of a cluster that was just founded: that of the machine that founds it.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::model::Command;
use landfall_store::settings::zone::TIME_ZONE;
use landfall_store::settings::{self, Zone};
use tokio::time::timeout;

use crate::node::Node;

/// How long a cluster of one node may take to speak the level that knows the setting: its owner checks once a second.
const LEVEL_DEADLINE: Duration = Duration::from_secs(10);

/// Gives the cluster the machine's time zone, unless that is UTC, or nobody has set one up.
pub(super) async fn adopt(node: &Node) {
    let machine = jiff::tz::TimeZone::try_system().ok();
    let Some(zone) = machine.and_then(|zone| Zone::find(zone.iana_name()?)) else { return };
    if is_utc(zone) {
        return;
    }
    let changes = [(TIME_ZONE.to_owned(), Some(zone.name().to_owned()))].into();
    let command = Command::Set { changes, expect: None, by: format!("cluster init at {}", node.name) };
    if let Err(refusal) = set(node, command).await {
        tracing::warn!(%zone, %refusal, "could not set the site's time zone; set time_zone with `landfall settings set`");
    }
}

async fn set(node: &Node, command: Command) -> Result<(), Refusal> {
    let needed = settings::level_of(&command);
    let mut states = node.consensus.watch_state();
    // After a timeout, the commit reports the reason.
    drop(timeout(LEVEL_DEADLINE, states.wait_for(|state| state.level >= needed)).await);
    node.proposer.commit(command).await.map(drop)
}

/// Whether the zone is another name of UTC, which needs no setting.
fn is_utc(zone: Zone) -> bool {
    matches!(zone.name(), "UTC" | "Etc/UTC" | "Etc/UCT" | "UCT" | "Etc/Universal" | "Universal" | "Etc/Zulu" | "Zulu")
}
