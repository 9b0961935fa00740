//! Change tracking *marks*: records in a domain's metadata that name the dirty bitmaps started at a point in time.
//!
//! An external snapshot continues a bitmap in the new image, without the earlier writes. Such a continuation looks like
//! a complete bitmap, and is all that remains after `blockpull` or `qemu-img convert`. So a mark records each disk's
//! backing chain, and [`MarkRecord::layers`] trusts a bitmap only if the chain still has the image where it began.
//!
//! A bitmap records only the writes through its own image. The mark therefore also has a stamp of each backing file.
//! Data with neither a bitmap nor a stamp is trusted only within one run of QEMU: a front's data file, and a backing
//! file that is a block device or a network disk.

use std::collections::{BTreeMap, BTreeSet};

use data_encoding::HEXLOWER_PERMISSIVE;
use landfall_proto::id::Root;
use roxmltree::Node;

use super::write_map::MapMark;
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
    /// The backing files of all disks at the time. Versions before 0.8.0 recorded none, so a disk that has one is
    /// resynced.
    pub bases: Vec<Base>,
    /// Whether the bitmaps are those of an earlier mark: see [`super::offline_marks`].
    pub shared: bool,
    /// When the images were last written before the mark: see [`crate::libvirt::capture::idle::modification_stamp`].
    pub stamp: Option<String>,
    /// Where the write map of each volume stood.
    pub map: Option<MapMark>,
}

/// The state of a backing file at a mark.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::libvirt) struct Base {
    /// The target of the disk.
    disk: String,
    /// The layer ID.
    id: String,
    /// The layer's stamp, if it has one.
    stamp: Option<String>,
    /// The number of dirty bitmaps in the file.
    bitmap_count: usize,
}

impl MarkRecord {
    /// Creates a mark after which only write maps track the VM.
    pub(in crate::libvirt) fn without_bitmaps(mark: Mark, map: Option<MapMark>) -> Self {
        let (checkpoint, disks, in_memory) = (format!("{BITMAP_PREFIX}none"), BTreeMap::new(), BTreeSet::new());
        Self { mark, checkpoint, disks, in_memory, bases: Vec::new(), shared: false, stamp: None, map }
    }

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
        // QEMU lists a bitmap in its image only when it stops writing that image.
        let is_same_run = saw_all_events || (lowest == 0 && top.bitmap(&self.checkpoint).is_none());
        let has_front = disk.layers[..=lowest].iter().any(|layer| layer.data_file.is_some());
        let covers_data =
            (is_same_run || !has_front) && self.has_same_bases(disk, lowest + 1, is_same_run, saw_all_events);
        (is_complete && (is_same || is_committed) && covers_data).then_some(lowest + 1)
    }

    /// Returns true if the disk has a bitmap in QEMU's memory, and nothing has changed below it. The caller must still
    /// check that QEMU has the bitmap, which also proves that this is the same run.
    pub(in crate::libvirt) fn covers_in_memory(&self, disk: &DiskImage, saw_all_events: bool) -> bool {
        self.in_memory.contains(disk.image.target.as_str()) && self.has_same_bases(disk, 1, true, saw_all_events)
    }

    /// Returns true if the backing files below the top `covered` layers still give the guest the same data.
    fn has_same_bases(&self, disk: &DiskImage, covered: usize, is_same_run: bool, saw_all_events: bool) -> bool {
        let recorded: Vec<&Base> = self.bases.iter().filter(|base| base.disk == disk.image.target.as_str()).collect();
        let is_committed = recorded.iter().any(|base| disk.layers.iter().all(|layer| layer.id != base.id));
        disk.layers.iter().skip(covered).all(|layer| {
            recorded.iter().find(|base| base.id == layer.id).is_some_and(|base| {
                let is_untouched = base.stamp == layer.stamp && (layer.stamp.is_some() || is_same_run);
                // The VM's own QEMU writes to a backing file for a block commit, and to delete a checkpoint's bitmap.
                // Its lock has kept other QEMU programs out meanwhile.
                is_untouched || (saw_all_events && (is_committed || layer.bitmap_count < base.bitmap_count))
            })
        })
    }
}

