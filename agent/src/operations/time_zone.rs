//! Initializes the time zone of a new site from the host that creates the site.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::model::Command;
use landfall_store::settings::zone::TIME_ZONE;
use landfall_store::settings::{self, Zone};
use tokio::time::timeout;

use crate::node::Node;

/// How long a new site may take to reach the format level that the setting needs. The leader checks once a second.
const LEVEL_DEADLINE: Duration = Duration::from_secs(10);

/// Sets the site's time zone to this host's, unless the host's zone is UTC or unknown.
pub(super) async fn init_from_host(node: &Node) {
    let system_zone = jiff::tz::TimeZone::try_system().ok();
    let Some(zone) = system_zone.and_then(|zone| Zone::find(zone.iana_name()?)) else { return };
    if is_utc(zone) {
        return;
    }
    let changes = [(TIME_ZONE.to_owned(), Some(zone.name().to_owned()))].into();
    let command = Command::Set { changes, expect: None, by: format!("cluster init at {}", node.name) };
    if let Err(refusal) = commit_setting(node, command).await {
        tracing::warn!(%zone, %refusal, "could not set the site's time zone; set time_zone with `landfall settings set`");
    }
}

async fn commit_setting(node: &Node, command: Command) -> Result<(), Refusal> {
    let required_level = settings::level_of(&command);
    let mut states = node.consensus.watch_state();
    // Ignore a timeout: committing the setting then fails with the reason.
    drop(timeout(LEVEL_DEADLINE, states.wait_for(|state| state.level >= required_level)).await);
    node.proposer.commit(command).await.map(drop)
}

/// Returns true if the zone is an alias of UTC, which is the default.
fn is_utc(zone: Zone) -> bool {
    matches!(zone.name(), "UTC" | "Etc/UTC" | "Etc/UCT" | "UCT" | "Etc/Universal" | "Universal" | "Etc/Zulu" | "Zulu")
}
