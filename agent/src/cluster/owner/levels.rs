//! Raises the cluster's compatibility level. [`levels::raised_level`] has the rule.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::alpn::Alpn;
use landfall_proto::level::Level;
use landfall_proto::model::Command;

use crate::decide::cluster::levels;
use crate::node::Node;
use crate::node::network::targets::control_target;
use crate::node::workers::Wake;
use landfall_api::events::Happening;

/// How often the leader checks whether the level can be raised.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the leader's worker that raises the level. A member's level is taken from its Raft connection; the level in
/// gossip is only informational.
pub fn start(node: &Node) {
    let wake = Wake::on_commit(CHECK_INTERVAL).while_owner().only_if(|state| state.cluster.level < Level::OWN);
    node.start_worker("levels", wake, node, |node, ()| Box::pin(raise_level(node)));
}

async fn raise_level(node: &Node) -> Result<(), Refusal> {
    let state = node.state();
    let member_levels = state.cluster.members.keys().map(|member| match *member == node.me {
        true => Some(Level::OWN),
        false => Some(node.calls.open_link(&control_target(&state, *member)?, Alpn::Raft)?.level()),
    });
    let Some(level) = levels::raised_level(state.cluster.level, member_levels) else { return Ok(()) };
    node.proposer.commit(Command::Raise(level)).await?;
    let message = format!("the site uses compatibility level {level} from now on");
    node.events.record(Happening::info("level_raised", message).with("level", &level));
    Ok(())
}
