//! Which node a sender sends to: by notices, by redirects, and by asking the CAP.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::words::Activity;
use landfall_proto::Code;
use landfall_proto::client::ReplicaRequest;
use landfall_proto::id::Epoch;
use landfall_proto::message::broker::Location;
use landfall_proto::model::Primary;

use super::session::SessionError;
use crate::node::assignment;
use crate::send::{Sender, SenderState};

/// How long a question to the CAP may take, retries included.
const BROKER_DEADLINE: Duration = Duration::from_secs(15);

impl Sender {
    /// Follows a new notice. An old one is not followed again: if it led nowhere, the CAP has the better answer.
    pub(in crate::send) fn listen(&mut self, line: &mut SenderState) {
        let Some(heard) = self.heard.borrow().clone() else { return };
        if line.heard.is_some_and(|known| heard.epoch <= known) {
            return;
        }
        line.heard = Some(heard.epoch);
        if line.at.as_ref().is_none_or(|at| at.epoch < heard.epoch) {
            line.session = None;
            line.at = Some(heard);
        }
    }

    pub(in crate::send) fn follow(&self, line: &mut SenderState, to: Location) {
        if line.at.as_ref().is_none_or(|at| at.epoch <= to.epoch) {
            line.at = Some(to);
        }
    }

    /// The last known location of the replica, else the CAP's answer.
    pub(in crate::send) async fn locate(&mut self, line: &mut SenderState) -> Result<Location, SessionError> {
        if let Some(at) = &line.at {
            return Ok(at.clone());
        }
        self.activity(Activity::Locating);
        if self.is_own() {
            let (state, vm) = (self.node.state(), self.primary.vm.id);
            let replica = state.replicas.get(&vm).ok_or(SessionError::NotHere)?;
            return Ok(line.at.insert(assignment::location(&state, replica)?).clone());
        }
        if let Some(peer) = self.node.state().peers.get(&self.primary.to) {
            let agents: Vec<_> = peer.list.members.iter().map(|member| member.control).collect();
            self.broker.set_agents(&agents);
        }
        let vm = self.primary.vm.id;
        let located = match line.doubt {
            true => self.broker.locate_newest(vm, BROKER_DEADLINE).await,
            false => self.broker.locate(vm, self.broker.position(), BROKER_DEADLINE).await,
        };
        let at = match located {
            // If there is no other node, the silent one is tried again.
            Ok(at) if line.silent == Some(at.epoch) && !self.has_landed_any(line).await? => {
                self.place_again(Some(at.epoch)).await.unwrap_or(at)
            }
            Ok(at) => at,
            Err(refusal) if Code::of(&refusal) == Some(Code::NoReplica) => self.place_again(None).await?,
            Err(refusal) => return Err(SessionError::Refused(refusal)),
        };
        line.at = Some(at.clone());
        let message =
            format!("{} reports that {} is the replica host of {}", self.primary.to, at.node, self.primary.vm.name);
        let event = Happening::info("replica_located", message).vm(self.primary.vm.id).node(&self.node.name);
        self.node.events.record(event.with("epoch", &at.epoch));
        self.received_at(&at);
        Ok(at)
    }

    /// Whether a move would lose a point or a part. Days of a first copy must outlast a break in the line.
    async fn has_landed_any(&self, line: &SenderState) -> Result<bool, SessionError> {
        Ok(!line.record.points.is_empty() || self.saved_backlog().await?.is_some_and(|saved| saved.base.is_some()))
    }

    /// Places the replica anew, because the other side keeps none or its node does not answer.
    async fn place_again(&mut self, instead_of: Option<Epoch>) -> Result<Location, SessionError> {
        self.activity(Activity::Placing);
        let Primary { vm, frequency, recovery_points, .. } = &self.primary;
        let wish = ReplicaRequest {
            vm: vm.clone(),
            frequency: *frequency,
            recovery_points: *recovery_points,
            instead_of,
            lineage: self.node.state().lineage_for(vm.id, &self.primary.to),
        };
        let placed = self.broker.place(wish, BROKER_DEADLINE).await;
        placed.map(|(at, _)| at).map_err(SessionError::Refused)
    }
}
