//! What a forwarder checks and tells the third site about each recovery point.

use landfall_proto::extension::{ExtensionRequest, ExtensionStep};
use landfall_proto::model::{KnownDisk, PointName, SeenDisk};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::{PointEntry, ReplicaStore};
use landfall_store::State;
use tokio::sync::OwnedMutexGuard;

use super::SourceReader;
use super::points::{SourcePoint, not_ready_error};
use crate::codes;
use crate::node::workers::blocking::blocking;
use crate::send::destination::Destination;
use crate::send::transport::session::{Session, SessionError};
use crate::send::transport::third_site::ask_third_site;

impl SourceReader {
    /// Fails if a failover has begun or ended since this forwarder started, so that the point which it has just pinned
    /// may not belong to its outage mark. Also fails while that point may lack writes, which the third site would never
    /// learn.
    pub(super) fn check_forwardable(&self) -> Result<(), Refusal> {
        let Destination::ThirdSite(far, mark) = &self.destination else { return Ok(()) };
        let (state, vm) = (self.node.state(), self.primary.vm.id);
        let is_pending = self.replicas.retention.changes.comparisons(vm).confirmed_point().is_some();
        if is_pending && !state.vm(vm).is_failed_over() {
            return Err(not_ready_error("the VM's site has not finished comparing the VM's volumes with this replica"));
        }
        match state.vm(vm).forwarding_target() == Some(far) && state.vm(vm).wanted_mark() == *mark {
            true => Ok(()),
            false => Err(not_ready_error("a failover of the VM has just begun or ended")),
        }
    }

    /// Fails if this is a forwarder, and `point` of `store` could set the third site back. Otherwise returns the number
    /// under which the store has had that site's newest point, if it has.
    ///
    /// A store that has had that point returns to older data only by an operator's choice.
    pub(super) async fn check_third_site_point(
        &self,
        store: OwnedMutexGuard<ReplicaStore>,
        point: &PointEntry,
        session: &Session,
    ) -> Result<Option<u64>, Refusal> {
        let Destination::ThirdSite(far, _) = &self.destination else { return Ok(None) };
        let root = session.newest_point().map(|newest| newest.root);
        let Some(known) = blocking(move || store.prepare_forwarding(root)).await? else { return Ok(None) };
        if point.sequence >= known.from || planted::is(Bug::OlderPointForwarded) {
            return Ok(known.is_own.then_some(known.from));
        }
        let (state, vm) = (self.node.state(), self.primary.vm.id);
        let message =
            format!("this replica has never had the newest recovery point at {far}, so it may have older data");
        Err(Refusal::new(Class::Refused, codes::OLDER_THAN_THIRD_SITE, message).remedy(format!(
            "forwarding resumes with the VM's next recovery point. If the VM's site is lost, fail over at {far}; or, to \
             replace the newest point at {far} with this data, run `landfall vm resync {vm}` at {}",
            state.cap().unwrap_or(far)
        )))
    }

    /// Returns true if this is a forwarder, and the third site's newest point is `point`.
    pub(super) fn is_forwarded(&self, point: &PointEntry, session: &Session) -> bool {
        matches!(self.destination, Destination::ThirdSite(..))
            && session.newest.is_some_and(|tip| !tip.is_part() && tip.root == point.root)
            && session.newest_point().is_some_and(|newest| newest.taken_at == point.taken_at)
    }

    /// Tells the third site the disks of `point`, which gets the number `sequence` there, and has it hold its newest
    /// point unless `point` descends from that. `compared` is what the hashes have shown about the disks.
    pub(super) async fn describe_to_third_site(
        &self,
        session: &Session,
        point: &SourcePoint,
        sequence: u64,
        compared: Vec<SeenDisk>,
    ) -> Result<(), SessionError> {
        let Destination::ThirdSite(far, mark) = &self.destination else { return Ok(()) };
        let (state, vm, entry) = (self.node.state(), self.primary.vm.id, point.pinned.entry());
        let name = PointName { sequence: entry.sequence, root: entry.root };
        let newest = session.newest_point();
        let ancestor = point.forwarded_as.and(newest).and_then(|newest| state.vm(vm).forwarded_ancestor(newest.root));
        let replaces =
            newest.filter(|newest| ancestor.is_none() && newest.root != name.root).map(|newest| newest.sequence);
        let disks = self.identify_disks(&state, name.sequence, point.forwarded_as, compared);
        let failover = mark.map(|mark| mark.failover);
        ask_third_site(&self.node, far, ExtensionRequest::Describe { vm, failover, point: sequence, disks, replaces })
            .await?;
        if ancestor.is_none_or(|ancestor| ancestor.root != name.root) {
            let step = ExtensionStep::WillForward {
                point: name,
                base: newest.map(|newest| newest.root),
                breaks: point.breaks,
            };
            self.node.proposer.commit_change(step.change(vm)).await?;
        }
        Ok(())
    }

    /// Returns the disks of `point` as this site has identified them, so that the third site follows renamed and replaced
    /// disks in the same way.
    fn identify_disks(
        &self,
        state: &State,
        point: u64,
        forwarded_as: Option<u64>,
        compared: Vec<SeenDisk>,
    ) -> Vec<SeenDisk> {
        let disks_at = |point: u64| Some(state.vm(self.primary.vm.id).disks_at(point)?.disks);
        let has_all =
            |known: &&[KnownDisk]| compared.iter().all(|seen| known.iter().any(|disk| disk.target == seen.target));
        let Some(known) = disks_at(point).filter(has_all) else { return compared };
        let earlier = forwarded_as.and_then(disks_at).filter(|earlier| !earlier.is_empty());
        let keeps_data = |disk: &KnownDisk| match earlier {
            Some(earlier) => earlier.iter().any(|old| old.id == disk.id && old.target == disk.target),
            None => compared.iter().any(|seen| seen.target == disk.target && seen.keeps_data),
        };
        // The same image would make a new disk continue the one that it has replaced.
        let is_new = |disk: &KnownDisk| earlier.is_some_and(|earlier| earlier.iter().all(|old| old.id != disk.id));
        let describe = |disk: &KnownDisk| SeenDisk {
            target: disk.target.clone(),
            image: disk.image.filter(|_| !is_new(disk)),
            keeps_data: keeps_data(disk),
        };
        known.iter().map(describe).collect()
    }
}
