//! Failback from a site that has no disk space for recovery points. The home site reads the VM's disks directly.
//!
//! The *last images* that the VM leaves here are newer than every local recovery point. They are kept as a branch, and
//! a failover starts from them until the home site has sent a newer point.

use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::message::rounds::UNSTORED;
use landfall_proto::model::{Goal, PointName, PromotionId};
use landfall_proto::planted::Bug;
use landfall_proto::{Refusal, planted};
use serde::{Deserialize, Serialize};

use super::forks::failover_changed_error;
use super::{Entry, State};

/// The disk images that a VM left here after a failback without recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastImages {
    /// The branch that contains the images.
    pub branch: PromotionId,
    /// The host that stores the branch.
    pub host: MemberId,
    /// The recovery point on which the images are based.
    pub base: PointName,
    /// The images are newer than all points up to this number.
    pub newer_than: u64,
    /// When the VM left.
    pub at: UnixMillis,
    /// The failover that starts from the images, if any.
    pub resumed_by: Option<PromotionId>,
}

/// Returns true if the failback of `vm` reads its disks directly. The VM creates no recovery points meanwhile.
pub fn serves_disks(state: &State, vm: VmId) -> bool {
    state
        .site
        .served_disks
        .get(&vm)
        .is_some_and(|(token, _)| state.outbound(vm).is_some_and(|outbound| outbound.token == *token))
}

/// Returns the images that a failback of `vm` left at this site.
pub fn last_images(state: &State, vm: VmId) -> Option<LastImages> {
    state.site.last_images.get(&vm).copied()
}

/// Returns the last images of `vm` if a failover should start from them instead of the replica's `newest` point.
pub fn images_to_resume(state: &State, vm: VmId, newest: u64) -> Option<LastImages> {
    let holder = state.replicas.get(&vm)?.holder;
    last_images(state, vm).filter(|images| images.host == holder && newest <= images.newer_than)
}

impl State {
    pub(super) fn serve_disks(&mut self, vm: VmId, token: PromotionId, newest: u64) -> Result<(), Refusal> {
        self.outbound(vm)
            .filter(|outbound| outbound.token == token && !outbound.is_last)
            .ok_or_else(|| failover_changed_error(vm))?;
        self.site.served_disks.put(vm, (token, newest));
        Ok(())
    }

    /// Records the images that `vm` leaves behind when it is handed back, if the failback read its disks directly.
    pub(super) fn record_last_images(&mut self, entry: Entry, vm: VmId) {
        let token = self.site.outbound.get(&vm).map(|outbound| outbound.token);
        let served =
            self.site.served_disks.take(&vm).map(|served| *served).filter(|(served, _)| Some(*served) == token);
        self.site.last_images.take(&vm);
        if let Some(((_, newer_than), run)) = served.zip(self.running(vm))
            && let Some((base, promotion)) = run.point.zip(self.promotions.get(&vm))
        {
            self.site.last_images.put(
                vm,
                LastImages {
                    branch: run.id,
                    host: promotion.holder,
                    base,
                    newer_than,
                    at: entry.wall,
                    resumed_by: None,
                },
            );
        }
    }

    pub(super) fn forget_last_images(&mut self, vm: VmId, branch: PromotionId) {
        self.site.last_images.take_if(&vm, |images| images.branch == branch);
    }

    /// Returns the start point for failover `id`. This is `chosen`, unless the failover wants the newest state and the
    /// last images are newer: then it claims those images and starts from their base point.
    pub(super) fn resume_last_images(&mut self, vm: VmId, id: PromotionId, chosen: PointName) -> PointName {
        let is_newest = chosen.sequence == UNSTORED
            || self.site.run_of(vm).is_some_and(|(run, _)| run.goal == Goal::Failover && run.options.before.is_none());
        let images =
            images_to_resume(self, vm, chosen.sequence).filter(|_| is_newest && !planted::is(Bug::LastImagesIgnored));
        let Some(images) = images else { return chosen };
        self.site.last_images.put(vm, LastImages { resumed_by: Some(id), ..images });
        images.base
    }
}
