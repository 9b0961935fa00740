//! Serves the home of a failed-over VM, for as long as this site has committed its failback (R17).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::alpn::Alpn;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::{Fingerprint, Fqdn, UnixMillis, VmId};
use landfall_proto::message::control::Consistency;
use landfall_proto::message::data::DataRequest;
use landfall_proto::message::rounds::{OfferedPoint, RoundAnswer, RoundRequest};
use landfall_proto::model::{FailbackStep, PointName, PromotionId, Replica, Round};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::{Offer, Upload};
use landfall_replica::image::change_set::logged_bytes;
use landfall_replica::image::{LEAF_BYTES, extent};
use landfall_replica::pack::{Packer, Unpacker, carried_bytes};
use landfall_store::internal::choices_of;
use landfall_store::state::Outbound;
use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::Receiver;
use crate::codes;
use crate::decide::keep::copies::has_all_copies;
use crate::decide::keep::holds::BRANCH_DAYS;
use crate::decide::send::pacing::{self, Bucket};
use crate::decide::vms::verb::failback_command;
use crate::node::blocking::blocking;
use crate::node::{assignment, peers};

/// How long home may take no answer.
const STALL: Duration = Duration::from_secs(60);

/// How long one request waits for the reading of a branch.
const VERIFY_WAIT: Duration = Duration::from_secs(5);

/// The room for a branch is checked in steps of this size.
const UPLOAD_STEP: u64 = 4 << 20;

/// What the sessions of this node share.
#[derive(Default)]
pub(super) struct Shared {
    /// The site's bandwidth limit.
    bucket: Mutex<Bucket>,
    /// Dropping a VM's sender ends its session.
    sessions: Mutex<BTreeMap<VmId, oneshot::Sender<()>>>,
    /// The branch of each VM that is read back. That may take hours, so it outlasts a broken line.
    readings: Mutex<BTreeMap<VmId, Reading>>,
}

impl Shared {
    /// One session at a time reads the points of `vm` for its home. The answer closes when the next one begins.
    pub(super) fn begin_session(&self, vm: VmId) -> oneshot::Receiver<()> {
        let (newest, replaced) = oneshot::channel();
        let mut sessions = self.sessions.lock();
        sessions.retain(|_, session| !session.is_closed());
        sessions.insert(vm, newest);
        replaced
    }
}

#[derive(Clone)]
struct Reading {
    branch: PromotionId,
    outcome: watch::Receiver<Option<Result<(), Refusal>>>,
}

/// Who asks, as its certificate proved it, and about which VM.
pub(super) struct Home<'a> {
    pub(super) site: &'a Fqdn,
    pub(super) key: Fingerprint,
    pub(super) vm: VmId,
}

/// What one session has open.
struct Opened {
    offer: Option<Offer>,
    upload: Option<Upload>,
    packer: Packer,
    /// What may still be uploaded before the room is checked again.
    credit: u64,
}

type Session = Arc<Mutex<Opened>>;

fn out_of_order() -> Refusal {
    Refusal::new(Class::Refused, codes::PROTOCOL, "the request does not follow from the earlier ones")
}

impl Receiver {
    pub(super) async fn serve_rounds(
        &self,
        home: Home<'_>,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), FrameError> {
        let most = Alpn::Data.frame_max();
        if let Err(why) = self.failback_for(&home) {
            return frame::send(&mut send, &RoundAnswer::Refused(why), most).await;
        }
        let replaced = self.rounds.begin_session(home.vm);
        let packer = Packer::new(self.node.state().resolved_settings().compression);
        let session = Arc::new(Mutex::new(Opened { offer: None, upload: None, packer, credit: 0 }));
        let serving = async {
            let _reading = self.replicas.read(home.vm);
            let mut own_bucket = Bucket::default();
            loop {
                let request = frame::receive(&mut receive, most).await?;
                let answer = self.answer_home(&home, &session, request).await.unwrap_or_else(RoundAnswer::Refused);
                if let RoundAnswer::Extents(extents) = &answer {
                    sleep(self.delay(
                        home.vm,
                        &mut own_bucket,
                        extents.iter().map(carried_bytes).sum::<usize>() as u64,
                    ))
                    .await;
                }
                timeout(STALL, frame::send(&mut send, &answer, most)).await.unwrap_or(Err(FrameError::Late(STALL)))?;
                if matches!(answer, RoundAnswer::Refused(_)) {
                    return Ok(());
                }
            }
        };
        let mut states = self.node.consensus.watch_state();
        let ended = async { _ = states.wait_for(|state| state.outbound(home.vm).is_none()).await };
        let served = tokio::select! {
            served = serving => served,
            _ = replaced => Ok(()),
            () = ended => Ok(()),
        };
        // Closing an image waits for its server.
        _ = blocking(move || {
            drop(session);
            Ok(())
        })
        .await;
        served
    }

