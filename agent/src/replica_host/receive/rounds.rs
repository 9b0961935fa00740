//! Serves a VM's data to its home site in *rounds*, each of which brings the home disks up to one recovery point.
//!
//! Access requires a failback that this site has committed (invariant R17), or a recovery point pinned for a restore.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::{Fingerprint, Fqdn, Root, VmId};
use landfall_proto::message::control::Consistency;
use landfall_proto::message::rounds::{OfferedPoint, RoundAnswer, RoundRequest};
use landfall_proto::model::{Action, FailbackStep, PointName, Replica, Round, RunChoices};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::{Offer, Upload};
use landfall_replica::home::sources::{RoundSource, offer_renamed};
use landfall_replica::image::change_set::logged_bytes;
use landfall_replica::pack::{Packer, carried_bytes};
use landfall_store::state::Outbound;
use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::Receiver;
use super::old_copy::{BranchForwarder, BranchVerification};
use crate::codes;
use crate::decide::replica_host::copies::has_all_copies;
use crate::decide::send::pacing::{self, TokenBucket};
use crate::decide::vms::verb::failback_command;
use crate::node::workers::blocking::blocking;
use crate::node::{network::peers, replication::assignment};

/// The timeout for sending one answer to the home site.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);

/// The state shared by all failback and restore sessions of this node.
#[derive(Default)]
pub(super) struct SharedState {
    /// The token bucket for the site's bandwidth limit.
    bucket: Mutex<TokenBucket>,
    /// The active session of each VM. Dropping the channel's sender cancels the session.
    sessions: Mutex<BTreeMap<VmId, oneshot::Sender<()>>>,
    /// The running branch verification of each VM. Verifying can take hours, so it continues across reconnects.
    pub(super) verifications: Mutex<BTreeMap<VmId, BranchVerification>>,
}

impl SharedState {
    /// Registers the only session that may read `vm` for its home site. The returned channel closes when another
    /// starts.
    pub(super) fn begin_session(&self, vm: VmId) -> oneshot::Receiver<()> {
        let (cancel_tx, replaced) = oneshot::channel();
        let mut sessions = self.sessions.lock();
        sessions.retain(|_, session| !session.is_closed());
        sessions.insert(vm, cancel_tx);
        replaced
    }
}

/// The authenticated caller from the home site, and the VM that it requests.
pub(super) struct HomeCaller<'a> {
    pub(super) site: &'a Fqdn,
    pub(super) key: Fingerprint,
    pub(super) vm: VmId,
}

/// The resources that one session has open.
pub(super) struct SessionState {
    pub(super) offer: Option<Offer>,
    /// The root hash of the state being served, if the session reads the VM's live disks instead of `offer`.
    pub(super) live: Option<Root>,
    pub(super) upload: Option<Upload>,
    packer: Packer,
    /// The bytes that may be uploaded before disk space is checked again.
    pub(super) upload_credit: u64,
}

pub(super) type Session = Arc<Mutex<SessionState>>;

/// Drops the session on a blocking thread, because closing an image waits for its server process.
pub(super) async fn close_session(session: Session) {
    _ = blocking(move || {
        drop(session);
        Ok(())
    })
    .await;
}

pub(super) fn out_of_order_error() -> Refusal {
    Refusal::new(Class::Refused, codes::PROTOCOL, "protocol error: a request arrived out of order")
        .remedy(Refusal::UPGRADE)
}

impl Receiver {
    pub(super) fn new_session(&self) -> Session {
        let packer = Packer::new(self.node.state().resolved_settings().compression);
        Arc::new(Mutex::new(SessionState { offer: None, live: None, upload: None, packer, upload_credit: 0 }))
    }

