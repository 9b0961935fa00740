//! Sending one VM: the cycle that takes an instant, sends what changed, and follows its replica wherever it goes.
//!
//! A failed cycle leaves its change set in the spool, and the next try resumes it at the holder's position. The sender
//! reads its disks again only if the holder's newest content belongs to another history.
//!
//! The sender keeps an index of what the holder has, and spools the blocks that differ. If the VM service says
//! what was written, only that is read, and the index is updated in place. Whatever is too much for one spool becomes a `backlog`, which
//! goes in `rounds` of parts. Those are read directly (`direct`) or in
//! slices (`slices`), so that a migration never waits for a copy. The index follows a VM that migrates (`borrow`). Once a week the cycles also
//! read the disks, a slice each, to check the tracking (`check`).

pub(crate) mod schedule;
pub mod seed;
pub mod senders;
pub mod source;
pub mod spool;
pub mod statistics;
pub mod transport;

mod moved;
mod state;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::words::Activity;
use landfall_proto::Refusal;
use landfall_proto::alpn::Alpn;
use landfall_proto::client::BrokerClient;
use landfall_proto::endpoint::Target;
use landfall_proto::id::NodeName;
use landfall_proto::level::Form;
use landfall_proto::message::broker::Location;
use landfall_proto::message::control::{SenderFigures, Traffic};
use landfall_proto::message::data::{Extent, Hello, Tip};
use landfall_proto::model::Primary;
use landfall_replica::image::extent;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::codes;
use crate::decide::send::cycle::{self, Cycle, Failure};
use crate::decide::send::patience::lasting;
use crate::node::Node;
use crate::node::blocking::blocking;
use crate::replica_host::replicas::Replicas;
use crate::send::moved::unless_moved;
use crate::send::schedule::attempt::Sent;
use crate::send::spool::folder::SenderFolder;
use crate::send::spool::record::Record;
use crate::send::state::{SenderState, load};
use crate::send::statistics::tally::Tally;
use crate::send::transport::bandwidth::Pace;
use crate::send::transport::session::{Meter, Session, SessionError};
use crate::send::transport::session_slots::Places;
use crate::send::transport::transfer_slots::Transfers;

/// Extents between the reader of a spool or disk and its session, 2 MiB at most: the network has a window of its own.
const EXTENTS_AHEAD: usize = 4;

/// Redirects followed without a pause: more than a replica can really make in that time.
const REDIRECTS: u32 = 4;

/// The sender of one VM on this node.
pub struct Sender {
    /// This node.
    pub node: Node,
    /// What is sent, and where to.
    pub primary: Primary,
    /// The broker of the replica's cluster.
    pub broker: BrokerClient,
    /// The replicas of this node, of which one is its destination if the VM is failed over.
    pub replicas: Replicas,
    /// Where indexes and the spool are.
    pub sender_folder: SenderFolder,
    /// The figures that the sender reports.
    pub figures: watch::Sender<SenderFigures>,
    /// The last reported location of the replica.
    pub heard: watch::Receiver<Option<Location>>,
    /// Notified when the next change set is wanted immediately.
    pub hurry: Arc<Notify>,
    /// Requests for a point of this moment.
    pub demands: tokio::sync::mpsc::Receiver<schedule::demand::Demand>,
    /// The session slots at other nodes.
    pub places: Places,
    /// How many senders of this node may transfer at the same time.
    pub transfers: Transfers,
    /// How many of them may make first copies at the same time.
    pub copies: Transfers,
    /// Whose disks are compared next.
    pub reading_order: source::disk::reading_order::ReadingOrder,
    /// Its bandwidth limits.
    pub pace: Pace,
    /// Ends a wait when its cause is gone.
    pub nudge: Arc<Notify>,
    /// Its statistics.
    pub tally: Tally,
}

/// What a try has brought to the holder.
enum Landed {
    Part,
    Point,
}

impl Sender {
    /// Sends until the task is dropped.
    pub async fn run(mut self) {
        let relationship = self.primary.created_at;
        let sender_folder = self.sender_folder.clone();
        let loaded = blocking(move || load(&sender_folder, relationship)).await;
        let (record, flight) = loaded.unwrap_or_else(|refusal| {
            tracing::warn!(vm = %self.primary.vm.name, %refusal, "cannot read the VM's saved replication state");
            (Record { relationship, ..Record::default() }, None)
        });
        self.tally.load(&self.sender_folder.folder).await;
        let mut line = SenderState { record, flight, ..SenderState::default() };
        self.show_points(&line);
        self.forget_if_asked(&mut line).await;
        self.hold_back(&line).await;
        let interval = self.interval();
        let mut pace = Cycle::starting(self.node.outside.clock.now(), interval).spread(self.primary.vm.id);
        loop {
            let now = self.node.outside.clock.now();
            let demand = tokio::select! {
                () = sleep(pace.due().since(now)) => None,
                () = self.hurry.notified() => None,
                Some(demand) = self.demands.recv() => Some(demand),
                () = make_room(&mut line) => continue,
            };
            let begun = self.begin_count(&line, &pace);
            match demand {
                Some(demand) => self.meet(&mut line, demand).await,
                None => self.one_cycle(&mut line).await,
            }
            pace.ended(self.node.outside.clock.now());
            self.count(begun, &pace).await;
            self.compare_clocks(&mut line).await;
            self.figures.send_modify(|figures| {
                figures.missed_cycles = pace.missed();
                figures.activity = Activity::Waiting.word().to_owned();
            });
        }
    }

