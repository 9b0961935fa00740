//! Consensus calls between members, over `landfall-raft/1`.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use async_trait::async_trait;
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::{CallError, Calls};
use landfall_proto::endpoint::Target;
use landfall_proto::id::MemberId;
use landfall_proto::model::MemberList;
use landfall_proto::planted::{self, Bug};
use landfall_proto::trust::Caller;
use landfall_store::consensus::{Rpc, ServeError, Wire, WireError, level_of, speaker};
use serde::{Deserialize, Serialize};

use crate::cluster::membership::rollback;
use crate::node::Node;
use crate::node::network::admission;

/// One consensus message: openraft's own encoding inside this project's frame.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RaftFrame {
    /// The kind of Raft RPC.
    pub rpc: Rpc,
    /// The encoded request or response.
    pub payload: Vec<u8>,
}

/// The Raft transport. Looks up addresses in the most recently applied member list.
#[derive(Clone, Debug)]
pub struct RaftWire {
    calls: Calls,
    members: Arc<ArcSwap<MemberList>>,
}

impl RaftWire {
    /// Creates a transport with the member list that was saved before the last restart.
    pub fn new(calls: Calls, members: MemberList) -> Self {
        Self { calls, members: Arc::new(ArcSwap::from_pointee(members)) }
    }

    /// Replaces the member list.
    pub fn set_members(&self, members: MemberList) {
        self.members.store(Arc::new(members));
    }
}

#[async_trait]
impl Wire for RaftWire {
    async fn call(&self, to: MemberId, rpc: Rpc, payload: Vec<u8>, deadline: Duration) -> Result<Vec<u8>, WireError> {
        let (target, level) = {
            let list = self.members.load();
            let member = list.by_id(to).ok_or_else(|| WireError::Unreachable(format!("member {to} is not known")))?;
            (Target { cap: list.cap.clone(), address: member.control, key: Some(member.key) }, list.level.0)
        };
        // Do not send log entries to a member that was downgraded to a version that cannot read them.
        let min_level = level.max(level_of(rpc, &payload));
        let call = RaftFrame { rpc, payload };
        let answer: RaftFrame =
            self.calls.call_at(min_level, &target, Alpn::Raft, &call, deadline).await.map_err(|error| match error {
                CallError::Late(_) | CallError::Silent => WireError::NoAnswer(error.to_string()),
                _ if planted::is(Bug::RefusalTriedAtOnce) => WireError::NoAnswer(error.to_string()),
                _ => WireError::Unreachable(error.to_string()),
            })?;
        Ok(answer.payload)
    }
}

/// Handles a Raft RPC from an authorized `caller`. Returns `None` if the RPC must not be answered.
///
/// Raft trusts every message, so this checks that the leader or candidate named in the RPC is the caller.
pub async fn serve(node: &Node, caller: &Caller, call: RaftFrame) -> Option<RaftFrame> {
    if !rollback::may_serve(node).await {
        return None;
    }
    let refuse = |why: &str| node.events.refuse("request_refused", &admission::caller_name(caller), why);
    let speaker = speaker(call.rpc, &call.payload);
    if speaker.is_none() || speaker != caller.member_id() {
        refuse("the consensus message is malformed or claims to be from another host");
        return None;
    }
    match node.consensus.serve(call.rpc, &call.payload).await {
        Ok(payload) => Some(RaftFrame { rpc: call.rpc, payload }),
        Err(ServeError::Malformed(why)) => {
            refuse(&format!("the consensus message is malformed: {why}"));
            None
        }
        Err(error) => {
            tracing::debug!(%error, "consensus call not served");
            None
        }
    }
}
