//! Saves the disks that a VM left at its home site (the *old copy*) before a failback overwrites them.
//!
//! The home site uploads the disks. This node stores them as a *branch* of the replica (a saved, diverged version), and
//! forwards them to the second copy.

use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::alpn::Alpn;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::{MemberId, Root, UnixMillis, VmId};
use landfall_proto::message::data::{DataRequest, Hello};
use landfall_proto::message::rounds::{NO_BRANCH, RoundAnswer, RoundRequest};
use landfall_proto::model::{DiskSpec, FailbackStep, FailoverId, Replica};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::branch::described_in;
use landfall_replica::folder::{Offer, Upload};
use landfall_replica::image::{LEAF_BYTES, extent};
use landfall_replica::pack::Unpacker;
use quinn::{RecvStream, SendStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::Receiver;
use super::rounds::{Session, SessionState, close_session, out_of_order_error};
use crate::codes;
use crate::decide::replica_host::copies::has_all_copies;
use crate::decide::replica_host::holds::BRANCH_RETENTION_DAYS;
use crate::decide::vms::verb::failback_command;
use crate::latest::Latest;
use crate::node::Node;
use crate::node::network::targets::data_target;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::stored::size_of;

/// The timeout for each request forwarded to the second copy.
const COPY_DEADLINE: Duration = Duration::from_secs(20);
/// How long a `Verify` request waits for the result before it answers that verification is still running.
const VERIFY_WAIT: Duration = Duration::from_secs(5);

/// The number of uploaded bytes between disk space checks.
const SPACE_CHECK_BYTES: u64 = 4 << 20;

#[derive(Clone)]
pub(super) struct BranchVerification {
    branch: FailoverId,
    outcome: watch::Receiver<Option<Result<(), Refusal>>>,
}

/// Forwards a branch upload to the second copy. If forwarding fails, the upload continues with a single copy.
#[derive(Default)]
pub(super) struct BranchForwarder(Option<landfall_proto::calls::Session>);

impl BranchForwarder {
    /// Forwards `request`, which this host has answered with `answer`, to the second copy.
    pub(super) async fn forward(
        &mut self,
        node: &Node,
        replica: &Replica,
        request: &RoundRequest,
        answer: &RoundAnswer,
    ) {
        if let Err(why) = self.try_forward(node, replica, request, answer).await {
            self.0 = None;
            warn_of_single_copy(node, replica, &why);
        }
    }

    async fn try_forward(
        &mut self,
        node: &Node,
        replica: &Replica,
        request: &RoundRequest,
        answer: &RoundAnswer,
    ) -> Result<(), Refusal> {
        let frame_max = Alpn::Data.frame_max();
        let stream_error =
            |error: FrameError| Refusal::new(Class::Unreachable, codes::COPY_UNREACHABLE, error.to_string());
        if let RoundAnswer::Branch(branch) = answer {
            self.0 = None;
            let state = node.state();
            let copy_host =
                replica.in_sync.iter().find(|host| **host != node.me).and_then(|host| data_target(&state, *host));
            match copy_host {
                _ if branch.is_whole || branch.was_sent => {}
                Some(copy_host) => {
                    let session = self.0.insert(node.calls.open(&copy_host, Alpn::Data, COPY_DEADLINE).await?);
                    frame::send(&mut session.send, &Hello::Branch(replica.vm.id), frame_max)
                        .await
                        .map_err(stream_error)?;
                }
                None if has_all_copies(&state, replica) => {}
                None => {
                    return Err(Refusal::new(
                        Class::Failed,
                        codes::SINGLE_COPY,
                        "no other host has an up-to-date copy of the replica",
                    ));
                }
            }
        }
        let Some(session) = &mut self.0 else { return Ok(()) };
        let exchange = async {
            frame::send(&mut session.send, request, frame_max).await?;
            frame::receive(&mut session.receive, frame_max).await
        };
        let answer = timeout(COPY_DEADLINE, exchange)
            .await
            .unwrap_or(Err(FrameError::Late(COPY_DEADLINE)))
            .map_err(stream_error)?;
        // Close the session after `Verify`. The other host finishes verifying on its own.
        self.0.take_if(|_| *request == RoundRequest::Verify);
        if let RoundAnswer::Refused(why) = answer { Err(why) } else { Ok(()) }
    }
}

fn warn_of_single_copy(node: &Node, replica: &Replica, why: &Refusal) {
    let message = format!(
        "the saved disks of the old copy of {} are stored on one host only, with no second copy: {}; check the other \
         hosts with `landfall node list`",
        replica.vm.name, why.message
    );
    node.events.record(Happening::warning("branch_single_copy", message).vm(replica.vm.id).node(&node.name));
}

impl Receiver {
    /// Receives a branch upload that `host`, the replica host of `vm`, forwards to this second copy.
    pub(super) async fn serve_branch(
        &self,
        host: MemberId,
        vm: VmId,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), FrameError> {
        let frame_max = Alpn::Data.frame_max();
        let session = self.new_session();
        let answer = async |request| {
            let state = self.node.state();
            let replica = state
                .vm(vm)
                .replica()
                .filter(|replica| replica.host == host && replica.in_sync.contains(&self.node.me));
            self.answer_upload(replica.ok_or_else(out_of_order_error)?, &session, request).await
        };
        while let Ok(request) = frame::receive(&mut receive, frame_max).await {
            if frame::send(&mut send, &answer(request).await.unwrap_or_else(RoundAnswer::Refused), frame_max)
                .await
                .is_err()
            {
                break;
            }
        }
        close_session(session).await;
        Ok(())
    }

    fn branch_expiry(&self) -> UnixMillis {
        self.node.retention_clock.after(BRANCH_RETENTION_DAYS * self.node.config.testing.day_ms())
    }

    pub(super) async fn answer_upload(
        &self,
        replica: &Replica,
        session: &Session,
        request: RoundRequest,
    ) -> Result<RoundAnswer, Refusal> {
        let is_discarded = self.failback_choices(replica.vm.id).discard_old_copy;
        match request {
            RoundRequest::OpenBranch { .. } if is_discarded => Ok(RoundAnswer::Branch(NO_BRANCH)),
            RoundRequest::Verify if is_discarded => Ok(RoundAnswer::Done),
            RoundRequest::OpenBranch { disks, are_recent } => {
                self.open_branch(replica.clone(), Arc::clone(session), disks, are_recent).await
            }
            RoundRequest::Verify => self.verify_branch(replica, session).await,
            request => {
                let (this, replica, session) = (self.clone(), replica.clone(), Arc::clone(session));
                blocking(move || this.write_branch(&replica, &mut session.lock(), request).map(|()| RoundAnswer::Done))
                    .await
            }
        }
    }

    async fn open_branch(
        &self,
        replica: Replica,
        session: Session,
        disks: Vec<(DiskSpec, Root)>,
        are_recent: bool,
    ) -> Result<RoundAnswer, Refusal> {
        let state = self.node.state();
        let vm = replica.vm.id;
        let start = state.vm(vm).failover().ok_or_else(out_of_order_error)?.point;
        let base_hint =
            if are_recent { state.vm(vm).outbound().ok_or_else(out_of_order_error)?.point } else { Some(start) };
        let mut store = self.replicas.store(&replica).await?.lock_owned().await;
        let this = self.clone();
        blocking(move || {
            let begun = store.begin_upload(disks, start, base_hint.map(|point| point.sequence), this.branch_expiry());
            // The error of the space check names the option that needs no space.
            let upload = begun.map_err(|why| match why.code == codes::DISK_FULL {
                true => this.replicas.space.check_upload(&replica, SPACE_CHECK_BYTES).err().unwrap_or(why),
                false => why,
            })?;
            this.replicas.refresh_stats(vm, replica.epoch, &store);
            let mut session = session.lock();
            (session.offer, session.live) = (Some(Offer::new(store.pin(Some(upload.base()))?)), None);
            Ok(RoundAnswer::Branch(session.upload.insert(upload).branch))
        })
        .await
    }

    /// Handles a request to reserve disk space for the branch or to write an extent. Performs blocking I/O.
    fn write_branch(
        &self,
        replica: &Replica,
        session: &mut SessionState,
        request: RoundRequest,
    ) -> Result<(), Refusal> {
        let upload = session.upload.as_mut().ok_or_else(out_of_order_error)?;
        match request {
            RoundRequest::Reserve(bytes) => {
                let branches = described_in(&self.replicas.folder(&replica.storage, replica.vm.id)?);
                let partial = branches.iter().find(|branch| branch.id == upload.branch.id);
                self.replicas
                    .space
                    .check_upload(replica, bytes.saturating_sub(partial.map_or(0, |branch| size_of(&branch.folder))))
            }
            RoundRequest::Upload(packed) => {
                let DataRequest::Extent(extent) = Unpacker::default().whole(packed)? else {
                    return Err(out_of_order_error());
                };
                if !extent.offset.is_multiple_of(LEAF_BYTES) || extent::length(&extent) > LEAF_BYTES {
                    return Err(out_of_order_error());
                }
                if session.upload_credit == 0 {
                    let check = |bytes| self.replicas.space.check_upload(replica, bytes).map(|()| bytes);
                    session.upload_credit = check(SPACE_CHECK_BYTES).or_else(|_| check(LEAF_BYTES))?;
                }
                session.upload_credit -= LEAF_BYTES;
                self.rounds.verifications.lock().remove(&replica.vm.id);
                upload.write(&extent)
            }
            _ => Err(out_of_order_error()),
        }
    }

    /// Commits that the home site may overwrite its old copy. Fails unless the branch is fully uploaded, a recovery
    /// point stands in for it, or the operator chose to discard the old copy in this failback.
    pub(super) async fn allow_overwrite(
        &self,
        replica: &Replica,
        mut branch: FailoverId,
    ) -> Result<RoundAnswer, Refusal> {
        let vm = replica.vm.id;
        if branch != NO_BRANCH.id || !self.failback_choices(vm).discard_old_copy {
            let store = self.replicas.store(replica).await?.lock_owned().await;
            let until = self.branch_expiry();
            let id = branch;
            let has_branch =
                blocking(move || store.require_uploaded(id, until).map(|()| store.branches().contains(&id))).await?;
            if !has_branch {
                branch = NO_BRANCH.id;
            }
        }
        self.node
            .proposer
            .commit(failback_command(vm, FailbackStep::Overwrite(branch)))
            .await
            .map(|_| RoundAnswer::Done)
    }

    async fn verify_branch(&self, replica: &Replica, session: &Session) -> Result<RoundAnswer, Refusal> {
        let vm = replica.vm.id;
        let upload = session.lock().upload.take();
        let running = self.rounds.verifications.lock().get(&vm).cloned();
        let mut verification = match upload
            .filter(|upload| running.as_ref().is_none_or(|verification| verification.branch != upload.branch.id))
        {
            Some(upload) => self.start_branch_verification(replica, upload),
            None => running.ok_or_else(out_of_order_error)?,
        };
        _ = timeout(VERIFY_WAIT, verification.outcome.wait_for(Option::is_some)).await;
        let Some(outcome) = verification.outcome.latest() else { return Ok(RoundAnswer::Working) };
        self.rounds.verifications.lock().remove(&vm);
        outcome.map(|()| RoundAnswer::Done)
    }

    fn start_branch_verification(&self, replica: &Replica, upload: Upload) -> BranchVerification {
        let vm = replica.vm.id;
        let branch = upload.branch;
        let (outcome_tx, outcome) = watch::channel(None);
        let verification = BranchVerification { branch: branch.id, outcome };
        self.rounds.verifications.lock().insert(vm, verification.clone());
        let message = format!(
            "the data that the old copy of {} wrote at {} is kept at this site as branch {}; run `landfall failover \
             status` for the VM to see it",
            replica.vm.name, replica.primary, branch.id
        );
        let (node, replica) = (self.node.clone(), replica.clone());
        self.node.tasks.spawn(async move {
            let outcome = blocking(move || upload.verify()).await;
            if replica.host != node.me {
                outcome.as_ref().err().into_iter().for_each(|why| warn_of_single_copy(&node, &replica, why));
            } else if outcome.is_ok() && !branch.was_sent {
                node.events.record(Happening::warning("branch_kept", message).vm(vm).node(&node.name));
            }
            outcome_tx.send_replace(Some(outcome));
        });
        verification
    }
}