/// Returns the backing files of `disks`, as a mark records them.
pub(in crate::libvirt) fn bases(disks: &[DiskImage]) -> Vec<Base> {
    let mut all = Vec::new();
    for disk in disks {
        all.extend(disk.layers.iter().skip(1).map(|layer| Base {
            disk: disk.image.target.to_string(),
            id: layer.id.clone(),
            stamp: layer.stamp.clone(),
            bitmap_count: layer.bitmap_count,
        }));
    }
    all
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
    let bases = node.attribute("bases").unwrap_or_default().split_whitespace().filter_map(parse_base).collect();
    let mark = parse_mark_id(node.attribute("content")?)?;
    let map = node.attribute("map").and_then(MapMark::parse);
    Some(MarkRecord { mark, checkpoint, disks, in_memory, bases, shared, stamp, map })
}

fn parse_base(text: &str) -> Option<Base> {
    let mut fields = text.split(',').map(str::to_owned);
    let (disk, id, stamp) = (fields.next()?, fields.next()?, fields.next()?);
    Some(Base { disk, id, stamp: (!stamp.is_empty()).then_some(stamp), bitmap_count: fields.next()?.parse().ok()? })
}

fn format_base(base: &Base) -> String {
    format!("{},{},{},{}", base.disk, base.id, base.stamp.as_deref().unwrap_or_default(), base.bitmap_count)
}

fn parse_mark_id(hex: &str) -> Option<Mark> {
    Some(Mark(Root(HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok()?.try_into().ok()?)))
}

/// Serializes `marks` for `virsh metadata --set`.
pub(in crate::libvirt) fn marks_to_xml(marks: &[MarkRecord]) -> String {
    let elements = marks.iter().map(|MarkRecord { mark, checkpoint, disks, in_memory, bases, shared, stamp, map }| {
        let (targets, layers): (Vec<&str>, Vec<String>) =
            disks.iter().map(|(target, layers)| (target.as_str(), layers.join(","))).unzip();
        let [checkpoint, targets, layers] =
            [checkpoint, &targets.join(" "), &layers.join(" ")].map(|text| escaped(text));
        let shared = if *shared { " shared='yes'" } else { "" };
        let stamp = stamp.as_ref().map(|stamp| format!(" stamp='{}'", escaped(stamp))).unwrap_or_default();
        let memory = Vec::from_iter(in_memory.iter().map(String::as_str)).join(" ");
        let memory = if memory.is_empty() { memory } else { format!(" memory='{}'", escaped(&memory)) };
        let bases = Vec::from_iter(bases.iter().map(format_base)).join(" ");
        let bases = if bases.is_empty() { bases } else { format!(" bases='{}'", escaped(&bases)) };
        let map = map.as_ref().map(|map| format!(" map='{map}'")).unwrap_or_default();
        let content = mark.0;
        format!(
            "<mark content='{content}' checkpoint='{checkpoint}' disks='{targets}' layers='{layers}'\
             {memory}{bases}{shared}{stamp}{map}/>"
        )
    });
    format!("<marks>{}</marks>", elements.collect::<String>())
}

#[cfg(test)]
mod tests {
    use roxmltree::Document;

    use super::*;
    use crate::libvirt::disks::layers::Layer;
    use crate::service::{Image, ImageFormat};

    const BITMAP: &str = "landfall-p1-1";

    fn layer(id: &str) -> Layer {
        Layer { id: id.to_owned(), stamp: Some("old".to_owned()), bitmap_count: 1, ..Layer::default() }
    }

    fn written(id: &str) -> Layer {
        Layer { stamp: Some("new".to_owned()), ..layer(id) }
    }

    /// Returns `layer` after QEMU has closed it, and saved the bitmap in it.
    fn saved(layer: Layer) -> Layer {
        Layer { bitmaps: vec![(BITMAP.to_owned(), true)], ..layer }
    }

    fn disk(layers: Vec<Layer>) -> DiskImage {
        DiskImage {
            image: Image { target: "vda".parse().unwrap(), path: "/vda".into(), format: ImageFormat::Qcow2, bytes: 0 },
            read_only: false,
            tracked: true,
            in_memory: false,
            index: None,
            snapshots: 0,
            layers,
            modified: None,
        }
    }

    fn mark_of(chain: Vec<Layer>) -> MarkRecord {
        let marked = disk(chain);
        MarkRecord {
            mark: Mark(Root([1; 32])),
            checkpoint: BITMAP.to_owned(),
            disks: [layers(&marked)].into(),
            in_memory: BTreeSet::new(),
            bases: bases(&[marked]),
            shared: false,
            stamp: None,
            map: None,
        }
    }