    /// How long `bytes` of `vm` wait for the limit of the site, and for the VM's own.
    fn delay(&self, vm: VmId, own_bucket: &mut Bucket, bytes: u64) -> Duration {
        let state = self.node.state();
        let clock = &self.node.outside.clock;
        let settings = state.resolved_settings();
        let limit = &settings.bandwidth_limit;
        let of_site = pacing::share(limit.at(clock.wall()).bytes(), pacing::sending_nodes(&state));
        let of_vm = state.sending(vm).and_then(|sending| sending.limit?.at(limit.zone.local(clock.wall())).bytes());
        let for_site = of_site.map(|rate| self.rounds.bucket.lock().take(clock.now(), bytes, rate));
        for_site.max(of_vm.map(|rate| own_bucket.take(clock.now(), bytes, rate))).unwrap_or_default()
    }

    fn failback_for(&self, home: &Home<'_>) -> Result<(Replica, Outbound), Refusal> {
        peers::outdated(&self.node, home.site).map_or(Ok(()), Err)?;
        let state = self.node.state();
        let replica = assignment::replica_sent_by(&state, home.site, home.vm)?;
        let is_here = replica.holder == self.node.me && assignment::cluster_of(&state, home.site, &home.key).is_some();
        let outbound = state.outbound(home.vm).filter(|_| is_here).ok_or_else(|| {
            Refusal::new(
                Class::Refused,
                codes::NO_RUN,
                format!("no failback of {} is under way on this host", replica.vm.name),
            )
            .remedy("`landfall site failback` where the VM runs begins one")
        })?;
        Ok((replica.clone(), outbound))
    }

    async fn answer_home(
        &self,
        home: &Home<'_>,
        session: &Session,
        request: RoundRequest,
    ) -> Result<RoundAnswer, Refusal> {
        let (replica, outbound) = self.failback_for(home)?;
        let session = Arc::clone(session);
        let until = UnixMillis(self.node.outside.clock.wall().0 + BRANCH_DAYS * self.node.config.testing.day_ms());
        match request {
            RoundRequest::Open(wanted) => self.open_point(&replica, outbound, &session, wanted).await,
            RoundRequest::OpenBranch { disks, are_recent } => {
                let start = self.node.state().vm(home.vm).promotion.ok_or_else(out_of_order)?.point;
                let near = if are_recent { outbound.point } else { Some(start) }.map(|point| point.sequence);
                let mut store = self.replicas.store(&replica).await?.lock_owned().await;
                let replicas = self.replicas.clone();
                blocking(move || {
                    let upload = store.begin_upload(disks, start, near, until)?;
                    replicas.record(replica.vm.id, replica.epoch, &store);
                    let mut session = session.lock();
                    session.offer = Some(Offer::new(store.pin(Some(upload.base()))?));
                    Ok(RoundAnswer::Branch(session.upload.insert(upload).branch))
                })
                .await
            }
            RoundRequest::Verify => self.verify_branch(&replica, &session).await,
            RoundRequest::Overwrite(branch) => {
                let store = self.replicas.store(&replica).await?.lock_owned().await;
                blocking(move || store.require_uploaded(branch, until)).await?;
                self.node.proposer.commit(failback_command(home.vm, FailbackStep::Overwrite(branch))).await?;
                Ok(RoundAnswer::Done)
            }
            request => {
                let this = self.clone();
                blocking(move || this.answer_from_files(&replica, &mut session.lock(), request)).await
            }
        }
    }

