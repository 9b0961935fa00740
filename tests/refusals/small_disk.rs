//! Small file systems: a data directory that keeps space for the agent's state, and replica storage that is shared or
//! full.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use landfall_kit::content::random_bytes;
use landfall_kit::process::{Cluster, Node, VmFolder, eventually, pair, pair_and_enable};
use landfall_kit::say_skipped;
use landfall_replica::folder::Manifest;
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};

use crate::{LONG, SOON, cluster};

/// More than the free space outside the reserve for the agent's state.
const CHANGES: usize = 48 << 20;

/// A file system of 160 MiB, mounted until dropped.
pub struct Small<'a>(&'a Path);

impl<'a> Small<'a> {
    pub fn mount(at: &'a Path) -> Option<Self> {
        fs::create_dir_all(at).unwrap();
        mount("landfall-test", at, "tmpfs", MountFlags::empty(), c"size=160m").ok().map(|()| Self(at))
    }

    /// Shrinks the file system so that only `bytes` are free.
    pub fn leave(&self, bytes: u64) {
        let stat = rustix::fs::statvfs(self.0).unwrap();
        let size = (stat.f_blocks - stat.f_bfree) * stat.f_frsize + bytes;
        mount_remount(self.0, MountFlags::empty(), format!("size={size}")).unwrap();
    }

    pub fn enlarge(&self) {
        mount_remount(self.0, MountFlags::empty(), c"size=400m").unwrap();
    }
}

impl Drop for Small<'_> {
    fn drop(&mut self) {
        unmount(self.0, UnmountFlags::DETACH).ok();
    }
}

pub fn newest(node: &Node) -> u64 {
    let points = node.cli(["point", "list", "work"]);
    points.as_array().unwrap().last().map_or(0, |point| point["point"].as_u64().unwrap())
}

/// Overwrites the VM's disk, with other bytes each time.
fn change(disk: &Path, seed: u8) {
    let mut file = File::options().write(true).open(disk).unwrap();
    let mut noise = blake3::Hasher::new().update(&[seed]).finalize_xof();
    let mut bytes = vec![0; CHANGES];
    noise.fill(&mut bytes);
    file.write_all(&bytes).unwrap();
}

fn wait_for_disk_full(node: &Node) {
    let shown = node.wait_for(LONG, "the lack of space to be reported", ["vm", "show", "work"], |shown| {
        shown["fault"]["code"] == "disk_full"
    });
    assert_eq!(shown["health"], "critical");
    let told = shown["health_reasons"].to_string();
    let folder = node.data_dir().to_string_lossy().into_owned();
    for part in [&*folder, " MiB free", "a change set needs "] {
        assert!(told.contains(part), "{part}: {shown}");
    }
}

#[test]
fn disk_changes_too_large_for_the_data_dir_neither_crash_the_agent_nor_corrupt_its_state() {
    let r = cluster("R", &["r1"]).start();
    let p = cluster("P", &["p1"]).create();
    let node = p.first();
    let data_dir = node.data_dir();
    let Some(small) = Small::mount(&data_dir) else {
        say_skipped("a small disk", "only root can mount a small file system");
        return;
    };
    start(&p);
    pair(&p, &r);
    r.first().cli(["authorization", "add", p.cap(), "--trust-group", "T1"]);
    r.first().cli(["settings", "set", "replication_enabled=true"]);
    let disk = VmFolder::new("work").disk("vda", CHANGES as u64, 1).create_in(&node.vm_path()).unwrap().join("vda.raw");
    eventually(SOON, "the VM to be found", || {
        node.try_cli(["vm", "show", "work"]).map(drop).map_err(|failure| failure.to_string())
    });
    node.cli(["vm", "enable", "work", "--to", r.cap(), "--frequency", "30", "--timeout", "60s"]);
    change(&disk, 1);
    wait_for_content(r.first(), &disk);

    // Not even one batch fits beside the space reserved for the state.
    mount_remount(&data_dir, MountFlags::empty(), c"size=100m").unwrap();
    change(&disk, 2);
    wait_for_disk_full(node);
    node.cli(["settings", "set", "apply_vm_limit=7"]);
    assert_eq!(node.exit_status(), None);
    // An agent that is killed while it writes leaves a part of a change set.
    node.kill_agent();
    let senders = data_dir.join("senders");
    let spool = fs::read_dir(&senders).unwrap().next().unwrap().unwrap().path().join("spool");
    let mut torn = File::create(&spool).unwrap();
    while torn.write_all(&[7; 1 << 16]).is_ok() {}
    drop(torn);
    node.start_and_wait();
    assert_eq!(node.cli(["settings", "show"])["settings"]["apply_vm_limit"], 7);
    wait_for_disk_full(node);

    small.enlarge();
    wait_for_content(r.first(), &disk);
}