    /// Returns whether `mark` is trusted for `chain`: first without, then with having seen all events since.
    fn trust(mark: &MarkRecord, chain: Vec<Layer>) -> [bool; 2] {
        let current = disk(chain);
        [false, true].map(|saw_all_events| mark.layers(&current, saw_all_events).is_some())
    }

    #[test]
    fn write_to_a_backing_file_ends_trust_unless_the_vms_own_qemu_explains_it() {
        let mark = mark_of(vec![layer("top"), layer("mid"), layer("base")]);
        assert_eq!(trust(&mark, vec![saved(layer("top")), layer("mid"), layer("base")]), [true; 2]);
        assert_eq!(trust(&mark, vec![layer("top"), layer("mid"), written("base")]), [false; 2]);
        let snapshot = |base| vec![layer("new"), saved(written("top")), layer("mid"), base];
        assert_eq!(trust(&mark, snapshot(layer("base"))), [true; 2]);
        assert_eq!(trust(&mark, snapshot(written("base"))), [false; 2]);
        assert_eq!(trust(&mark, vec![layer("top"), written("base")]), [false, true], "a commit between backing files");
        assert_eq!(trust(&mark, vec![written("mid"), layer("base")]), [false, true], "a commit of the top");
        assert_eq!(trust(&mark, vec![written("mid"), written("base")]), [false; 2], "that commit explains only one");
        let cleaned = Layer { bitmap_count: 0, ..written("mid") };
        assert_eq!(trust(&mark, vec![layer("top"), cleaned, layer("base")]), [false, true], "a deleted checkpoint");

        let mark = MarkRecord { in_memory: ["vda".to_owned()].into(), ..mark };
        let covers = |base| mark.covers_in_memory(&disk(vec![layer("top"), layer("mid"), base]), true);
        assert!(covers(layer("base")) && !covers(written("base")));
    }

    #[test]
    fn front_and_backing_device_are_trusted_only_within_one_run_of_qemu() {
        let front = || Layer { data_file: Some("/dev/vg/mail".into()), ..layer("top") };
        let mark = mark_of(vec![front()]);
        assert_eq!(trust(&mark, vec![front()]), [true; 2]);
        assert_eq!(trust(&mark, vec![saved(front())]), [false, true]);
        assert_eq!(trust(&mark, vec![layer("new"), saved(front())]), [false, true]);

        let device = || Layer { stamp: None, ..layer("base") };
        let mark = mark_of(vec![layer("top"), device()]);
        assert_eq!(trust(&mark, vec![layer("top"), device()]), [true; 2]);
        assert_eq!(trust(&mark, vec![saved(layer("top")), device()]), [false, true]);
    }

    #[test]
    fn mark_without_stamps_is_trusted_only_for_a_disk_without_backing_files() {
        let parse = |ids: &str| {
            let content = "01".repeat(32);
            let xml = format!("<mark content='{content}' checkpoint='{BITMAP}' disks='vda' layers='{ids}'/>");
            let document = Document::parse(&xml).unwrap();
            parse_record(document.root_element()).unwrap()
        };
        assert_eq!(trust(&parse("top"), vec![saved(layer("top"))]), [true; 2]);
        assert_eq!(trust(&parse("top,base"), vec![saved(layer("top")), layer("base")]), [false; 2]);
    }

    #[test]
    fn dirty_bitmap_checkpoint_records_round_trip_through_domain_metadata() {
        let disks = [("vda", vec!["a1".to_owned(), "a0".to_owned()]), ("vdb", vec!["b0".to_owned()])];
        let first = MarkRecord {
            mark: Mark(Root([0xa5; 32])),
            checkpoint: "landfall-r1-7".to_owned(),
            disks: disks.map(|(target, layers)| (target.to_owned(), layers)).into(),
            in_memory: ["vdc".to_owned(), "vdd".to_owned()].into(),
            bases: bases(&[disk(vec![layer("a2"), layer("a1"), Layer { stamp: None, ..layer("a0") }])]),
            shared: true,
            stamp: Some("17 4".to_owned()),
            map: MapMark::parse("6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e2 7 vda,8,/dev/vg/a,b vdb,,/dev/sdb"),
        };
        let checkpoint = "landfall-r2-9".to_owned();
        let marks = [
            first,
            MarkRecord {
                mark: Mark(Root([1; 32])),
                checkpoint,
                disks: BTreeMap::new(),
                in_memory: BTreeSet::new(),
                bases: Vec::new(),
                shared: false,
                stamp: None,
                map: None,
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
