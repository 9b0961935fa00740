//! The holder: it gives its files to a node that copies them, and commits what that node becomes.

use landfall_proto::alpn::Alpn;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::{Epoch, MemberId, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::data::{CopyAnswer, CopyRequest};
use landfall_proto::model::{Command, Outcome, Replica};
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::CopySource;
use landfall_replica::folder::leftover::manifest_of;
use quinn::{RecvStream, SendStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::{RETRY_PAUSE, STALL};
use crate::codes;
use crate::node::answers::mismatched;
use crate::node::blocking::blocking;
use crate::node::{Node, peers};
use crate::replica_host::copies::Pending;
use crate::replica_host::replicas::Replicas;

/// Who asks for a copy of which replica, from its holder at `epoch`.
#[derive(Clone, Copy, Debug)]
pub struct CopyOrder {
    /// The node that copies.
    pub to: MemberId,
    /// The VM.
    pub vm: VmId,
    /// The holder's assignment.
    pub epoch: Epoch,
}

/// Serves a copying session, as the holder.
pub async fn give(
    node: &Node,
    replicas: &Replicas,
    pending: &Pending,
    asked: CopyOrder,
    mut send: SendStream,
    mut receive: RecvStream,
) -> Result<(), FrameError> {
    let most = Alpn::Data.frame_max();
    let mut given = Given { node, replicas, pending, asked, source: None };
    loop {
        let next = timeout(STALL, frame::receive_or_end::<CopyRequest, _>(&mut receive, most));
        let Some(request) = next.await.unwrap_or(Err(FrameError::Late(STALL)))? else { return Ok(()) };
        let answer = given.answer(request).await.unwrap_or_else(CopyAnswer::Refused);
        let last = matches!(answer, CopyAnswer::Refused(_) | CopyAnswer::Handed(_) | CopyAnswer::Admitted);
        frame::send(&mut send, &answer, most).await?;
        if last {
            drop(send.finish());
            return Ok(());
        }
    }
}

struct Given<'a> {
    node: &'a Node,
    replicas: &'a Replicas,
    pending: &'a Pending,
    asked: CopyOrder,
    source: Option<CopySource>,
}

impl Given<'_> {
    async fn answer(&mut self, request: CopyRequest) -> Result<CopyAnswer, Refusal> {
        match request {
            CopyRequest::List { freeze } => {
                let replica = match self.former().await? {
                    Some(former) => former,
                    None => self.held()?,
                };
                let store = self.replicas.store(&replica).await?;
                let mut store = store.lock_owned().await;
                let source = blocking(move || store.copy_source(freeze)).await?;
                let listing = source.listing().clone();
                // The earlier source is dropped only now, so that its pins pass unbroken to the new one.
                self.source = Some(source);
                Ok(CopyAnswer::Files(listing))
            }
            CopyRequest::Read { file, offset, length } => {
                self.read(move |source| source.read(&file, offset, length).map(CopyAnswer::Piece)).await
            }
            CopyRequest::Digests { file, offset, count } => {
                self.read(move |source| source.digests(&file, offset, count).map(CopyAnswer::Digests)).await
            }
            CopyRequest::Runs { file, offset, .. } => {
                self.read(move |source| source.runs(&file, offset).map(|runs| CopyAnswer::Runs(Form, runs))).await
            }
            CopyRequest::Complete => {
                let replica = self.held()?;
                match replica.handover {
                    Some(_) if self.source.as_ref().is_some_and(CopySource::is_frozen) => {
                        self.hand(&replica).await.map(CopyAnswer::Handed)
                    }
                    Some(_) => Err(not_listed()),
                    None => self.admit(&replica).await.map(|()| CopyAnswer::Admitted),
                }
            }
        }
    }

    /// Answers from the files of the last listing.
    async fn read(
        &mut self,
        read: impl FnOnce(&mut CopySource) -> Result<CopyAnswer, Refusal> + Send + 'static,
    ) -> Result<CopyAnswer, Refusal> {
        let mut source = self.source.take().ok_or_else(not_listed)?;
        let (answer, source) = blocking(move || Ok((read(&mut source)?, source))).await?;
        self.source = Some(source);
        Ok(answer)
    }

    /// The replica, as long as this node holds it at the session's epoch and the asker is to copy it.
    fn held(&self) -> Result<Replica, Refusal> {
        let CopyOrder { to, vm, epoch } = self.asked;
        let state = self.node.state();
        let replica = state.replicas.get(&vm).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
        if replica.receiver() != self.node.me || replica.epoch != epoch || replica.copying_since(to).is_none() {
            let message = format!(
                "this host is no longer assigned to copy the replica of {} to the requesting host (epoch {epoch})",
                replica.vm.name
            );
            return Err(Refusal::new(Class::Refused, Code::StaleEpoch.word(), message).field("epoch"));
        }
        Ok(replica.clone())
    }

    /// The replica, if its new holder asks for the points that this host has from before the VM ran at this site.
    async fn former(&self) -> Result<Option<Replica>, Refusal> {
        let CopyOrder { to, vm, epoch } = self.asked;
        let state = self.node.state();
        let record = state.vm(vm);
        let is_asked =
            |replica: &&Replica| record.returning.is_some() && replica.holder == to && replica.epoch == epoch;
        let Some(replica) = record.replica.filter(is_asked) else { return Ok(None) };
        let folder = self.replicas.folder(&replica.storage, vm).ok();
        let manifest = blocking(move || Ok(folder.and_then(|folder| manifest_of(&folder, vm)))).await?;
        manifest
            .map(|_| Some(replica.clone()))
            .ok_or_else(|| Refusal::new(Class::NotFound, codes::NO_POINT, "this host has no recovery points of the VM"))
    }

    fn admission(&self, replica: &Replica) -> Command {
        let CopyOrder { to: member, vm, epoch } = self.asked;
        Command::Admit { vm, epoch, member, begun: replica.copying_since(member).unwrap_or_default() }
    }

    /// Commits the transfer. Nothing is acknowledged here until its outcome is known, however long that takes.
    async fn hand(&self, replica: &Replica) -> Result<Epoch, Refusal> {
        let CopyOrder { to, vm, epoch } = self.asked;
        self.commit_until_answered(self.admission(replica)).await?;
        match self.commit_until_answered(Command::Assign { vm, epoch, to }).await? {
            Outcome::Epoch(epoch) => {
                // In its own task, so that a silent primary cannot delay the answer.
                self.node.tasks.spawn(peers::announce_holder(self.node.clone(), vm, epoch));
                Ok(epoch)
            }
            _ => Err(mismatched("the leader")),
        }
    }

    /// Adds the caller to the in-sync set. From before the proposal until its answer, change sets wait for the caller
    /// as for a member: it counts as one as soon as it has everything that is here.
    async fn admit(&mut self, replica: &Replica) -> Result<(), Refusal> {
        let CopyOrder { to, vm, .. } = self.asked;
        let store = self.replicas.store(replica).await?;
        {
            let _alone = store.lock().await;
            let frozen = self.source.take().is_some_and(|source| source.is_frozen());
            if !frozen {
                // A change set had to go on meanwhile.
                return Err(not_listed());
            }
            self.pending.add(vm, to);
        }
        let (node, pending, command) = (self.node.clone(), self.pending.clone(), self.admission(replica));
        // In its own task, so that the outcome is awaited even if the session breaks off.
        let (tell, outcome) = oneshot::channel();
        self.node.tasks.spawn(async move {
            let answer = commit_until_answered(&node, vm, command).await;
            pending.resolve(vm, to);
            drop(tell.send(answer.map(drop)));
        });
        outcome.await.unwrap_or_else(|_| {
            Err(Refusal::new(Class::Failed, codes::ENDED, "this host is no longer a member of the site"))
        })
    }

    async fn commit_until_answered(&self, command: Command) -> Result<Outcome, Refusal> {
        commit_until_answered(self.node, self.asked.vm, command).await
    }
}

/// Commits a command until the answer is known: without one it may still be applied.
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

fn not_listed() -> Refusal {
    Refusal::new(
        Class::Usage,
        Code::NotListed.word(),
        "the list of the replica's files is out of date and must be requested again",
    )
}
