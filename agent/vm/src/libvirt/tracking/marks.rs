//! Change tracking *marks*: records in a domain's metadata that name the dirty bitmaps started at a point in time.
//!
//! An external snapshot continues a bitmap in the new image, without the earlier writes. Such a continuation looks like
//! a complete bitmap, and is all that remains after `blockpull` or `qemu-img convert`. So a mark records each disk's
//! backing chain, and [`MarkRecord::layers`] trusts a bitmap only if the chain still has the image where it began.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::HEXLOWER_PERMISSIVE;
use landfall_proto::id::Root;
use roxmltree::Node;

use crate::instant::Mark;
use crate::libvirt::disks::image::DiskImage;
use crate::xml::escaped;

/// The XML namespace of the marks, which `virsh metadata` uses as their key.
pub(in crate::libvirt) const MARKS_NAMESPACE: &str = "urn:landfall:marks";
/// The name prefix of Landfall's bitmaps and checkpoints.
pub(in crate::libvirt) const BITMAP_PREFIX: &str = "landfall-";

/// A mark as stored in the domain's metadata: a point in time, and the bitmaps that track writes since then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::libvirt) struct MarkRecord {
    /// The agent's identifier for the point in time.
    pub mark: Mark,
    /// The name of the dirty bitmaps, and of their libvirt checkpoint.
    pub checkpoint: String,
    /// The disks with a stored bitmap, each with its layer IDs at the time, top first. Version 0.1.0 recorded no IDs.
    pub disks: BTreeMap<String, Vec<String>>,
    /// The disks whose bitmap is in QEMU's memory instead.
    pub in_memory: BTreeSet<String>,
    /// Whether the bitmaps are those of an earlier mark: see [`super::offline_marks`].
    pub shared: bool,
    /// When the images were last written before the mark: see [`crate::libvirt::capture::idle::modification_stamp`].
    pub stamp: Option<String>,
}

impl MarkRecord {
    /// Returns the number of layers, from the top, that the disk's bitmap spans, or `None` if it may miss writes. The
    /// caller must still check the top layer's bitmap, which only QEMU knows while the VM runs.
    ///
    /// `saw_all_events` means that this service has seen every event of the VM since the mark, and no block pull. Only
    /// then is a block commit trusted, because it merges an incomplete bitmap as if it were complete.
    pub(in crate::libvirt) fn layers(&self, disk: &DiskImage, saw_all_events: bool) -> Option<usize> {
        let recorded_ids = self.disks.get(disk.image.target.as_str()).filter(|_| disk.can_store_bitmaps())?;
        let lowest = disk.layers.iter().rposition(|layer| layer.bitmap(&self.checkpoint).is_some()).unwrap_or(0);
        let (top, below) = disk.layers.get(..=lowest)?.split_first()?;
        // QEMU cannot merge bitmaps of different sizes.
        let is_complete =
            below.iter().all(|layer| layer.bitmap(&self.checkpoint) == Some(true) && layer.bytes == top.bytes);
        let current_ids: Vec<&String> = disk.layers[lowest..].iter().map(|layer| &layer.id).collect();
        let is_same = current_ids.iter().copied().eq(recorded_ids);
        let is_committed = saw_all_events && current_ids.iter().all(|layer| recorded_ids.contains(layer));
        (is_complete && (is_same || is_committed)).then_some(lowest + 1)
    }
}

/// Returns the disk's target and layer IDs, as a mark records them.
pub(in crate::libvirt) fn layers(disk: &DiskImage) -> (String, Vec<String>) {
    (disk.image.target.to_string(), disk.layers.iter().map(|layer| layer.id.clone()).collect())
}

/// Parses the marks in the domain XML `root`.
pub(in crate::libvirt) fn parse_marks(root: Node<'_, '_>) -> Vec<MarkRecord> {
    let metadata = root.children().filter(|node| node.has_tag_name("metadata")).flat_map(|node| node.children());
    let marks = metadata.filter(|node| node.has_tag_name((MARKS_NAMESPACE, "marks"))).flat_map(|node| node.children());
    // libvirt gives the children the namespace of the marks.
    marks.filter(|node| node.tag_name().name() == "mark").filter_map(parse_record).collect()
}

