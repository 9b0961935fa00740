//! Decides whether a failover starts from the *last images* that a VM left at a full site, instead of a recovery point.

use landfall_api::shapes::Utc;
use landfall_proto::id::VmId;
use landfall_proto::message::rounds::UNSTORED;
use landfall_proto::model::{FailoverId, FailoverStep, PointName};
use landfall_store::State;
use landfall_store::state::LastImages;

use crate::cluster::member_name;

/// Returns the last images of `vm`, unless the current failover has taken them over.
pub fn unused_images(state: &State, vm: VmId) -> Option<LastImages> {
    let failover = state.vm(vm).failover().map(|failover| failover.id);
    state.vm(vm).last_images().filter(|images| failover.is_none() || images.resumed_by != failover)
}

/// Returns the last images of `vm` if the failover `id` has taken them over.
pub fn resumed_images(state: &State, vm: VmId, id: FailoverId) -> Option<LastImages> {
    state.vm(vm).last_images().filter(|images| images.resumed_by == Some(id))
}

/// Returns the last images of `vm` if a failover can use them, and they are newer than the replica's `newest` point.
pub fn images_newer_than(state: &State, vm: VmId, newest: PointName) -> Option<LastImages> {
    let images = state.vm(vm).images_to_resume(UNSTORED)?;
    // After a cancelled failover, a fork lists old content under a new number.
    let origin = state.vm(vm).fork().filter(|fork| fork.number == newest.sequence).map(|fork| fork.from);
    // After a second one, that content comes from the fork that ended the first, which had started from the images.
    let ends_cancelled = |from: PointName| state.vm(vm).cancelled_at(from.sequence.saturating_sub(1)).is_some();
    let is_relisted = origin.is_some_and(|from| {
        from.sequence <= images.newer_than
            || from.root == images.base.root
            || (images.resumed_by.is_some() && ends_cancelled(from))
    });
    (newest.sequence <= images.newer_than || is_relisted).then_some(images)
}

/// Makes `step` start `vm` from its last images, if it is a failover from a newest point that is older than they are.
pub fn start_from_newer_images(state: &State, vm: VmId, step: &mut FailoverStep) {
    if let FailoverStep::Unplanned { point, .. } = step
        && images_newer_than(state, vm, *point).is_some()
    {
        point.sequence = UNSTORED;
    }
}

/// Returns a failover plan warning if this site has saved images of `vm` that are newer than its recovery points.
pub fn last_images_note(state: &State, vm: VmId) -> Option<String> {
    let LastImages { branch, host, at, resumed_by, .. } = unused_images(state, vm)?;
    let later_writes = if resumed_by.is_some() { ", with any writes of the cancelled failover" } else { "" };
    let images =
        format!("its images from {} (saved as branch {branch} on {}{later_writes})", Utc(at), member_name(state, host));
    Some(match state.vm(vm).replica()?.host == host {
        true => {
            format!("the VM will start from {images}, unless you choose a recovery point or a newer one has arrived")
        }
        false => format!(
            "the VM will not use {images}; run `landfall point export {vm} DIR --branch {branch}` to export them"
        ),
    })
}
