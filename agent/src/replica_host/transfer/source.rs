//! The source side of a replica transfer: serves the files, then commits the destination as a copy or as the new host.

use landfall_proto::alpn::Alpn;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::{Epoch, MemberId, VmId};
use landfall_proto::message::data::{CopyAnswer, CopyRequest};
use landfall_proto::model::{Command, Outcome, Replica};
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::CopySource;
use landfall_replica::folder::instance::images_of;
use landfall_replica::folder::leftover::manifest_of;
use quinn::{RecvStream, SendStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{IO_TIMEOUT, RETRY_PAUSE};
use crate::codes;
use crate::decide::vms::next_step::lost_images_remedy;
use crate::node::network::answers::unexpected_response_error;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, network::peers};
use crate::replica_host::copies::PendingCopies;
use crate::replica_host::replicas::Replicas;

/// The parameters of a request to copy a replica.
#[derive(Clone, Copy, Debug)]
pub struct CopyParams {
    /// The destination node.
    pub to: MemberId,
    /// The VM whose replica is copied.
    pub vm: VmId,
    /// The epoch of the replica's current assignment.
    pub epoch: Epoch,
}

/// Serves one session of a node that copies a replica from this node.
pub async fn serve_copy(
    node: &Node,
    replicas: &Replicas,
    pending: &PendingCopies,
    params: CopyParams,
    mut send: SendStream,
    mut receive: RecvStream,
) -> Result<(), FrameError> {
    let frame_max = Alpn::Data.frame_max();
    let mut session = SourceSession { node, replicas, pending, params, source: None };
    loop {
        let next = timeout(IO_TIMEOUT, frame::receive_or_end::<CopyRequest, _>(&mut receive, frame_max));
        let Some(request) = next.await.unwrap_or(Err(FrameError::Late(IO_TIMEOUT)))? else { return Ok(()) };
        let answer = session.handle_request(request).await.unwrap_or_else(CopyAnswer::Refused);
        let is_last = matches!(answer, CopyAnswer::Refused(_) | CopyAnswer::Handed(_) | CopyAnswer::Admitted);
        frame::send(&mut send, &answer, frame_max).await?;
        if is_last {
            drop(send.finish());
            return Ok(());
        }
    }
}

struct SourceSession<'a> {
    node: &'a Node,
    replicas: &'a Replicas,
    pending: &'a PendingCopies,
    params: CopyParams,
    source: Option<CopySource>,
}