fn parse_record(node: Node<'_, '_>) -> Option<MarkRecord> {
    let checkpoint = node.attribute("checkpoint").filter(|name| name.starts_with(BITMAP_PREFIX))?.to_owned();
    let mut layers = node.attribute("layers").unwrap_or_default().split_whitespace();
    let disk = |target: &str| {
        (target.to_owned(), layers.next().into_iter().flat_map(|ids| ids.split(',')).map(str::to_owned).collect())
    };
    let (disks, shared) =
        (node.attribute("disks")?.split_whitespace().map(disk).collect(), node.has_attribute("shared"));
    let stamp = node.attribute("stamp").map(str::to_owned);
    let in_memory = node.attribute("memory").unwrap_or_default().split_whitespace().map(str::to_owned).collect();
    Some(MarkRecord { mark: parse_mark_id(node.attribute("content")?)?, checkpoint, disks, in_memory, shared, stamp })
}

fn parse_mark_id(hex: &str) -> Option<Mark> {
    Some(Mark(Root(HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok()?.try_into().ok()?)))
}

/// Serializes `marks` for `virsh metadata --set`.
pub(in crate::libvirt) fn marks_to_xml(marks: &[MarkRecord]) -> String {
    let elements = marks.iter().map(|MarkRecord { mark, checkpoint, disks, in_memory, shared, stamp }| {
        let (targets, layers): (Vec<&str>, Vec<String>) =
            disks.iter().map(|(target, layers)| (target.as_str(), layers.join(","))).unzip();
        let [checkpoint, targets, layers] =
            [checkpoint, &targets.join(" "), &layers.join(" ")].map(|text| escaped(text));
        let shared = if *shared { " shared='yes'" } else { "" };
        let stamp = stamp.as_ref().map(|stamp| format!(" stamp='{}'", escaped(stamp))).unwrap_or_default();
        let memory = Vec::from_iter(in_memory.iter().map(String::as_str)).join(" ");
        let memory = if memory.is_empty() { memory } else { format!(" memory='{}'", escaped(&memory)) };
        let content = mark.0;
        format!(
            "<mark content='{content}' checkpoint='{checkpoint}' disks='{targets}' layers='{layers}'\
             {memory}{shared}{stamp}/>"
        )
    });
    format!("<marks>{}</marks>", elements.collect::<String>())
}

#[cfg(test)]
mod tests {
    use roxmltree::Document;

    use super::*;

    #[test]
    fn dirty_bitmap_checkpoint_records_round_trip_through_domain_metadata() {
        let disks = [("vda", vec!["a1".to_owned(), "a0".to_owned()]), ("vdb", vec!["b0".to_owned()])];
        let first = MarkRecord {
            mark: Mark(Root([0xa5; 32])),
            checkpoint: "landfall-r1-7".to_owned(),
            disks: disks.map(|(target, layers)| (target.to_owned(), layers)).into(),
            in_memory: ["vdc".to_owned(), "vdd".to_owned()].into(),
            shared: true,
            stamp: Some("17 4".to_owned()),
        };
        let checkpoint = "landfall-r2-9".to_owned();
        let marks = [
            first,
            MarkRecord {
                mark: Mark(Root([1; 32])),
                checkpoint,
                disks: BTreeMap::new(),
                in_memory: BTreeSet::new(),
                shared: false,
                stamp: None,
            },
        ];
        // libvirt adds the namespace prefix to the metadata that it is given.
        let inner = marks_to_xml(&marks).replace("<marks>", "<l:marks xmlns:l='urn:landfall:marks'>");
        let inner = inner.replace("</marks>", "</l:marks>").replace("<mark ", "<l:mark ");
        let domain = format!("<domain><metadata>{inner}</metadata></domain>");
        let document = Document::parse(&domain).unwrap();
        assert_eq!(parse_marks(document.root_element()), marks);
        for wrong in ["a5a5", "checkpoint='landfall-r1-7'"] {
            let damaged = domain.replace(wrong, "checkpoint='--all'");
            if let Ok(document) = Document::parse(&damaged) {
                assert!(parse_marks(document.root_element()).len() < 2, "{damaged}");
            }
        }
    }

    #[test]
    fn escaped_text_round_trips_through_xml() {
        let text = "a&b <c> 'd' \"e\"";
        let xml = format!("<a b='{0}'>{0}</a>", escaped(text));
        let document = Document::parse(&xml).unwrap();
        assert_eq!(document.root_element().text(), Some(text));
        assert_eq!(document.root_element().attribute("b"), Some(text));
    }
}
