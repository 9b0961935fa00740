//! What the processors, the memory and the clock of this host offer a VM. An empty set means that libvirt does not say.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use roxmltree::Document;

/// Where libvirt names the features of x86 processors that it knows.
const FEATURES: &str = "usr/share/libvirt/cpu_map/x86_features.xml";
/// Where the kernel has a folder for each size of huge pages (`Documentation/admin-guide/mm/hugetlbpage.rst`).
const HUGE_PAGES: &str = "sys/kernel/mm/hugepages";

/// What a VM can have here.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offers {
    /// Who has made its processors.
    pub vendor: String,
    /// The models of processors.
    pub cpu_models: BTreeSet<String>,
    /// The names of their features.
    pub cpu_features: BTreeSet<String>,
    /// The Hyper-V enlightenments.
    pub enlightenments: BTreeSet<String>,
    /// The models of panic devices.
    pub panic_models: BTreeSet<String>,
    /// How many huge pages are free, by their size in KiB.
    pub free_huge_pages: BTreeMap<u64, u64>,
}

impl Offers {
    /// Adds what libvirt's capabilities lack. Blocks briefly.
    pub(super) fn read_files(&mut self, root: &Path) {
        let text = fs::read_to_string(root.join(FEATURES)).unwrap_or_default();
        if let Ok(features) = Document::parse(&text) {
            let named =
                features.descendants().filter(|node| node.has_tag_name("feature") || node.has_tag_name("alias"));
            self.cpu_features = named.filter_map(|node| node.attribute("name")).map(str::to_owned).collect();
        }
        let free = |folder: fs::DirEntry| {
            let size = folder.file_name().to_str()?.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
            Some((size, fs::read_to_string(folder.path().join("free_hugepages")).ok()?.trim().parse().ok()?))
        };
        self.free_huge_pages =
            fs::read_dir(root.join(HUGE_PAGES)).into_iter().flatten().flatten().filter_map(free).collect();
    }
}

/// The time zone of the host whose root this is, as `localtime(5)` describes it.
pub(in crate::libvirt) fn time_zone(root: &Path) -> Option<String> {
    let linked = fs::read_link(root.join("etc/localtime")).ok();
    let linked = linked.and_then(|file| Some(file.to_str()?.split_once("zoneinfo/")?.1.to_owned()));
    linked.or_else(|| Some(fs::read_to_string(root.join("etc/timezone")).ok()?.trim().to_owned()))
}