impl SourceSession<'_> {
    async fn handle_request(&mut self, request: CopyRequest) -> Result<CopyAnswer, Refusal> {
        match request {
            CopyRequest::List { freeze } => {
                let replica = match self.former_replica().await? {
                    Some(former) => former,
                    None => self.check_assignment()?,
                };
                self.ensure_has_instance(&replica).await?;
                let store = self.replicas.store(&replica).await?;
                let mut store = store.lock_owned().await;
                let source = blocking(move || store.copy_source(freeze)).await?;
                let listing = source.listing().clone();
                // Drop the previous source only now, so the recovery points stay pinned without a gap.
                self.source = Some(source);
                Ok(CopyAnswer::Files(listing))
            }
            CopyRequest::Read { file, offset, length } => {
                self.read_source(move |source| source.read(&file, offset, length).map(CopyAnswer::Piece)).await
            }
            CopyRequest::Digests { file, offset, count } => {
                self.read_source(move |source| source.digests(&file, offset, count).map(CopyAnswer::Digests)).await
            }
            CopyRequest::Runs { file, offset, .. } => {
                self.read_source(move |source| source.runs(&file, offset).map(CopyAnswer::Runs)).await
            }
            CopyRequest::Complete => {
                let replica = self.check_assignment()?;
                match replica.handover {
                    Some(_) if self.source.as_ref().is_some_and(CopySource::is_frozen) => {
                        self.commit_handover(&replica).await.map(CopyAnswer::Handed)
                    }
                    Some(_) => Err(stale_listing_error()),
                    None => self.add_to_in_sync(&replica).await.map(|()| CopyAnswer::Admitted),
                }
            }
        }
    }

    /// Fails if the VM is failed over, but its images are not in the replica's folder. An old disk may be mounted over
    /// that folder, and its copy would replace the recovery points of the outage.
    async fn ensure_has_instance(&self, replica: &Replica) -> Result<(), Refusal> {
        let (state, vm) = (self.node.state(), replica.vm.id);
        let Some(run) = state.vm(vm).running().filter(|_| state.vm(vm).makes_own_points()) else { return Ok(()) };
        let images = images_of(&self.replicas.folder(&replica.storage, vm)?, run.id);
        if blocking(move || Ok(images.exists())).await? {
            return Ok(());
        }
        let message =
            format!("{} lacks the images of the VM's failover, so its replica may be outdated", self.node.name);
        Err(Refusal::new(Class::Failed, codes::RUN_LOST, message).remedy(lost_images_remedy(&state, vm)))
    }

    /// Runs `read` on the files of the latest listing, on a blocking thread.
    async fn read_source(
        &mut self,
        read: impl FnOnce(&mut CopySource) -> Result<CopyAnswer, Refusal> + Send + 'static,
    ) -> Result<CopyAnswer, Refusal> {
        let mut source = self.source.take().ok_or_else(stale_listing_error)?;
        let (answer, source) = blocking(move || Ok((read(&mut source)?, source))).await?;
        self.source = Some(source);
        Ok(answer)
    }

    /// Returns the replica. Fails unless this node hosts it at the session's epoch and the caller is assigned to copy
    /// it.
    fn check_assignment(&self) -> Result<Replica, Refusal> {
        let CopyParams { to, vm, epoch } = self.params;
        let state = self.node.state();
        let replica = state.vm(vm).replica().ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
        if replica.receiver() != self.node.me || replica.epoch != epoch || replica.copying_since(to).is_none() {
            let message = format!(
                "this host is no longer assigned to copy the replica of {} to the requesting host (epoch {epoch})",
                replica.vm.name
            );
            return Err(Refusal::new(Class::Refused, Code::StaleEpoch.word(), message).field("epoch"));
        }
        Ok(replica.clone())
    }

    /// Returns the replica if the caller is its new host and is fetching the points of the VM's former replica.
    async fn former_replica(&self) -> Result<Option<Replica>, Refusal> {
        let CopyParams { to, vm, epoch } = self.params;
        let state = self.node.state();
        let record = state.vm(vm);
        let is_for_caller =
            |replica: &&Replica| record.returning().is_some() && replica.host == to && replica.epoch == epoch;
        let Some(replica) = record.replica().filter(is_for_caller) else { return Ok(None) };
        let folder = self.replicas.folder(&replica.storage, vm).ok();
        let manifest = blocking(move || Ok(folder.and_then(|folder| manifest_of(&folder, vm)))).await?;
        manifest
            .map(|_| Some(replica.clone()))
            .ok_or_else(|| Refusal::new(Class::NotFound, codes::NO_POINT, "this host has no recovery points of the VM"))
    }

    fn admit_command(&self, replica: &Replica) -> Command {
        let CopyParams { to: member, vm, epoch } = self.params;
        Command::Admit { vm, epoch, member, begun: replica.copying_since(member).unwrap_or_default() }
    }

    /// Commits the caller as the new replica host. This node acknowledges no change set until the outcome is known.
    async fn commit_handover(&self, replica: &Replica) -> Result<Epoch, Refusal> {
        let CopyParams { to, vm, epoch } = self.params;
        commit_until_answered(self.node, vm, self.admit_command(replica)).await?;
        match commit_until_answered(self.node, vm, Command::Assign { vm, epoch, to }).await? {
            Outcome::Epoch(epoch) => {
                // Notify in the background, so that an unreachable primary cannot delay the answer.
                self.node.tasks.spawn(peers::announce_host(self.node.clone(), vm, epoch));
                Ok(epoch)
            }
            _ => Err(unexpected_response_error("the leader")),
        }
    }

    /// Adds the caller to the in-sync set. While the proposal is in flight, change sets already wait for the caller, so
    /// it cannot miss any acknowledged data.
    async fn add_to_in_sync(&mut self, replica: &Replica) -> Result<(), Refusal> {
        let CopyParams { to, vm, .. } = self.params;
        let store = self.replicas.store(replica).await?;
        {
            let _guard = store.lock().await;
            let is_still_frozen = self.source.take().is_some_and(|source| source.is_frozen());
            if !is_still_frozen {
                // The freeze was lifted for a change set, so the caller's copy may be incomplete.
                return Err(stale_listing_error());
            }
            self.pending.add_joiner(vm, to);
        }
        let (node, pending, command) = (self.node.clone(), self.pending.clone(), self.admit_command(replica));
        // Use a separate task, so that the outcome is awaited even if the session is disconnected.
        let (outcome_tx, outcome) = oneshot::channel();
        self.node.tasks.spawn(async move {
            let answer = commit_until_answered(&node, vm, command).await;
            pending.remove_joiner(vm, to);
            drop(outcome_tx.send(answer.map(drop)));
        });
        outcome.await.unwrap_or_else(|_| {
            Err(Refusal::new(Class::Failed, codes::ENDED, "this host is no longer a member of the site"))
        })
    }
}

/// Retries a commit until the result is definite, because a command that timed out may still be applied.
async fn commit_until_answered(node: &Node, vm: VmId, command: Command) -> Result<Outcome, Refusal> {
    loop {
        match node.proposer.commit(command.clone()).await {
            Ok((outcome, _)) => return Ok(outcome),
            Err(refusal) if refusal.class == Class::Unreachable => {
                tracing::warn!(%vm, %refusal, "a replica was copied, but the site has not recorded the copy yet; retrying");
                sleep(RETRY_PAUSE).await;
            }
            Err(refusal) => return Err(refusal),
        }
    }
}

fn stale_listing_error() -> Refusal {
    Refusal::new(
        Class::Usage,
        Code::NotListed.word(),
        "the list of the replica's files is out of date and must be requested again",
    )
}