    pub(super) async fn serve_rounds(
        &self,
        home: HomeCaller<'_>,
        mut send: SendStream,
        mut receive: RecvStream,
    ) -> Result<(), FrameError> {
        let frame_max = Alpn::Data.frame_max();
        let is_restore = self.authorize_restore(&home).is_ok();
        if !is_restore && let Err(why) = self.authorize_failback(&home) {
            return frame::send(&mut send, &RoundAnswer::Refused(why), frame_max).await;
        }
        let replaced = self.rounds.begin_session(home.vm);
        let session = self.new_session();
        let serving = async {
            let _read_guard = self.replicas.read_guard(home.vm);
            let mut vm_bucket = TokenBucket::default();
            let mut second_copy = BranchForwarder::default();
            loop {
                let request = frame::receive(&mut receive, frame_max).await?;
                let answer = match is_restore {
                    true => self.answer_restore(&home, &session, request).await,
                    false => self.answer_failback(&home, &session, &mut second_copy, request).await,
                };
                let answer = answer.unwrap_or_else(RoundAnswer::Refused);
                // A restore is urgent, so no bandwidth limit applies.
                if !is_restore && let RoundAnswer::Extents(extents) = &answer {
                    sleep(self.throttle_delay(
                        home.vm,
                        &mut vm_bucket,
                        extents.iter().map(carried_bytes).sum::<usize>() as u64,
                    ))
                    .await;
                }
                timeout(SEND_TIMEOUT, frame::send(&mut send, &answer, frame_max))
                    .await
                    .unwrap_or(Err(FrameError::Late(SEND_TIMEOUT)))?;
                if matches!(answer, RoundAnswer::Refused(_)) {
                    return Ok(());
                }
            }
        };
        let mut states = self.node.consensus.watch_state();
        let ended = async { _ = states.wait_for(|state| state.vm(home.vm).outbound().is_none()).await };
        let served = tokio::select! {
            served = serving => served,
            _ = replaced => Ok(()),
            () = ended, if !is_restore => Ok(()),
        };
        close_session(session).await;
        self.senders.release_live(home.vm).await;
        served
    }

    /// Returns how long to wait before sending `bytes`, to respect the bandwidth limits of the site and of `vm`.
    fn throttle_delay(&self, vm: VmId, vm_bucket: &mut TokenBucket, bytes: u64) -> Duration {
        let state = self.node.state();
        let clock = &self.node.outside.clock;
        let settings = state.resolved_settings();
        let limit = &settings.bandwidth_limit;
        let site_rate = pacing::node_rate(limit.at(clock.wall()).bytes(), pacing::sending_nodes(&state));
        let vm_rate =
            state.vm(vm).sending().and_then(|sending| sending.limit?.at(limit.zone.local(clock.wall())).bytes());
        let site_delay = site_rate.map(|rate| self.rounds.bucket.lock().reserve(clock.now(), bytes, rate));
        site_delay.max(vm_rate.map(|rate| vm_bucket.reserve(clock.now(), bytes, rate))).unwrap_or_default()
    }

    fn authorize_failback(&self, home: &HomeCaller<'_>) -> Result<(Replica, Outbound), Refusal> {
        peers::expired_list_error(&self.node, home.site).map_or(Ok(()), Err)?;
        let state = self.node.state();
        let replica = assignment::replica_sent_by(&state, home.site, home.vm)?;
        let is_here =
            replica.host == self.node.me && assignment::peer_ca_fingerprint(&state, home.site, &home.key).is_some();
        let outbound = state.vm(home.vm).outbound().filter(|_| is_here).ok_or_else(|| {
            Refusal::new(
                Class::Refused,
                codes::NO_RUN,
                format!("no failback of {} is in progress on this host", replica.vm.name),
            )
            .remedy(format!("to start one, run {} at the site where the VM runs", Action::SiteFailback.bare()))
        })?;
        Ok((replica.clone(), outbound))
    }

    /// Returns the replica, if `home` may read its pinned recovery points for a restore.
    fn authorize_restore(&self, home: &HomeCaller<'_>) -> Result<Replica, Refusal> {
        peers::expired_list_error(&self.node, home.site).map_or(Ok(()), Err)?;
        let state = self.node.state();
        let replica = assignment::replica_readable_by(&state, home.site, home.vm)?;
        let may_read = replica.in_sync.contains(&self.node.me)
            && assignment::peer_ca_fingerprint(&state, home.site, &home.key).is_some()
            && state.vm(home.vm).readable_points().next().is_some();
        may_read.then(|| replica.clone()).ok_or_else(|| Refusal::not_found("replica", &home.vm.to_string()))
    }

    async fn answer_restore(
        &self,
        home: &HomeCaller<'_>,
        session: &Session,
        request: RoundRequest,
    ) -> Result<RoundAnswer, Refusal> {
        let replica = self.authorize_restore(home)?;
        let RoundRequest::OpenTarget(point, names) = request else {
            return self.read_open_point(home.vm, session, request).await;
        };
        let state = self.node.state();
        state.vm(home.vm).readable_points().find(|pinned| *pinned == point).ok_or_else(out_of_order_error)?;
        let pinned = self.replicas.store(&replica).await?.lock().await.pin(Some(point.sequence))?;
        session.lock().offer = Some(offer_renamed(pinned, &names)?);
        Ok(RoundAnswer::Target(has_all_copies(&state, &replica)))
    }

