//! Compares the committed image formats of replicated VMs with those that a node's VM service reports.

use std::collections::BTreeMap;

use landfall_proto::id::{DiskFormat, DiskTarget};
use landfall_proto::model::Primary;
use landfall_vm::service::{ImageFormat, KnownImage, VmReport};

/// Returns the committed format and size of each image of a replicated VM.
pub fn committed_images(primary: &Primary) -> Vec<KnownImage> {
    let to_image = |(target, format): (&DiskTarget, &DiskFormat)| {
        let disk = primary.vm.disks.iter().find(|disk| disk.target == *target)?;
        Some(KnownImage { target: target.clone(), format: ImageFormat::of_word(format.as_str())?, bytes: disk.bytes })
    };
    primary.formats.0.iter().filter_map(to_image).collect()
}

/// Returns true if the VM service, when left to detect formats itself, reports one that differs from the committed
/// format in `known`.
pub fn has_format_mismatch(report: &VmReport, known: &[KnownImage]) -> bool {
    let has_other_format = |known: &KnownImage| {
        report.images.iter().any(|image| image.target == known.target && image.format != known.format)
    };
    known.iter().any(has_other_format)
}

/// Returns the formats that have yet to be committed. These belong to disks that were added, or whose replication was
/// started by an older version or by a failover.
pub fn uncommitted_formats(primary: &Primary, report: &VmReport) -> BTreeMap<DiskTarget, DiskFormat> {
    let is_new = |target: &DiskTarget| {
        !primary.formats.0.contains_key(target) && primary.vm.disks.iter().any(|disk| disk.target == *target)
    };
    let images = report.images.iter().filter(|image| report.fault.is_none() && is_new(&image.target));
    images.filter_map(|image| Some((image.target.clone(), image.format.word().parse().ok()?))).collect()
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{SenderEpoch, UnixMillis, VmId};
    use landfall_proto::level::Since;
    use landfall_proto::model::{DiskSpec, Frequency, VmSpec};
    use landfall_proto::{Class, Refusal};
    use landfall_vm::service::{Image, VmRole, VmState};

    use super::*;

    fn spec(disks: &[&str]) -> VmSpec {
        VmSpec {
            id: VmId(uuid::Uuid::from_u128(7)),
            name: "web".parse().unwrap(),
            disks: disks.iter().map(|disk| DiskSpec { target: disk.parse().unwrap(), bytes: 512 }).collect(),
            adapters: Vec::new(),
            launch: Default::default(),
        }
    }

    fn primary(disks: &[&str], formats: &[(&str, &str)]) -> Primary {
        let format = |(target, format): &(&str, &str)| (target.parse().unwrap(), format.parse().unwrap());
        Primary {
            vm: spec(disks),
            to: "r.contoso.com".parse().unwrap(),
            frequency: Frequency::HalfMinute,
            recovery_points: 0,
            sender: None,
            sender_epoch: SenderEpoch::default(),
            rivals: Default::default(),
            stopped: None,
            created_at: UnixMillis(1),
            paused: None,
            resync: None,
            starts_at: None,
            limit: None,
            excluded: Vec::new(),
            formats: Since(formats.iter().map(format).collect()),
        }
    }

    fn report(images: &[(&str, ImageFormat)]) -> VmReport {
        let image = |(target, format): &(&str, ImageFormat)| Image {
            target: target.parse().unwrap(),
            path: "/disk".into(),
            format: *format,
            bytes: 512,
        };
        VmReport {
            vm: spec(&[]),
            role: VmRole::Primary,
            state: VmState::Running,
            run: 1,
            stopped_only: false,
            images: images.iter().map(image).collect(),
            fault: None,
        }
    }

    #[test]
    fn disk_image_format_that_differs_from_the_recorded_format_is_detected() {
        // A format of a later version is not known here, and a disk that was removed has none.
        let primary = primary(&["vda", "vdb"], &[("vda", "raw"), ("vdb", "qcow9"), ("vdc", "raw")]);
        let known = committed_images(&primary);
        assert_eq!(
            known.iter().map(|image| (image.format, image.bytes)).collect::<Vec<_>>(),
            [(ImageFormat::Raw, 512)]
        );
        assert!(has_format_mismatch(&report(&[("vdb", ImageFormat::Raw), ("vda", ImageFormat::Qcow2)]), &known));
        assert!(!has_format_mismatch(&report(&[("vda", ImageFormat::Raw), ("vdb", ImageFormat::Qcow2)]), &known));
        assert!(!has_format_mismatch(&report(&[]), &known));
    }

    #[test]
    fn only_new_disk_formats_of_healthy_vms_are_recorded() {
        let primary = primary(&["vda", "vdb"], &[("vda", "raw")]);
        let both = ["vda", "vdb", "vdx"].map(|disk| (disk, ImageFormat::Qcow2));
        let found = uncommitted_formats(&primary, &report(&both));
        assert_eq!(found, BTreeMap::from([("vdb".parse().unwrap(), "qcow2".parse().unwrap())]));
        let fault = Some(Refusal::new(Class::Refused, "image_unusable", "broken"));
        assert!(uncommitted_formats(&primary, &VmReport { fault, ..report(&both) }).is_empty());
    }
}
