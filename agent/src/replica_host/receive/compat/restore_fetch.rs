//! Streams the differences between two recovery points to the primary, which uses them to restore its VM.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::alpn::Alpn;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::{DiskTarget, Fingerprint, Fqdn, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::data::DataRequest;
use landfall_proto::message::rewind::{FetchAnswer, FetchHello, FetchPlace, FetchUse};
use landfall_proto::model::{Label, PointName, SameDisk, SiteChange};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::changes::changes_from;
use landfall_replica::image::tree::MAX_DISKS;
use landfall_replica::pack::Packer;
use landfall_vm::aside::wait;
use quinn::SendStream;
use tokio::sync::mpsc;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::{Instant, timeout};

use crate::codes;
use crate::decide::replica_host::copies::{has_all_copies, single_copy_error};
use crate::node::workers::blocking::blocking;
use crate::node::{network::peers, replication::assignment};
use crate::replica_host::receive::{FRAME_QUEUE_LEN, Receiver};
use crate::replica_host::replicas::points::disk_identity::PointPair;

/// The timeout for sending one frame to the primary. Both recovery points stay pinned while a send is blocked.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// A primary's request for the differences between two recovery points.
pub(in crate::replica_host::receive) struct FetchRequest {
    pub(in crate::replica_host::receive) hello: FetchHello,
    /// The position to resume from. If `None`, reading restarts and skips the extents that the primary already has.
    pub(in crate::replica_host::receive) resume_position: Option<FetchPlace>,
    pub(in crate::replica_host::receive) used_for: FetchUse,
}

/// Matches the `requested` disks, given by their current names, to the disks of the recovery point. Fails if a disk has
/// no match, which happens because version 0.3.0 identifies disks by name only.
fn match_disks(requested: &[DiskTarget], matches: &[SameDisk]) -> Result<Vec<SameDisk>, Refusal> {
    let pair = |target: &DiskTarget| {
        matches.iter().find(|disk| disk.now == *target).cloned().ok_or_else(|| {
            Refusal::new(
                Class::Refused,
                codes::DISKS_CHANGED,
                format!("the VM's current disk {target} is a different disk from {target} in the recovery point"),
            )
            .remedy("upgrade all hosts of both sites to the same version of Landfall, then repeat the restore")
        })
    };
    requested.iter().map(pair).collect()
}

impl Receiver {
    pub(in crate::replica_host::receive) async fn serve_fetch(
        &self,
        (primary, key): (&Fqdn, Fingerprint),
        request: FetchRequest,
        mut send: SendStream,
    ) -> Result<(), FrameError> {
        let (frame_max, (answer_tx, mut answers)) = (Alpn::Data.frame_max(), mpsc::channel(FRAME_QUEUE_LEN));
        let reading = async move {
            if let Err(refusal) = self.read_changes((primary, key), request, answer_tx.clone()).await {
                _ = answer_tx.send(FetchAnswer::Refused(refusal)).await;
            }
        };
        let writing = async move {
            while let Some(answer) = answers.recv().await {
                timeout(SEND_TIMEOUT, frame::send(&mut send, &answer, frame_max))
                    .await
                    .unwrap_or(Err(FrameError::Late(SEND_TIMEOUT)))?;
            }
            drop(send.finish());
            Ok(())
        };
        tokio::join!(reading, writing).1
    }

    /// Labels `point` so that it is retained for a week after each batch. Partly restored disks depend on this point.
    async fn label_target(&self, vm: VmId, point: PointName) -> Result<(), Refusal> {
        let until = self.node.retention_clock.after(Label::DAYS * self.node.config.testing.day_ms());
        let label = Label { point, text: Label::IN_PLACE.to_owned(), until, undoes: true };
        self.node.proposer.commit_change(SiteChange::Label(Form, vm, label)).await
    }

    async fn read_changes(
        &self,
        (primary, key): (&Fqdn, Fingerprint),
        FetchRequest { hello: FetchHello { vm, from, to, disks, resume_at }, resume_position, used_for }: FetchRequest,
        answer_tx: mpsc::Sender<FetchAnswer>,
    ) -> Result<(), Refusal> {
        peers::expired_list_error(&self.node, primary).map_or(Ok(()), Err)?;
        let state = self.node.state();
        let replica = assignment::replica_readable_by(&state, primary, vm)?;
        if !replica.in_sync.contains(&self.node.me) || assignment::peer_ca_fingerprint(&state, primary, &key).is_none()
        {
            return Err(Refusal::not_found("replica", &vm.to_string()));
        }
        if disks.len() > MAX_DISKS {
            return Err(Refusal::invalid("disks", &disks.len().to_string(), "name each disk of the VM once"));
        }
        let mut replaced = self.rounds.begin_session(vm);
        let read_guard = self.replicas.read_guard(vm);
        let store = self.replicas.store(replica).await?.lock_owned().await;
        let pin = |point: PointName| match store.pin(Some(point.sequence))? {
            pinned if pinned.entry().root == point.root => Ok(pinned),
            _ => Err(Refusal::not_found("point", &point.sequence.to_string())),
        };
        let points = PointPair::new(&store, pin(to)?, pin(from)?);
        drop(store);
        if used_for == FetchUse::FirstPart && !has_all_copies(&state, replica) {
            return Err(single_copy_error());
        }
        if used_for != FetchUse::Log {
            self.label_target(vm, to).await?;
        }
        if used_for != FetchUse::LaterPart {
            let message =
                format!("{primary} is downloading recovery point {} of {} for a restore", to.sequence, replica.vm.name);
            self.node.events.record(Happening::info("point_fetched", message).vm(vm).node(&self.node.name));
        }
        let mut packer = Packer::new(state.resolved_settings().compression);
        let state = std::sync::Arc::clone(&state);
        let pins = self.replicas.retention.pins.clone();
        blocking(move || {
            let _read_guard = read_guard;
            let mut extents = if resume_position.is_some() { resume_at } else { 0 };
            let mut send = |answer| {
                // Keep both points: the restore needs them again after a reconnect, and once the VM is shut down.
                [from, to].iter().for_each(|point| pins.renew(vm, point.sequence, Instant::now()));
                let is_newest = replaced.try_recv() == Err(TryRecvError::Empty);
                let sent = (is_newest && wait(answer_tx.send(answer)).is_ok()).then_some(());
                sent.ok_or_else(|| {
                    Refusal::new(
                        Class::Unreachable,
                        codes::COPY_BROKEN,
                        "the transfer was replaced by a newer connection",
                    )
                })
            };
            let disks = match_disks(&disks, &points.same_disks(&state, vm))?;
            changes_from(
                &points.current,
                &points.target,
                &disks,
                resume_position.unwrap_or_default(),
                &mut |extent| {
                    extents += u64::from(extent.is_some());
                    match extent.map(|extent| (extents > resume_at).then(|| packer.pack(extent))) {
                        Some(Some(packed)) => send(FetchAnswer::Part(packed.into())),
                        Some(None) => Ok(()),
                        None => send(FetchAnswer::Working),
                    }
                },
            )?;
            send(FetchAnswer::Part(DataRequest::End { extents }))
        })
        .await
    }
}
