//! What a forwarder checks and tells the third site about each recovery point.

use landfall_proto::Refusal;
use landfall_proto::internal::{ExtensionRequest, ExtensionStep};
use landfall_proto::message::point::{Point, PointState};
use landfall_proto::model::{KnownDisk, PointName, SeenDisk};
use landfall_replica::folder::PointEntry;
use landfall_store::State;
use landfall_store::internal::{forwarded_ancestor, forwarding_target, wanted_mark};

use super::SourceReader;
use super::points::{SourcePoint, not_ready_error};
use crate::send::destination::Destination;
use crate::send::transport::session::{Session, SessionError};
use crate::send::transport::third_site::ask_third_site;

fn newest_point(session: &Session) -> Option<&Point> {
    session.points.iter().rfind(|point| point.state != PointState::Unreachable)
}

impl SourceReader {
    /// Fails if a failover has begun or ended since this forwarder started, so that the point which it has just pinned
    /// may not belong to its outage mark.
    pub(super) fn check_forwardable(&self) -> Result<(), Refusal> {
        let Destination::ThirdSite(far, mark) = &self.destination else { return Ok(()) };
        let (state, vm) = (self.node.state(), self.primary.vm.id);
        match forwarding_target(&state, vm) == Some(far) && wanted_mark(&state, vm) == *mark {
            true => Ok(()),
            false => Err(not_ready_error("a failover of the VM has just begun or ended")),
        }
    }

    /// Returns true if this is a forwarder, and the third site's newest point is `point`.
    pub(super) fn is_forwarded(&self, point: &PointEntry, session: &Session) -> bool {
        matches!(self.destination, Destination::ThirdSite(..))
            && session.newest.is_some_and(|tip| !tip.is_part() && tip.root == point.root)
            && newest_point(session).is_some_and(|newest| newest.taken_at == point.taken_at)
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
        let newest = newest_point(session);
        let ancestor = newest.and_then(|newest| forwarded_ancestor(&state, vm, newest.root));
        let replaces =
            newest.filter(|newest| ancestor.is_none() && newest.root != name.root).map(|newest| newest.sequence);
        let disks = self.identify_disks(&state, name, ancestor, compared);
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
        point: PointName,
        ancestor: Option<PointName>,
        compared: Vec<SeenDisk>,
    ) -> Vec<SeenDisk> {
        let disks_at = |point: PointName| Some(state.site.disks_at(self.primary.vm.id, point.sequence)?.disks);
        let has_all =
            |known: &&[KnownDisk]| compared.iter().all(|seen| known.iter().any(|disk| disk.target == seen.target));
        let Some(known) = disks_at(point).filter(has_all) else { return compared };
        let earlier = ancestor.and_then(disks_at).filter(|earlier| !earlier.is_empty());
        let keeps_data = |disk: &KnownDisk| match earlier {
            Some(earlier) => earlier.iter().any(|old| old.id == disk.id && old.target == disk.target),
            None => compared.iter().any(|seen| seen.target == disk.target && seen.keeps_data),
        };
        let describe = |disk: &KnownDisk| SeenDisk {
            target: disk.target.clone(),
            image: disk.image,
            keeps_data: keeps_data(disk),
        };
        known.iter().map(describe).collect()
    }
}
