//! Keeps a host from replacing a replica with the disks of an old definition. Such a host becomes the sender of a VM that
//! is off as soon as the host that ran it last has no definition any more.

use landfall_api::shapes::Utc;
use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::{FileStamp, Image};
use landfall_vm::instant::Instant;
use landfall_vm::launching::is_disk_of_guest;

use crate::codes;
use crate::node::blocking::blocking;
use crate::send::source::SourceReader;
use crate::send::spool::Spool;
use crate::send::spool::backlog::Backlog;
use crate::send::transport::session::SessionError;

/// A refusal, which holds until its VM runs again. To find it once more would take another comparison.
pub(crate) struct Outdated {
    run: u64,
    refusal: Refusal,
}

/// Disks that nobody has written since another host took the newest point. They must equal that point.
pub(crate) struct Doubt {
    run: u64,
    /// When that point was taken.
    taken_at: UnixMillis,
    /// Whether a comparison with the holder has found differences already.
    has_differences: bool,
    /// Their roots at the holder.
    roots: Vec<(DiskTarget, Root)>,
}

/// Whether all `images` are files that nobody has written since `time`. Blocks.
fn are_older_than(images: &[Image], time: UnixMillis) -> bool {
    let stamp = |image: &Image| FileStamp::of(&image.path).ok().flatten();
    images.iter().all(|image| stamp(image).is_some_and(|stamp| stamp.mtime_nanos / 1_000_000 < i128::from(time.0)))
}

impl SourceReader {
    /// Repeats the refusal of [`Self::refuse_older_disks`] while that holds.
    pub(crate) fn refuse_known_older_disks(&self) -> Result<(), Refusal> {
        let run = self.node.vms.vm(self.primary.vm.id).map(|report| report.run);
        match &self.outdated {
            Some(outdated) if Some(outdated.run) == run => Err(outdated.refusal.clone()),
            _ => Ok(()),
        }
    }

    /// What must not have changed at `instant`. `None` unless another host has sent the point that `backlog` starts from.
    pub(super) async fn doubt(
        &self,
        spool: &Spool,
        instant: &Instant,
        backlog: &Backlog,
    ) -> Result<Option<Doubt>, Refusal> {
        let is_confirmed = self.primary.resync.is_some_and(|asked| asked > self.primary.sender_epoch.0);
        let Some(newest) = backlog.base.filter(|_| instant.may_be_outdated && !is_confirmed) else { return Ok(None) };
        let mut of_others = spool.record.told.iter().filter(|point| point.taken_at > self.primary.created_at);
        let point = of_others.find(|point| match newest.is_part() {
            true => point.sequence == spool.record.last(),
            false => point.sequence == newest.sequence && point.root == newest.root,
        });
        let Some(taken_at) = point.map(|point| point.taken_at) else { return Ok(None) };
        let mut images = instant.frozen.images.clone();
        images.retain(|image| is_disk_of_guest(image.target.as_str()));
        let disks: Vec<DiskTarget> = images.iter().map(|image| image.target.clone()).collect();
        if !blocking(move || Ok(are_older_than(&images, taken_at))).await? {
            return Ok(None);
        }
        let differs = backlog.disks.iter().any(|disk| disk.differs && disks.contains(&disk.spec.target));
        let has_differences = differs || newest.is_part();
        let roots = backlog.roots().into_iter().filter(|(disk, _)| disks.contains(disk)).collect();
        Ok(Some(Doubt { run: instant.frozen.run, taken_at, has_differences, roots }))
    }

    /// Drops the change set in flight and refuses, if it changes what is in `doubt`.
    pub(super) async fn refuse_older_disks(&mut self, spool: &mut Spool, doubt: Doubt) -> Result<(), SessionError> {
        let Doubt { run, taken_at, has_differences, roots } = doubt;
        let mut captured = spool.flight.iter().flat_map(|set| &set.disks);
        let differs =
            captured.any(|(disk, now)| roots.iter().any(|(target, root)| *target == disk.target && root != now));
        if !has_differences && !differs {
            return Ok(());
        }
        spool.drop_flight().await?;
        spool.drop_backlog().await?;
        let vm = self.primary.vm.id;
        let message = format!(
            "replication is on hold because the VM's disks on {} are older than the point that another host \
             replicated at {}, and differ from it",
            self.node.name,
            Utc(taken_at)
        );
        let remedy = format!(
            "define and start the VM on the host that ran it last; or, to overwrite the replica with these older \
             disks, run `landfall vm resync {vm}`"
        );
        let refusal = Refusal::new(Class::Refused, codes::OLDER_DISKS, message).field("vm").remedy(remedy);
        self.outdated = Some(Outdated { run, refusal: refusal.clone() });
        Err(SessionError::Here(refusal))
    }
}
