//! The leader's worker that maintains the configured number of copies of each replica.

use std::collections::BTreeSet;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::broker::PassedOver;
use landfall_proto::model::{Command, Replica};
use landfall_store::State;

use crate::decide::replica_host::copies::{ClusterNodes, CopyHistory, Step};
use crate::decide::replica_host::placement::{Candidate, NodeState};
use crate::decide::replica_host::{copies, placement};
use crate::latest::Latest;
use crate::node::workers::Wake;
use crate::node::{Node, members::member_view};

/// How often the leader checks the copies of each replica.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The hash context that makes the random choice of a copy's host independent of the leader's other choices.
const SEED_CONTEXT: &str = "landfall 2026 another copy draw";

/// Starts the leader's worker that adds and removes second copies.
pub fn start(node: &Node) {
    let wake = Wake::every(CHECK_INTERVAL).per_tenure();
    node.start_worker("second-copies", wake, node, |node, history| Box::pin(reconcile_copies(node, history)));
}

async fn reconcile_copies(node: &Node, history: &mut CopyHistory) {
    let state = node.state();
    let settings = state.resolved_settings();
    history.update(state.vms.replicas.values(), node.outside.clock.now());
    let down: BTreeSet<MemberId> = node.down.latest().keys().copied().collect();
    // Use the nil VM id: only the members' health matters here, not their disk space for a particular replica.
    let members = member_view::placement_candidates(node, VmId(uuid::Uuid::nil()));
    for replica in state.vms.replicas.values() {
        let unfit = history.update_unfit(replica, &members, settings.node_down_after, node.outside.clock.now());
        let has_lost_copy = replica.in_sync.iter().any(|member| down.contains(member));
        if !copies::needs_adjustment(replica, settings.copies) && unfit.is_empty() && !has_lost_copy {
            continue;
        }
        let candidates = candidates(node, replica, &down);
        let in_cooldown = history.members_in_cooldown(replica.vm.id);
        let site = ClusterNodes { candidates: &candidates, down: &down, unfit: &unfit, in_cooldown: &in_cooldown };
        let awaits_fork = state.vm(replica.vm.id).is_failed_over() && !state.vm(replica.vm.id).has_forked();
        let seed = member_view::random_seed(&state, replica.vm.id, SEED_CONTEXT);
        let (step, passed_over) = copies::next_step(replica, settings.copies, awaits_fork, site, seed);
        if let Some(step) = step {
            commit_step(node, &state, replica, step, &passed_over).await;
        }
    }
}

fn candidates(node: &Node, replica: &Replica, down: &BTreeSet<MemberId>) -> Vec<Candidate> {
    let mut candidates = member_view::placement_candidates(node, replica.vm.id);
    for candidate in candidates.iter_mut().filter(|candidate| down.contains(&candidate.member)) {
        candidate.state = NodeState::Down;
    }
    candidates
}

async fn commit_step(node: &Node, state: &State, replica: &Replica, step: Step, passed_over: &[PassedOver]) {
    let (vm, epoch, name) = (replica.vm.id, replica.epoch, &replica.vm.name);
    let name_of = |member: MemberId| state.cluster.members.get(&member).map(|member| member.node.clone());
    let (command, affected) = match step {
        Step::Copy(to) => (Command::Copy { vm, epoch, to: Some(to) }, Some(to)),
        Step::GiveUp => (Command::Copy { vm, epoch, to: None }, replica.joiner.map(|joiner| joiner.member)),
        Step::Leave(member) => (Command::Leave { vm, epoch, member }, Some(member)),
    };
    let Some(node_name) = affected.and_then(name_of) else { return };
    let Some(term) = node.owner.active_term() else { return };
    match node.proposer.commit_as_leader(None, term, command).await {
        Ok((Ok(_), _)) => {}
        Ok((Err(refusal), _)) | Err(refusal) => {
            tracing::info!(%vm, %refusal, ?step, "failed to commit a change to a replica's copies");
            return;
        }
    }
    let event = match step {
        Step::Copy(_) => {
            let message = format!("{node_name} is receiving an additional copy of the replica of {name}");
            Happening::info("copy_begun", message).with("passed_over", &placement::format_reasons(passed_over))
        }
        Step::GiveUp => Happening::info("copy_given_up", format!("{node_name} stopped copying the replica of {name}")),
        Step::Leave(_) => Happening::warning(
            "copy_left",
            format!(
                "{node_name} no longer has an up-to-date copy of the replica of {name}; Landfall makes another if \
                 the `copies` setting requires it and a host is available"
            ),
        ),
    };
    node.events.record(event.vm(vm).node(&node_name));
}
