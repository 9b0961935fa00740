//! Other local users cannot enter a VM's directory, whatever the mode of the storage.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use landfall_kit::process::eventually;

use crate::stage::{LONG, enable, goes_on, paired, workload};

fn mode(folder: &Path) -> u32 {
    fs::metadata(folder).unwrap().permissions().mode() & 0o777
}

fn open_to_all(folder: &Path) {
    fs::create_dir_all(folder).unwrap();
    fs::set_permissions(folder, Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn replica_directories_become_private_and_diagnostics_report_a_readable_symlink_target() {
    let (r, p, _) = paired(&["r1"], &workload(""));
    let storage = r.first().storage_path();
    open_to_all(&storage);
    enable(&p, &["--timeout", "55s"]);
    goes_on(r.first());
    let mut entries = fs::read_dir(&storage).unwrap().map(|entry| entry.unwrap().path());
    let replica = entries.find(|folder| folder.join("manifest").exists()).unwrap();
    assert_eq!(mode(&replica), 0o700);

    let unknown = storage.join("00000000-0000-4000-8000-000000000007");
    let outside = r.first().folder().join("outside");
    for folder in [&replica, &unknown, &outside] {
        open_to_all(folder);
    }
    symlink(&outside, storage.join("00000000-0000-4000-8000-000000000008")).unwrap();
    eventually(LONG, "the directories to be private", || [mode(&replica), mode(&unknown)] == [0o700; 2]);
    eventually(LONG, "doctor to report the link", || {
        let report = r.first().call(["doctor"]).to_string();
        if report.contains("other local users may be able to read replicas") { Ok(()) } else { Err(report) }
    });
    assert_eq!([mode(&storage), mode(&outside)], [0o755; 2]);
    goes_on(r.first());
}
