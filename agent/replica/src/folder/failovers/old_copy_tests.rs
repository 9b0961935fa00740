//! Saving an old copy on storage that is full.

use landfall_proto::id::UnixMillis;
use landfall_proto::model::PointName;

use crate::folder::test_primary::setup;
use crate::image::durable::faults;

const ENOSPC: i32 = 28;
const UNTIL: UnixMillis = UnixMillis(9);

#[test]
fn preserving_original_disks_identical_to_the_failover_recovery_point_succeeds_on_full_storage() {
    for failing_step in 0..100 {
        let (_folder, _primary, mut store) = setup(&[300_000], 1);
        let point = store.manifest().newest().unwrap().clone();
        let start = PointName { sequence: point.sequence, root: point.root };
        faults::fail_from(Some(failing_step), ENOSPC);
        let upload = store.begin_upload(point.specs(), start, None, UNTIL).unwrap();
        let branch = upload.branch;
        assert!(branch.was_sent);
        if !branch.is_whole {
            assert!(failing_step > 0, "no step has failed");
            return;
        }
        upload.verify().unwrap();
        store.require_uploaded(branch.id, UNTIL).unwrap();
        faults::fail_from(None, 0);
    }
    panic!("no branch is created although there is space");
}

#[test]
fn preserving_original_disks_that_differ_from_failover_recovery_point_fails_on_full_storage() {
    let (_folder, _primary, mut store) = setup(&[300_000], 2);
    let points = store.manifest().points.clone();
    let start = PointName { sequence: points[0].sequence, root: points[0].root };
    faults::fail_from(Some(0), ENOSPC);
    let refusal = store.begin_upload(points[1].specs(), start, None, UNTIL).err().unwrap();
    assert_eq!(refusal.code, "disk_full");
}
