//! Huge pages on a host whose hugetlbfs mounts do not match.

use std::fs;
use std::path::Path;

use tempfile::TempDir;

use super::super::tests::{Case, vm};
use super::super::{Derived, derive_with_extras};
use crate::codes;
use crate::libvirt::replicas::host::HostExtras;
use crate::libvirt::replicas::huge_pages::HugePageMounts;

const GIGANTIC_PAGES: &str = "<hugepages><page size='1' unit='GiB'/></hugepages>";
const SMALL_MOUNT: &str = "hugetlbfs /dev/hugepages hugetlbfs rw,nosuid,nodev,relatime,pagesize=2M 0 0\n";
const GIGANTIC_MOUNT: &str = "none /mnt/huge\\0401G hugetlbfs rw,relatime,pagesize=1024M 0 0\n";

fn create(root: &Path, file: &str, content: &str) {
    let path = root.join(file);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, content).unwrap();
}

/// Returns the root of a host with modular daemons and the mount `table`, whose daemon has found the mounts `known`.
fn host_root(table: &[&str], known: &[&str]) -> TempDir {
    let root = tempfile::tempdir().unwrap();
    create(root.path(), "proc/mounts", &table.concat());
    create(root.path(), "usr/sbin/virtqemud", "");
    for point in known {
        fs::create_dir_all(root.path().join(point).join("libvirt/qemu")).unwrap();
    }
    root
}

/// Derives a VM of 2 GiB with the memory `backing`, on a host with `free` pages of 1 GiB.
fn derive_on(root: &TempDir, backing: &str, free: u64) -> Derived {
    let mut case = Case::of(&vm(&format!("<memory unit='GiB'>2</memory><memoryBacking>{backing}</memoryBacking>"), ""));
    case.host.huge_pages = true;
    case.host.offers.free_huge_pages = [(1 << 20, free), (2048, 1024)].into();
    let extras = HostExtras { huge_page_mounts: HugePageMounts::read(root.path()), ..HostExtras::default() };
    derive_with_extras(&case.machine, &case.terms, &case.wanted, &case.host, &|_| None, &extras).unwrap()
}

/// Returns the remedy if the VM gets normal pages, and checks that it has a warning exactly then.
fn fallback_remedy(derived: Derived) -> Option<String> {
    let note = derived.notes.into_iter().find(|note| note.code == codes::HUGE_PAGES);
    assert_eq!(derived.xml.contains("hugepages"), note.is_none(), "{}", derived.xml);
    note.map(|note| note.remedy)
}

#[test]
fn vm_gets_normal_pages_without_hugetlbfs_mount_of_its_page_size() {
    let root = host_root(&[SMALL_MOUNT], &["dev/hugepages"]);
    let remedy = fallback_remedy(derive_on(&root, GIGANTIC_PAGES, 2)).unwrap();
    assert!(remedy.contains("pagesize=1048576K") && remedy.contains("systemctl restart virtqemud"), "{remedy}");
    assert!(!remedy.contains("allocpages") && !remedy.contains("qemu.conf"), "{remedy}");
    assert_eq!(fallback_remedy(derive_on(&root, "<hugepages/>", 2)), None);
}

#[test]
fn huge_page_warning_explains_both_allocating_pages_and_mounting_hugetlbfs() {
    let root = host_root(&[SMALL_MOUNT], &["dev/hugepages"]);
    let remedy = fallback_remedy(derive_on(&root, GIGANTIC_PAGES, 0)).unwrap();
    assert!(remedy.contains("virsh allocpages 1048576 2") && remedy.contains("/etc/fstab"), "{remedy}");
}

#[test]
fn each_page_size_of_a_numa_vm_needs_a_mount() {
    let root = host_root(&[SMALL_MOUNT], &["dev/hugepages"]);
    let pages = "<hugepages><page size='2' unit='M' nodeset='0'/><page size='1' unit='G' nodeset='1'/></hugepages>";
    assert!(fallback_remedy(derive_on(&root, pages, 2)).unwrap().contains("pagesize=1048576K"));
}

#[test]
fn memfd_huge_pages_need_no_hugetlbfs_mount() {
    let backing = format!("{GIGANTIC_PAGES}<source type='memfd'/>");
    assert_eq!(fallback_remedy(derive_on(&host_root(&[], &[]), &backing, 2)), None);
}

#[test]
fn new_hugetlbfs_mount_is_used_for_vms_only_after_libvirt_restart() {
    let table = [SMALL_MOUNT, GIGANTIC_MOUNT];
    let remedy = fallback_remedy(derive_on(&host_root(&table, &["dev/hugepages"]), GIGANTIC_PAGES, 2)).unwrap();
    assert!(remedy.contains("systemctl restart") && !remedy.contains("fstab"), "{remedy}");
    assert_eq!(fallback_remedy(derive_on(&host_root(&table, &["mnt/huge 1G"]), GIGANTIC_PAGES, 2)), None);
}

#[test]
fn hugetlbfs_mount_omitted_from_qemu_conf_is_not_used_for_vms() {
    let root = host_root(&[SMALL_MOUNT, GIGANTIC_MOUNT], &["dev/hugepages", "mnt/huge 1G"]);
    for (configuration, is_used) in [
        ("#hugetlbfs_mount = \"/dev/hugepages\"\n", true),
        ("hugetlbfs_mount = \"/dev/hugepages\"\nmemory_backing_dir = \"/mnt/huge 1G\"\n", false),
        ("hugetlbfs_mount = \"\"\n", false),
        ("hugetlbfs_mount = [\n  \"/dev/hugepages\",\n  \"/mnt/huge 1G\"\n]\n", true),
        ("hugetlbfs_mount = [\n  \"/dev/hugepages\",\n#  \"/mnt/huge 1G\"\n]\n", false),
    ] {
        create(root.path(), "etc/libvirt/qemu.conf", configuration);
        let remedy = fallback_remedy(derive_on(&root, GIGANTIC_PAGES, 2));
        assert_eq!(remedy.is_none(), is_used, "{configuration}");
        assert!(remedy.is_none_or(|remedy| remedy.contains("hugetlbfs_mount")), "{configuration}");
    }
}
