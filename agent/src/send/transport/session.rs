//! A replication session for one VM: the sender's end of `landfall-data/1`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::{Calls, Session as Streams};
use landfall_proto::endpoint::{Link, Target};
use landfall_proto::id::DiskTarget;
use landfall_proto::level::Level;
use landfall_proto::message::broker::Location;
use landfall_proto::message::control::Point;
use landfall_proto::message::data::{ChangeSet, DataAnswer, DataRequest, Hello, POINTS_TOLD, Staged, Tip, Welcome};
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal, frame};
use landfall_replica::image::Question;
use landfall_replica::image::tree::Hash;
use quinn::{RecvStream, SendStream};
use serde::de::DeserializeOwned;
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};

use super::bandwidth::Throttle;
use super::frames::EncodedExtent;
use super::session_slots::SessionSlot;
use super::transfer_slots::TransferSlot;
use crate::codes;
use crate::decide::replica_host::points::newest_reachable;
use crate::decide::send::cycle::Failure;
use crate::send::statistics::counters::Counters;

/// How long the replica host may take to reply or to accept a frame without reporting progress. This allows for one
/// sync on a slow disk. After that, the host counts as unreachable.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a node may take to accept a session.
const OPEN_DEADLINE: Duration = Duration::from_secs(10);

/// The capacity of the queue of unread replies.
const ANSWER_QUEUE_CAPACITY: usize = 4;

/// Why a session ended.
#[derive(Debug)]
pub enum SessionError {
    /// The replica has moved to another host.
    Moved(Box<Location>),
    /// The contacted host does not store the replica and does not know which host does.
    NotHere,
    /// The destination rejected the request.
    Refused(Refusal),
    /// The host is unreachable: the session could not be opened, or has stalled.
    NoNode(String),
    /// One end has rejected the other's certificate or version. Holds the error and its remedy.
    Rejected(String, String),
    /// The connection was lost.
    Lost(String),
    /// The local spool file is unreadable.
    Spoilt(Refusal),
    /// A local failure, for example to freeze the VM or to read an image.
    Here(Refusal),
}

impl From<Refusal> for SessionError {
    fn from(refusal: Refusal) -> Self {
        Self::Here(refusal)
    }
}

impl SessionError {
    /// Returns true if the host was unreachable or the connection was lost.
    pub fn is_network_error(&self) -> bool {
        matches!(self, Self::NoNode(_) | Self::Rejected(..) | Self::Lost(_))
    }

    /// Classifies the error for the retry policy.
    pub(crate) fn failure_kind(&self) -> Failure {
        match self {
            Self::NoNode(_) | Self::Rejected(..) => Failure::NoNode,
            Self::Here(_) => Failure::Here,
            _ => Failure::AtNode,
        }
    }

    /// Converts the error to the form that is shown to users.
    pub fn to_refusal(&self) -> Refusal {
        match self {
            Self::Moved(to) => {
                Refusal::new(Class::Failed, codes::MOVED, format!("the replica has moved to {}", to.node))
                    .remedy("no action is needed; Landfall connects to that host automatically")
            }
            Self::NotHere => {
                Refusal::new(Class::Failed, codes::NOT_HERE, "the host that was contacted is not the VM's replica host")
                    .remedy("Landfall looks up the replica host again automatically")
            }
            Self::Refused(refusal) | Self::Spoilt(refusal) | Self::Here(refusal) => refusal.clone(),
            Self::Rejected(why, remedy) => {
                Refusal::new(Class::Unreachable, codes::UNREACHABLE, why.clone()).remedy(remedy.clone())
            }
            Self::NoNode(why) | Self::Lost(why) => {
                Refusal::new(Class::Unreachable, codes::CONNECTION_LOST, why.clone()).remedy(
                    "this is retried automatically; if the problem persists, check the link and run `landfall \
                     node list` at the other site",
                )
            }
        }
    }
}

