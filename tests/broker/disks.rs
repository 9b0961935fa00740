//! Disks that are excluded, or are grown, added or removed during replication.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_kit::process::{Cluster, VmFolder, eventually, pair_with_one_copy};
use serde_json::Value;

use crate::stage::{LONG, R_CAP, enable, export, found, newest, number, primaries, replicas, text};

const BRANCH: &str = "Branch_Office";

/// Waits for a point with these disks, in bytes, and compares each with its image.
fn wait_for_point_with_disks(r: &Cluster, folder: &Path, expected: &[(&str, u64)], name: &str) -> u64 {
    let to = r.folder().join(name);
    eventually(LONG, &format!("a point with {expected:?}"), || {
        let point = newest(r.first(), BRANCH)?;
        let _ = std::fs::remove_dir_all(&to);
        let exported = export(r.first(), BRANCH, Some(point), &to).map_err(|failure| failure.to_string())?;
        let found: Vec<(String, u64)> = exported["files"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|file| (text(&file["target"]), file["bytes"].as_u64().unwrap()))
            .collect();
        let same = found.iter().map(|(target, bytes)| (target.as_str(), *bytes)).eq(expected.iter().copied());
        let content = |folder: &Path, target: &str| std::fs::read(folder.join(format!("{target}.raw"))).unwrap();
        if same && expected.iter().all(|(target, _)| content(&to, target) == content(folder, target)) {
            Ok(point)
        } else {
            Err(format!("point {point} has {found:?}"))
        }
    })
}

/// Two clusters, and a VM of two disks that is not replicated yet.
fn branch_office() -> (Cluster, Cluster, PathBuf) {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    let vm = VmFolder::new(BRANCH).disk("vda", 2 << 20, 3).disk("vdb", 1 << 20, 4);
    let folder = vm.create_in(&p.first().vm_path()).unwrap();
    found(p.first(), BRANCH);
    (r, p, folder)
}

fn grow(image: &Path, bytes: u64) {
    OpenOptions::new().write(true).create(true).truncate(false).open(image).unwrap().set_len(bytes).unwrap();
}

#[test]
fn grown_added_and_removed_disks_are_replicated_and_old_recovery_points_keep_their_size() {
    let (r, p, folder) = branch_office();
    enable(p.first(), BRANCH);
    let first = wait_for_point_with_disks(&r, &folder, &[("vda", 2 << 20), ("vdb", 1 << 20)], "first");

    let sent = |shown: &Value| number(&shown["sent_bytes"]);
    let whole = sent(&p.first().cli(["vm", "show", BRANCH]));
    grow(&folder.join("vdb.raw"), (1 << 20) + 70_144);
    wait_for_point_with_disks(&r, &folder, &[("vda", 2 << 20), ("vdb", (1 << 20) + 70_144)], "grown");
    let shown = p.first().cli(["vm", "show", BRANCH]);
    assert_eq!(shown["disks"][1]["bytes"], (1 << 20) + 70_144, "{shown}");
    assert_eq!(shown["compared"]["code"], "reshaped", "{shown}");
    assert_eq!(sent(&shown), whole, "the added range is a hole: {shown}");

    std::fs::write(folder.join("vdc.raw"), vec![7; 300_032]).unwrap();
    let file = folder.join("vm.toml");
    let before = std::fs::read_to_string(&file).unwrap();
    std::fs::write(&file, format!("{before}\n[[disk]]\ntarget = \"vdc\"\npath = \"vdc.raw\"\n")).unwrap();
    wait_for_point_with_disks(&r, &folder, &[("vda", 2 << 20), ("vdb", (1 << 20) + 70_144), ("vdc", 300_032)], "added");
    let added = sent(&p.first().cli(["vm", "show", BRANCH])) - whole;
    assert!((300_032..300_032 + 4096).contains(&added), "{added} bytes for a new disk of 300032");
    std::fs::write(&file, before).unwrap();
    wait_for_point_with_disks(&r, &folder, &[("vda", 2 << 20), ("vdb", (1 << 20) + 70_144)], "removed");
    let events = p.first().call(["event", "tail", "--recent", "1000", "--no-follow"]).stdout;
    assert!(events.contains("vdb has grown from 1048576") && events.contains("vdc was added"), "{events}");
    assert!(events.contains("vdc was removed"), "{events}");
    // The oldest remaining point restores with the disks that the VM had then.
    if let Ok(exported) = export(r.first(), BRANCH, Some(first), &r.folder().join("old")) {
        assert_eq!(exported["files"][1]["bytes"], 1 << 20, "{exported}");
    }
}

