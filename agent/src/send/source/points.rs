//! Sends the points of a failed-over VM to its next destination, before its replication is reversed (R21).
//!
//! That can take days. Meanwhile the VM's own sender keeps the marks, and goes on making points. This second sender only
//! reads those points: it compares the newest with the destination, sends what differs in parts, and begins again.

use std::sync::Arc;
use std::time::Duration;

use landfall_api::shapes::words::Activity;
use landfall_proto::id::{SenderEpoch, VmId};
use landfall_proto::message::control::SenderFigures;
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::model::{Primary, SeenDisk};
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::PinnedPoint;
use landfall_replica::image::{Blocks, ChangeSetWriter, IndexForm};
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;

use super::baseline;
use super::instant::disk_identity;
use crate::codes;
use crate::decide::failover::own_points::next_destination;
use crate::decide::send::resync::Indexes;
use crate::node::blocking::blocking;
use crate::send::senders::{Senders, Source};
use crate::send::spool::backlog::{Backlog, DiskBacklog};
use crate::send::spool::folder::SenderFolder;
use crate::send::transport::session::{Session, SessionError};
use crate::send::{Sender, SenderState};

/// After a point that has taken less, the VM's own sender has little to catch up on.
const SHORT: Duration = Duration::from_secs(60);

impl Senders {
    /// How the points of `vm` are sent from this host, whatever the epoch.
    fn instructions_ahead(&self, state: &State, vm: VmId) -> Option<Primary> {
        let to = next_destination(state, vm)?.clone();
        let sending = state.sending(vm).filter(|one| one.sender == Some(self.node().me) && one.paused.is_none())?;
        Some(Primary { to, resync: None, ..sending })
    }

    /// Begins to send the points of `vm` to its next destination, which has agreed to keep a replica.
    pub(crate) async fn send_ahead(&self, vm: VmId) -> Result<(), Refusal> {
        let state = self.node().state();
        let Some((primary, replica)) = self.instructions_ahead(&state, vm).zip(state.replicas.get(&vm)) else {
            return Ok(());
        };
        // That site knows the VM as it was before the failover.
        if primary.vm.disks != replica.vm.disks {
            crate::send::senders::disk_layout::check_limits(&state, &primary.vm, &primary.to)?;
            self.place(&primary.to, &primary.vm, primary.frequency, primary.recovery_points).await?;
        }
        *self.sender_folder(vm).sent_ahead.lock() = None;
        // Above every earlier sender of this site, and below the one that follows.
        let primary = Primary { sender_epoch: SenderEpoch(state.applied), ..primary };
        let running = self.start(&state, &primary, None, Source::Points)?;
        self.ahead.lock().insert(vm, running);
        Ok(())
    }

    /// Ends those whose VM, host or destination has changed, and those that have broken off.
    pub(in crate::send) fn reconcile_ahead(&self, state: &State) {
        self.ahead.lock().retain(|vm, running| {
            let Primary { sender_epoch, limit, .. } = running.primary.clone();
            let wanted = self.instructions_ahead(state, *vm).map(|wanted| Primary { sender_epoch, limit, ..wanted });
            let is_broken = running.task.is_finished() && self.sender_folder(*vm).sent_ahead.lock().is_none();
            wanted.as_ref() == Some(&running.primary) && !is_broken
        });
    }

    /// The figures of the sender of the points of `vm`, if it has one.
    pub(crate) fn figures_ahead(&self, vm: VmId) -> Option<SenderFigures> {
        let state = self.node().state();
        let all = self.ahead.lock();
        let running = all.get(&vm).filter(|running| next_destination(&state, vm) == Some(&running.primary.to))?;
        Some(running.figures.borrow().clone())
    }

    /// Whether the reversal of `vm` has nothing more to wait for.
    pub(crate) fn has_sent_ahead(&self, vm: VmId) -> bool {
        self.figures_ahead(vm).is_some_and(|figures| {
            // That site has started the VM too. Only a primary can learn of such a branch.
            let is_branched = figures.fault.is_some_and(|fault| Code::of(&fault) == Some(Code::FailedOver));
            is_branched || self.sender_folder(vm).sent_ahead.lock().is_some()
        })
    }
}

fn not_yet(why: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::NOT_SENT, format!("the VM's newest recovery point cannot be sent yet: {why}"))
        .remedy("this is retried automatically; if the problem persists, run `landfall doctor`")
}

impl Sender {
    /// Sends the newest point again and again, until that is quick or gets no quicker. Then tells the VM's `own` folder.
    pub(in crate::send) async fn run_ahead(mut self, own: SenderFolder) {
        let mut line = SenderState { reads_points: true, ..SenderState::default() };
        *self.sender_folder.form.lock() = IndexForm::Leaves;
        let empty = self.in_folder(|folder| folder.remove().and_then(|()| folder.indexes().map(drop)));
        if let Err(refusal) = empty.await {
            tracing::warn!(vm = %self.primary.vm.name, %refusal, "failed to clear the staging directory for sending recovery points");
        }
        let mut before = Duration::MAX;
        loop {
            let began = self.node.outside.clock.now();
            Box::pin(self.one_cycle(&mut line)).await;
            line.first_copy = None;
            let took = self.node.outside.clock.now().since(began);
            if !line.doubt && (took < SHORT || took >= before) {
                break;
            }
            before = took;
        }
        drop(self.in_folder(SenderFolder::remove).await);
        *own.traffic_ahead.lock() = Some(self.tally.traffic());
        *own.sent_ahead.lock() = line.record.acknowledged.map(|content| content.tip.root);
    }

