//! Failback: whatever has happened to a VM's original images, it does not run from Landfall's directory afterwards.

use std::fs;
use std::path::Path;

use landfall_kit::process::{Cluster, Node, eventually};
use landfall_kit::volume::{FreezableVolume, Frozen};
use serde_json::json;

use crate::image_pool::{POOL, hang_script, in_pool};
use crate::machine::{Disk, Machine, image, path, uuid};
use crate::site;
use crate::site::{Host, Site};
use crate::site_histories::files::blank;
use crate::stage::{LONG, MAIL, enable_replication};
use crate::volumes::block;
use crate::whole_site::{run_cli, sites, wait_for_output};

fn source(host: &Host, vm: &str, disk: &str) -> String {
    let disks = host.virsh(&["domblklist", &uuid(vm)]);
    disks.lines().find_map(|line| Some(line.trim().strip_prefix(disk)?.trim().to_owned())).unwrap()
}

fn are_sent(node: &Node, count: usize) {
    eventually(LONG, "their points", || {
        let vms = node.cli(["vm", "list"]);
        vms.as_array().unwrap().iter().filter(|vm| vm["state"] == "replicating").count() == count
    });
}

#[test]
fn failback_restores_grown_changed_missing_and_undefined_images() {
    let Some(site) = site("images come home", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = sites(&site, "minute_ms = 30000");
    let (r1, p1) = (r.first(), p.first());
    home.run("mkdir", &["-p", POOL]);
    let [db, gone] = ["db", "gone"].map(|name| Machine::at(&site, home, name));
    let disks = ["vda", "vdb", "vdc"];
    let images = disks.map(|disk| db.image(disk, "8M"));
    db.define(&[0, 1, 2].map(|at| Disk::of(disks[at], &images[at])), "");
    let left = gone.image("vda", "8M");
    gone.define(&[Disk::of("vda", &left)], "");
    [&db, &gone].into_iter().for_each(Machine::start);
    eventually(LONG, "both to be protected", || p1.cli(["site", "protect"])["replicated"] == 2);
    are_sent(r1, 2);

    p1.lose();
    ["db", "gone"].into_iter().for_each(|vm| home.kill_qemu(vm));
    home.virsh(&["undefine", "gone", "--checkpoints-metadata"]);
    eventually(LONG, "the failover", || r1.try_cli(["site", "failover", "Home", "--yes"]));
    eventually(LONG, "the resize", || away.try_virsh(&["blockresize", "db", "vda", "16M"]));
    let there = Machine::at(&site, away, "db");
    disks.into_iter().for_each(|disk| there.write(disk, 0x22, if disk == "vda" { "12M 1M" } else { "1M 1M" }));
    Machine::at(&site, away, "gone").write("vda", 0x22, "1M 1M");
    ["db", "gone"].into_iter().for_each(|vm| _ = away.virsh(&["destroy", vm, "--graceful"]));

    p1.start_and_wait();
    for vm in ["db", "gone"] {
        r1.cli(["failover", "complete", vm]);
        eventually(LONG, "the reversal", || r1.try_cli(["failover", "reverse", vm, "--wait"]));
    }
    are_sent(p1, 2);
    home.run("qemu-io", &["-c", "write -P 0x77 3M 4k", path(&images[1])]);
    fs::remove_file(&images[2]).unwrap();
    let kept = [&images[1], &left].map(|file| fs::read(file).unwrap());
    let plan = eventually(LONG, "a way home", || r1.try_cli(["site", "failback", "--dry-run"])).to_string();
    assert!(plan.contains("db-vdc.qcow2, because") && plan.contains("gone-vda.qcow2"), "{plan}");
    let done = r1.cli(["site", "failback", "--yes"]);
    assert!(done["vms"][0]["notes"].to_string().contains("was changed after the VM had left"), "{done}");

    let beside = |name: &str| db.folder.join(name).display().to_string();
    let now = [("db", "vda"), ("db", "vdb"), ("db", "vdc"), ("gone", "vda")].map(|(vm, disk)| source(home, vm, disk));
    assert_eq!(
        now,
        [beside("vda.qcow2"), beside("db-vdb.qcow2"), beside("db-vdc.qcow2"), format!("{POOL}/gone-vda.qcow2")]
    );
    for (file, at) in now.iter().zip(["12M", "1M", "1M", "1M"]) {
        home.run("qemu-io", &["-U", "-r", "-c", &format!("read -P 0x22 {at} 1M"), file]);
        assert!(!home.run("qemu-img", &["info", "-U", file]).contains("backing file"));
    }
    assert!([&images[1], &left].map(|file| fs::read(file).unwrap()) == kept, "an image with other data was written");
    assert_eq!(r1.cli(["site", "status", "last"])["state"], json!("succeeded"));
}

#[test]
fn disabling_replication_of_a_stopped_vm_removes_bitmaps_without_writing_a_backing_file() {
    let Some(site) = site("bitmaps of a VM that is off", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], sites(&site, "interval_ms = 1000"));
    let db = Machine::running(&site, host, "db", &["vda", "vdb"]);
    eventually(LONG, "it to be protected", || p.first().cli(["site", "protect"])["replicated"] == 1);
    are_sent(r.first(), 1);
    eventually(LONG, "it to be off", || host.try_virsh(&["destroy", "db", "--graceful"]));
    let has_bitmaps = |file: &Path| image(&["info", "-U", path(file)]).contains("name: landfall-");
    let [base, other, clone] = ["vda", "vdb", "clone"].map(|name| db.folder.join(format!("{name}.qcow2")));
    assert!(has_bitmaps(&base) && has_bitmaps(&other));
    image(&["create", "-f", "qcow2", "-F", "qcow2", "-b", path(&base), path(&clone)]);
    let before = fs::read(&base).unwrap();
    p.first().cli(["vm", "disable", "db"]);
    eventually(LONG, "the bitmaps to go", || !has_bitmaps(&other));
    assert!(fs::read(&base).unwrap() == before, "the base of a linked clone was written");
}