/// Returns the severity of each health code at the primary, and all health details as text.
fn health(p: &Cluster) -> Result<(BTreeMap<String, String>, String), String> {
    let shown = p.first().try_cli(["vm", "show", BRANCH]).map_err(|failure| failure.to_string())?;
    let details = shown["health_details"].as_array().cloned().unwrap_or_default();
    let codes = details.iter().map(|detail| (text(&detail["code"]), text(&detail["severity"]))).collect();
    Ok((codes, shown["health_details"].to_string()))
}

#[test]
fn grown_disk_is_a_health_warning_and_becomes_critical_if_the_new_size_cannot_be_recorded() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1", "p2"]).witness("pw").start();
    pair_with_one_copy(&p, &r);
    let vm = VmFolder::new(BRANCH).disk("vda", 2 << 20, 3);
    let folder = vm.create_in(&p.first().vm_path()).unwrap();
    found(p.first(), BRANCH);
    enable(p.first(), BRANCH);
    wait_for_point_with_disks(&r, &folder, &[("vda", 2 << 20)], "first");

    // Without quorum the new size cannot be committed, so the normally brief state persists.
    let away = ["p2", "pw"].map(|name| p.node(name));
    away.iter().for_each(|node| node.stop_agent());
    grow(&folder.join("vda.raw"), 3 << 20);
    let told = eventually(LONG, "the grown disk to be reported", || match health(&p)? {
        (codes, told) if codes.contains_key("disk_growing") => {
            assert!(codes.values().all(|severity| severity == "warning"), "{codes:?}");
            Ok(told)
        }
        (codes, _) => Err(format!("{codes:?}")),
    });
    assert!(told.contains("from 2097152 to 3145728 bytes") && told.contains("automatically"), "{told}");
    let told = eventually(LONG, "the blocker to be reported", || match health(&p)? {
        (codes, told) if codes.get("cannot_send").is_some_and(|severity| severity == "critical") => Ok(told),
        (codes, told) => Err(format!("{codes:?}: {told}")),
    });
    assert!(told.contains("no reachable leader"), "{told}");
    let events = p.first().events();
    assert_eq!(events.iter().filter(|event| event["kind"] == "disks_not_followed").count(), 1, "reported once");

    away.iter().for_each(|node| node.continue_agent());
    wait_for_point_with_disks(&r, &folder, &[("vda", 3 << 20)], "grown");
    eventually(LONG, "all problems to clear", || match health(&p)? {
        (codes, _) if codes.is_empty() => Ok(()),
        (codes, told) => Err(format!("{codes:?}: {told}")),
    });
}

#[test]
fn excluded_disk_is_absent_from_the_replica() {
    let (r, p, folder) = branch_office();
    let p1 = p.first();
    for (bad, told) in [(&["vdx"][..], "vda, vdb"), (&["vda", "vdb"], "at least one")] {
        let mut line = vec!["vm", "enable", BRANCH, "--to", R_CAP];
        bad.iter().for_each(|disk| line.extend(["--exclude", disk]));
        let failure = p1.try_cli(line).unwrap_err();
        assert_eq!((failure.exit, failure.field.as_deref()), (2, Some("exclude")), "{failure}");
        assert!(format!("{failure:?}").contains(told), "{failure:?}");
    }
    p1.cli(["vm", "enable", BRANCH, "--to", R_CAP, "--frequency", "30", "--exclude", "vdb", "--timeout", "120s"]);
    wait_for_point_with_disks(&r, &folder, &[("vda", 2 << 20)], "without");
    let shown = p1.cli(["vm", "show", BRANCH]);
    assert_eq!(shown["excluded_disks"], Value::from(vec!["vdb"]), "{shown}");
    let replica = r.first().storage_path().join(text(&shown["uuid"]));
    for entry in std::fs::read_dir(replica).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        assert!(!name.contains("vdb"), "{name}");
    }
    // Changes to the excluded disk must not affect replication.
    grow(&folder.join("vdb.raw"), 3 << 20);
    grow(&folder.join("vda.raw"), 3 << 20);
    wait_for_point_with_disks(&r, &folder, &[("vda", 3 << 20)], "grown");
}

