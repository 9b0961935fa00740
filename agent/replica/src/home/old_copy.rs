//! Saves the images' current content (the *old copy*) as a branch at the other site before it is overwritten (R15).
//!
//! Only data that the other site lacks is uploaded.

use landfall_proto::id::DiskTarget;
use landfall_proto::message::data::{Content, DataRequest, Extent};
use landfall_proto::message::rounds::{OldCopyBranch, RoundAnswer, RoundRequest};
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use super::leaf_comparison::{DiskComparison, ReplicaHost, protocol_error};
use super::{HomeDisk, HomeDisks};
use crate::image::extent::{self, Order};
use crate::image::qemu::WritableImage;
use crate::image::tree::{self, LEAF_BYTES};
use crate::image::{Image, Readable};
use crate::pack::Packer;

impl HomeDisks {
    /// Saves the images of `targets` as a branch, unless already saved. The images must have been indexed.
    pub fn keep_old_copy(
        &mut self,
        targets: &[DiskTarget],
        host: &mut dyn ReplicaHost,
        packer: &mut Packer,
    ) -> Result<(), Refusal> {
        if self.record.branch.is_some() {
            return Ok(());
        }
        let are_recent = self.record.holds.is_some();
        let has_data =
            |disk: &&HomeDisk| (are_recent || disk.new_because.is_none()) && !planted::is(Bug::UnsentNotKept);
        let to_save: Vec<HomeDisk> =
            targets.iter().filter_map(|target| self.disk(target)).filter(has_data).cloned().collect();
        let spec_and_root = |HomeDisk { image, root, .. }: &HomeDisk| {
            let root = root.ok_or_else(|| Refusal::not_found("index", image.target.as_str()))?;
            Ok((DiskSpec { target: image.target.clone(), bytes: image.bytes }, root))
        };
        let disks = to_save.iter().map(spec_and_root).collect::<Result<_, Refusal>>()?;
        let RoundAnswer::Branch(branch) = host.ask_one(RoundRequest::OpenBranch { disks, are_recent })? else {
            return Err(protocol_error());
        };
        if !branch.is_whole {
            let bytes = to_save.iter().map(|disk| self.upload_bytes(&disk.image, host)).sum::<Result<_, _>>()?;
            host.ask_one(RoundRequest::Reserve(bytes))?;
        }
        let mut position =
            self.uploaded.take().filter(|(id, _)| *id == branch.id).map(|(_, position)| position).unwrap_or_default();
        for (number, HomeDisk { image, .. }) in (0..).zip(&to_save).filter(|_| !branch.is_whole) {
            let matched_index = self.is_known(&image.target);
            let uploaded = self.upload_image(number, image, &mut position, host, packer);
            self.uploaded = Some((branch.id, position));
            if matched_index {
                self.refresh_stamps(&image.target)?;
            }
            uploaded?;
        }
        loop {
            match host.ask_one(RoundRequest::Verify) {
                Ok(RoundAnswer::Working) => {}
                Ok(RoundAnswer::Done) => break,
                Ok(_) => return Err(protocol_error()),
                Err(why) => {
                    self.uploaded.take_if(|_| why.class != Class::Unreachable);
                    return Err(why);
                }
            }
        }
        self.uploaded = None;
        self.record.branch = Some(OldCopyBranch { is_whole: true, ..branch });
        self.save()
    }

    /// Returns the disk space that `image` needs in a branch: its non-zero leaves that differ from the branch's base
    /// point.
    fn upload_bytes(&self, image: &Image, host: &mut dyn ReplicaHost) -> Result<u64, Refusal> {
        let index = self.index(&image.target)?;
        let mut bytes = 0;
        DiskComparison::whole_disk(&image.target, &index).run(host, &mut |_, leaves| {
            for leaf in leaves {
                bytes += LEAF_BYTES
                    * u64::from(index.read(*leaf, 1)? != [crate::image::zeroes::node(image.bytes, LEAF_BYTES, *leaf)]);
            }
            Ok(true)
        })?;
        Ok(bytes)
    }

    fn upload_image(
        &self,
        disk: u16,
        image: &Image,
        position: &mut Order,
        host: &mut dyn ReplicaHost,
        packer: &mut Packer,
    ) -> Result<(), Refusal> {
        let resume_at = *position;
        let index = self.index(&image.target)?;
        let mut opened = None;
        let comparison = DiskComparison {
            is_done: &|end| resume_at.has_reached(disk, end),
            ..DiskComparison::whole_disk(&image.target, &index)
        };
        let mut send = |host: &mut dyn ReplicaHost, leaves: &[u64]| {
            let content = match &opened {
                Some(content) => content,
                None => opened.insert(WritableImage::open(image, &self.volumes)?),
            };
            let mut requests = Vec::new();
            let mut next_position = *position;
            for leaf in leaves {
                let offset = leaf * LEAF_BYTES;
                let mut data = vec![0; tree::node_length(image.bytes, LEAF_BYTES, *leaf) as usize];
                content.read_at(offset, &mut data)?;
                let extent = match tree::is_zero(&data) {
                    true => Extent { disk, offset, content: Content::Zero(data.len() as u64) },
                    false => extent::data(disk, offset, data),
                };
                next_position.check(&extent)?;
                requests.push(RoundRequest::Upload(DataRequest::from(packer.pack(extent))));
            }
            host.ask(requests)?;
            *position = next_position;
            Ok(true)
        };
        comparison.run(host, &mut send).map(drop)
    }

    /// Tells the other site that the images are about to be overwritten. If their branch no longer exists, fails and
    /// forgets the branch, so that the next attempt uploads it again.
    pub fn announce_writing(&mut self, host: &mut dyn ReplicaHost) -> Result<(), Refusal> {
        let branch = self.record.branch.ok_or_else(|| Refusal::not_found("branch", "of the old copy"))?;
        let answer = host.ask_one(RoundRequest::Overwrite(branch.id));
        match answer {
            Err(refusal) if refusal.class == Class::NotFound => {
                self.record.branch = None;
                self.save().and(Err(Refusal { class: Class::Failed, ..refusal }))
            }
            answer => answer.map(drop),
        }
    }
}
