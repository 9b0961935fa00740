//! Images that libvirt cannot track directly, and the ownership of the files that QEMU opens.

use std::fs::{self, Permissions};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;

use crate::job::Job;
use crate::machine::{Disk, Machine, image, path, xml};
use crate::site;

#[test]
fn writes_to_a_raw_disk_are_tracked_as_the_data_file_of_a_qcow2_image() {
    let Some(site) = site("a raw disk is tracked behind a qcow2 file", &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::at(&site, host, "raw");
    let content: Vec<u8> = (0..8_u32 << 20).map(|at| (at / 7) as u8).collect();
    let raw = machine.folder.join("disk.raw");
    fs::write(&raw, &content).unwrap();
    machine.define(&[Disk { format: "raw", ..Disk::of("vda", &raw) }], "");
    machine.start();
    let said = machine.try_begin(&Job::of(&["vda"]).mark("m1")).unwrap_err();
    assert!(said.contains("unsupported for storage type raw"), "{said}");
    machine.begin(&Job::of(&["vda"]));
    machine.end();
    host.virsh(&["destroy", "raw"]);

    let (front, none) = (machine.folder.join("front.qcow2"), machine.folder.join("none.raw"));
    let behind = |file: &Path| format!("data_file={}", file.display());
    let create = |file: &Path| {
        let options = format!("{},data_file_raw=on", behind(file));
        image(&["create", "-q", "-f", "qcow2", "-o", &options, path(&front), "8M"]);
    };
    create(&none);
    image(&["amend", "-f", "qcow2", "-o", &behind(&raw), path(&front)]);
    assert!(fs::read(&raw).unwrap() == content, "the raw disk was modified");
    host.give_data_file_to_qemu(&raw);
    machine.define(&[Disk::of("vda", &front)], "");
    machine.start();
    machine.mark(&["vda"], "m1");
    machine.write("vda", 7, "4M 4k");
    assert_eq!(machine.changed_since("m1", "vda"), [(4096, 64)]);
    machine.begin(&Job::of(&["vda"]));
    machine.reads("vda", content[1 << 20], "1M 1").expect("the disk's original data is readable");
    machine.end();
    host.virsh(&["destroy", "raw"]);
    let mut written = [0; 4096];
    fs::File::open(&raw).unwrap().read_exact_at(&mut written, 4 << 20).unwrap();
    assert!(written == [7; 4096], "the disk itself stays raw");

    // This is why `create` must be given a different file first.
    create(&raw);
    assert!(fs::read(&raw).unwrap() != content, "`qemu-img create` no longer overwrites the data file");
}

#[test]
fn unprivileged_qemu_creates_backup_socket_in_the_domain_directory_only() {
    let test = "QEMU's own user needs the VM's folder for a socket";
    let Some(site) = site(test, &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::running(&site, host, "a-name-of-more-than-twenty-characters", &["vda"]);
    let said = machine.try_begin(&Job::of(&["vda"]).mark("m1").socket(machine.folder.join("nbd"))).unwrap_err();
    assert!(said.contains("Permission denied"), "{said}");

    // The directory name has the domain ID and at most twenty characters of the VM's name.
    let folders = fs::read_dir(host.folder().join("lib/qemu")).unwrap().flatten();
    let folders: Vec<String> = folders.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    let own = folders.iter().find(|name| name.starts_with("domain-")).expect("the VM's folder");
    assert_eq!(own, "domain-1-a-name-of-more-than-");
    let socket = Path::new("/var/lib/libvirt/qemu").join(own).join("nbd");

    let scratch = machine.folder.join("closed");
    fs::create_dir(&scratch).unwrap();
    fs::set_permissions(&scratch, Permissions::from_mode(0o700)).unwrap();
    let job = Job::of(&["vda"]).mark("m2").socket(socket).scratch(scratch.clone());
    let said = machine.try_begin(&job).unwrap_err();
    assert!(said.contains("Permission denied"), "{said}");
    fs::set_permissions(&scratch, Permissions::from_mode(0o711)).unwrap();
    machine.begin(&job);
    machine.end();
}

#[test]
fn libvirt_does_not_chown_backing_files_if_the_definition_disables_relabeling() {
    let test = "the files below a VM's disk are left alone where its definition says so";
    let Some(site) = site(test, &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::at(&site, host, "run");
    let base = machine.image("base", "64M");
    let [point, above] = ["point.qcow2", "above.qcow2"].map(|name| machine.folder.join(name));
    for (below, file) in [(&base, &point), (&point, &above)] {
        image(&["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", path(below), path(file)]);
        fs::set_permissions(below, Permissions::from_mode(0o444)).unwrap();
    }
    host.give_to_qemu(&above);
    // The definition names neither file, so they inherit the label of the image above them.
    let state = || {
        [&base, &point]
            .map(|file| fs::metadata(file).map(|found| (found.uid(), found.ctime(), found.ctime_nsec())).unwrap())
    };
    let run = |label: &str| {
        let described = xml("run", &[Disk::of("vda", &above)], "");
        let labelled = described.replace("above.qcow2'/>", &format!("above.qcow2'>{label}</source>"));
        host.virsh(&["define", path(&machine.file("domain.xml", &labelled))]);
        machine.start();
        host.virsh(&["destroy", "run"]);
    };
    let before = state();
    run("<seclabel model='dac' relabel='no'/>");
    assert_eq!(state(), before, "a recovery point was touched");
    run("");
    assert_ne!(
        state(),
        before,
        "libvirt leaves the file unchanged even without the label, so the label is unnecessary"
    );
}
