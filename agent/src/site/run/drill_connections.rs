//! Implements `site connect`, which tunnels TCP connections into a drill, by forwarding requests to the test VM's host.

use std::time::Duration;

use data_encoding::BASE64;
use landfall_api::shapes::run::{ConnectionRequest, ConnectionStatus, PIECE_MAX};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::message::site::{ConnectionNews, ConnectionVerb, MemberAnswer, MemberRequest};
use landfall_proto::model::{FailoverId, Goal};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::node::network::answers::unexpected_response_error;
use crate::site::ask_node;
use crate::vms::census::resolve;
use crate::vms::context::AgentContext;

/// Timeout for the test VM's host, which tries an unresponsive port for ten seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the drill that runs a test copy of `vm`, and the host of that copy.
fn find_test_copy(state: &State, vm: VmId) -> Result<(FailoverId, MemberId), Refusal> {
    let test_copy = state.vm(vm).test().and_then(|test| {
        let mut drills = state.runs.active().filter(|(_, run)| run.goal == Goal::Drill);
        let (_, run) = drills.find(|(_, run)| run.row(vm).is_some_and(|row| row.progress.failover == Some(test.id)))?;
        Some((run.token, test.node))
    });
    test_copy.ok_or_else(|| {
        let name = state.vm(vm).spec().map_or(vm.to_string(), |spec| spec.name.to_string());
        Refusal::new(
            Class::NotFound,
            codes::NO_DRILL,
            format!("no drill at this site is running a test copy of {name}"),
        )
        .remedy("run `landfall site drill --keep` at the replica site to start a drill that keeps its copies running")
    })
}

/// Forwards a connection request from the local API to the host that runs the test copy.
pub async fn forward_request(
    context: &AgentContext,
    vm: &VmSelector,
    request: ConnectionRequest,
) -> Result<ConnectionStatus, Refusal> {
    let verb = match request {
        ConnectionRequest::Try { port } => ConnectionVerb::Try(port),
        ConnectionRequest::Open { port } => ConnectionVerb::Open(port),
        ConnectionRequest::Send { connection, offset, data } => {
            let bytes = BASE64.decode(data.as_bytes()).ok().filter(|bytes| bytes.len() <= PIECE_MAX);
            let invalid_data = || Refusal::invalid("data", &data, "send at most 32 KiB, encoded as Base64");
            ConnectionVerb::Send { connection, offset, data: bytes.ok_or_else(invalid_data)? }
        }
        ConnectionRequest::Receive { connection, offset } => ConnectionVerb::Receive(connection, offset),
        ConnectionRequest::Close { connection } => ConnectionVerb::Close(connection),
    };
    let uuid = resolve(&context.node, vm).await?;
    let (_, member) = find_test_copy(&context.node.state(), uuid)?;
    let answer = ask_node(context, member, MemberRequest::Connection(uuid, verb), REQUEST_TIMEOUT).await?;
    let MemberAnswer::Connection(ConnectionNews { connection, sent, received, has_ended }) = answer else {
        return Err(unexpected_response_error("the VM's host"));
    };
    Ok(ConnectionStatus { uuid, connection, sent, data: BASE64.encode(&received), has_ended })
}

/// Handles a connection request on the host that runs the test copy.
pub(in crate::site) async fn handle_request(
    context: &AgentContext,
    vm: VmId,
    verb: ConnectionVerb,
) -> Result<ConnectionNews, Refusal> {
    let (drill, _) = find_test_copy(&context.node.state(), vm)?;
    context
        .failover
        .failed_over
        .test_networks
        .handle_connection_request(drill, vm, verb, context.node.outside.random.u128() as u64)
        .await
}