    async fn answer_failback(
        &self,
        home: &HomeCaller<'_>,
        session: &Session,
        second_copy: &mut BranchForwarder,
        request: RoundRequest,
    ) -> Result<RoundAnswer, Refusal> {
        let (replica, outbound) = self.authorize_failback(home)?;
        match request {
            RoundRequest::Open(wanted) => self.open_point(&replica, outbound, session, wanted).await,
            RoundRequest::Hashes { .. } | RoundRequest::Measure(..) | RoundRequest::Blocks(..) => {
                self.read_open_point(home.vm, session, request).await
            }
            RoundRequest::Overwrite(branch) => self.allow_overwrite(&replica, branch).await,
            request => {
                let answer = self.answer_upload(&replica, session, request.clone()).await?;
                second_copy.forward(&self.node, &replica, &request, &answer).await;
                Ok(answer)
            }
        }
    }

    async fn read_open_point(
        &self,
        vm: VmId,
        session: &Session,
        request: RoundRequest,
    ) -> Result<RoundAnswer, Refusal> {
        let live = session.lock().live;
        let mut live = match live {
            Some(root) => Some(self.senders.live_disks_at(vm, root).await?),
            None => None,
        };
        let session = Arc::clone(session);
        blocking(move || {
            let SessionState { offer, packer, .. } = &mut *session.lock();
            let source: &mut dyn RoundSource = match &mut live {
                Some(live) => &mut ***live,
                None => offer.as_mut().ok_or_else(out_of_order_error)?,
            };
            Ok(match request {
                RoundRequest::Hashes { disk, node_bytes, first } => {
                    RoundAnswer::Hashes(source.hashes(&disk, node_bytes, first)?)
                }
                RoundRequest::Measure(disk, home_hashes) => {
                    RoundAnswer::Bytes(source.blocks(disk, &home_hashes)?.iter().map(logged_bytes).sum())
                }
                RoundRequest::Blocks(disk, home_hashes) => RoundAnswer::Extents(
                    source.blocks(disk, &home_hashes)?.into_iter().map(|extent| packer.pack(extent).into()).collect(),
                ),
                _ => return Err(out_of_order_error()),
            })
        })
        .await
    }

    /// Returns the options that the operator chose for the failback of `vm`.
    pub(super) fn failback_choices(&self, vm: VmId) -> RunChoices {
        let state = self.node.state();
        state.runs.run_of(vm).map(|(run, _)| state.runs.choices_of(run)).unwrap_or_default()
    }

    async fn open_point(
        &self,
        replica: &Replica,
        outbound: Outbound,
        session: &Session,
        requested_point: Option<PointName>,
    ) -> Result<RoundAnswer, Refusal> {
        let vm = replica.vm.id;
        let choices = self.failback_choices(vm);
        if !outbound.is_last {
            self.senders.serve_disks_if_full(vm).await?;
        }
        if self.node.state().vm(vm).serves_disks() {
            let offered = self.senders.open_live(vm, outbound, requested_point).await?;
            let mut session = session.lock();
            (session.offer, session.live) = (None, Some(offered.round.point.root));
            return Ok(RoundAnswer::Point(Box::new(OfferedPoint {
                may_tear: choices.in_place || choices.reads_live_disks,
                ..offered
            })));
        }
        let pinned = {
            let store = self.replicas.store(replica).await?.lock_owned().await;
            let previous = outbound.point.filter(|previous| outbound.is_last || requested_point == Some(*previous));
            previous.and_then(|previous| store.pin(Some(previous.sequence)).ok()).map_or_else(|| store.pin(None), Ok)?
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
            vm: state.vm(vm).sending().ok_or_else(out_of_order_error)?.vm,
            was_off: entry.consistency == Consistency::Off,
            has_all_copies: has_all_copies(&state, replica),
            may_tear: choices.in_place,
        };
        session.lock().offer = Some(Offer::new(pinned));
        Ok(RoundAnswer::Point(Box::new(offered)))
    }
}
