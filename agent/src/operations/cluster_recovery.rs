//! Implements `cluster recover`, which rebuilds a site from one surviving host after the quorum is lost.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::id::{MemberId, NodeName, VmId};
use landfall_proto::model::Replica;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::Survivor;

use super::clusters;
use crate::Agent;
use crate::codes;
use crate::decide::cluster::recovery::{self, RecoveryConditions};
use crate::latest::Latest;
use crate::node::network::rpc;
use crate::node::network::targets::control_target;
use crate::node::workers::blocking::blocking;
use crate::vms::context::AgentContext;
use landfall_api::events::Happening;
use landfall_api::shapes::cluster::{ClusterRecover, ClusterRecovered};
use landfall_replica::folder::leftover;

/// Timeout for probing whether another member is alive.
const PROBE_DEADLINE: Duration = Duration::from_secs(2);

/// Starts a new generation of the site with this host as its only member. A dry run reports what would be lost.
pub async fn recover(agent: &Agent, request: ClusterRecover) -> Result<ClusterRecovered, Refusal> {
    let membership = agent.member()?;
    let context = &membership.control;
    let node = &context.node;
    let state = membership.preview_recovery().await?;
    let conditions = RecoveryConditions {
        node: node.name.to_string(),
        witness: node.config.witness,
        quorate: clusters::has_quorum(node),
        reachable: reachable_members(context, &state).await,
        other_members: state.cluster.members.keys().filter(|member| **member != node.me).count(),
    };
    let blockers = recovery::blockers(&conditions);
    let mut points = vms_with_points(context, &state).await;
    let unreadable = unreadable_replicas(&state, node.me, &points);
    points.extend(unreadable.iter().map(|replica| replica.vm.id));
    let survivor = Survivor { member: node.me, points, at: node.outside.clock.wall() };
    let losses = state.given_up(&survivor);
    let mut answer = ClusterRecovered {
        node: node.name.clone(),
        cluster: membership.enrolment.found.cluster.clone(),
        recovered: false,
        incarnation: state.cluster.incarnation.saturating_add(1),
        removed: losses.members.clone(),
        lost: recovery::describe_losses(&losses).into_iter().chain(describe_unreadable(&unreadable)).collect(),
        next: recovery::follow_up_steps(&losses),
        blockers: Vec::new(),
    };
    if request.dry_run {
        answer.blockers = blockers.into_iter().map(Into::into).collect();
        return Ok(answer);
    }
    if let Some(blocker) = blockers.into_iter().next() {
        return Err(blocker);
    }
    if !request.yes {
        let message = format!(
            "recovering the site needs confirmation, because the following would be lost: {}",
            answer.lost.join("; ")
        );
        return Err(Refusal::new(Class::Refused, codes::NOT_CONFIRMED, message).field("yes").remedy(
            "make sure that every other host of this site is permanently off, then confirm with --yes; use \
             --dry-run to list the losses",
        ));
    }
    // Release the old membership, which the recovery replaces.
    drop(membership);
    let state = agent.begin_next_life(survivor).await?;
    let message = format!(
        "{} recovered the site as its only host (generation {} of {}); removed hosts: {}; run `landfall doctor` to \
         see what needs attention",
        answer.node,
        state.cluster.incarnation,
        answer.cluster,
        answer.removed.iter().map(NodeName::as_str).collect::<Vec<_>>().join(", ")
    );
    agent.events().record(Happening::critical("cluster_recovered", message).node(&answer.node));
    answer.recovered = true;
    answer.incarnation = state.cluster.incarnation;
    Ok(answer)
}

/// Returns the other members that are alive according to gossip or that answer a probe, even with an error.
async fn reachable_members(context: &AgentContext, state: &State) -> Vec<NodeName> {
    let node = &context.node;
    let live: BTreeSet<MemberId> =
        node.view.latest().iter().filter(|(_, status)| status.live).map(|(member, _)| *member).collect();
    let probes = state.cluster.members.values().filter(|member| member.id != node.me).map(|member| async {
        if live.contains(&member.id) {
            return Some(member.node.clone());
        }
        let target = control_target(state, member.id)?;
        rpc::probe().ask(&node.calls, &target, PROBE_DEADLINE).await.is_ok().then(|| member.node.clone())
    });
    join_all(probes).await.into_iter().flatten().collect()
}

/// Returns the VMs that have at least one complete recovery point on this host.
async fn vms_with_points(context: &AgentContext, state: &State) -> BTreeSet<VmId> {
    let mut vms = BTreeSet::new();
    for replica in state.vms.replicas.values() {
        let vm = replica.vm.id;
        let Ok(folder) = context.replicas.folder(&replica.storage, vm) else { continue };
        let manifest_result = blocking(move || Ok(leftover::manifest_of(&folder, vm))).await;
        if manifest_result.ok().flatten().is_some_and(|manifest| !manifest.points.is_empty()) {
            vms.insert(vm);
        }
    }
    vms
}

/// Returns the replicas that the committed state places on the host `me`, but that are not among the `readable` ones.
///
/// Their storage may only be unmounted. A recovery that recorded them as empty could not be undone, and the VMs could
/// not fail over until their primary site had sent them again.
fn unreadable_replicas<'a>(state: &'a State, me: MemberId, readable: &BTreeSet<VmId>) -> Vec<&'a Replica> {
    let is_stored_here =
        |replica: &&Replica| replica.acknowledged && replica.seeding.is_none() && replica.in_sync.contains(&me);
    state.vms.replicas.values().filter(is_stored_here).filter(|replica| !readable.contains(&replica.vm.id)).collect()
}

fn describe_unreadable(replicas: &[&Replica]) -> Option<String> {
    let names: Vec<&str> = replicas.iter().map(|replica| replica.vm.name.as_str()).collect();
    (!names.is_empty()).then(|| {
        format!(
            "{}: this host cannot read its recovery points of the VM; the replica is kept, and is usable once its \
             storage is mounted or repaired (see `landfall vm show VM`)",
            names.join(", ")
        )
    })
}
