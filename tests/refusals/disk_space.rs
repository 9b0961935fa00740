//! Disk space accounting: shared reservations, `work_dir`, priority for guests, and runs that do not fit.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_kit::content::random_bytes;
use landfall_kit::process::{Cluster, Node, VmFolder, eventually, pair};
use landfall_kit::say_skipped;
use landfall_replica::folder::reclaim::MergeSizes;
use landfall_replica::image::space::{self, Allowance, StateReserve};

use crate::small_disk::{Small, newest, start};
use crate::{LONG, SOON, cluster};

const MIB: u64 = 1 << 20;

fn small(at: &Path) -> Option<Small<'_>> {
    let mounted = Small::mount(at);
    if mounted.is_none() {
        say_skipped("disk space accounting", "only root can mount a small file system");
    }
    mounted
}

fn sites() -> [Cluster; 2] {
    [cluster("P", &["p1"]).create(), cluster("R", &["r1"]).create()]
}

/// Starts both sites, and replicates VMs with an empty thin disk of 16 MiB. Returns those disks.
fn protect<const N: usize>(p: &Cluster, r: &Cluster, vms: [&str; N]) -> [PathBuf; N] {
    [p, r].into_iter().for_each(start);
    pair(p, r);
    p.first().authorize(r.cap());
    for site in [p, r] {
        site.first().cli(["settings", "set", "replication_enabled=true"]);
    }
    vms.map(|vm| {
        // If the VM's command names a raw image, the failed-over VM gets a raw image too, which the test can write.
        let guest = VmFolder::new(vm).command(["/bin/sh", "-c", "exec sleep 3600 3<>\"$0\"", "vda.raw"]);
        let disk = guest.disk("vda", MIB, 1).create_in(&p.first().vm_path()).unwrap().join("vda.raw");
        File::options().write(true).open(&disk).unwrap().set_len(16 * MIB).unwrap();
        let enable =
            ["vm", "enable", vm, "--to", r.cap(), "--frequency", "30", "--recovery-points", "0", "--timeout", "120s"];
        p.first().wait_for(SOON, "the VM to run", ["vm", "show", vm], |shown| shown["vm_state"] == "running");
        eventually(SOON, "the VM to be enabled", || p.first().try_cli(enable));
        wait_for_content(r.first(), vm, &fs::read(&disk).unwrap());
        disk
    })
}

/// Writes 12 MiB, and returns the whole content.
fn write(disk: &Path, seed: u64) -> Vec<u8> {
    File::options().write(true).open(disk).unwrap().write_all_at(&random_bytes(12 << 20, seed), 2 * MIB).unwrap();
    fs::read(disk).unwrap()
}

#[track_caller]
fn wait_for_content(node: &Node, vm: &str, content: &[u8]) {
    eventually(LONG, "the content to be the newest point", || {
        let folder = tempfile::tempdir().unwrap();
        node.try_cli(["point", "export", vm, &folder.path().to_string_lossy()]).is_ok()
            && fs::read(folder.path().join("vda.raw")).unwrap() == content
    });
}

/// Fails `vm` over to the site of `node`, and returns its disk there.
fn fail_over(node: &Node, vm: &str) -> PathBuf {
    node.cli(["failover", "unplanned", vm, "--force", "--yes"]);
    let folder = node.storage_path().join(node.cli(["vm", "show", vm])["uuid"].as_str().unwrap());
    eventually(LONG, "its image", || {
        let mut images = fs::read_dir(&folder).unwrap().map(|entry| entry.unwrap().path().join("images/vda.raw"));
        images.find(|image| image.exists()).ok_or("none")
    })
}

