//! The CPU features, huge pages and time zone of this host. An empty set means that libvirt does not report it.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use procfs_core::{FromRead, Meminfo};
use roxmltree::Document;

/// libvirt's list of known x86 CPU features.
const CPU_FEATURES_FILE: &str = "usr/share/libvirt/cpu_map/x86_features.xml";
/// The sysfs directory with one entry per huge page size (`Documentation/admin-guide/mm/hugetlbpage.rst`).
const HUGE_PAGES_DIR: &str = "sys/kernel/mm/hugepages";
/// The default huge page size assumed if the kernel reports none.
pub(super) const FALLBACK_HUGE_PAGE_KIB: u64 = 2048;

/// The CPU and memory features that this host offers to VMs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Offers {
    /// The CPU vendor.
    pub vendor: String,
    /// The known CPU models.
    pub cpu_models: BTreeSet<String>,
    /// The known CPU feature names.
    pub cpu_features: BTreeSet<String>,
    /// The Hyper-V enlightenments.
    pub enlightenments: BTreeSet<String>,
    /// The models of panic devices.
    pub panic_models: BTreeSet<String>,
    /// Whether UEFI variables can be kept in a `<varstore>`.
    pub varstore: bool,
    /// How many huge pages are free, by their size in KiB.
    pub free_huge_pages: BTreeMap<u64, u64>,
}

impl Offers {
    /// Reads the CPU features and free huge pages, which libvirt's capabilities omit. Performs brief blocking I/O.
    pub(super) fn read_cpu_features_and_huge_pages(&mut self, root: &Path) {
        let text = fs::read_to_string(root.join(CPU_FEATURES_FILE)).unwrap_or_default();
        if let Ok(features) = Document::parse(&text) {
            let feature_nodes =
                features.descendants().filter(|node| node.has_tag_name("feature") || node.has_tag_name("alias"));
            self.cpu_features = feature_nodes.filter_map(|node| node.attribute("name")).map(str::to_owned).collect();
        }
        let free = |folder: fs::DirEntry| {
            let size = folder.file_name().to_str()?.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
            Some((size, fs::read_to_string(folder.path().join("free_hugepages")).ok()?.trim().parse().ok()?))
        };
        self.free_huge_pages =
            fs::read_dir(root.join(HUGE_PAGES_DIR)).into_iter().flatten().flatten().filter_map(free).collect();
    }
}

/// Returns the size in KiB that libvirt gives to `<hugepages/>`. It is fixed at boot. Performs brief blocking I/O.
pub(super) fn default_huge_page_kib(root: &Path) -> u64 {
    let bytes = Meminfo::from_file(root.join("proc/meminfo")).ok().and_then(|memory| memory.hugepagesize);
    bytes.filter(|bytes| *bytes > 0).map_or(FALLBACK_HUGE_PAGE_KIB, |bytes| bytes >> 10)
}

/// Returns the time zone configured under `root`; see `localtime(5)`.
pub(in crate::libvirt) fn time_zone(root: &Path) -> Option<String> {
    let linked_zone = fs::read_link(root.join("etc/localtime")).ok();
    let linked_zone = linked_zone.and_then(|file| Some(file.to_str()?.split_once("zoneinfo/")?.1.to_owned()));
    linked_zone.or_else(|| Some(fs::read_to_string(root.join("etc/timezone")).ok()?.trim().to_owned()))
}
