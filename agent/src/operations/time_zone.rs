//! Initializes the time zone of a new site from the host that creates the site.

use landfall_proto::model::Command;
use landfall_store::settings::Zone;
use landfall_store::settings::zone::TIME_ZONE;

use crate::node::Node;

/// Sets the site's time zone to this host's, unless the host's zone is UTC or unknown.
pub(super) async fn init_from_host(node: &Node) {
    let system_zone = jiff::tz::TimeZone::try_system().ok();
    let Some(zone) = system_zone.and_then(|zone| Zone::find(zone.iana_name()?)) else { return };
    if is_utc(zone) {
        return;
    }
    let changes = [(TIME_ZONE.to_owned(), Some(zone.name().to_owned()))].into();
    let command = Command::Set { changes, expect: None, by: format!("cluster init at {}", node.name) };
    if let Err(refusal) = node.proposer.commit(command).await {
        tracing::warn!(%zone, %refusal, "could not set the site's time zone; set time_zone with `landfall settings set`");
    }
}

/// Returns true if the zone is an alias of UTC, which is the default.
fn is_utc(zone: Zone) -> bool {
    matches!(zone.name(), "UTC" | "Etc/UTC" | "Etc/UCT" | "UCT" | "Etc/Universal" | "Universal" | "Etc/Zulu" | "Zulu")
}