#[test]
fn concurrent_disk_reservations_never_overlap_or_use_space_kept_for_cluster_state() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path();
    let Some(_small) = small(path) else { return };
    let _state = StateReserve::keep(&path.join("data")).unwrap();
    assert_eq!(space::available(path), Ok(32 * MIB));
    let mut granted: Vec<_> = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..8).map(|_| scope.spawn(|| space::reserve(path, "a fold", 10 * MIB))).collect();
        writers.into_iter().filter_map(|writer| writer.join().unwrap().ok()).collect()
    });
    assert_eq!(granted.len(), 3);
    let refusal = space::reserve(path, "a fold", 3 * MIB).unwrap_err();
    assert!(refusal.message.contains("MiB free, but a fold needs 3.0 MiB, and 128.0 MiB are reserved"), "{refusal}");
    assert!(Allowance::new(path, "a copy").unwrap().take(3 * MIB).is_err());

    fs::write(path.join("fold"), vec![1; 4 << 20]).unwrap();
    granted[0].written(4 * MIB);
    assert_eq!(space::available(path), Ok(2 * MIB));
    granted.clear();
    assert_eq!(space::balance(path).unwrap().reserved, 0);
}

#[test]
fn work_dir_lets_replication_and_restore_run_with_a_nearly_full_data_dir() {
    let [p, r] = sites();
    let p1 = p.first();
    let data_dir = p1.data_dir();
    let Some(root) = small(&data_dir) else { return };
    let [disk] = protect(&p, &r, ["work"]);
    let first = fs::read(&disk).unwrap();
    let point = p1.cli(["point", "create", "work"])["point"].to_string();
    let file = fs::read_to_string(p1.config_file()).unwrap();
    let work_dir = p1.folder().join("work");
    let restart_with = |line: String| {
        fs::write(p1.config_file(), format!("{line}\n{file}")).unwrap();
        p1.restart_agent();
        // The agent's socket appears before the folders have moved.
        eventually(LONG, "the agent to answer", || p1.try_cli(["vm", "list"]));
    };
    restart_with(format!("work_dir = {work_dir:?}"));
    assert!(format!("{:?}", p1.events()).contains("work_dir_unusable") && !work_dir.exists());

    fs::create_dir(&work_dir).unwrap();
    root.leave(100 * MIB);
    restart_with(format!("work_dir = {work_dir:?}"));
    wait_for_content(r.first(), "work", &write(&disk, 2));
    p1.cli(["vm", "restore", "work", "--point", &point, "--yes"]);
    assert!(fs::read(&disk).unwrap() == first);
    eventually(LONG, "the log to be deleted", || fs::read_dir(work_dir.join("restores-of-p1")).unwrap().count() == 0);

    root.enlarge();
    restart_with(String::new());
    assert_eq!(fs::read_dir(&work_dir).unwrap().count(), 0);
    wait_for_content(r.first(), "work", &write(&disk, 3));
}

#[test]
fn recovery_points_made_after_failover_are_pruned_on_low_space_and_resume_once_space_is_free() {
    let p = cluster("P", &["p1"]).create();
    let r = cluster("R", &["r1", "r2"]).create();
    let storages = ["r1", "r2"].map(|name| r.node(name).storage_path());
    let [Some(one), Some(two)] = storages.each_ref().map(|path| small(path)) else { return };
    protect(&p, &r, ["work"]);
    let has_copies = || r.first().cli(["vm", "show", "work"])["in_sync"].as_array().map(Vec::len) == Some(2);
    eventually(LONG, "a second copy", has_copies);
    p.first().lose();
    let host = r.node(r.first().cli(["vm", "locate", "work"])["node"].as_str().unwrap());
    let storage = if host.name() == "r1" { &one } else { &two };
    let disk = fail_over(host, "work");
    let labelled = write(&disk, 2);
    wait_for_content(host, "work", &labelled);
    host.cli(["point", "create", "work", "--label", "monday"]);
    let content = write(&disk, 3);
    wait_for_content(host, "work", &content);
    let last = newest(host);

    storage.leave(0);
    eventually(LONG, "the alert", || host.call(["doctor"]).stdout.contains("of recovery points created since"));
    assert!(space::available(&host.storage_path()).unwrap() > 12 * MIB);
    assert!(format!("{:?}", host.events()).contains("points_gave_way"));
    wait_for_content(host, "work", &labelled);
    assert!(newest(host) > last && has_copies() && fs::read(&disk).unwrap() == content);

    storage.enlarge();
    wait_for_content(host, "work", &content);
    eventually(LONG, "the second copy again", has_copies);
}