#[test]
fn vms_failed_over_to_their_original_site_return_to_their_original_images_with_all_writes() {
    let Some(site) = site("VMs move in at home", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = sites(&site, "interval_ms = 1000\nminute_ms = 3000");
    let (r1, p1) = (r.first(), p.first());
    let vms = ["db", "grown"].map(|name| Machine::at(&site, home, name));
    for vm in &vms {
        let [raw, disk] = ["vda.raw", "vda.qcow2"].map(|name| vm.folder.join(name));
        fs::write(&raw, blank()).unwrap();
        image(&["convert", "-O", "qcow2", path(&raw), path(&disk)]);
        vm.define(&[Disk::of("vda", &disk), Disk::of("vdb", &vm.image("vdb", "2M"))], "");
        home.virsh(&["start", &vm.name]);
    }
    let write = |host, number: u8| {
        let place = format!("-f {}k 4k", 4 * number);
        ["db", "grown"].into_iter().for_each(|vm| Machine::at(&site, host, vm).write("vda", number, &place));
    };
    eventually(LONG, "`db` to be protected", || {
        p1.try_cli(["vm", "enable", "db", "--to", r.cap(), "--exclude", "vdb"])
    });
    eventually(LONG, "both to be protected", || p1.cli(["site", "protect"])["replicated"] == 2);
    are_sent(r1, 2);
    run_cli(p1, "site failover Home --yes");
    write(away, 1);
    let newest = || p1.cli(["point", "list", "db"]).as_array().unwrap().last().unwrap()["point"].as_u64().unwrap();
    let written = newest();
    eventually(LONG, "the write to arrive", || newest() > written + 2);
    r1.lose();
    vms.iter().for_each(|vm| away.kill_qemu(&vm.name));
    eventually(LONG, "the failover", || p1.try_cli(["site", "failover", "Away", "--yes"]));
    write(home, 2);
    home.virsh(&["setmaxmem", "db", "96M", "--config"]);
    // libvirt refuses it while a recovery point is read.
    eventually(LONG, "the resize", || home.try_virsh(&["blockresize", "grown", "vda", "4M"]));
    r1.start_and_wait();

    let own = vms[0].folder.join("vda.qcow2").display().to_string();
    wait_for_output(p1, "site failback --dry-run", |plan| {
        plan["blockers"] == json!([]) && plan.to_string().contains(&own)
    });
    let former = source(home, "db", "vda");
    run_cli(p1, "site failback --yes");
    assert_eq!((source(home, "db", "vda"), home.virsh(&["domstate", "db"])), (own.clone(), "running".to_owned()));
    home.run("qemu-io", &["-U", "-r", "-c", "read -P 1 4k 4k", "-c", "read -P 2 8k 4k", &own]);
    assert_eq!(source(home, "db", "vdb"), path(&vms[0].folder.join("vdb.qcow2")));
    assert!(home.virsh(&["dominfo", "db"]).contains("98304 KiB") && !Path::new(&former).exists());
    let notes = p1.cli(["site", "status", "last"])["vms"][1]["notes"].to_string();
    assert!(notes.contains("has been resized since the failover"), "{notes}");
    home.run("qemu-io", &["-U", "-r", "-c", "read -P 2 8k 4k", &source(home, "grown", "vda")]);
    assert!(!r1.log().contains("failover_merged"), "an old copy was unlocked while its images were being updated");
    are_sent(r1, 2);
}

#[test]
fn restarted_transient_vm_keeps_no_bitmap_after_replication_ends() {
    let Some(site) = site("bitmaps of a transient VM", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], sites(&site, "interval_ms = 1000"));
    let db = Machine::running(&site, host, "db", &["vda"]);
    host.virsh(&["undefine", "db"]);
    let stop = || eventually(LONG, "it to be off", || host.try_virsh(&["destroy", "db", "--graceful"]));
    let create =
        || eventually(LONG, "a start", || host.try_virsh(&["create", path(&db.folder.join("domain.xml")), "--paused"]));
    let has_bitmaps = || {
        let nodes = host.virsh(&["qemu-monitor-command", "db", r#"{"execute":"query-named-block-nodes"}"#]);
        let nodes: serde_json::Value = serde_json::from_str(&nodes).unwrap();
        nodes["return"].as_array().unwrap().iter().any(|node| node["dirty-bitmaps"].to_string().contains("landfall-"))
    };
    for cycles_between in [true, false] {
        eventually(LONG, "it to be protected", || p.first().try_cli(["vm", "enable", "db", "--to", r.cap()]));
        are_sent(r.first(), 1);
        eventually(LONG, "a bitmap", has_bitmaps);
        if !cycles_between {
            run_cli(p.first(), "vm pause db");
        }
        stop();
        create();
        if cycles_between {
            eventually(LONG, "a mark", || host.virsh(&["dumpxml", "db"]).contains("landfall:marks"));
        }
        p.first().cli(["vm", "disable", "db"]);
        eventually(LONG, "the bitmaps to go", || !has_bitmaps());
        stop();
        let left = image(&["info", path(&db.folder.join("vda.qcow2"))]);
        assert!(!left.contains("name: landfall-"), "{left}");
        create();
    }
}

#[test]
fn failback_starts_vm_while_its_network_is_down_and_keeps_it_in_the_definition() {
    let Some(site) = site("a network that is down at home", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = sites(&site, "interval_ms = 1000\nminute_ms = 3000");
    let (r1, p1) = (r.first(), p.first());
    let add_bridge = |host: &Host| host.run("ip", &["link", "add", "lab", "up", "type", "bridge"]);
    site.hosts().iter().for_each(|host| drop(add_bridge(host)));
    let db = Machine::at(&site, home, "db");
    let adapter = "<interface type='bridge'><source bridge='lab'/><model type='virtio'/></interface>";
    db.define(&[Disk::of("vda", &db.image("vda", "8M"))], adapter);
    wait_for_output(p1, "site protect", |done| done["replicated"] == 1);
    are_sent(r1, 1);
    run_cli(p1, "site failover Home --yes");
    are_sent(p1, 1);

    home.run("ip", &["link", "delete", "lab"]);
    r1.lose();
    away.kill_qemu("db");
    eventually(LONG, "the failover", || p1.try_cli(["failover", "unplanned", "db", "--yes", "--wait"]));
    assert!(home.virsh(&["domiflist", "db"]).contains("ethernet"));
    p1.cli(["failover", "complete", "db"]);
    add_bridge(home);
    eventually(LONG, "it to be off", || home.try_virsh(&["destroy", "db"]));
    eventually(LONG, "a start", || home.try_virsh(&["start", "db"]).or_else(|_| home.try_virsh(&["resume", "db"])));
    assert!(home.virsh(&["domiflist", "db"]).contains("lab"));
}

/// Protects the VM `db`, whose image is `local/db`, and fails it over. Returns the recovery site and the home site.
fn fail_db_over(site: &Site) -> (Cluster, Cluster) {
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = sites(site, "interval_ms = 1000\nminute_ms = 3000");
    let db = Machine::at(site, home, "db");
    let raw = db.folder.join("vda.raw");
    fs::write(&raw, blank()).unwrap();
    in_pool(home, &format!("mkdir local nfs; qemu-img convert -O qcow2 {} local/db", path(&raw)));
    db.define(&[Disk::of("vda", format!("{POOL}/local/db").as_ref())], "");
    home.virsh(&["start", "db"]);
    wait_for_output(p.first(), "site protect", |done| done["replicated"] == 1);
    are_sent(r.first(), 1);
    run_cli(p.first(), "site failover Home --yes");
    are_sent(p.first(), 1);
    Machine::at(site, away, "db").write("vda", 0x22, "4k 4k");
    (r, p)
}

/// Defines the VM `name`, whose image has a backing file in the directory `nfs`.
fn define_nfs_clone(site: &Site, host: &Host, name: &str) {
    in_pool(
        host,
        &format!(
            "qemu-img create -q -f qcow2 nfs/{name} 8M; qemu-img create -q -f qcow2 -F qcow2 -b {POOL}/nfs/{name} {name}"
        ),
    );
    Machine::at(site, host, name).define(&[Disk::of("vda", format!("{POOL}/{name}").as_ref())], "");
}

/// Returns true if a thread of the node's processes waits in the kernel for a FUSE mount.
fn waits_for_mount(node: &Node) -> bool {
    let threads = node.family().members().into_iter().flat_map(|id| fs::read_dir(format!("/proc/{id}/task")));
    let mut waits = threads.flatten().flatten().flat_map(|thread| fs::read_to_string(thread.path().join("wchan")));
    waits.any(|function| function.contains("fuse"))
}

#[test]
fn hung_mount_at_the_original_site_delays_failback_of_another_vm_only_until_it_is_allowed() {
    let Some(site) = site("a failback beside a mount that hangs", &["p1", "r1"]) else { return };
    let (home, (r, p)) = (&site.hosts()[0], fail_db_over(&site));
    // Each of these paths costs ten seconds if it is probed after the others.
    (1..=3).for_each(|number| define_nfs_clone(&site, home, &format!("clone{number}")));
    for number in 1..=25 {
        in_pool(
            home,
            &format!(
                "qemu-img create -q -f qcow2 nfs/spare{number} 8M; \
                 qemu-img create -q -f qcow2 -F qcow2 -b {POOL}/nfs/spare{number} local/unused{number}; \
                 ln -s {POOL}/nfs/installer{number}.iso local/"
            ),
        );
    }
    in_pool(home, &hang_script("nfs"));
    // The images on the hung mount may be based on the one that the failback overwrites.
    let refused = r.first().call_within(5 * LONG, ["site", "failback", "--yes"]);
    let allowed = p.first().call_within(LONG, ["failover", "allow", "db", "--overwrite", "--yes"]);
    let answer = r.first().call_within(5 * LONG, ["site", "failback", "--yes"]);
    // A process cannot exit while the kernel holds one of its threads.
    in_pool(home, "kill $(cat holders)");
    assert!(refused.code == Some(3) && refused.stderr.contains("--overwrite"), "{refused}");
    assert_eq!((allowed.code, answer.code), (Some(0), Some(0)), "{allowed}{answer}");
    assert_eq!(source(home, "db", "vda"), format!("{POOL}/local/db"));
    in_pool(home, "qemu-io -r -U -c 'read -P 0x22 4k 4k' local/db");
}

#[test]
fn failback_detects_a_vm_clone_created_while_waiting_for_a_hung_mount() {
    let Some(site) = site("a clone that is created while a mount hangs", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = fail_db_over(&site);
    define_nfs_clone(&site, home, "web");
    // A paused guest does not react to the request to shut down, so the test decides when it stops.
    away.virsh(&["suspend", "db"]);
    let (answer, checksum) = std::thread::scope(|scope| {
        let failback = scope.spawn(|| r.first().call_within(5 * LONG, ["site", "failback", "--yes"]));
        // The last search for other users of the image runs after the shutdown, before the image is written.
        wait_for_output(r.first(), "failover status db", |status| status["step"] == "stopping");
        Machine::at(&site, away, "db").write("vda", 0x33, "8k 4k");
        in_pool(home, &hang_script("nfs"));
        away.virsh(&["destroy", "db", "--graceful"]);
        eventually(LONG, "the search to reach the mount", || waits_for_mount(p.first()));
        let checksum = in_pool(home, "qemu-img create -q -f qcow2 -F qcow2 -b db local/clone; sha256sum local/db");
        (failback.join().unwrap(), checksum)
    });
    in_pool(home, "kill $(cat holders)");
    assert_eq!(answer.code, Some(0), "{answer}");
    assert_eq!(in_pool(home, "sha256sum local/db"), checksum, "the backing file of the clone has changed");
    in_pool(home, &format!("qemu-io -r -U -c 'read -P 0x33 8k 4k' {}", source(home, "db", "vda")));
}

/// Fails the VM over from `storage`, and starts a failback whose last write hangs. `leave` gets it to the other site.
fn hang_last_write<'a>(
    site: &Site,
    storage: &'a FreezableVolume,
    leave: impl FnOnce(&Node, &Node),
) -> (Cluster, Cluster, Frozen<'a>) {
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = sites(site, "interval_ms = 1000\nminute_ms = 15000");
    Machine::at(site, home, MAIL).define(&[], &block(&storage.volume, "raw"));
    home.virsh(&["start", MAIL]);
    enable_replication(&r, &p);
    leave(r.first(), p.first());
    wait_for_output(r.first(), "site failback --dry-run", |plan| plan["blockers"] == json!([]));
    run_cli(r.first(), "site failback --yes --no-wait");
    // The VM has no guest, so it keeps running until the test stops it.
    wait_for_output(r.first(), "failover status mail", |status| status["step"] == "stopping");
    let frozen = storage.freeze();
    Machine::at(site, away, MAIL).write("vda", 0x33, "-f 4k 4k");
    away.virsh(&["destroy", MAIL, "--graceful"]);
    (r, p, frozen)
}

#[test]
fn hung_last_write_after_a_move_shows_at_both_sites_and_does_not_abort_the_failback() {
    let test = "the last write of a failback through a replica hangs";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(storage) = FreezableVolume::new(test, 8 << 20) else { return };
    let home = &site.hosts()[0];
    let (r, _p, frozen) = hang_last_write(&site, &storage, |_, p1| {
        run_cli(p1, "site failover Home --yes --no-wait");
        wait_for_output(p1, "failover status mail", |status| status["step"] == "stopping");
        home.virsh(&["destroy", MAIL, "--graceful"]);
        wait_for_output(p1, "site status last", |run| run["state"] == "succeeded");
    });
    let run = wait_for_output(r.first(), "site status last", |run| run.to_string().contains("write_stalled"));
    eventually(LONG, "an alert", || r.first().call(["doctor"]).stdout.contains("holding up a site operation"));
    assert_eq!(r.first().cli(["site", "status", "last"])["state"], "running", "{run}");

    drop(frozen);
    assert_eq!(wait_for_output(r.first(), "site status last", |run| run["state"] != "running")["state"], "succeeded");
    home.run("qemu-io", &["-r", "-U", "-f", "raw", "-c", "read -P 0x33 4k 4k", &storage.volume.device]);
}

#[test]
fn hung_write_of_a_cancelled_failback_keeps_the_next_one_from_stopping_the_vm() {
    let test = "a failback is repeated while a write hangs";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(storage) = FreezableVolume::new(test, 8 << 20) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, _p, _frozen) = hang_last_write(&site, &storage, |r1, p1| {
        p1.lose();
        home.kill_qemu(MAIL);
        run_cli(r1, "site failover Home --yes --force --no-wait");
        wait_for_output(r1, "site status last", |run| run["state"] != "running");
        p1.start_and_wait();
    });
    eventually(LONG, "the write to hang", || storage.has_pending_write());
    run_cli(r.first(), "site cancel --yes");
    eventually(LONG, "the VM to run again", || away.virsh(&["domstate", MAIL]) == "running");
    wait_for_output(r.first(), "site failback --dry-run", |plan| plan["blockers"] == json!([]));
    run_cli(r.first(), "site failback --yes --no-wait");
    wait_for_output(r.first(), "site status last", |run| {
        assert_ne!(r.first().cli(["failover", "status", MAIL])["step"], "stopping");
        run.to_string().contains("write_stalled")
    });
}
