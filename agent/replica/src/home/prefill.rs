//! Fills a new image from a similar disk on the same host, so that the rounds fetch only what differs.

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;

use super::HomeDisks;
use crate::evidence::{self, Data};
use crate::folder::export::Progress;
use crate::image::qemu::WritableImage;
use crate::image::{LEAF_BYTES, Readable, Stretch, tree};

/// The size of one read.
const CHUNK_BYTES: u64 = 4 << 20;

impl HomeDisks {
    /// Copies `similar` into the image of `target`, which [`HomeDisks::add_new`] has just created.
    ///
    /// A guest may be writing to `similar`, and unreadable parts are skipped. The image's content is therefore unknown
    /// until [`HomeDisks::read`] has hashed it.
    pub fn prefill(&self, target: &DiskTarget, similar: &dyn Readable, progress: Progress<'_>) -> Result<(), Refusal> {
        let disk = self.disk(target).filter(|disk| disk.new_because.is_some() && disk.root.is_none());
        let image = &disk.ok_or_else(|| Refusal::not_found("image", target.as_str()))?.image;
        let evidence = evidence::decide(vec![(image.path.clone(), Data::Unwritten)], &Ok(Vec::new()))?;
        let writable = WritableImage::open(image, &self.volumes)?;
        let (mut offset, end) = (0, image.bytes.min(similar.bytes()));
        let mut buffer = vec![0; CHUNK_BYTES as usize];
        while offset < end {
            let unknown = Stretch { hole: false, length: CHUNK_BYTES.min(end - offset) };
            let Stretch { hole, length } = similar.span_at(offset, end - offset).unwrap_or(unknown);
            let data = offset..if hole { offset } else { offset + length };
            for start in data.clone().step_by(CHUNK_BYTES as usize) {
                progress(start)?;
                let chunk = &mut buffer[..CHUNK_BYTES.min(data.end - start) as usize];
                if similar.read_at(start, chunk).is_err() {
                    continue;
                }
                let leaves = (start..).step_by(LEAF_BYTES as usize).zip(chunk.chunks(LEAF_BYTES as usize));
                for (at, leaf) in leaves.filter(|(_, leaf)| !tree::is_zero(leaf)) {
                    writable.write_at(&evidence, at, leaf.len() as u64, Some(leaf))?;
                }
            }
            offset += length;
        }
        writable.flush()
    }
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::random_bytes;
    use landfall_kit::nbd::has_qemu_nbd;
    use landfall_proto::model::DiskSpec;

    use super::*;
    use crate::image::test_disk::read_all;
    use crate::image::{IndexFolder, Source};

    const CHUNK: usize = CHUNK_BYTES as usize;

    /// A disk whose second chunk and allocation map cannot be read.
    struct Failing(Vec<u8>);

    impl Readable for Failing {
        fn bytes(&self) -> u64 {
            self.0.len() as u64
        }

        fn span_at(&self, _: u64, _: u64) -> Result<Stretch, Refusal> {
            Err(Refusal::not_found("table", "vda"))
        }

        fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
            buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
            if offset == CHUNK_BYTES { Err(Refusal::not_found("cluster", "vda")) } else { Ok(()) }
        }
    }

    #[test]
    fn new_image_gets_the_readable_parts_of_a_larger_disk_and_an_existing_image_gets_nothing() {
        if !has_qemu_nbd("filling a new image") {
            return;
        }
        let folder = tempfile::tempdir().unwrap();
        let indexes = IndexFolder::open(&folder.path().join("indexes")).unwrap();
        let mut disks = HomeDisks::open(&folder.path().join("disks.json"), indexes).unwrap();
        let disk = DiskSpec { target: "vda".parse().unwrap(), bytes: 2 * CHUNK_BYTES + 512 };
        disks.add_new(&disk, folder.path().join("vda.qcow2"), "a test".to_owned()).unwrap();
        let similar = Failing(random_bytes(3 * CHUNK, 1));
        disks.prefill(&disk.target, &similar, &mut |_| Ok(())).unwrap();

        let image = disks.disks()[0].image.clone();
        let mut expected = similar.0[..disk.bytes as usize].to_vec();
        expected[CHUNK..2 * CHUNK].fill(0);
        assert!(read_all(&Source::open(&image).unwrap()) == expected);
        disks.add_old(image).unwrap();
        assert!(disks.prefill(&disk.target, &similar, &mut |_| Ok(())).is_err());
    }
}