#[test]
fn low_disk_space_does_not_prune_the_recovery_point_kept_from_before_a_mass_overwrite() {
    let p = cluster("P", &["p1"]).create();
    let r = cluster("R", &["r1"]).with_testing("interval_ms = 300\npoint_interval_ms = 0\nday_ms = 10000");
    let r = r.each(|spec| {
        // The detector divides data that follows a gap by the gap's length in hours, so the floor is far below the 12
        // MiB of `write`.
        spec.environment.push(("LANDFALL_CHANGE_FLOOR".to_owned(), "12288".to_owned()));
    });
    let r = r.create();
    let (r1, storage_path) = (r.first(), r.first().storage_path());
    let Some(storage) = small(&storage_path) else { return };
    protect(&p, &r, ["work"]);
    r1.cli(["settings", "set", "keep_days=0"]);
    p.first().cli(["vm", "set", "work", "--recovery-points", "8"]);
    eventually(LONG, "the new retention", || r1.cli(["vm", "show", "work"])["recovery_points"] == 8);
    p.first().lose();
    let disk = fail_over(r1, "work");
    let first_own = newest(r1) + 1;
    let notes = || r1.cli(["vm", "show", "work"])["notes"].to_string();
    let mut writes = 0_u64;
    eventually(4 * LONG, "the end of the first week", || {
        writes += 1;
        File::options().write(true).open(&disk).unwrap().write_all_at(&writes.to_le_bytes(), 0).unwrap();
        wait_for_content(r1, "work", &fs::read(&disk).unwrap());
        writes > 8 && !notes().contains("is learning")
    });
    assert!(!notes().contains("is held"), "{}", notes());
    let original = fs::read(&disk).unwrap();
    wait_for_content(r1, "work", &write(&disk, 2));
    let held = eventually(LONG, "the warning", || r1.try_cli(["vm", "acknowledge", "work"]))["held_points"][0].clone();
    assert!(held.as_u64().unwrap() >= first_own, "point {held} precedes the failover, so it is spared anyway");

    storage.leave(0);
    eventually(LONG, "the pruning", || format!("{:?}", r1.events()).contains("points_gave_way"));
    let to = tempfile::tempdir().unwrap();
    r1.cli(["point", "export", "work", "--point", &held.to_string(), &to.path().to_string_lossy()]);
    assert!(fs::read(to.path().join("vda.raw")).unwrap()[8..] == original[8..], "the held point is overwritten");
}