/// An open session.
pub struct Session {
    stream: SendStream,
    link: Link,
    /// Signals each progress report from the replica host.
    keepalives: watch::Receiver<()>,
    /// The session's slot at the replica host, released on drop.
    slot: SessionSlot,
    answers: mpsc::Receiver<Result<DataAnswer, String>>,
    /// The replica's newest recovery point, or the last part (batch) received after it.
    pub newest: Option<Tip>,
    /// A partly received change set from an earlier session.
    pub staged: Option<Staged>,
    /// Whether the replica has content to resync against.
    pub comparable: bool,
    /// The recovery points that the replica host lists.
    pub points: Vec<Point>,
    /// Whether the host confirmed that it is still the replica host.
    pub confirmed: bool,
    /// Whether the saved backlog has been reconciled with this replica host.
    pub(crate) is_prepared: bool,
    meter: Meter,
}

/// A session's byte counter and rate limit.
#[derive(Clone)]
pub struct Meter {
    /// The counters to which the session's traffic is added.
    pub counters: Counters,
    /// The bandwidth limits.
    pub throttle: Throttle,
    /// The clock used for throttling.
    pub clock: Arc<dyn Clock>,
}

/// Reads one message, and adds its size to the traffic counters.
async fn receive<T: DeserializeOwned>(stream: &mut RecvStream, counters: &Counters) -> Result<T, String> {
    let received = frame::receive_sized(stream, Alpn::Data.frame_max()).await.map_err(|error| error.to_string())?;
    let (message, size) = received.ok_or("the connection to the replica host was closed")?;
    counters.count_traffic(0, size);
    Ok(message)
}

impl Session {
    /// Returns true if the replica host has any reachable recovery point, regardless of `newest`.
    pub fn has_points(&self) -> bool {
        self.newest_point().is_some()
    }

    /// Returns the replica's newest reachable recovery point.
    pub fn newest_point(&self) -> Option<&Point> {
        newest_reachable(&self.points)
    }

