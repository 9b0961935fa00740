//! Compatibility level checks, which reject an operation up front if an older node or paired site cannot support it.

use landfall_proto::id::Fqdn;
use landfall_proto::level::Level;
use landfall_proto::model::Frequency;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::decide::cluster::levels::describe_outdated;
use crate::gossip::member_versions;
use crate::latest::Latest;
use crate::node::Node;

/// Fails if the cluster's compatibility level is below `needed`. `what` names the feature in the error.
pub(crate) fn require_level(node: &Node, what: &str, needed: Level) -> Result<(), Refusal> {
    let state = node.state();
    if state.level >= needed {
        return Ok(());
    }
    let reason = describe_outdated(&member_versions(&state, &node.view.latest()), needed);
    let reason = if reason.is_empty() { format!("the site uses compatibility level {}", state.level) } else { reason };
    let message = format!("{reason}, but {what} needs level {needed} on every host");
    Err(Refusal::new(Class::Refused, codes::OLDER_VERSION, message)
        .remedy("run `landfall cluster status` to find the hosts with an older version of Landfall, and upgrade them"))
}

/// Fails if this cluster or the paired site `to` is too old to support `frequency`.
pub(crate) fn check_frequency(node: &Node, to: &Fqdn, frequency: Frequency) -> Result<(), Refusal> {
    let (what, needed) = (format!("a frequency of {}s", u32::from(frequency)), frequency.level());
    require_level(node, &what, needed).map_err(|refusal| refusal.field("frequency"))?;
    let peer_level = node.state().peers.get(to).map(|peer| peer.list.level.0);
    let Some(level) = peer_level.filter(|level| *level < needed) else { return Ok(()) };
    let message = format!("{to} uses compatibility level {level}, but {what} needs level {needed} at both sites");
    Err(Refusal::new(Class::Refused, codes::OLDER_VERSION, message).field("frequency").remedy(format!(
        "use --frequency 30, or upgrade Landfall at {to} (run `landfall cluster status` at that site to find the \
         older hosts)"
    )))
}
