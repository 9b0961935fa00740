//! Keeps a backup job from making a disk's block graph too deep for libvirt.
//!
//! libvirt sends `query-block` to QEMU when it starts a VM and when its daemon restarts, and kills the VM if it cannot
//! parse the reply. The reply nests one JSON level for each filter and image of a disk, and further levels for each
//! image's details. A backup job adds one filter, `copy-before-write`. Slices and `<iotune>` add nothing.
//!
//! The depth is computed, because the monitor may be disabled, and because asking for too deep a reply does the harm.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use landfall_proto::{Class, Refusal};
use roxmltree::Node;

use super::image::DiskImage;
use super::layers;
use crate::codes;
use crate::xml::child;

/// The default nesting limit of json-c, which counts the outermost and the innermost value.
const MAX_DEPTH: usize = 32;
/// The first version of libvirt that parses with json-c.
const LIMITED_SINCE: (u32, u32) = (10, 8);
/// The levels above a disk's first node: the reply, its list, the device, and `inserted`.
const OUTER_LEVELS: usize = 4;
/// The levels of the deepest details that an image can have.
const MAX_DETAIL_LEVELS: usize = 6;

/// The filters and images that QEMU stacks for one disk of a running VM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::libvirt) struct BlockGraph {
    filters: usize,
    /// The backing chain, top first.
    images: Vec<ImageNode>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct ImageNode {
    format: String,
    is_encrypted: bool,
    /// `None` unless the XML names a file or device.
    path: Option<PathBuf>,
}

impl BlockGraph {
    /// Parses the `<disk>` elements of a running VM, which list the whole backing chain. The keys are the targets.
    pub(in crate::libvirt) fn parse_all<'a, 't: 'a>(
        disks: impl Iterator<Item = Node<'a, 't>>,
    ) -> BTreeMap<String, Self> {
        disks
            .filter_map(|disk| Some((child(disk, "target")?.attribute("dev")?.to_owned(), Self::parse(disk))))
            .collect()
    }

    fn parse(disk: Node<'_, '_>) -> Self {
        let copies_on_read = child(disk, "driver").and_then(|driver| driver.attribute("copy_on_read")) == Some("on");
        let throttles = disk.descendants().filter(|node| node.has_tag_name("throttlefilter")).count();
        let chain = std::iter::successors(Some(disk), |above| child(*above, "backingStore"));
        Self { filters: usize::from(copies_on_read) + throttles, images: chain.map_while(ImageNode::parse).collect() }
    }

    /// Returns true if the reply may be exactly as deep as libvirt allows. A VM that is deeper already either has a
    /// daemon without the limit, or does not survive a restart anyway. Performs blocking I/O near the limit.
    fn may_be_at_limit(&self) -> bool {
        let levels = (OUTER_LEVELS + self.filters + 1..).zip(&self.images);
        let deep_images = levels.filter(|(level, _)| level + MAX_DETAIL_LEVELS >= MAX_DEPTH);
        let (least, most) = deep_images.fold((0, 0), |(least, most): (usize, usize), (level, image)| {
            let details = image.detail_levels();
            (least.max(level + details.start()), most.max(level + details.end()))
        });
        (least..=most).contains(&MAX_DEPTH)
    }

    /// Fails if a backup job on `disk` could exceed the limit of libvirt `version`. Performs blocking I/O.
    pub(in crate::libvirt) fn check_depth_for_job(
        &self,
        disk: &DiskImage,
        version: Option<(u32, u32)>,
    ) -> Result<(), Refusal> {
        // The job leaves read-only disks out.
        if disk.read_only || version.is_some_and(|version| version < LIMITED_SINCE) || !self.may_be_at_limit() {
            return Ok(());
        }
        let target = &disk.image.target;
        let files = self.images.len();
        let message = format!(
            "disk '{target}' has a backing chain of {files} files, which is libvirt's limit for this disk. Landfall \
             does not read it, because a libvirt restart during the read would kill the VM"
        );
        Err(Refusal::new(Class::Refused, codes::CHAIN_TOO_LONG, message)
            .field(&format!("disk.{target}"))
            .remedy(format!("shorten the chain by deleting a snapshot, or run `virsh blockpull VM {target} --wait`")))
    }
}

impl ImageNode {
    /// Parses a `<disk>` or `<backingStore>`. Returns `None` for the empty element that ends a chain.
    fn parse(element: Node<'_, '_>) -> Option<Self> {
        let source = child(element, "source")?;
        let format = child(element, "format").or_else(|| child(element, "driver"));
        Some(Self {
            format: format.and_then(|format| format.attribute("type")).unwrap_or("raw").to_owned(),
            is_encrypted: child(source, "encryption").or_else(|| child(element, "encryption")).is_some(),
            path: source.attribute("file").or_else(|| source.attribute("dev")).map(PathBuf::from),
        })
    }

