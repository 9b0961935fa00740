//! Prevents a host from overwriting a replica with the outdated disks of a leftover VM definition.
//!
//! Such a host becomes the sender of a stopped VM as soon as the VM is undefined on the host that last ran it.

use landfall_api::shapes::Utc;
use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::indirect::is_indirect;
use landfall_replica::image::{FileStamp, Image};
use landfall_vm::instant::Instant;
use landfall_vm::launching::is_disk_of_guest;

use crate::codes;
use crate::decide::send::disk_choice::is_resync_ordered;
use crate::node::replication::replaced_images::missed_image;
use crate::node::workers::blocking::blocking;
use crate::send::source::SourceReader;
use crate::send::spool::Spool;
use crate::send::spool::backlog::Backlog;
use crate::send::transport::session::SessionError;

/// A cached error about outdated disks, valid until the VM runs again. Detecting it again would take another resync.
pub(crate) struct OutdatedDisks {
    run: u64,
    refusal: Refusal,
}

/// Local disks that were last written before another host created the newest recovery point. They are outdated unless
/// they match that point.
pub(crate) struct SuspectDisks {
    run: u64,
    /// When the other host's recovery point was created.
    taken_at: UnixMillis,
    /// Why the age of the disks is unknown, if it is. They may then be older (invariant R23).
    age_error: Option<Refusal>,
    /// Whether a resync has already found differences.
    has_differences: bool,
    /// The root hash of each disk in the replica.
    roots: Vec<(DiskTarget, Root)>,
}

/// Returns true if all `images` are files last modified before `time`. Fails if that depends on an image that cannot be
/// inspected. Performs blocking I/O.
fn are_older_than(images: &[Image], time: UnixMillis) -> Result<bool, Refusal> {
    let mut result = Ok(true);
    for image in images {
        // A network or encrypted disk has a pseudo-path, which is not expected to exist.
        let stamp = if is_indirect(&image.path) { Ok(None) } else { FileStamp::of(&image.path) };
        match stamp {
            Ok(Some(stamp)) if stamp.mtime_nanos / 1_000_000 < i128::from(time.0) => {}
            Ok(_) => return Ok(false),
            Err(why) => result = Err(why),
        }
    }
    result
}

impl SourceReader {
    /// Fails if a restore has replaced one of the VM's images, or with the cached error from
    /// [`Self::reject_outdated_disks`], unless the VM has run since.
    pub(crate) fn ensure_not_known_outdated(&self) -> Result<(), Refusal> {
        let (vm, host) = (self.primary.vm.id, &self.node.name);
        if let Some(new) = missed_image(&self.node, vm) {
            let message = format!(
                "replication is on hold because a restore gave disk {} the new image {}, but the VM uses another image \
                 on {host}",
                new.target, new.path
            );
            return Err(Refusal::new(Class::Refused, codes::OLDER_DISKS, message).field("vm").remedy(format!(
                "shut the VM down on {host}, and start it again once `virsh domblklist {vm}` shows the new image; or, \
                 to overwrite the replica with the image in use, run `landfall vm resync {vm}`"
            )));
        }
        let run = self.node.vms.vm(vm).map(|report| report.run);
        match &self.outdated {
            Some(outdated) if Some(outdated.run) == run => Err(outdated.refusal.clone()),
            _ => Ok(()),
        }
    }

    /// Returns the disks that may be outdated: another host sent the base point of `backlog`, and the local images are
    /// older than that point or cannot be inspected.
    pub(super) async fn find_suspect_disks(
        &self,
        spool: &Spool,
        instant: &Instant,
        backlog: &Backlog,
    ) -> Result<Option<SuspectDisks>, Refusal> {
        // A sender that is behind gets here only for the undo point of a restore.
        let is_confirmed = spool.continuity.newer.is_some() || is_resync_ordered(&self.node.state(), &self.primary);
        let Some(newest) = backlog.base.filter(|_| instant.may_be_outdated && !is_confirmed) else { return Ok(None) };
        let mut foreign_points = spool.record.told.iter().filter(|point| point.taken_at > self.primary.created_at);
        let point = foreign_points.find(|point| match newest.is_part() {
            true => point.sequence == spool.record.last_sequence(),
            false => point.sequence == newest.sequence && point.root == newest.root,
        });
        let Some(taken_at) = point.map(|point| point.taken_at) else { return Ok(None) };
        let mut images = instant.frozen.images.clone();
        images.retain(|image| is_disk_of_guest(image.target.as_str()));
        let disks: Vec<DiskTarget> = images.iter().map(|image| image.target.clone()).collect();
        let age_error = match blocking(move || Ok(are_older_than(&images, taken_at))).await? {
            Ok(false) => return Ok(None),
            Ok(true) => None,
            Err(why) => Some(why),
        };
        let differs = backlog.disks.iter().any(|disk| disk.differs && disks.contains(&disk.spec.target));
        let has_differences = differs || newest.is_part();
        let roots = backlog.roots().into_iter().filter(|(disk, _)| disks.contains(disk)).collect();
        Ok(Some(SuspectDisks { run: instant.frozen.run, taken_at, age_error, has_differences, roots }))
    }

    /// Drops the spooled change set and the backlog, and fails, if the `suspect` disks differ from the replica.
    pub(super) async fn reject_outdated_disks(
        &mut self,
        spool: &mut Spool,
        suspect: SuspectDisks,
    ) -> Result<(), SessionError> {
        let SuspectDisks { run, taken_at, age_error, has_differences, roots } = suspect;
        let mut captured = spool.in_flight.iter().flat_map(|set| &set.disks);
        let differs = captured
            .any(|(disk, new_root)| roots.iter().any(|(target, root)| *target == disk.target && root != new_root));
        if !has_differences && !differs {
            return Ok(());
        }
        spool.drop_in_flight().await?;
        spool.drop_backlog().await?;
        let vm = self.primary.vm.id;
        let (are, cause) = match age_error {
            None => ("are", String::new()),
            Some(why) => ("may be", format!(" ({})", why.message)),
        };
        let message = format!(
            "replication is on hold because the VM's disks on {} {are} older than the point that another host \
             replicated at {}, and differ from it{cause}",
            self.node.name,
            Utc(taken_at)
        );
        let remedy = format!(
            "define and start the VM on the host that ran it last; or, to overwrite the replica with these disks, \
             run `landfall vm resync {vm}`"
        );
        let refusal = Refusal::new(Class::Refused, codes::OLDER_DISKS, message).field("vm").remedy(remedy);
        self.outdated = Some(OutdatedDisks { run, refusal: refusal.clone() });
        Err(SessionError::Here(refusal))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use landfall_replica::image::ImageFormat;
    use landfall_replica::image::indirect::of_network;

    use super::*;

    fn image(path: &Path) -> Image {
        Image { target: "vda".parse().unwrap(), path: path.to_owned(), format: ImageFormat::Raw, bytes: 0 }
    }

    #[test]
    fn image_age_check_fails_on_missing_image_unless_another_image_is_newer() {
        let folder = tempfile::tempdir().unwrap();
        let [present, missing] = ["present", "missing"].map(|name| image(&folder.path().join(name)));
        std::fs::write(&present.path, "data").unwrap();
        let images = [missing, present];
        let future = UnixMillis(u64::MAX);
        assert!(are_older_than(&images[1..], future).unwrap());
        assert!(are_older_than(&images, future).is_err());
        assert!(!are_older_than(&images, UnixMillis(1)).unwrap(), "one newer image shows that the VM ran here");
        assert!(!are_older_than(&[image(&of_network("rbd", "vms/db"))], future).unwrap());
    }
}