/// The test uses a replica file as its qcow2 image, so it needs no external program.
#[test]
fn qcow2_disk_is_replicated_by_its_guest_visible_content() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    r.first().cli(["settings", "set", "keep_days=0"]);
    let (r1, p1) = (r.first(), p.first());
    let replicate = |vm: &str| {
        p1.cli(["vm", "enable", vm, "--to", R_CAP, "--frequency", "30", "--recovery-points", "0", "--timeout", "120s"])
    };
    let raw = VmFolder::new("raw").disk("vda", (3 << 20) + 512, 6);
    let content = std::fs::read(raw.create_in(&p1.vm_path()).unwrap().join("vda.raw")).unwrap();
    found(p1, raw.name());
    replicate(raw.name());
    // Its files remain, and are no longer written.
    p1.cli(["vm", "disable", raw.name()]);
    let files = std::fs::read_dir(r1.storage_path().join(raw.uuid().to_string())).unwrap();
    let images = files.map(|file| file.unwrap().path()).filter(|file| file.extension().is_some_and(|is| is == "qcow2"));
    let images: Vec<PathBuf> = images.collect();
    assert_eq!(images.len(), 1, "one file has all of the only point: {images:?}");

    let folder = p1.vm_path().join(BRANCH);
    std::fs::create_dir(&folder).unwrap();
    std::fs::write(folder.join("disk.qcow2"), std::fs::read(&images[0]).unwrap()).unwrap();
    let uuid = VmFolder::new(BRANCH).uuid();
    let text = format!("uuid = \"{uuid}\"\nname = \"{BRANCH}\"\n[[disk]]\ntarget = \"vda\"\npath = \"disk.qcow2\"\n");
    std::fs::write(folder.join("vm.toml"), text).unwrap();
    found(p1, BRANCH);
    replicate(BRANCH);
    let to = r.folder().join("exported");
    let exported = export(r1, BRANCH, None, &to).unwrap();
    assert_eq!(exported["files"][0]["bytes"], content.len(), "the disk's size, not the file's: {exported}");
    assert!(std::fs::read(to.join("vda.raw")).unwrap() == content, "the point has other bytes than the raw disk had");
}

/// The VM has no command, so on a new host only the committed state gives the image's format.
#[test]
fn raw_disk_with_a_qcow2_header_stays_raw_after_the_vm_migrates() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1", "p2"]).start();
    pair_with_one_copy(&p, &r);
    let (p1, p2) = (p.node("p1"), p.node("p2"));
    let folder = VmFolder::new(BRANCH).disk("vda", 2 << 20, 3).create_in(&p1.vm_path()).unwrap();
    found(p1, BRANCH);
    enable(p1, BRANCH);
    wait_for_point_with_disks(&r, &folder, &[("vda", 2 << 20)], "first");

    // What `dd of=/dev/vda` of an empty qcow2 image of 64 MiB leaves at the beginning of the disk.
    let mut image = vec![0; 4096];
    image[..8].copy_from_slice(b"QFI\xfb\0\0\0\x03");
    image[20..24].copy_from_slice(&16_u32.to_be_bytes());
    image[24..32].copy_from_slice(&(64_u64 << 20).to_be_bytes());
    image[36..40].copy_from_slice(&1_u32.to_be_bytes());
    image[40..48].copy_from_slice(&512_u64.to_be_bytes());
    let disk = OpenOptions::new().write(true).open(folder.join("vda.raw")).unwrap();
    disk.write_all_at(&image, 0).unwrap();
    let moved = p2.vm_path().join(BRANCH);
    std::fs::rename(&folder, &moved).unwrap();
    // Only the node that has the VM now can send this.
    disk.write_all_at(b"payroll", 1 << 20).unwrap();
    drop(disk);
    wait_for_point_with_disks(&r, &moved, &[("vda", 2 << 20)], "moved");

    let shown = p1.cli(["vm", "show", BRANCH]);
    let at = [&shown["primary_host"], &shown["disks"][0]["node"]].map(text);
    assert_eq!(at, ["p2", "p2"], "{shown}");
    assert_eq!(text(&shown["disks"][0]["path"]), moved.join("vda.raw").display().to_string(), "{shown}");
}