    fn interval(&self) -> Duration {
        let asked = || Duration::from_secs(u32::from(self.primary.frequency).into());
        self.node.config.testing.interval.unwrap_or_else(asked)
    }

    /// Brings one instant to the other side, however many tries it takes.
    async fn one_cycle(&mut self, line: &mut SenderState) {
        let mut failures = 0;
        let mut redirects = 0;
        let mut logged = None;
        let began = self.node.outside.clock.now();
        let before = self.tally.traffic();
        let mut progressed = began;
        loop {
            let error = match Box::pin(self.attempt(line)).await {
                Ok(Landed::Part) => {
                    failures = 0;
                    redirects = 0;
                    progressed = self.node.outside.clock.now();
                    self.tally.save(&self.sender_folder.folder).await;
                    continue;
                }
                Ok(Landed::Point) => {
                    let took = self.node.outside.clock.now().since(began);
                    return self.end_cycle(line, took, self.tally.traffic().since(before), failures);
                }
                Err(error) => error,
            };
            line.failed(&error);
            self.tally.save(&self.sender_folder.folder).await;
            if logged.replace(error.refusal()) != Some(error.refusal()) {
                tracing::info!(vm = %self.primary.vm.name, failures, "sending failed: {}", error.refusal());
            }
            match error {
                SessionError::Moved(to) if redirects < REDIRECTS => {
                    redirects += 1;
                    self.follow(line, *to);
                    continue;
                }
                SessionError::NotHere => line.at = None,
                _ => {}
            }

            let is_early = self.node.outside.clock.now().since(progressed) < self.quiet_while_busy();
            if self.show_wait(&error, is_early) {
                sleep(source::disk::busy_wait::PAUSE).await;
                continue;
            }
            let held = schedule::holds::is_held(&error);
            failures += 1;
            if !held {
                self.tally.failed(error.is_of_network());
            }
            let mut jitter = [0];
            self.node.outside.random.fill(&mut jitter);
            let how = error.failure();
            line.silent = line.at.as_ref().map(|at| at.epoch).filter(|_| how == Failure::NoNode);
            let again = cycle::again(failures, how, jitter[0]);
            // A node that reports a pause is the holder, so the CAP need not be asked.
            if again.ask_cap && !held {
                line.at = None;
            }
            let fault = if is_early { error.refusal() } else { lasting(error.refusal()) };
            self.figures.send_modify(|figures| {
                figures.activity = Activity::Retrying.word().to_owned();
                figures.fault = Some(fault);
                figures.reading.0.failures += u64::from(!held);
            });
            self.back_off(line, again.after).await;
            if failures == 1 {
                let message = format!("sending {} failed: {}", self.primary.vm.name, error.refusal());
                self.node.events.record(Happening::warning("sending_failed", message).vm(self.primary.vm.id));
            }
        }
    }

    /// Waits before the next try. A notice that the replica has moved, or is no longer paused, ends the wait.
    async fn back_off(&mut self, line: &SenderState, pause: Duration) {
        let moved = self
            .heard
            .wait_for(|heard| heard.as_ref().is_some_and(|heard| line.heard.is_none_or(|known| known < heard.epoch)));
        tokio::select! {
            () = sleep(pause) => {}
            _ = moved => {}
            () = self.nudge.notified() => {}
        }
    }

    fn end_cycle(&self, line: &SenderState, took: Duration, traffic: Traffic, failures: u32) {
        self.figures.send_modify(|figures| figures.fault = None);
        let point = line.record.points.last().map_or(0, |point| point.sequence);
        let (vm, took_us) = (&self.primary.vm.name, took.as_micros());
        let Traffic { sent_bytes, wire_bytes } = traffic;
        tracing::debug!(%vm, point, sent_bytes, wire_bytes, took_us, failures, "point acknowledged");
    }