#[test]
fn failback_without_enough_space_is_warned_of_early_and_refused_without_changes() {
    let [p, r] = sites();
    let [p1, r1] = [p.first(), r.first()];
    let folders = [p1.vm_path(), p1.storage_path()];
    let [Some(pool), Some(storage)] = folders.each_ref().map(|path| small(path)) else { return };
    let [pool_name, storage_name] = folders.each_ref().map(|path| path.to_string_lossy());
    let disks = protect(&p, &r, ["db", "web"]);
    let no_space = |node: &Node, words: &[&str]| {
        eventually(LONG, "the refusal", || {
            let failure = node.try_cli([&["site"], words, &["--yes"]].concat()).unwrap_err();
            if failure.code == "no_room" { Ok(failure.message) } else { Err(failure.to_string()) }
        })
    };
    storage.leave(3 * MIB / 2);
    eventually(LONG, "the warning", || {
        let plan = p1.cli(["site", "failover", p.cap(), "--dry-run"]);
        let warnings = plan["warnings"].to_string();
        if warnings.contains("cannot replicate back") && warnings.contains(&*storage_name) { Ok(()) } else { Err(plan) }
    });
    let doctor = p1.call(["doctor"]);
    assert!(doctor.stdout.contains("could not fail back") && doctor.stdout.contains(&*storage_name), "{doctor}");

    let contents = ["db", "web"].map(|vm| write(&fail_over(r1, vm), 2));
    // Each has disk space for one VM.
    pool.leave(18 * MIB);
    storage.leave(32 * MIB);
    let message = no_space(r1, &["failback"]);
    assert!(message.contains(&*pool_name) && message.contains(&*storage_name), "{message}");
    assert_eq!(fs::read_dir(&folders[1]).unwrap().filter(|one| one.as_ref().unwrap().path().is_dir()).count(), 0);
    assert!(r1.try_cli(["site", "report"]).is_err(), "a run has begun");
    for option in ["--except=db", "--overcommit"] {
        assert_eq!(r1.cli(["site", "failback", "--dry-run", option])["blockers"], serde_json::json!([]));
    }

    // The space that the plan asks for is sufficient.
    pool.leave(26 * MIB);
    storage.leave(44 * MIB);
    let done = r1.call_within(3 * LONG, ["site", "failback", "--yes"]);
    assert!(done.code == Some(0) && disks.map(|disk| fs::read(disk).unwrap()) == contents, "{done}");
}

#[test]
fn planned_failover_and_site_move_count_the_changes_that_are_not_sent_yet() {
    let [p, r] = sites();
    let [p1, r1] = [p.first(), r.first()];
    let storage_path = r1.storage_path();
    let Some(storage) = small(&storage_path) else { return };
    let [disk] = protect(&p, &r, ["work"]);
    let commands = [["failover", "planned", "work", "--dry-run"], ["site", "failover", p.cap(), "--dry-run"]];
    let wait_for_plans = |is_short: bool| {
        for command in commands {
            eventually(LONG, &format!("the plan of {command:?}"), || {
                let plan = p1.call(command).to_string();
                let names_storage = plan.contains(&format!("the file system of {}", storage_path.display()));
                if names_storage == is_short { Ok(()) } else { Err(plan) }
            });
        }
    };

    storage.leave(4 * MIB);
    let content = write(&disk, 2);
    wait_for_plans(true);

    storage.enlarge();
    wait_for_content(r1, "work", &content);
    wait_for_plans(false);
}

/// Returns the numbers of the kept points of the VM `work`.
fn kept_points(node: &Node) -> Vec<u64> {
    let points = node.cli(["point", "list", "work"]);
    let kept = points.as_array().unwrap().iter().filter(|point| point["kept_at"].is_string());
    kept.map(|point| point["point"].as_u64().unwrap()).collect()
}

/// Overwrites 12 MiB on each of four days, and returns the kept points from the first of them on.
fn keep_four_days(node: &Node, disk: &Path) -> Vec<u64> {
    // Otherwise the short days would teach it that this VM changes little.
    node.cli(["settings", "set", "unusual_change=off"]);
    // The first comparison of a run holds the point that it replaces, which is among those removed below.
    wait_for_content(node, "work", &write(disk, 1));
    let days = (2..6).map(|seed| keep(node, &write(disk, seed)));
    let first = days.collect::<Vec<_>>()[0];
    // These tests take the free space away at once, so no merge may need any: the base image gets all its blocks now.
    for point in node.cli(["point", "list", "work"]).as_array().unwrap() {
        if point["point"].as_u64() < Some(first) {
            node.cli(["point", "remove", "work", "--point", &point["point"].to_string(), "--yes"]);
        }
    }
    let folder = node.storage_path().join(node.cli(["vm", "show", "work"])["uuid"].as_str().unwrap());
    eventually(LONG, "the merge", || !MergeSizes::default().any_exceeds(&folder, MIB));
    kept_points(node)
}

