//! The new images of restored disks, for each host that has yet to point its definition of the VM to them.
//!
//! A row lasts until its host confirms it, even if the VM's replication ends, because that host may be down for long.

use landfall_proto::Refusal;
use landfall_proto::id::{MemberId, VmId};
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
        let obsolete: Vec<_> = self
            .site
            .new_images
            .keys()
            .filter(|(host, other_vm, target)| {
                !self.members.contains(host) || (*other_vm == vm && *target == image.target)
            })
            .cloned()
            .collect();
        let count = self.site.new_images.len() - obsolete.len() + others.len();
        Self::check_limit(count, limits::NEW_IMAGES, "outdated VM definitions on unreachable hosts")?;
        for key in obsolete {
            self.site.new_images.take(&key);
        }
        for host in others {
            self.site.new_images.put((host, vm, image.target.clone()), image.clone());
        }
        Ok(())
    }

    pub(super) fn confirm_new_image(&mut self, host: MemberId, vm: VmId, image: &LaunchImage) {
        let key = (host, vm, image.target.clone());
        // Another restore may have replaced the image again.
        if self.site.new_images.get(&key) == Some(image) {
            self.site.new_images.take(&key);
        }
    }
}