    /// One try to bring the point that is due to the holder, or the next part of it.
    async fn attempt(&mut self, line: &mut SenderState) -> Result<Landed, SessionError> {
        let was_unadmitted = std::mem::replace(&mut line.unadmitted, true);
        self.listen(line);
        let at = self.locate(line).await?;
        let mut session = match line.session.take() {
            Some(session) => session,
            None => {
                let session = unless_moved(self.heard.clone(), &at, self.open(line, &at)).await?;
                self.learn(line, &session).await?;
                session
            }
        };
        line.unadmitted = false;
        if was_unadmitted {
            // That fault is over, and the first copy or comparison that follows can take hours.
            self.figures
                .send_modify(|figures| drop(figures.fault.take_if(|fault| fault.code != codes::ZEROES_PENDING)));
        }
        self.reconcile_flight(line, &session).await?;
        if line.flight.is_none() {
            self.take_flight(line, &mut session).await?;
        }
        self.record_flight(line).await;
        let turn = self.transfers.turn(Arc::clone(&self.node.outside.clock)).await;
        let is_part = line.flight.as_ref().is_some_and(|flight| flight.tip.is_part());
        self.activity(if is_part && !session.lists_points() { Activity::Copying } else { Activity::Sending });
        let sent =
            unless_moved(self.heard.clone(), &at, Box::pin(self.send_and_read_ahead(line, &mut session, turn))).await;
        if let Err(error) = &sent {
            self.fall_back(line, error).await?;
        }
        let Sent { answer: sent, next } = sent?;
        session.newest = sent.as_ref().map(|(point, _)| Tip { sequence: point.sequence, root: point.root });
        match sent {
            Some((point, confirmed)) if !is_part => {
                session.points = vec![point.clone()];
                self.acknowledged(line, point, confirmed).await?;
            }
            answer => {
                line.doubt = answer.is_some_and(|(_, confirmed)| !confirmed);
                match next {
                    Some(next) => self.take_next(line, next).await?,
                    None => self.part_landed(line, session.newest).await?,
                }
            }
        }
        if line.doubt {
            line.at = None;
        } else {
            line.session = Some(session);
        }
        Ok(if is_part { Landed::Part } else { Landed::Point })
    }

    /// Does `work` on the sender's files, once no other thread does.
    async fn in_folder<T: Send + 'static>(
        &self,
        work: impl FnOnce(&SenderFolder) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let folder = self.sender_folder.clone();
        blocking(move || {
            let _turn = folder.enter();
            work(&folder)
        })
        .await
    }

    fn activity(&self, activity: Activity) {
        self.figures.send_modify(|figures| activity.word().clone_into(&mut figures.activity));
    }

    async fn open(&mut self, line: &SenderState, at: &Location) -> Result<Session, SessionError> {
        let (vm, epoch, disks) = (self.primary.vm.id, at.epoch, self.primary.vm.disks.clone());
        let hello = match self.is_own() {
            true => Hello::SendOwn { form: Form, vm, epoch, disks },
            false => {
                Hello::Send { vm, epoch, sender_epoch: self.primary.sender_epoch, disks, known: line.record.known() }
            }
        };
        let target = self.data_target(at);
        let clock = Arc::clone(&self.node.outside.clock);
        let meter = Meter { tally: self.tally.clone(), pace: self.pace.clone(), clock };
        let place = self.places.take(target.address).await;
        let opened = Session::open(&self.node.calls, &target, place, &hello, meter).await?;
        self.received_at(at);
        self.figures.send_modify(|figures| figures.route.0 = self.node.calls.route(&target, Alpn::Data));
        Ok(opened)
    }

    fn received_at(&self, at: &Location) {
        let receiver: NodeName = at.node.clone();
        self.figures.send_modify(|figures| {
            figures.receiver = Some(receiver);
            figures.assignment = Some(at.epoch);
        });
    }

    /// Stores the holder's list of points durably: if the holder dies, only the sender knows them.
    async fn learn(&self, line: &mut SenderState, session: &Session) -> Result<(), SessionError> {
        if !line.record.learn(&session.points) {
            return Ok(());
        }
        let record = line.record.clone();
        self.in_folder(move |folder| record.save(&folder.folder)).await?;
        self.show_points(line);
        Ok(())
    }

    fn data_target(&self, at: &Location) -> Target {
        let state = self.node.state();
        let member = match self.is_own() {
            true => state.members.get(&at.member),
            false => state.peers.get(&self.primary.to).and_then(|peer| peer.list.by_id(at.member)),
        };
        Target { cap: self.primary.to.clone(), address: at.data, key: member.map(|member| member.key) }
    }
}

/// Ends an idle session if another VM waits for its slot.
async fn make_room(line: &mut SenderState) {
    match &mut line.session {
        Some(session) => session.slot_wanted().await,
        None => std::future::pending().await,
    }
    if let Some(session) = line.session.take() {
        session.bye().await;
    }
}

/// The bytes that an extent covers.
fn extent_range(extent: &Extent) -> Range<u64> {
    extent.offset..extent.offset + extent::length(extent)
}
