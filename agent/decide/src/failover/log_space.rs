//! Checks whether there is disk space for the log in which a restore stages its changes.
//!
//! The hashes of two recovery points show only which 64 KiB regions (hash tree leaves) differ, so between one and all
//! blocks of each such leaf may need to be logged.

use std::path::Path;

use landfall_proto::display::format_size;
use landfall_proto::id::NodeName;
use landfall_proto::{Class, Refusal};

use crate::codes;

/// Number of blocks in one leaf.
const LEAF_BLOCKS: u64 = 16;

/// The remedy for a log that does not fit.
pub const REMEDY: &str = "add --in-place (the VM is off during the whole transfer), or free disk space in a storage location or \
     `work_dir` on that host; then repeat the restore";

/// Returns a warning if `differing_bytes` may not fit into `folder`, the location on `host` with the most free space.
pub fn space_warning(host: &NodeName, differing_bytes: Option<u64>, folder: &Path, free_bytes: u64) -> Option<String> {
    let differing = match differing_bytes {
        Some(bytes) if bytes <= free_bytes => return None,
        Some(bytes) => format!("up to {} differ", format_size(bytes)),
        None => "the size of the changes is not known in advance".to_owned(),
    };
    Some(format!(
        "{differing}, and {host} has at most {} free to stage the changes, in {}",
        format_size(free_bytes),
        folder.display()
    ))
}

/// Fails if the log would not fit even with only one changed block per leaf.
pub fn check_space(
    host: &NodeName,
    differing_bytes: Option<u64>,
    folder: &Path,
    free_bytes: u64,
) -> Result<(), Refusal> {
    let cannot_fit = differing_bytes.is_some_and(|bytes| bytes / LEAF_BLOCKS > free_bytes);
    match space_warning(host, differing_bytes, folder, free_bytes).filter(|_| cannot_fit) {
        Some(message) => Err(Refusal::new(Class::Refused, codes::NO_ROOM, message).remedy(REMEDY)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restore_warns_if_disk_space_for_its_changes_is_low_and_is_refused_if_far_too_low() {
        let host = "p1".parse().unwrap();
        let judged = |gibibytes: u64| {
            let warned = space_warning(&host, Some(gibibytes << 30), Path::new("/srv"), 40 << 30);
            (warned.is_some(), check_space(&host, Some(gibibytes << 30), Path::new("/srv"), 40 << 30).is_err())
        };
        assert_eq!([40, 41, 640, 641].map(judged), [(false, false), (true, false), (true, false), (true, true)]);
    }

    #[test]
    fn restore_disk_space_warning_says_when_amount_of_changed_data_is_unknown() {
        let warning = space_warning(&"p1".parse().unwrap(), None, Path::new("/srv"), 1 << 20).unwrap();
        assert!(warning.starts_with("the size of the changes is not known in advance, and p1"), "{warning}");
    }
}