/// Waits until a kept point has `content`, and returns the number of the first point that has it.
fn keep(node: &Node, content: &[u8]) -> u64 {
    wait_for_content(node, "work", content);
    let written = newest(node);
    eventually(LONG, "a kept point", || kept_points(node).last() >= Some(&written));
    written
}

#[test]
fn default_kept_points_are_pruned_while_the_new_blocks_of_a_thin_disk_can_still_be_merged() {
    let p = cluster("P", &["p1"]).create();
    let r = cluster("R", &["r1"]).with_testing("day_ms = 8000").create();
    let (r1, storage_path) = (r.first(), r.first().storage_path());
    let Some(storage) = small(&storage_path) else { return };
    let [disk] = protect(&p, &r, ["work"]);
    r1.cli(["settings", "set", "unusual_change=off"]);
    let empty = keep(r1, &fs::read(&disk).unwrap());
    keep(r1, &write(&disk, 2));
    let last = keep(r1, &write(&disk, 3));
    eventually(LONG, "three more days", || kept_points(r1).iter().filter(|point| **point > last).count() > 2);

    // That is far more than the reserve, but soon too little to merge the first 12 MiB into the empty base image.
    storage.leave(14 * MIB);
    eventually(LONG, "the alert", || r1.call(["doctor"]).stdout.contains("kept_points_pruned"));
    let folder = storage_path.join(r1.cli(["vm", "show", "work"])["uuid"].as_str().unwrap());
    eventually(LONG, "the merge", || !MergeSizes::default().any_exceeds(&folder, MIB));
    assert!(kept_points(r1)[0] > empty);
}

#[test]
fn default_kept_points_are_pruned_for_new_points_but_those_of_a_chosen_retention_are_not() {
    let p = cluster("P", &["p1"]).create();
    let r = cluster("R", &["r1"]).with_testing("day_ms = 8000").create();
    let (r1, storage_path) = (r.first(), r.first().storage_path());
    let Some(storage) = small(&storage_path) else { return };
    let [disk] = protect(&p, &r, ["work"]);
    r1.cli(["settings", "set", "keep_days=14"]);
    let before = keep_four_days(r1, &disk);

    storage.leave(MIB);
    let content = write(&disk, 6);
    let is_full = || p.first().cli(["vm", "show", "work"])["fault"]["field"] == "failover_reserve";
    eventually(LONG, "r1 to run out of space", is_full);
    assert!(kept_points(r1).starts_with(&before), "{before:?} became {:?}", kept_points(r1));

    r1.cli(["settings", "set", "keep_days="]);
    wait_for_content(r1, "work", &content);
    eventually(LONG, "the alert", || r1.call(["doctor"]).stdout.contains("kept_points_pruned"));
    assert!(!kept_points(r1).contains(&before[0]), "{before:?} became {:?}", kept_points(r1));
}

#[test]
fn default_kept_points_from_before_a_failover_are_pruned_for_the_guest() {
    let p = cluster("P", &["p1"]).create();
    let r = cluster("R", &["r1"]).with_testing("interval_ms = 300\nday_ms = 8000").create();
    let (r1, storage_path) = (r.first(), r.first().storage_path());
    let Some(storage) = small(&storage_path) else { return };
    let [disk] = protect(&p, &r, ["work"]);
    let (oldest, content) = (keep_four_days(r1, &disk)[0], fs::read(&disk).unwrap());
    p.first().lose();
    let image = fail_over(r1, "work");

    storage.leave(2 * MIB);
    eventually(LONG, "the alert", || r1.call(["doctor"]).stdout.contains("kept_points_pruned"));
    eventually(LONG, "space for the guest", || space::available(&storage_path).unwrap() > 12 * MIB);
    assert!(!kept_points(r1).contains(&oldest) && fs::read(image).unwrap() == content);
}