/// Waits until the newest point at `host` has the content of `disk`.
fn wait_for_content(host: &Node, disk: &Path) {
    let wanted = blake3::hash(&fs::read(disk).unwrap());
    let manifest =
        host.storage_path().join(host.cli(["vm", "show", "work"])["uuid"].as_str().unwrap()).join("manifest");
    eventually(LONG, "a point with the changes", || {
        let newest = Manifest::load(&manifest).unwrap().and_then(|mut manifest| manifest.points.pop());
        newest.is_some_and(|point| wanted == point.disks[0].root.0)
    });
}

pub fn start(p: &Cluster) {
    p.start_and_form();
}

#[test]
fn on_low_replica_storage_the_site_using_most_space_waits_while_a_smaller_site_replicates() {
    let r = cluster("R", &["r1"]).create();
    let storage = r.first().storage_path();
    let Some(small) = Small::mount(&storage) else {
        say_skipped("a small storage location", "only root can mount a small file system");
        return;
    };
    start(&r);
    r.first().cli(["settings", "set", "replication_enabled=true"]);
    let [(_p, work), (q, big)] = [("P", "p1", "work", 1), ("Q", "q1", "big", 8)].map(|(site, node, name, mib)| {
        let site = cluster(site, &[node]).start();
        pair(&site, &r);
        let folder = VmFolder::new(name).disk("vda", mib << 20, 1).create_in(&site.first().vm_path()).unwrap();
        let enable = ["vm", "enable", name, "--to", r.cap(), "--frequency", "30", "--timeout", "120s"];
        eventually(SOON, "the VM to be found and enabled", || site.first().try_cli(enable));
        (site, folder.join("vda.raw"))
    });
    mount_remount(&storage, MountFlags::empty(), c"size=20m").unwrap();
    let rewrite = |disk: &Path, bytes| {
        File::options().write(true).open(disk).unwrap().write_all(&random_bytes(bytes, 7)).unwrap();
    };
    let fault = || q.first().cli(["vm", "show", "big"])["fault"].clone();
    q.first().cli(["vm", "pause", "big", "--wait"]);
    rewrite(&big, 8 << 20);
    q.first().cli(["vm", "resume", "big"]);
    eventually(LONG, "the larger one to wait", || fault()["code"] == "room_kept");
    rewrite(&work, 1 << 20);
    let before = newest(r.first());
    eventually(LONG, "points of the smaller one", || newest(r.first()) > before + 1);
    small.enlarge();
    eventually(LONG, "the larger VM to continue", || fault().is_null());
}

