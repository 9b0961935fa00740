//! Executes the requests of an admitted replication session on the replica's store.

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::message::control::Traffic;
use landfall_proto::message::data::{ChangeSet, DataAnswer, DataRequest};
use landfall_replica::folder::{Begun, ReplicaStore};
use landfall_replica::image::extent;
use landfall_replica::pack::Unpacker;
use landfall_vm::aside::wait;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{AdmittedSession, Receiver};
use crate::replica_host::copies::forwarding::Forwarder;
use crate::replica_host::replicas::space::meter::SpaceMeter;

impl Receiver {
    /// Processes a session's requests until the channel closes or a request fails. Performs blocking I/O.
    pub(super) fn process_requests(
        &self,
        admitted: &AdmittedSession,
        mut requests: mpsc::Receiver<DataRequest>,
        answers: &mpsc::Sender<DataAnswer>,
    ) {
        let (mut has_received_data, mut unpacker) = (false, Unpacker::default());
        let (node, pending) = (self.node.clone(), self.pending.clone());
        let mut forwarder = Forwarder::new(node, pending, admitted.vm, admitted.epochs);
        let mut meter = SpaceMeter::new(self.replicas.space.clone(), admitted.vm);
        while let Some(request) = wait(requests.recv()) {
            let request = unpacker.whole(request);
            let has_data = matches!(request, Ok(DataRequest::Extent(_)));
            let answer = match request
                .and_then(|request| self.process_request(admitted, (&mut forwarder, &mut meter), request))
            {
                Ok(answer) => {
                    if has_data && !has_received_data {
                        has_received_data = true;
                        self.report_receiving(admitted);
                    }
                    if matches!(answer, Some(DataAnswer::Acknowledged { .. })) {
                        self.replicas.space.record_staging(admitted.vm, None);
                    }
                    answer
                }
                Err(refusal) => {
                    tracing::info!(vm = %admitted.vm, %refusal, "change set refused");
                    self.replicas.space.record_staging(admitted.vm, Some(&refusal));
                    Some(self.error_answer(admitted, refusal))
                }
            };
            if let Some(answer) = answer {
                let is_last = matches!(answer, DataAnswer::Refused(_) | DataAnswer::Moved(_));
                if wait(answers.send(answer)).is_err() || is_last {
                    return;
                }
            }
        }
    }

    /// Records the event for the first disk data of a session, when the replica starts to catch up with its primary.
    fn report_receiving(&self, admitted: &AdmittedSession) {
        let (AdmittedSession { vm, epochs, .. }, primary) = (admitted, admitted.source.site());
        let message = format!("{} is receiving replication data for {vm} from {primary}", self.node.name);
        let event = Happening::info("replica_receiving", message).vm(*vm).node(&self.node.name);
        self.node.events.record(event.with("epoch", &epochs.assignment));
    }

    /// Returns true if `set` becomes a retained recovery point. Also updates the number of points to keep, which may
    /// have changed during the session.
    fn decide_retention(
        &self,
        admitted: &AdmittedSession,
        store: &mut ReplicaStore,
        set: &ChangeSet,
    ) -> Result<bool, Refusal> {
        let replica = self.session_replica(admitted)?;
        // Do not reset the number for a failed-over VM, where it may have been lowered to free disk space.
        if admitted.local_fork.is_none() {
            store.set_recovery_points(replica.recovery_points)?;
        }
        Ok(self.replicas.retention.should_retain(&replica, store, set))
    }

    /// Starts or resumes staging `set`, here and on the second copies. Returns it as this host has decided to retain it.
    fn begin_change_set(
        &self,
        admitted: &AdmittedSession,
        store: &mut ReplicaStore,
        forwarder: &mut Forwarder,
        set: ChangeSet,
    ) -> Result<ChangeSet, Refusal> {
        self.check_session(admitted, true)?;
        let stays = !set.tip.is_part() && self.decide_retention(admitted, store, &set)?;
        let set = ChangeSet { stays, ..set };
        // A resumed change set keeps its original arrival time.
        let at = store.date_of(set.tip).unwrap_or_else(|| self.node.outside.clock.wall());
        store.date(set.tip, at);
        let begun = store.begin(&admitted.epochs, &set)?;
        self.replicas.retention.changes.hold_replaced_point(admitted.vm, store, &set);
        match begun {
            Begun::Staging(0) => forwarder.begin_change_set(store, &set),
            Begun::Staging(_) | Begun::Whole | Begun::Listed => forwarder.defer_change_set(),
        }
        Ok(set)
    }

    fn process_request(
        &self,
        admitted: &AdmittedSession,
        (forwarder, meter): (&mut Forwarder, &mut SpaceMeter),
        request: DataRequest,
    ) -> Result<Option<DataAnswer>, Refusal> {
        let AdmittedSession { vm, epochs, store, .. } = admitted;
        let mut store = self.lock_when_thawed(*vm, store);
        match request {
            DataRequest::Compare { disk, node_bytes, first, count } => {
                store.hashes(&disk, node_bytes, first, count).map(|hashes| Some(DataAnswer::Hashes(hashes)))
            }
            DataRequest::Begin(set) => {
                let set = self.begin_change_set(admitted, &mut store, forwarder, set)?;
                meter.reset(store.partly_staged_bytes().unwrap_or_default(), store.growth_by(&set));
                meter.parts_bytes = store.space_for_parts();
                Ok(Some(DataAnswer::Go))
            }
            DataRequest::Extent(extent) => {
                if let Err(refusal) = meter.reserve_extent(&store, &extent) {
                    // The change set does not fit, so release its disk space for other VMs.
                    if store.partly_staged_bytes().is_some() {
                        store.check_session(epochs)?;
                        store.drop_staged()?;
                        if meter.parts_bytes > 0 {
                            store.drop_parts()?;
                        }
                    }
                    return Err(refusal);
                }
                store.append(epochs, &extent)?;
                self.replicas.retention.changes.hear_data(*vm);
                let traffic = Traffic { sent_bytes: extent::length(&extent), wire_bytes: 0 };
                self.replicas.statistics.record_traffic(*vm, traffic);
                forwarder.forward_extent(extent);
                Ok(None)
            }
            DataRequest::End { extents } => {
                // Last chance to honor a pause: a fully staged change set blocks moves and copies until it is applied.
                self.check_session(admitted, true)?;
                let started_at = Instant::now();
                forwarder.end_change_set(extents);
                store.finish(epochs, extents)?;
                let (assignment, elapsed) = ((*vm, epochs.assignment), started_at.elapsed());
                let point = self.commit_staged(assignment, &mut store, forwarder, elapsed, &|| {
                    self.check_session(admitted, false)
                })?;
                meter.reset(0, None);
                let confirmed = wait(self.confirmed.ensure_fresh(&self.node));
                Ok(Some(DataAnswer::Acknowledged { point, confirmed }))
            }
            DataRequest::ExtentPacked(_) | DataRequest::Bye => Ok(None),
            DataRequest::Fill(_) | DataRequest::FillPacked(_) => {
                Err(Refusal::outdated("the sender is older than 0.7.0"))
            }
        }
    }
}