    /// Blocks.
    fn answer_from_files(
        &self,
        replica: &Replica,
        session: &mut Opened,
        request: RoundRequest,
    ) -> Result<RoundAnswer, Refusal> {
        let offer = session.offer.as_mut().ok_or_else(out_of_order)?;
        Ok(match request {
            RoundRequest::Hashes { disk, node_bytes, first } => {
                RoundAnswer::Hashes(offer.hashes(&disk, node_bytes, first)?)
            }
            RoundRequest::Measure(disk, known) => {
                RoundAnswer::Bytes(offer.blocks(disk, &known)?.iter().map(logged_bytes).sum())
            }
            RoundRequest::Blocks(disk, known) => RoundAnswer::Extents(
                offer.blocks(disk, &known)?.into_iter().map(|extent| session.packer.pack(extent).into()).collect(),
            ),
            RoundRequest::Upload(carried) => {
                let DataRequest::Extent(extent) = Unpacker::default().whole(carried)? else {
                    return Err(out_of_order());
                };
                let is_one_leaf = extent.offset.is_multiple_of(LEAF_BYTES) && extent::length(&extent) <= LEAF_BYTES;
                let upload = session.upload.as_mut().filter(|_| is_one_leaf).ok_or_else(out_of_order)?;
                if session.credit == 0 {
                    self.replicas.check_upload(replica, UPLOAD_STEP)?;
                    session.credit = UPLOAD_STEP;
                }
                session.credit -= LEAF_BYTES;
                self.rounds.readings.lock().remove(&replica.vm.id);
                upload.write(&extent).map(|()| RoundAnswer::Done)?
            }
            _ => return Err(out_of_order()),
        })
    }

    async fn open_point(
        &self,
        replica: &Replica,
        outbound: Outbound,
        session: &Session,
        wanted: Option<PointName>,
    ) -> Result<RoundAnswer, Refusal> {
        let vm = replica.vm.id;
        let pinned = {
            let store = self.replicas.store(replica).await?.lock_owned().await;
            let held = outbound.point.filter(|held| outbound.is_last || wanted == Some(*held));
            held.and_then(|held| store.pin(Some(held.sequence)).ok()).map_or_else(|| store.pin(None), Ok)?
        };
        let entry = pinned.entry();
        let point = PointName { sequence: entry.sequence, root: entry.root };
        if outbound.point != Some(point) {
            let offer = FailbackStep::Offer { token: outbound.token, point, is_last: false };
            self.node.proposer.commit(failback_command(vm, offer)).await?;
        }
        let state = self.node.state();
        let offered = OfferedPoint {
            round: Round { point, taken_at: entry.taken_at },
            disks: entry.specs(),
            vm: state.sending(vm).ok_or_else(out_of_order)?.vm,
            was_off: entry.consistency == Consistency::Off,
            has_all_copies: has_all_copies(&state, replica),
            may_tear: state.site.in_place.contains(&outbound.token),
        };
        session.lock().offer = Some(Offer::new(pinned));
        Ok(RoundAnswer::Point(Box::new(offered)))
    }

    async fn verify_branch(&self, replica: &Replica, session: &Session) -> Result<RoundAnswer, Refusal> {
        let vm = replica.vm.id;
        let upload = session.lock().upload.take();
        let under_way = self.rounds.readings.lock().get(&vm).cloned();
        let mut reading =
            match upload.filter(|upload| under_way.as_ref().is_none_or(|reading| reading.branch != upload.branch.id)) {
                Some(upload) => self.begin_reading(replica, upload),
                None => under_way.ok_or_else(out_of_order)?,
            };
        _ = timeout(VERIFY_WAIT, reading.outcome.wait_for(Option::is_some)).await;
        let Some(outcome) = reading.outcome.borrow().clone() else { return Ok(RoundAnswer::Working) };
        self.rounds.readings.lock().remove(&vm);
        outcome.map(|()| RoundAnswer::Done)
    }

    fn begin_reading(&self, replica: &Replica, upload: Upload) -> Reading {
        let vm = replica.vm.id;
        let branch = upload.branch;
        let (done, outcome) = watch::channel(None);
        let reading = Reading { branch: branch.id, outcome };
        self.rounds.readings.lock().insert(vm, reading.clone());
        let message = format!(
            "what the old copy of {} had written at {} stays here as branch {}",
            replica.vm.name, replica.primary, branch.id
        );
        let node = self.node.clone();
        self.node.tasks.spawn(async move {
            let outcome = blocking(move || upload.verify()).await;
            if outcome.is_ok() && !branch.was_sent {
                node.events.record(Happening::warning("branch_kept", message).vm(vm).node(&node.name));
            }
            done.send_replace(Some(outcome));
        });
        reading
    }
}
