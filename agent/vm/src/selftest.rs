//! Removes what a VM service keeps about the temporary VM of a self-test.

use std::path::Path;
use std::{fs, io};

use landfall_proto::Refusal;
use landfall_proto::selftest::selftest_id;
use landfall_replica::image::durable::fault;

use crate::vm_path::owner::PRIVATE_FOLDER;

/// Deletes what the service at `vm_path` keeps about the self-test VM `number`, such as its archived definitions. The
/// service keeps such files of a deleted VM, but each self-test has a new UUID. Performs blocking I/O.
pub fn remove_selftest_files(vm_path: &Path, number: u32) -> Result<(), Refusal> {
    let prefix = selftest_id(number).to_string();
    let mut folders = vec![vm_path.join(PRIVATE_FOLDER)];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
            let path = entry.path();
            let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
            if !entry.file_name().to_string_lossy().starts_with(&prefix) {
                folders.extend(is_folder.then_some(path));
                continue;
            }
            match if is_folder { fs::remove_dir_all(&path) } else { fs::remove_file(&path) } {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(fault("remove", &path, &error)),
                _ => {}
            }
        }
    }
    Ok(())
}
