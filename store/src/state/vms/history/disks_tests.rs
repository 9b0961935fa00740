//! Disk identity across recovery points.

use landfall_proto::level::Level;
use landfall_proto::model::{Command, DiskId, ImageName, SeenDisk, SiteChange};

use crate::limits;
use crate::state::State;
use crate::state::fixture::{Bench, name};
use crate::state::vms::history::ancestry::append_excluded_disks;
use crate::state::vms::operation::reversal_tests::{replica, vm_id};

pub(crate) fn seen(target: &str, image: &str, keeps_data: bool) -> SeenDisk {
    SeenDisk { target: name(target), image: Some(ImageName::of(image.as_ref(), 9)), keeps_data }
}

pub(crate) fn disks_command(point: u64, disks: &[SeenDisk]) -> Command {
    Command::Site(Box::new(SiteChange::Disks { vm: vm_id(), since: point, disks: disks.to_vec() }))
}

fn site_with(disks: &[SeenDisk]) -> Bench {
    let mut site = replica();
    site.state.cluster.level = Level(6);
    site.ok(disks_command(1, disks));
    site
}

fn identity(site: &Bench, point: u64, target: &str) -> Option<DiskId> {
    let row = site.state.vm(vm_id()).disks_at(point)?;
    row.disks.iter().find(|disk| disk.target.as_str() == target).map(|disk| disk.id)
}

#[test]
fn disk_keeps_identity_when_renamed_or_its_image_is_copied() {
    let mut site = site_with(&[seen("vda", "a", true), seen("vdb", "b", true)]);
    site.ok(disks_command(4, &[seen("vda", "b", false), seen("vdb", "a", false)]));
    assert_eq!(identity(&site, 4, "vda"), identity(&site, 3, "vdb"));
    assert_eq!(identity(&site, 4, "vdb"), identity(&site, 3, "vda"));
    site.ok(disks_command(6, &[seen("vda", "copy of b", true), seen("vdb", "a", true)]));
    assert_eq!(identity(&site, 6, "vda"), identity(&site, 1, "vdb"));
    assert_eq!(site.state.vm(vm_id()).disk_rows().count(), 2, "a copy needs no row");
    assert_eq!(State::from_archive(&site.state.archive().unwrap()).unwrap(), site.state);
}

#[test]
fn detached_or_replaced_disk_gets_new_identity() {
    let mut site = site_with(&[seen("vda", "a", true), seen("vdb", "b", true)]);
    site.ok(disks_command(3, &[seen("vda", "a", true)]));
    site.ok(disks_command(5, &[seen("vda", "archive", false), seen("vdb", "b", false)]));
    assert_eq!(identity(&site, 4, "vdb"), None);
    assert_ne!(identity(&site, 5, "vdb"), identity(&site, 2, "vdb"));
    assert_ne!(identity(&site, 5, "vda"), identity(&site, 4, "vda"));
}

#[test]
fn excluded_disk_keeps_identity_only_while_its_image_stays_attached() {
    let is_same_after = |excluded: &[Option<&str>], included: &str| {
        let mut site = site_with(&[seen("vda", "a", true), seen("vdb", "b", true)]);
        for (point, image) in (2..).zip(excluded) {
            let mut disks = vec![seen("vda", "a", true)];
            append_excluded_disks(&mut disks, image.map(|image| ImageName::of(image.as_ref(), 9)));
            site.ok(disks_command(point, &disks));
        }
        site.ok(disks_command(9, &[seen("vda", "a", true), seen("vdb", included, true)]));
        identity(&site, 9, "vdb") == identity(&site, 1, "vdb")
    };
    assert!(is_same_after(&[Some("b")], "b"));
    assert!(!is_same_after(&[Some("b"), None, Some("b")], "b"), "deleted, and created again at the same path");
    assert!(!is_same_after(&[Some("b"), Some("c")], "c"), "replaced while it was excluded");
    assert!(!is_same_after(&[Some("b")], "c"), "replaced as it was included");
}

#[test]
fn disk_rewritten_in_place_keeps_identity_without_a_raft_log_entry() {
    let site = site_with(&[seen("vda", "a", true)]);
    assert!(!site.state.vm(vm_id()).are_new_disks(9, &[seen("vda", "a", false)]));
    assert!(site.state.vm(vm_id()).are_new_disks(9, &[seen("vda", "b", true)]));
}

#[test]
fn aborted_replication_cycle_does_not_change_disk_identity() {
    let mut site = site_with(&[seen("vda", "a", true)]);
    site.ok(disks_command(5, &[seen("vda", "b", false)]));
    site.ok(disks_command(5, &[seen("vda", "a", true)]));
    assert_eq!(identity(&site, 5, "vda"), identity(&site, 1, "vda"));
}

#[test]
fn disk_history_over_limit_forgets_disks_of_oldest_recovery_points() {
    let mut site = site_with(&[seen("vda", "a", true)]);
    for point in 2..limits::DISK_CHANGES as u64 + 10 {
        site.ok(disks_command(point, &[seen("vda", &point.to_string(), false)]));
    }
    assert_eq!(site.state.vm(vm_id()).disk_rows().count(), limits::DISK_CHANGES + 1);
    assert!(site.state.vm(vm_id()).disks_at(1).is_some_and(|row| row.disks.is_empty()));
}