    /// Returns how many levels the image's details take, as a range if that is not known. Performs blocking I/O.
    fn detail_levels(&self) -> RangeInclusive<usize> {
        match (self.format.as_str(), self.is_encrypted) {
            // format-specific.data.encrypt.slots[0].active
            ("qcow2", true) => 6..=6,
            ("qcow2", false) => match self.path.as_deref().and_then(layers::bitmap_flags) {
                // format-specific.data.compat
                Some(flags) if flags.is_empty() => 3..=3,
                // format-specific.data.bitmaps[0].flags
                Some(flags) if flags.iter().all(|flags| *flags == 0) => 5..=5,
                // format-specific.data.bitmaps[0].flags[0]
                Some(_) => 6..=6,
                None => 3..=6,
            },
            // format-specific.data.slots[0].active
            ("raw", true) => 5..=5,
            // On XFS, format-specific.data.extent-size-hint
            ("raw", false) => 1..=3,
            // For VMDK, format-specific.data.extents[0].filename
            _ => 1..=5,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::libvirt::disks::image::describe_qemu_only_disk;
    use crate::libvirt::domain::tests::{EXAMPLE, parse};

    /// Returns a qcow2 header, followed by a directory with one foreign bitmap if there are `flags`.
    fn qcow2(flags: Option<u8>) -> Vec<u8> {
        let mut file = vec![0; 256];
        file[..4].copy_from_slice(b"QFI\xfb");
        (file[7], file[103]) = (3, 104);
        if let Some(flags) = flags {
            // The autoclear bit, and an extension that points to 32 bytes at offset 200.
            file[104..108].copy_from_slice(&0x2385_2875_u32.to_be_bytes());
            (file[95], file[111], file[115], file[127], file[135]) = (1, 24, 1, 32, 200);
            (file[215], file[219], file[224]) = (flags, 1, b'x');
        }
        file
    }

    /// Returns the chain lengths that are refused, for plain overlays on `base`, in a disk with the elements `top`.
    fn refused_lengths(top: &str, base: &str, base_flags: Option<u8>) -> Vec<usize> {
        let folder = tempfile::tempdir().unwrap();
        let [overlay, base_file] = [("overlay", None), ("base", base_flags)].map(|(name, flags)| {
            fs::write(folder.path().join(name), qcow2(flags)).unwrap();
            format!("file='{}'", folder.path().join(name).display())
        });
        let is_refused = |files: &usize| {
            let base = format!("<backingStore>{}<backingStore/></backingStore>", base.replace("FILE", &base_file));
            let chain = (2..*files).fold(base, |below, _| {
                format!("<backingStore><format type='qcow2'/><source {overlay}/>{below}</backingStore>")
            });
            let xml = EXAMPLE.replace("<backingStore/>", &chain).replace("<driver name='qemu' type='qcow2'/>", top);
            let domain = parse(&xml);
            let disk = describe_qemu_only_disk(&domain.disks[0], 1).unwrap();
            let check = |disk: &DiskImage, version| domain.graphs["vda"].check_depth_for_job(disk, version).is_err();
            assert!(!check(&disk, Some((10, 7))) && !check(&DiskImage { read_only: true, ..disk.clone() }, None));
            assert_eq!(check(&disk, None), check(&disk, Some((11, 3))));
            check(&disk, None)
        };
        (2..40).filter(is_refused).collect()
    }

    const DRIVER: &str = "<driver type='qcow2'/>";
    const BASE: &str = "<format type='qcow2'/><source FILE/>";

    #[test]
    fn each_block_filter_lowers_the_backing_chain_limit_by_one() {
        assert_eq!(refused_lengths(DRIVER, BASE, None), [25]);
        assert_eq!(refused_lengths("<driver type='qcow2' copy_on_read='on'/>", BASE, None), [24]);
        let throttles = "<throttlefilters><throttlefilter group='a'/><throttlefilter group='b'/></throttlefilters>";
        assert_eq!(refused_lengths(&format!("{DRIVER}{throttles}"), BASE, None), [23]);
    }

    #[test]
    fn bitmaps_and_encryption_in_base_image_lower_the_backing_chain_limit() {
        assert_eq!(refused_lengths(DRIVER, BASE, Some(2)), [22]);
        assert_eq!(refused_lengths(DRIVER, BASE, Some(0)), [23]);
        let encrypted = |format| format!("<format type='{format}'/><source FILE><encryption format='luks'/></source>");
        assert_eq!(refused_lengths(DRIVER, &encrypted("qcow2"), None), [22]);
        assert_eq!(refused_lengths(DRIVER, &encrypted("raw"), None), [23]);
    }

    #[test]
    fn backing_chain_lengths_near_qemu_depth_limit_are_refused_if_base_image_is_uninspectable() {
        let remote = "<format type='qcow2'/><source protocol='nbd' name='base'/>";
        assert_eq!(refused_lengths(DRIVER, remote, None), [22, 23, 24, 25]);
        assert_eq!(refused_lengths(DRIVER, "<format type='raw'/><source FILE/>", None), [25, 26]);
    }
}
