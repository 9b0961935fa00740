//! The site as a whole: its plan, the rule that protects it, and its runs. A run is committed, and the owner carries it out
//! by the steps that single VMs have.
//!
//! - `plans`, `guest_networks`, `sharing`, `protecting`, `keeping`, `history`: what is kept up on quiet days;
//! - `commands`: beginning, showing and cancelling a run, with the plans of `starting`, `moving`, `arriving` and `restoring`;
//! - `homeward`, `rerouting`, `adopting`: which VMs a failback takes, giving a VM another destination, or another home;
//! - `large`: what keeps a run of thousands of VMs within frames and deadlines;
//! - `driving` and `steps`: the owner's part; `signs` and `screens`: each node's part; `connecting`: the way into a drill;
//! - `estimating`, `room`, `removing`: whether protection fits, whether the storage has room for the night, and making some;
//! - `pauses`: `vm pause`, which may end by itself, or be waited for;
//! - `answers`: what other nodes and the other site ask.

pub mod commands;
pub mod consent;
pub mod plan;
pub mod points;
pub mod protection;
pub mod report;
pub mod requests;
pub mod run;

use std::time::Duration;

use landfall_proto::id::{Fqdn, MemberId};
use landfall_proto::level::Form;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::model::{Command, SiteChange};
use landfall_proto::{Refusal, feature};

use crate::codes;
use crate::node::question::{self, Question};
use crate::node::{Node, peers};
use crate::vms::context::AgentContext;

/// Starts all that a member does for its site, once the site knows runs.
pub async fn start_workers(context: AgentContext) {
    let AgentContext { node, replicas, .. } = &context;
    drop(node.consensus.watch_state().wait_for(|state| state.level >= feature::RUNS).await);
    node.start_loop("runs", &context, |context| async move { run::executor::drive_all(&context).await });
    node.start_loop("booting-guests", &context, |context| async move { run::vm_probes::ask_guests(&context).await });
    node.start_loop("trails", replicas, |replicas| async move { replicas.watch_trails().await });
    node.start_loop("room-of-guests", replicas, |replicas| async move { replicas.watch_room_of_guests().await });
    commands::start_schedule(&context);
    protection::vm_profiles::start(&context);
    protection::pauses::start(&context);
    protection::guest_networks::start(node);
    protection::peer_sync::start(&context);
    protection::rule::start(&context);
    points::retention::start_keeping(&context);
    points::retention::start_dating(&context);
    report::charts::start(&context);
}

/// Commits a change of the site.
pub(crate) async fn commit(node: &Node, change: SiteChange) -> Result<(), Refusal> {
    node.proposer.commit(Command::Site(Form, Box::new(change))).await.map(drop)
}

/// So many minutes. A node's file can shorten them for a test.
fn minutes(node: &Node, count: u64) -> Duration {
    Duration::from_millis(node.config.testing.minute_ms() * count)
}

/// Whether `peer` knows sites as a whole.
fn is_new_enough(node: &Node, peer: &Fqdn) -> bool {
    node.state().peers.get(peer).is_some_and(|peer| peer.list.level.0 >= feature::RUNS)
}

async fn ask_peer<A>(node: &Node, peer: &Fqdn, question: &Question<A>, deadline: Duration) -> Result<A, Refusal> {
    let state = node.state();
    let known = state.peers.get(peer).ok_or_else(|| Refusal::not_found("peer", peer.as_str()))?;
    peers::first_answer_within(node, known, question, deadline).await.map_err(|refusal| {
        let message = format!("{peer} does not answer: {}", refusal.message);
        Refusal { message, ..refusal }
            .remedy("repeat the command once `landfall status` shows that the site is reachable")
    })?
}

/// Asks a node of this cluster, which may be this one.
pub(crate) async fn ask_node(
    context: &AgentContext,
    member: MemberId,
    asked: MemberRequest,
    deadline: Duration,
) -> Result<MemberAnswer, Refusal> {
    if member == context.node.me {
        return Box::pin(requests::to_member(context, asked))
            .await?
            .ok_or_else(|| crate::node::answers::mismatched("this host"));
    }
    question::member(asked).ask_member(&context.node, member, deadline, codes::NODE_UNREACHABLE).await
}
