//! The session over which a failback or restore fetches changed blocks from the replica host.

use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Target;
use landfall_proto::frame::{self, FrameError};
use landfall_proto::id::Fqdn;
use landfall_proto::message::data::Hello;
use landfall_proto::message::rounds::{RoundAnswer, RoundRequest};
use landfall_proto::model::Primary;
use landfall_proto::{Class, Refusal};
use landfall_replica::home::ReplicaHost;
use landfall_store::State;
use landfall_vm::aside::wait;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::replica_writer::run_ended_error;
use crate::codes;
use crate::failover::own_disks::OwnImages;
use crate::node::replication::rewind::REQUEST_TIMEOUT;
use crate::send::transport::bandwidth::Throttle;

/// Timeout for one response from the replica host.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn connection_lost_error(site: &Fqdn, error: &FrameError) -> Refusal {
    Refusal::new(Class::Unreachable, codes::PEER_UNREACHABLE, format!("the connection to {site} was lost: {error}"))
        .remedy("if this persists, check the link and run `landfall node list` at that site")
}

/// A batch of requests to the replica host, with the channel for its answers.
struct Exchange {
    requests: Vec<RoundRequest>,
    answers: oneshot::Sender<Result<Vec<RoundAnswer>, Refusal>>,
}

/// A blocking handle to a session with the replica host. The session closes when the last clone is dropped, or when the
/// failback or restore ends.
#[derive(Clone)]
pub(super) struct ReplicaHostSession {
    exchanges: mpsc::Sender<Exchange>,
}

impl ReplicaHost for ReplicaHostSession {
    fn ask(&mut self, requests: Vec<RoundRequest>) -> Result<Vec<RoundAnswer>, Refusal> {
        let (answers, answered) = oneshot::channel();
        wait(self.exchanges.send(Exchange { requests, answers })).map_err(|_| run_ended_error())?;
        wait(answered).map_err(|_| run_ended_error())?
    }
}

impl OwnImages {
    pub(super) async fn connect_to_replica_host(
        &self,
        primary: &Primary,
    ) -> Result<landfall_proto::calls::Session, Refusal> {
        let location = self.senders.locate(&primary.to, primary.vm.id).await?;
        let key = self.node.state().peers.get(&primary.to).and_then(|peer| Some(peer.list.by_id(location.member)?.key));
        Ok(self
            .node
            .calls
            .open(&Target { cap: primary.to.clone(), address: location.data, key }, Alpn::Data, REQUEST_TIMEOUT)
            .await?)
    }

    /// Opens a session with the VM's replica host. The session closes once `is_wanted` returns false.
    pub(super) async fn open_session(
        &self,
        primary: &Primary,
        is_wanted: impl Fn(&State) -> bool + Send + Sync + 'static,
    ) -> Result<ReplicaHostSession, Refusal> {
        let vm = primary.vm.id;
        let site = primary.to.clone();
        let mut session = self.connect_to_replica_host(primary).await?;
        let hello = Hello::Rounds(vm);
        frame::send(&mut session.send, &hello, Alpn::Data.frame_max())
            .await
            .map_err(|error| connection_lost_error(&site, &error))?;
        let (queue, mut exchanges) = mpsc::channel::<Exchange>(1);
        let throttle = self.senders.throttle(primary);
        let this = self.clone();
        self.node.tasks.spawn(async move {
            let serving = async {
                while let Some(Exchange { requests, answers }) = exchanges.recv().await {
                    _ = answers.send(this.send_requests(&mut session, &site, &throttle, &requests).await);
                }
            };
            let mut states = this.node.consensus.watch_state();
            tokio::select! {
                () = serving => {}
                _ = states.wait_for(|state| !is_wanted(state)) => {}
            }
        });
        Ok(ReplicaHostSession { exchanges: queue })
    }

    async fn send_requests(
        &self,
        session: &mut landfall_proto::calls::Session,
        site: &Fqdn,
        throttle: &Throttle,
        requests: &[RoundRequest],
    ) -> Result<Vec<RoundAnswer>, Refusal> {
        let max_frame = Alpn::Data.frame_max();
        let sending = async {
            for request in requests {
                if let RoundRequest::Upload(extent) = request {
                    sleep(
                        throttle
                            .charge(self.node.outside.clock.as_ref(), landfall_replica::pack::carried_bytes(extent)),
                    )
                    .await;
                }
                // Ignore the error: the receiving half reports the cause.
                if frame::send(&mut session.send, request, max_frame).await.is_err() {
                    break;
                }
            }
            Ok(())
        };
        let receiving = async {
            let mut answers = Vec::new();
            while answers.len() < requests.len() {
                let next = timeout(RESPONSE_TIMEOUT, frame::receive(&mut session.receive, max_frame)).await;
                match next
                    .unwrap_or(Err(FrameError::Late(RESPONSE_TIMEOUT)))
                    .map_err(|error| connection_lost_error(site, &error))?
                {
                    RoundAnswer::Refused(why) => {
                        return Err(Refusal { message: format!("at {site}: {}", why.message), ..why });
                    }
                    answer => answers.push(answer),
                }
            }
            Ok(answers)
        };
        tokio::try_join!(sending, receiving).map(|((), answers)| answers)
    }
}
