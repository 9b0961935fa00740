//! What a restore needs beyond the rounds of a failback.
//!
//! Its images are described by the sender's indexes, so they need not be read. Its log is fetched while the VM runs. Once the VM
//! is off, a second log covers what the guest has written meanwhile.

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::internal::NO_BRANCH;
use landfall_proto::message::rounds::{OfferedPoint, RoundAnswer, RoundRequest};

use super::comparing::{Holder, unexpected};
use super::rounds::{OpenLog, Scope, requests};
use super::sources::index_hashes;
use super::{HomeDisk, HomeDisks};
use crate::image::file_system::shared_bytes;
use crate::image::indirect::stored_in;
use crate::image::restore::late_log;
use crate::image::tree::LEAF_BYTES;
use crate::image::{HashIndex, Image, IndexFolder, durable, links};

/// Answers requests for hashes from a local index.
struct LocalIndex(HashIndex);

impl Holder for LocalIndex {
    fn ask(&mut self, requests: Vec<RoundRequest>) -> Result<Vec<RoundAnswer>, Refusal> {
        let answer = |request| match request {
            RoundRequest::Hashes { node_bytes, first, .. } => {
                index_hashes(&self.0, node_bytes, first).map(RoundAnswer::Hashes)
            }
            _ => Err(unexpected()),
        };
        requests.into_iter().map(answer).collect()
    }
}

/// The methods of [`HomeDisks`] that are not part of the public API.
pub trait Recovering {
    /// Takes `image` to hold `root`, as the `sender` has found. Returns whether there is an index of that.
    fn assume(&mut self, image: &Image, root: Root, sender: &IndexFolder) -> Result<bool, Refusal>;
    /// Records that the image of `target`, whose VM is off, has not changed since it was assumed.
    fn confirm(&mut self, target: &DiskTarget) -> Result<(), Refusal>;
    /// What the image of `target` holds.
    fn content(&self, target: &DiskTarget) -> Option<Root>;
    /// Allows writing: an undo point has what the images hold, or an operator has discarded that.
    fn allow_overwrite(&mut self) -> Result<(), Refusal>;
    /// Logs what the guest has changed since the round began. `point` may have further disks at its end.
    fn fetch_late(&mut self, point: &OfferedPoint, holder: &mut dyn Holder) -> Result<(), Refusal>;
    /// The least by which each image grows until it holds `point`. Parts would find that out only halfway.
    fn certain_growth(&self, point: &OfferedPoint, holder: &mut dyn Holder) -> Result<Vec<(Image, u64)>, Refusal>;
    /// Whether the log that was checked leads to exactly its point.
    fn is_round_whole(&self) -> bool;
    /// Gives the indexes of the images to the `sender`.
    fn hand_over_indexes(&self, sender: &IndexFolder) -> Result<(), Refusal>;
}

impl Recovering for HomeDisks {
    fn assume(&mut self, image: &Image, root: Root, sender: &IndexFolder) -> Result<bool, Refusal> {
        if self.indexes.find(&image.target, &root)?.is_none() {
            self.indexes.copy_from(sender, &image.target, &root)?;
        }
        self.record.disks.retain(|disk| disk.image.target != image.target);
        self.record.disks.push(HomeDisk {
            image: image.clone(),
            new_because: None,
            root: Some(root),
            stamps: Vec::new(),
        });
        self.record.keeps_tails = true;
        self.save().map(|()| self.index(&image.target).is_ok())
    }

    fn confirm(&mut self, target: &DiskTarget) -> Result<(), Refusal> {
        self.renew_stamps(target)
    }

    fn content(&self, target: &DiskTarget) -> Option<Root> {
        self.root(target)
    }

    fn allow_overwrite(&mut self) -> Result<(), Refusal> {
        (self.record.branch, self.record.keeps_tails) = (Some(NO_BRANCH), true);
        self.save()
    }

    fn fetch_late(&mut self, point: &OfferedPoint, holder: &mut dyn Holder) -> Result<(), Refusal> {
        let roots = self.roots();
        let round = self.record.round.clone().filter(|round| roots.iter().any(|root| !round.from.contains(root)));
        let Some(mut round) = round else { return Ok(()) };
        let late = late_log(&round.log);
        if round.is_whole != Some(true) || !point.disks.starts_with(&round.point.disks) || self.is_checked() {
            return self.drop_round();
        }
        durable::remove(&late)?;
        let mut log = OpenLog::resume(&late)?;
        for disk in self.due(point, &Scope::Whole)? {
            let target = &disk.image.target;
            let index = self.index(target)?;
            let mut fetch = |holder: &mut dyn Holder, leaves: &[u64]| {
                let answers =
                    holder.ask(requests(&index, leaves, |known| RoundRequest::Blocks(disk.number, known))?)?;
                log.take(&disk, answers).map(|()| true)
            };
            let logged = round
                .from
                .iter()
                .find(|(name, _)| name == target && usize::from(disk.number) < round.point.disks.len());
            match logged.map(|(_, root)| self.indexes.find(target, root)).transpose()?.flatten() {
                Some(before) => {
                    disk.comparing(&index).run(&mut LocalIndex(before), &mut |_, leaves| fetch(holder, leaves))?
                }
                None => disk.comparing(&index).run(holder, &mut fetch)?,
            };
        }
        log.writer.seal(None)?;
        (round.point, round.from) = (point.clone(), roots);
        self.record.round = Some(round);
        self.save()
    }

    fn certain_growth(&self, point: &OfferedPoint, holder: &mut dyn Holder) -> Result<Vec<(Image, u64)>, Refusal> {
        let mut growth = Vec::new();
        for disk in self.due(point, &Scope::Whole)?.into_iter().filter(|disk| stored_in(&disk.image.path).is_file()) {
            let file = stored_in(&disk.image.path);
            let most = if links::is_empty(file) || links::has_snapshots(file) { u64::MAX } else { shared_bytes(file) };
            if most > 0 {
                growth.push((disk.image.clone(), most.min(self.count_leaves(&disk, holder)? * LEAF_BYTES)));
            }
        }
        Ok(growth)
    }

    fn is_round_whole(&self) -> bool {
        self.record.round.as_ref().is_some_and(|round| round.is_whole == Some(true))
    }

    fn hand_over_indexes(&self, sender: &IndexFolder) -> Result<(), Refusal> {
        self.roots().iter().try_for_each(|(target, root)| self.indexes.move_to(sender, target, root))
    }
}