#[test]
fn recovery_points_leave_space_reserved_for_failover_free_and_can_be_removed_to_free_more() {
    let r = cluster("R", &["r1"]).create();
    let r1 = r.first();
    let storage = r1.storage_path();
    let Some(_small) = Small::mount(&storage) else {
        say_skipped("the reserve for failovers", "only root can mount a small file system");
        return;
    };
    start(&r);
    // Idle cycles make points too: at 300 ms they can push the written ones out before the storage is full.
    let p = cluster("P", &["p1"]).with_testing("interval_ms = 1000").start();
    let p1 = p.first();
    pair(&p, &r);
    r1.cli(["settings", "set", "replication_enabled=true", "keep_days=7d"]);
    let disk = VmFolder::new("work").disk("vda", 8 << 20, 1).create_in(&p1.vm_path()).unwrap().join("vda.raw");
    let enable = ["vm", "enable", "work", "--to", r.cap(), "--recovery-points", "24", "--timeout", "120s"];
    eventually(SOON, "the VM to be found and enabled", || p1.try_cli(enable));
    // Its reserve is 3 MiB.
    mount_remount(&storage, MountFlags::empty(), c"size=60m").unwrap();
    let free = || rustix::fs::statvfs(&storage).map(|stat| stat.f_bavail * stat.f_frsize).unwrap();
    let fault = || p1.cli(["vm", "show", "work"])["fault"].clone();
    let has_arrived = || {
        let folder = tempfile::tempdir().unwrap();
        r1.try_cli(["point", "export", "work", &folder.path().to_string_lossy()]).is_ok()
            && fs::read(folder.path().join("vda.raw")).unwrap() == fs::read(&disk).unwrap()
    };
    for seed in (2..60).take_while(|_| fault()["field"] != "failover_reserve") {
        File::options().write(true).open(&disk).unwrap().write_all(&random_bytes(4 << 20, seed)).unwrap();
        eventually(LONG, "the changes to arrive or to wait", || {
            fault()["field"] == "failover_reserve" || has_arrived()
        });
    }
    assert!(fault()["remedy"].as_str().unwrap().contains("point remove"), "{}", fault());
    assert!(free() >= 3 << 20, "{} bytes are free", free());

    let remove = |node: &Node, options: &[&str]| node.try_cli([&["point", "remove", "work"], options].concat());
    let listed = r1.cli(["point", "list", "work"]);
    let last = newest(r1).to_string();
    assert_eq!(remove(r1, &["--point", &last, "--yes"]).unwrap_err().code, "point_needed");
    assert_eq!(remove(r1, &["--point", &listed[0]["point"].to_string()]).unwrap_err().code, "not_confirmed");
    assert_eq!(remove(p1, &["--older-than", "0s", "--yes"]).unwrap_err().code, "no_replica");
    assert_eq!(remove(r1, &["--older-than", "1 hour", "--yes"]).unwrap()["points"], serde_json::json!([]));
    assert_eq!(r1.cli(["point", "list", "work"])[0]["point"], listed[0]["point"]);
    // The image was written while its VM was off, so the oldest point is held, and is removed only by its number.
    let held = listed[0]["point"].to_string();
    assert_eq!(remove(r1, &["--point", &held, "--yes"]).unwrap()["kept"].to_string(), format!("[{held}]"));
    eventually(LONG, "the points to be dated and removed", || {
        remove(r1, &["--older-than", "0s", "--yes"]).is_ok() && free() > 30 << 20
    });
    eventually(LONG, "replication to continue", || fault().is_null() && has_arrived());

    // Another program uses up the reserve.
    p1.cli(["vm", "pause", "work"]);
    eventually(LONG, "the ballast", || fs::write(storage.join("ballast"), vec![7; free() as usize - (2 << 20)]));
    let found = |code: &str| r1.call(["doctor"]).stdout.contains(code);
    assert!(found("reserve_used") && !found("failover_room_low"));
    let night = ["site", "failover", p.cap(), "--force", "--yes"];
    let plan = r1.call([&night[..], &["--dry-run"]].concat());
    assert!(format!("{plan}").contains("free for what VMs write"), "{plan}");
    r1.cli(["failover", "unplanned", "work", "--force", "--yes"]);
    eventually(LONG, "the alert", || found("failover_room_low"));
}

#[test]
fn redundant_replica_does_not_use_disk_space_reserved_for_failover() {
    let r = cluster("R", &["r1", "r2"]).create();
    let storages = ["r1", "r2"].map(|name| r.node(name).storage_path());
    let [Some(_one), Some(_two)] = storages.each_ref().map(|storage| Small::mount(storage)) else {
        return say_skipped("the reserve beside a second copy", "only root can mount a small file system");
    };
    start(&r);
    let p = cluster("P", &["p1"]).start();
    pair_and_enable(&p, &r);
    let disk = VmFolder::new("work").disk("vda", 4 << 20, 1).create_in(&p.first().vm_path()).unwrap().join("vda.raw");
    eventually(SOON, "the VM to be enabled", || p.first().try_cli(["vm", "enable", "work", "--to", r.cap()]));
    let shown = || r.first().cli(["vm", "show", "work"]);
    let has_copies =
        |count| eventually(LONG, "its copies", || shown()["in_sync"].as_array().map(Vec::len) == Some(count));
    has_copies(2);
    let storage = &storages[usize::from(r.first().cli(["vm", "locate", "work"])["node"] == "r1")];
    let free = || rustix::fs::statvfs(storage).map(|stat| stat.f_bavail * stat.f_frsize).unwrap();
    // Its reserve is 8 MiB, and the changes would fit into the file system.
    fs::write(storage.join("ballast"), vec![7; free() as usize - (9 << 20)]).unwrap();
    File::options().write(true).open(&disk).unwrap().write_all(&random_bytes(4 << 20, 2)).unwrap();
    has_copies(1);
    assert!(free() > 7 << 20, "{} bytes are free", free());
    fs::remove_file(storage.join("ballast")).unwrap();
    has_copies(2);
}
