//! Tests the plan for each disk in a restore and in a failback.

use landfall_proto::id::VmId;
use landfall_proto::model::VmSpec;
use landfall_replica::image::ImageFormat;
use landfall_vm::service::{VmRole, VmState};

use super::*;

const SPACE: FileSystemSpace = FileSystemSpace { file_system: 1, free_bytes: 120, total_bytes: 1000 };

fn restore() -> Purpose {
    Purpose::Restore("away.example".parse().unwrap())
}

/// A disk of 1000 bytes in an empty file, which is to get content with `new_bytes` of data.
fn disk(name: &str, new_bytes: u64) -> (Disk, DiskInspection) {
    let target: DiskTarget = name.parse().unwrap();
    let image =
        Image { target: target.clone(), path: format!("/{name}").into(), format: ImageFormat::Raw, bytes: 1000 };
    let change = Change::Estimated(Overlap { kept_bytes: 0, differing_bytes: 500, new_bytes });
    let disk =
        Disk { target, is_excluded: false, wanted: Some(TargetContent { bytes: 1000, change }), image: Some(image) };
    let file = Some(FileUsage { allocated_bytes: 0, keeps_old_data: false, shared_bytes: 0, space: SPACE });
    let place = Some(NewImageLocation { path: "/pool/new".into(), free_bytes: HEADROOM_MAX });
    (disk, DiskInspection { file, new_location: place, ..DiskInspection::default() })
}

fn changed(name: &str, change: impl FnOnce(&mut Disk, &mut DiskInspection)) -> (Disk, DiskInspection) {
    let (mut disk, mut found) = disk(name, 0);
    change(&mut disk, &mut found);
    (disk, found)
}

fn planned(purpose: Purpose, disks: &[(Disk, DiskInspection)]) -> Result<Plan, String> {
    let survey = PlanInputs { purpose, node: "h1".parse().unwrap(), disks: disks.to_vec(), data_bytes: None };
    plan_writes(&survey).map_err(|refusal| refusal.code)
}

#[test]
fn images_on_one_file_system_must_fit_together_with_headroom() {
    for purpose in [restore(), Purpose::Homecoming, Purpose::HomecomingOfCommand] {
        let fits = |disks: &[(Disk, DiskInspection)]| planned(purpose.clone(), disks).map(drop);
        assert_eq!(fits(&[disk("vda", 100)]), Ok(()));
        assert_eq!(fits(&[disk("vda", 101)]), Err("no_room".to_owned()));
        assert_eq!(fits(&[disk("vda", 60), disk("vdb", 60)]), Err("no_room".to_owned()));
        let file = |file: FileUsage| changed("vda", |_, found| found.file = Some(file));
        let full = FileUsage {
            allocated_bytes: 1000,
            keeps_old_data: false,
            shared_bytes: 0,
            space: FileSystemSpace { free_bytes: 0, ..SPACE },
        };
        assert_eq!(fits(&[file(full)]), Ok(()), "it is written in place");
        assert_eq!(fits(&[file(FileUsage { keeps_old_data: true, ..full })]), Err("no_room".to_owned()));
        assert_eq!(fits(&[file(FileUsage { shared_bytes: 1000, ..full })]), Err("no_room".to_owned()));
    }
}

#[test]
fn restore_writes_only_disks_in_the_recovery_point_and_lists_skipped_ones() {
    let added = changed("vdb", |disk, _| disk.wanted = None);
    let gone = changed("vdb", |disk, _| disk.image = None);
    let excluded = changed("vdc", |disk, _| disk.is_excluded = true);
    let plan = planned(restore(), &[disk("vda", 9), added.clone(), excluded, gone.clone()]).unwrap();
    assert_eq!(plan.overwritten_images().map(|image| image.target.as_str()).collect::<Vec<_>>(), ["vda"]);
    assert_eq!(plan.notes()[0], "/vda will be overwritten: up to 102.8 KiB differ; the file grows by up to 102.4 KiB");
    assert_eq!(plan.skipped_disk_notes().len(), 2);
    assert_eq!(planned(restore(), &[added, gone]), Err("disks_changed".to_owned()));
}

#[test]
fn unwritable_disk_image_is_replaced_only_on_failback_of_a_libvirt_defined_vm() {
    let used = changed("vda", |_, found| found.write_blocker = Some(unusable_image_error("it is in use".to_owned())));
    let plan = planned(Purpose::Homecoming, &[used.clone(), disk("vdb", 0)]).unwrap();
    assert_eq!(
        plan.notes(),
        [
            "the VM's disks will be written back to /vdb on h1",
            "disk vda gets the new image /pool/new, because it is in use"
        ]
    );
    for purpose in [restore(), Purpose::HomecomingOfCommand] {
        assert_eq!(planned(purpose, std::slice::from_ref(&used)), Err("old_image_unusable".to_owned()));
    }
    let nowhere = (used.0, DiskInspection { new_location: None, ..used.1 });
    assert_eq!(planned(Purpose::Homecoming, &[nowhere]), Err("no_pool".to_owned()));
}

#[test]
fn disk_overwrite_warns_if_scattered_writes_might_allocate_more_than_the_free_space() {
    const MIB: u64 = 1 << 20;
    let image = Image { bytes: 1000 * MIB, ..disk("vda", 0).0.image.unwrap() };
    let overlap = Overlap { kept_bytes: 0, differing_bytes: 100 * LEAF_BYTES, new_bytes: 0 };
    let content = TargetContent { bytes: image.bytes, change: Change::Estimated(overlap) };
    let warning = |unit_bytes, free_bytes| {
        let space = FileSystemSpace { free_bytes, total_bytes: 0, ..SPACE };
        FileUsage { allocated_bytes: 0, keeps_old_data: false, shared_bytes: 0, space }
            .scattering_warning(&image, content, unit_bytes)
    };
    assert!(warning(MIB, 50 * MIB).unwrap().contains("up to 100"));
    assert_eq!(warning(MIB, 100 * MIB), None);
    assert_eq!(warning(LEAF_BYTES, 50 * MIB), None);
}

#[test]
fn vm_disk_of_not_yet_known_size_gives_retryable_error_but_unusable_image_does_not() {
    let report = |code: &str| VmReport {
        vm: VmSpec {
            id: VmId(uuid::Uuid::nil()),
            name: "vault".parse().unwrap(),
            disks: Vec::new(),
            adapters: Vec::new(),
            launch: Default::default(),
        },
        role: VmRole::Primary,
        state: VmState::Stopped,
        run: 1,
        stopped_only: false,
        images: Vec::new(),
        fault: Some(Refusal::new(Class::Refused, code, "vda has no size")),
    };
    assert!(check_measured(&report(Code::NotMeasured.word())).unwrap_err().is_retryable());
    assert_eq!(check_measured(&report(codes::IMAGE_UNUSABLE)), Ok(()));
}
