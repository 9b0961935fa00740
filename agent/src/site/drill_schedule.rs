//! Starts drills as scheduled by the `drill` setting.

use landfall_api::events::Happening;
use landfall_api::shapes::run::RunRequest;
use landfall_proto::model::{Goal, RunChoices};
use tokio::time::sleep;

use super::commands::start_run;
use super::minutes;
use crate::decide::site;
use crate::node::workers::Wake;
use crate::vms::context::AgentContext;

/// Starts the worker that runs drills on the leader.
pub(super) fn start(context: &AgentContext) {
    let wake = Wake::after(minutes(&context.node, 1) / 6)
        .while_owner()
        .only_if(|state| state.resolved_settings().drill.is_some());
    context.node.start_worker("drills", wake, context, |context, ()| Box::pin(drill_on_schedule(context)));
}

async fn drill_on_schedule(context: &AgentContext) {
    let node = &context.node;
    let state = node.state();
    let mut was_refused = false;
    for peer in state.peers.keys().filter(|peer| site::is_drill_due(&node.state(), peer, node.outside.clock.wall())) {
        let request = RunRequest { goal: Some(Goal::Drill), peer: Some(peer.clone()), ..RunRequest::default() };
        if let Err(refusal) =
            Box::pin(start_run(context, request, RunChoices::default(), "the schedule".to_owned())).await
        {
            node.events.record(Happening::warning(
                "drill_not_begun",
                format!("could not start the drill scheduled for {peer}: {refusal}; Landfall retries in 15 minutes"),
            ));
            was_refused = true;
        }
    }
    if was_refused {
        sleep(minutes(node, 15)).await;
    }
}