    /// Opens a session with `target` that occupies `slot`. `meter` counts and throttles its traffic.
    pub async fn open(
        calls: &Calls,
        target: &Target,
        slot: SessionSlot,
        hello: &Hello,
        meter: Meter,
    ) -> Result<Self, SessionError> {
        let opened = calls.open(target, Alpn::Data, OPEN_DEADLINE).await;
        let Streams { send: mut stream, receive: mut recv, link } =
            opened.map_err(|error| match error.rejection_remedy() {
                Some(remedy) => SessionError::Rejected(error.to_string(), remedy.to_owned()),
                None => SessionError::NoNode(error.to_string()),
            })?;
        let max_bytes = Alpn::Data.frame_max();
        let hello = frame::encode(hello, max_bytes).map_err(|error| SessionError::Lost(error.to_string()))?;
        meter.counters.count_traffic(0, hello.len() as u64);
        stream.write_all(&hello).await.map_err(|error| SessionError::Lost(error.to_string()))?;
        let (newest, staged, comparable, mut points, confirmed) = loop {
            let welcome = timeout(OPEN_DEADLINE, receive::<Welcome>(&mut recv, &meter.counters)).await;
            let welcome = welcome.map_err(|_| SessionError::NoNode(format!("{} does not answer", target.address)))?;
            match welcome.map_err(SessionError::Lost)? {
                Welcome::Ready { newest, staged, comparable, points, confirmed } => {
                    break (newest, staged, comparable, points, confirmed);
                }
                Welcome::Moved(to) => return Err(SessionError::Moved(Box::new(to))),
                Welcome::NotHere => return Err(SessionError::NotHere),
                Welcome::Refused(refusal) => return Err(SessionError::Refused(refusal)),
                Welcome::Working => {}
            }
        };
        points.truncate(POINTS_TOLD);
        let (answer_tx, answers) = mpsc::channel(ANSWER_QUEUE_CAPACITY);
        let (counters, (keepalive_tx, keepalives)) = (meter.counters.clone(), watch::channel(()));
        tokio::spawn(async move {
            loop {
                let answer = receive::<DataAnswer>(&mut recv, &counters).await;
                let is_last = answer.is_err();
                if matches!(answer, Ok(DataAnswer::Working)) {
                    keepalive_tx.send_replace(());
                } else if answer_tx.send(answer).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(Self {
            stream,
            link,
            keepalives,
            slot,
            answers,
            newest,
            staged,
            comparable,
            points,
            confirmed,
            is_prepared: false,
            meter,
        })
    }

    /// Waits until another VM needs a session slot at the replica host.
    pub async fn wait_for_slot_contention(&mut self) {
        self.slot.wait_for_contention().await;
    }

    /// Returns the protocol level that both ends support.
    pub fn level(&self) -> Level {
        self.link.level()
    }

    /// Fetches the hashes of several ranges of hash tree nodes in one round trip.
    pub async fn fetch_hashes(
        &mut self,
        disk: &DiskTarget,
        questions: &[Question],
    ) -> Result<Vec<Vec<Hash>>, SessionError> {
        let mut frames = Vec::new();
        for Question { node_bytes, first, count } in questions.iter().copied() {
            frames.extend(encode(&DataRequest::Compare { disk: disk.clone(), node_bytes, first, count })?);
        }
        // Write all requests at once, because a reply that arrives between two writes would be treated as an error.
        let wait = self.meter.throttle.charge(self.meter.clock.as_ref(), frames.len());
        self.meter.counters.count_traffic(0, frames.len() as u64);
        self.write_piece(frames.into(), wait).await?;
        let mut answers = Vec::new();
        for _ in questions {
            match self.receive_answer().await? {
                DataAnswer::Hashes(hashes) => answers.push(hashes),
                other => return Err(unexpected_answer_error(other)),
            }
        }
        Ok(answers)
    }

    /// Sends one extent. If `slot` is given, that transfer slot is periodically yielded to waiting senders.
    pub async fn send_extent(
        &mut self,
        extent: EncodedExtent,
        slot: Option<&mut TransferSlot>,
    ) -> Result<(), SessionError> {
        self.write_frame(extent.frame, extent.data_bytes, slot).await
    }

    /// Starts a change set, and waits until the replica host is ready for its extents.
    pub async fn begin_change_set(&mut self, change_set: ChangeSet) -> Result<(), SessionError> {
        self.send(&DataRequest::Begin(change_set)).await?;
        match self.receive_answer().await? {
            DataAnswer::Go => Ok(()),
            other => Err(unexpected_answer_error(other)),
        }
    }

    /// Finishes the change set. Returns the stored point, and whether the host confirmed that it is still the replica
    /// host.
    pub async fn finish_change_set(&mut self, extents: u64) -> Result<(Point, bool), SessionError> {
        self.send(&DataRequest::End { extents }).await?;
        match self.receive_answer().await? {
            DataAnswer::Acknowledged { point, confirmed } => Ok((point, confirmed)),
            other => Err(unexpected_answer_error(other)),
        }
    }

    /// Closes the session cleanly.
    pub async fn close(mut self) {
        drop(self.send(&DataRequest::Bye).await);
        drop(self.stream.shutdown().await);
    }

    async fn send(&mut self, request: &DataRequest) -> Result<(), SessionError> {
        self.write_frame(encode(request)?.into(), 0, None).await
    }

    /// Writes one frame, in pieces if a bandwidth limit applies.
    async fn write_frame(
        &mut self,
        mut frame: Bytes,
        mut data_bytes: u64,
        mut slot: Option<&mut TransferSlot>,
    ) -> Result<(), SessionError> {
        while !frame.is_empty() {
            if let Some(slot) = slot.as_deref_mut() {
                unless_answered(&mut self.answers, async {
                    slot.yield_if_expired().await;
                    Ok(())
                })
                .await?;
            }
            let piece = frame.split_to(self.meter.throttle.max_write_bytes().min(frame.len()));
            let wait = self.meter.throttle.charge(self.meter.clock.as_ref(), piece.len());
            self.meter.counters.count_traffic(std::mem::take(&mut data_bytes), piece.len() as u64);
            self.write_piece(piece, wait).await?;
        }
        Ok(())
    }

    /// Writes a piece of a frame after `wait`, which does not count as a stall.
    async fn write_piece(&mut self, piece: Bytes, wait: Duration) -> Result<(), SessionError> {
        let Self { stream, answers, keepalives, .. } = self;
        let written = async {
            if !wait.is_zero() {
                sleep(wait).await;
            }
            match unless_stalled(keepalives, stream.write_chunk(piece)).await {
                Some(written) => written.map_err(|error| SessionError::Lost(error.to_string())),
                None => Err(SessionError::NoNode("the replica host has stopped accepting data".to_owned())),
            }
        };
        unless_answered(answers, written).await
    }

    async fn receive_answer(&mut self) -> Result<DataAnswer, SessionError> {
        match unless_stalled(&mut self.keepalives, self.answers.recv()).await {
            Some(Some(answer)) => answer.map_err(SessionError::Lost),
            Some(None) => Err(SessionError::Lost("the connection to the replica host was closed".to_owned())),
            None => Err(SessionError::NoNode("the replica host does not answer".to_owned())),
        }
    }
}

fn encode(request: &DataRequest) -> Result<Vec<u8>, SessionError> {
    frame::encode(request, Alpn::Data.frame_max()).map_err(|error| SessionError::Lost(error.to_string()))
}

/// Runs `work`, or returns `None` if the replica host reports no progress for [`STALL_TIMEOUT`].
async fn unless_stalled<T>(keepalives: &mut watch::Receiver<()>, work: impl Future<Output = T>) -> Option<T> {
    let mut work = pin!(work);
    loop {
        tokio::select! {
            biased;
            result = &mut work => return Some(result),
            Ok(()) = keepalives.changed() => {}
            () = sleep(STALL_TIMEOUT) => return None,
        }
    }
}

/// Runs `work`, but fails if the replica host replies first. A reply in the middle of a change set is always an error.
async fn unless_answered<T>(
    answers: &mut mpsc::Receiver<Result<DataAnswer, String>>,
    work: impl Future<Output = Result<T, SessionError>>,
) -> Result<T, SessionError> {
    tokio::select! {
        biased;
        early = answers.recv() => Err(match early {
            Some(Ok(answer)) => unexpected_answer_error(answer),
            Some(Err(error)) => SessionError::Lost(error),
            None => SessionError::Lost("the connection to the replica host was closed".to_owned()),
        }),
        result = work => result,
    }
}

fn unexpected_answer_error(answer: DataAnswer) -> SessionError {
    match answer {
        DataAnswer::Moved(to) => SessionError::Moved(Box::new(to)),
        DataAnswer::Refused(refusal) => SessionError::Refused(refusal),
        DataAnswer::Hashes(_) | DataAnswer::Go | DataAnswer::Acknowledged { .. } | DataAnswer::Working => {
            SessionError::Lost("the replica host sent an answer that was not requested (protocol error)".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn replication_session_times_out_only_when_replica_host_stops_making_progress() {
        let ((works, mut working), began) = (watch::channel(()), Instant::now());
        let hangs_after_an_hour = async {
            for _ in 0..120 {
                sleep(STALL_TIMEOUT / 2).await;
                works.send_replace(());
            }
            std::future::pending::<()>().await;
        };
        assert_eq!(unless_stalled(&mut working, hangs_after_an_hour).await, None);
        assert_eq!(began.elapsed(), STALL_TIMEOUT * 61);
    }
}
