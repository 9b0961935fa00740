//! The new images of restored disks, for each host that has yet to point its definition of the VM to them.
//!
//! A row lasts until its host confirms it, even if the VM's replication ends, because that host may be down for long.

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, MemberId, VmId};
use landfall_proto::model::LaunchImage;

use super::State;
use crate::limits;

/// Returns the new images that the VM definitions on `host` may not use yet.
pub fn images_to_follow(state: &State, host: MemberId) -> Vec<(VmId, LaunchImage)> {
    let rows = state.site.new_images.iter().filter(|((member, ..), _)| *member == host);
    rows.map(|((_, vm, _), image)| (*vm, image.clone())).collect()
}

impl State {
    pub(super) fn record_new_image(&mut self, by: MemberId, vm: VmId, image: &LaunchImage) -> Result<(), Refusal> {
        let others: Vec<MemberId> =
            self.members.values().filter(|member| !member.witness && member.id != by).map(|member| member.id).collect();
        let is_obsolete = |(host, other_vm, target): &(MemberId, VmId, DiskTarget)| {
            !self.members.contains(host) || (*other_vm == vm && *target == image.target)
        };
        let count = self.site.new_images.keys().filter(|key| !is_obsolete(key)).count() + others.len();
        Self::check_limit(count, limits::NEW_IMAGES, "outdated VM definitions on unreachable hosts")?;
        self.site.new_images.remove_where(|key, _| is_obsolete(key));
        for host in others {
            self.site.new_images.put((host, vm, image.target.clone()), image.clone());
        }
        Ok(())
    }

    pub(super) fn confirm_new_image(&mut self, host: MemberId, vm: VmId, image: &LaunchImage) {
        // Another restore may have replaced the image again.
        self.site.new_images.take_if(&(host, vm, image.target.clone()), |expected| expected == image);
    }
}
