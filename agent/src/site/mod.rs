//! Site-wide operations. A *run* is one failover, move, failback, drill or restore. It is a committed record with one
//! row per VM, which the leader executes using the single-VM operations. A move or failback has one such record at each
//! site, called a *half*.
//!
//! - `commands`: starts, shows and cancels runs.
//! - `drill_schedule`: starts the scheduled drills.
//! - `left_off`: `site start`, and the VMs that it starts.
//! - `names`: resolves the names of sites.
//! - `peer_removal`: `peer remove`.
//! - `plan`: selects the VMs, recovery points and hosts of a run, and checks for blockers.
//! - `run`: executes runs.
//! - `protection`: keeps VMs replicated and ready for a failover during normal operation.
//! - `points`: retains and removes recovery points.
//! - `report`: site status, charts, free space and the records of the RPO.
//! - `consent`: `failover allow`.
//! - `resolution`: `site resolve`.
//! - `requests`: handles requests from other hosts and sites.

pub mod commands;
pub mod consent;
mod drill_schedule;
pub mod left_off;
mod names;
pub mod peer_removal;
pub mod plan;
pub mod points;
pub mod protection;
pub mod report;
pub mod requests;
pub mod resolution;
pub mod run;

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::MemberId;
use landfall_proto::message::site::{MemberAnswer, MemberRequest};

use crate::codes;
use crate::node::{Node, network::rpc};
use crate::vms::context::AgentContext;
use crate::vms::requests::ask_peer;

/// Starts this host's site-wide workers.
pub fn start_workers(context: &AgentContext) {
    let AgentContext { node, replicas, .. } = context;
    node.start_loop("runs", context, |context| async move { run::executor::execute_runs(&context).await });
    node.start_loop(
        "booting-guests",
        context,
        |context| async move { run::vm_probes::watch_booting_vms(&context).await },
    );
    node.start_loop("trails", replicas, |replicas| async move { replicas.points.watch_journals().await });
    node.start_loop("room-of-guests", replicas, |replicas| async move { replicas.space.monitor_guest_space().await });
    drill_schedule::start(context);
    crate::vms::actions::selftest::start_expiry_worker(node);
    protection::vm_profiles::start(context);
    protection::pauses::start(context);
    protection::guest_networks::start(node);
    protection::peer_sync::start(context);
    protection::rule::start(context);
    points::retention::start_retention_worker(context);
    points::default_retention::start_worker(context);
    points::retention::start_arrival_worker(context);
    report::charts::start(context);
    report::rpo::start(context);
}

/// Returns a duration of `count` minutes. Tests can shorten a minute in the configuration file.
fn minutes(node: &Node, count: u64) -> Duration {
    Duration::from_millis(node.config.testing.minute_ms() * count)
}

/// Sends a request to a host of this site, or handles it locally if `member` is this host.
pub(crate) async fn ask_node(
    context: &AgentContext,
    member: MemberId,
    request: MemberRequest,
    deadline: Duration,
) -> Result<MemberAnswer, Refusal> {
    if member == context.node.me {
        return Box::pin(requests::handle_member(context, request))
            .await?
            .ok_or_else(|| crate::node::network::answers::unexpected_response_error("this host"));
    }
    rpc::member(request).ask_member(&context.node, member, deadline, codes::NODE_UNREACHABLE).await
}