    /// Has the first sender after a reversal show the comparison and the traffic of the points that went ahead.
    pub(in crate::send) fn follow_ahead(&self, session: &Session) -> Result<(), Refusal> {
        let Some(traffic) = self.sender_folder.traffic_ahead.lock().take_if(|_| !self.is_own()) else { return Ok(()) };
        self.tally.count_traffic(traffic.sent_bytes, traffic.wire_bytes);
        self.record_comparison(session, Indexes::Whole)
    }

    /// Spools the next part of the point that is being sent, or the change set that lists it.
    pub(in crate::send) async fn take_flight_of_point(
        &self,
        line: &mut SenderState,
        session: &mut Session,
    ) -> Result<(), SessionError> {
        let saved = self.saved_backlog().await?.filter(|saved| saved.base == session.newest);
        let mut backlog = match saved.filter(|_| line.point.is_some()) {
            Some(saved) => saved,
            None => self.begin_point(line, session).await?,
        };
        session.is_prepared = true;
        backlog = Box::pin(self.survey(line, session, backlog)).await?;
        while backlog.left_bytes() > 0 && line.flight.is_none() {
            self.activity(Activity::Copying);
            backlog = Box::pin(self.take_part(line, backlog)).await?;
        }
        match line.point.clone().filter(|_| line.flight.is_none()) {
            Some(point) => Ok(self.close_point(line, &backlog, &point).await?),
            None => Ok(()),
        }
    }

    /// Pins the newest point, and returns the backlog of a destination that may have anything.
    async fn begin_point(&self, line: &mut SenderState, session: &mut Session) -> Result<Backlog, SessionError> {
        self.drop_backlog(line).await?;
        line.point = None;
        let replica = self.node.state().replicas.get(&self.primary.vm.id).cloned();
        let mut store = self.replicas.forked(&replica.ok_or_else(|| not_yet("the VM's failover has ended"))?).await?;
        let folder = self.sender_folder.clone();
        let pinning = blocking(move || {
            let _turn = folder.enter();
            let newest = folder.take_indexes(&mut store)?;
            store.pin(Some(
                newest.ok_or_else(|| not_yet("a large batch of the VM's changes is still being saved"))?.sequence,
            ))
        });
        let point = pinning.await?;
        let disks = point.entry().specs();
        if !disks.iter().map(|(spec, _)| spec).eq(&self.primary.vm.disks) {
            return Err(not_yet("the VM's disk layout changed after the point was created").into());
        }
        let mut backlog = Backlog::new(&self.primary, session.newest);
        for (spec, root) in disks {
            let mut disk = DiskBacklog { is_aligned: false, ..DiskBacklog::sent(spec.clone(), root) };
            if baseline::is_new_there(session, &spec).await? {
                disk = self.without_data(&spec).await?;
                disk.left = Blocks::all(spec.bytes);
                disk.is_replaced = session.lists_points();
            }
            backlog.disks.push(disk);
        }
        line.point = Some(Arc::new(point));
        Ok(self.in_folder(move |folder| backlog.save(folder).map(|()| backlog)).await?)
    }

    /// Spools the empty change set that makes a point of the parts, if those add up to `point`.
    async fn close_point(&self, line: &mut SenderState, backlog: &Backlog, point: &PinnedPoint) -> Result<(), Refusal> {
        let entry = point.entry();
        line.progress = None;
        if backlog.disks.iter().map(|disk| disk.root).ne(entry.disks.iter().map(|disk| disk.root)) {
            line.point = None;
            line.wrong_roots += 1;
            let message = format!("recovery point {} does not match its checksum", entry.sequence);
            return Err(Refusal::new(Class::Failed, codes::DAMAGED, message).remedy(format!(
                "run `landfall point verify {}` to check and repair the replica",
                self.primary.vm.id
            )));
        }
        let sequence = line.next_point(backlog.base);
        let of_guest = backlog.disks.iter().filter(|disk| is_disk_of_guest(disk.spec.target.as_str()));
        let seen = of_guest.map(|disk| SeenDisk {
            target: disk.spec.target.clone(),
            image: None,
            keeps_data: !disk.is_replaced,
        });
        disk_identity::announce(&self.node, &self.primary, sequence, seen.collect()).await?;
        let change_set = ChangeSet {
            base: backlog.base,
            tip: Tip { sequence, root: entry.root },
            disks: entry.specs(),
            taken_at: entry.taken_at,
            consistency: entry.consistency,
            stays: false,
            resume_at: 0,
        };
        let sealed = change_set.clone();
        self.in_folder(move |folder| ChangeSetWriter::create(&folder.spool(), None)?.seal(Some(&sealed))).await?;
        line.flight = Some(change_set);
        Ok(())
    }
}
