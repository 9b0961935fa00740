//! Executes the requests of an admitted replication session on the replica's store.

use landfall_api::events::Happening;
use landfall_proto::message::control::Traffic;
use landfall_proto::message::data::{COMPARE_MAX, ChangeSet, DataAnswer, DataRequest};
use landfall_proto::{Refusal, feature};
use landfall_replica::folder::{Begun, ReplicaStore};
use landfall_replica::image::extent;
use landfall_replica::image::index::UNKNOWN;
use landfall_replica::pack::Unpacker;
use landfall_vm::aside::wait;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::{Admitted, Receiver};
use crate::replica_host::copies::passing::Passing;
use crate::replica_host::replicas::space::meter::Meter;

impl Receiver {
    /// Processes a session's requests until the channel closes or a request fails. Performs blocking I/O.
    pub(super) fn land(
        &self,
        admitted: &Admitted,
        mut requests: mpsc::Receiver<DataRequest>,
        answers: &mpsc::Sender<DataAnswer>,
    ) {
        let (mut receiving, mut unpacker) = (false, Unpacker::default());
        let (node, pending) = (self.node.clone(), self.pending.clone());
        let mut passing = Passing::new(node, pending, admitted.vm, admitted.epochs);
        let mut meter = Meter::new(self.replicas.clone(), admitted.vm);
        while let Some(request) = wait(requests.recv()) {
            let request = unpacker.whole(request);
            let content = matches!(request, Ok(DataRequest::Fill(_) | DataRequest::Extent(_)));
            let answer = match request.and_then(|request| self.land_one(admitted, (&mut passing, &mut meter), request))
            {
                Ok(answer) => {
                    if content && !receiving {
                        receiving = true;
                        self.tell_receiving(admitted);
                    }
                    if matches!(answer, Some(DataAnswer::Acknowledged { .. })) {
                        self.replicas.record_staging(admitted.vm, None);
                    }
                    answer
                }
                Err(refusal) => {
                    tracing::info!(vm = %admitted.vm, %refusal, "change set refused");
                    self.replicas.record_staging(admitted.vm, Some(&refusal));
                    Some(self.refusal_of(admitted, refusal))
                }
            };
            if let Some(answer) = answer {
                let last = matches!(answer, DataAnswer::Refused(_) | DataAnswer::Moved(_));
                if wait(answers.send(answer)).is_err() || last {
                    return;
                }
            }
        }
    }

    /// Records the event for the first disk data of a session, when the replica starts to catch up with its primary.
    fn tell_receiving(&self, admitted: &Admitted) {
        let Admitted { vm, epochs, primary, .. } = admitted;
        let message = format!("{} is receiving replication data for {vm} from {primary}", self.node.name);
        let event = Happening::info("replica_receiving", message).vm(*vm).node(&self.node.name);
        self.node.events.record(event.with("epoch", &epochs.assignment));
    }

    /// Returns true if `set` becomes a retained recovery point. Also updates the number of points to keep, which may
    /// have changed during the session.
    fn decide_retention(
        &self,
        admitted: &Admitted,
        store: &mut ReplicaStore,
        set: &ChangeSet,
    ) -> Result<bool, Refusal> {
        let replica = self.replica(admitted)?;
        // Do not reset the number for a failed-over VM, where it may have been lowered to free disk space.
        if admitted.own_since.is_none() {
            store.set_recovery_points(replica.recovery_points)?;
        }
        Ok(self.replicas.stays(&replica, store, set))
    }

    fn land_one(
        &self,
        admitted: &Admitted,
        (passing, meter): (&mut Passing, &mut Meter),
        request: DataRequest,
    ) -> Result<Option<DataAnswer>, Refusal> {
        let Admitted { vm, epochs, store, .. } = admitted;
        let mut store = self.thawed(*vm, store);
        match request {
            // Second copies on older versions treat a renamed disk as new, so make the sender send every block.
            DataRequest::Compare { disk, count, .. }
                if store.is_renamed(&disk) && self.node.state().level < feature::RENAMED_DISKS =>
            {
                Ok(Some(DataAnswer::Hashes(vec![UNKNOWN; count.min(COMPARE_MAX) as usize])))
            }
            DataRequest::Compare { disk, node_bytes, first, count } => {
                store.hashes(&disk, node_bytes, first, count).map(|hashes| Some(DataAnswer::Hashes(hashes)))
            }
            DataRequest::Fill(extent) => {
                // Do this before reserving space: the log of an abandoned change set may occupy the last free space.
                store.resume_filling(epochs)?;
                meter.fill(extent::data_length(&extent))?;
                store.fill(epochs, &extent)?;
                self.replicas.received(*vm, Traffic { sent_bytes: extent::length(&extent), wire_bytes: 0 });
                Ok(None)
            }
            DataRequest::Begin(set) => {
                self.check(admitted, true)?;
                if set.tip.is_part() && self.node.state().level < feature::PARTS {
                    return Err(Refusal::invalid("change_set", "a part", "upgrade every host of the replica's site"));
                }
                let stays = !set.tip.is_part() && self.decide_retention(admitted, &mut store, &set)?;
                let set = ChangeSet { stays, ..set };
                // A resumed change set keeps its original arrival time.
                let at = store.date_of(set.tip).unwrap_or_else(|| self.node.outside.clock.wall());
                store.date(set.tip, at);
                match store.begin(epochs, &set)? {
                    Begun::Staging(0) => passing.begin(&store, &set),
                    Begun::Staging(_) | Begun::Whole | Begun::Listed => passing.hold_back(),
                }
                meter.restart(store.partly_staged_bytes().unwrap_or_default(), store.growth_by(&set));
                meter.parts = store.room_of_parts();
                Ok(Some(DataAnswer::Go))
            }
            DataRequest::Extent(extent) => {
                if let Err(refusal) = meter.stage(&store, &extent) {
                    // The change set does not fit, so release its disk space for other VMs.
                    if store.partly_staged_bytes().is_some() {
                        store.check_session(epochs)?;
                        store.drop_staged()?;
                        if meter.parts > 0 {
                            store.drop_parts()?;
                        }
                    }
                    return Err(refusal);
                }
                store.append(epochs, &extent)?;
                self.replicas.received(*vm, Traffic { sent_bytes: extent::length(&extent), wire_bytes: 0 });
                passing.extent(extent);
                Ok(None)
            }
            DataRequest::End { extents } => {
                // Last chance to honor a pause: a fully staged change set blocks moves and copies until it is applied.
                self.check(admitted, true)?;
                let begun = Instant::now();
                passing.end(extents);
                store.finish(epochs, extents)?;
                let (of, own) = ((*vm, epochs.assignment), begun.elapsed());
                let point = self.complete(of, &mut store, passing, own, &|| self.check(admitted, false))?;
                meter.restart(0, None);
                let confirmed = wait(self.confirmed.ensure(&self.node));
                Ok(Some(DataAnswer::Acknowledged { point, confirmed }))
            }
            DataRequest::FillPacked(_) | DataRequest::ExtentPacked(_) | DataRequest::Bye => Ok(None),
        }
    }
}
