//! Checks for disks that are too large or whose size differs from their replica's.
//!
//! Growth is handled automatically: the replica is enlarged once both sites have committed the new size. Shrinking is
//! usually a mistake and would lose the data beyond the new end, so an operator must decide.

use landfall_api::shapes::doctor::Problem;
use landfall_proto::display::{format_duration, format_size};
use landfall_proto::id::DiskTarget;
use landfall_proto::model::{DiskSpec, Frequency};
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::image::tree::check_size;

use crate::codes;

/// The largest disk for which every host prepares its table of zeroes in advance.
pub const ORDINARY_DISK_BYTES_MAX: u64 = 4 << 40;
/// How long QEMU stalls a VM's disks at the start of a cycle, per TiB of their size, while it builds its bitmaps.
const STALL_MS_PER_TIB: u64 = 14;
/// The shortest stall that the users of a VM notice.
const NOTICEABLE_STALL_MS: u64 = 100;

/// Fails if any of `disks` has a size that cannot be replicated.
pub fn check_limits(disks: &[DiskSpec]) -> Result<(), Refusal> {
    disks.iter().try_for_each(|disk| check_size(&disk.target, disk.bytes))
}

/// Advises a longer interval for the VM `name` if its `disks` are so large that frequent cycles stall it noticeably.
pub(crate) fn stall_advice(name: &str, disks: &[DiskSpec], frequency: Frequency) -> Option<Problem> {
    let bytes = disks.iter().map(|disk| disk.bytes).fold(0, u64::saturating_add);
    let stall_ms = bytes.saturating_mul(STALL_MS_PER_TIB) >> 40;
    let seconds = u32::from(frequency);
    let advised = u32::from(Frequency::FiveMinutes);
    (stall_ms >= NOTICEABLE_STALL_MS && seconds < advised).then(|| {
        Problem::warning(
            codes::LARGE_DISKS_STALL,
            name,
            format!(
                "with {} of disks, replication can stall the VM's disk I/O for about {stall_ms} ms every {}",
                format_size(bytes),
                format_duration(seconds.into())
            ),
            format!("if older recovery points are acceptable, run `landfall vm set VM --frequency {advised}`"),
        )
    })
}

/// Returns true if a sender's error persists until an operator fixes it.
pub fn needs_operator(fault: &Refusal) -> bool {
    [codes::DISK_RESIZED, codes::SHRUNK, codes::DISK_SIZE, codes::FORMAT_UNCLEAR, codes::CHAIN_TOO_LONG]
        .contains(&fault.code.as_str())
}

/// Fails if the disk `target` differs in size from its replica.
pub fn check_matches_replica(target: &DiskTarget, replica: u64, disk: u64) -> Result<(), Refusal> {
    let refusal = match disk.cmp(&replica) {
        std::cmp::Ordering::Equal => return Ok(()),
        std::cmp::Ordering::Greater => {
            let message = format!(
                "disk '{target}' has grown from {replica} to {disk} bytes; Landfall enlarges the replica and \
                 resumes replication automatically"
            );
            Refusal::new(Class::Failed, Code::DiskGrowing.word(), message)
        }
        std::cmp::Ordering::Less => {
            let message = format!("disk '{target}' has shrunk to {disk} bytes, but its replica has {replica}");
            // Give the exact size, because "the old size" is ambiguous after reverting to a snapshot.
            let remedy = format!(
                "restore the disk's old size with `virsh blockresize VM {target} {replica}B` or similar; or, to keep the \
                 new size and send the whole disk again, run `landfall vm resync VM`, which needs Landfall 0.8.0 at the \
                 replica site"
            );
            Refusal::new(Class::Refused, codes::DISK_RESIZED, message).remedy(remedy)
        }
    };
    Err(refusal.field("disk"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn disk_growth_is_handled_automatically_but_replication_of_a_shrunk_disk_is_refused() {
        let check = |disk| check_matches_replica(&"vda".parse().unwrap(), 4096, disk);
        assert_eq!(check(4096), Ok(()));
        let (grown, shrunk) = (check(4097).unwrap_err(), check(4095).unwrap_err());
        assert_eq!((grown.code.as_str(), grown.class, &grown.remedy), (Code::DiskGrowing.word(), Class::Failed, &None));
        assert!(
            grown.message.contains("from 4096 to 4097 bytes") && grown.message.contains("automatically"),
            "{grown}"
        );
        assert_eq!((shrunk.code.as_str(), shrunk.class), (codes::DISK_RESIZED, Class::Refused));
        assert!(shrunk.message.contains("4095") && shrunk.message.contains("4096"), "{shrunk}");
        assert!(shrunk.remedy.unwrap().contains("old size with `virsh blockresize VM vda 4096B`"));
    }

    proptest! {
        #[test]
        fn disk_size_mismatch_error_gives_both_sizes_and_a_remedy_only_if_the_disk_shrank(
            replica in 1000u64..1010,
            disk in 1000u64..1010,
        ) {
            match check_matches_replica(&"vda".parse().unwrap(), replica, disk) {
                Ok(()) => prop_assert_eq!(replica, disk),
                Err(refusal) => {
                    let told = [replica, disk].iter().all(|bytes| refusal.message.contains(&bytes.to_string()));
                    prop_assert!(replica != disk && told, "{}", refusal);
                    prop_assert_eq!(refusal.remedy.is_some(), disk < replica);
                }
            }
        }
    }

    #[test]
    fn longer_replication_interval_is_recommended_only_for_huge_disks_replicated_often() {
        let advice = |bytes, frequency| {
            let disks = ["vda", "vdb"].map(|target| DiskSpec { target: target.parse().unwrap(), bytes });
            stall_advice("db", &disks, frequency)
        };
        assert_eq!(advice(3 << 40, Frequency::FiveSeconds), None);
        assert_eq!(advice(32 << 40, Frequency::FiveMinutes), None);
        let found = advice(4 << 40, Frequency::HalfMinute).unwrap();
        assert!(found.message.contains("112 ms every 30s") && found.remedy.contains("--frequency 300"), "{found:?}");
    }

    #[test]
    fn oversized_disk_is_refused_with_its_size_in_tebibytes() {
        let check = |bytes| check_limits(&[DiskSpec { target: "vda".parse().unwrap(), bytes }]);
        assert_eq!(check(64 << 40), Ok(()));
        assert!(check(65 << 40).unwrap_err().message.starts_with("disk vda is 65.0 TiB, but a replicated disk"));
    }
}
