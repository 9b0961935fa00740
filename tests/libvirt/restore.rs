//! `vm restore` on real hosts. The histories restore into each kind of disk.

use std::time::{Duration, Instant};

use landfall_kit::process::{Node, eventually, pair_and_enable};
use landfall_kit::volume::{FreezableVolume, Volume};
use landfall_replica::image::durable::free_bytes;
use landfall_replica::image::space::STATE_BYTES;

use crate::debian::{self, Purpose};
use crate::image_pool::{POOL, hang_script, in_pool};
use crate::machine::{Disk, Machine, path, xml};
use crate::scaling::one_host;
use crate::site;
use crate::stage::{
    LONG, MAIL, P_CAP, R_CAP, clusters, enable_replication, now, wait_for_new_points, wait_until_listed, while_paused,
};
use crate::trap::Trap;
use crate::volumes::block;

/// Runs a restore, and returns the command that undoes it.
#[track_caller]
pub fn restore(node: &Node, line: &str) -> String {
    let answer = node.call_within(LONG, line.split(' ').chain(["--yes"]));
    println!("$ landfall {line}\n{}{}", answer.stdout, answer.stderr);
    assert_eq!(answer.code, Some(0));
    answer
        .stdout
        .split('`')
        .find_map(|text| text.strip_prefix("landfall ").filter(|line| line.contains("restore")))
        .unwrap()
        .to_owned()
}

#[test]
fn restore_recovers_a_dropped_table_in_debian_and_can_be_undone() {
    let Some(site) = site("Debian's dropped table comes back", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (r1, p1) = (r.first(), p.first());
    debian::boot(&Machine::at(&site, host, MAIL), Purpose::Database);
    r1.cli(["settings", "set", "rewind=24h"]);
    wait_until_listed(p1);
    p1.cli(["vm", "enable", MAIL, "--to", R_CAP, "--frequency", "5", "--recovery-points", "0"]);
    wait_for_new_points(r1);
    let early = debian::rows_after(host, MAIL, &[]);
    assert_eq!(p1.cli(["point", "create", MAIL, "--label", "before the update"])["consistency"], "application");

    let rows = debian::rows_after(host, MAIL, &early);
    wait_for_new_points(r1);
    let time = now();
    let tables = |before: &str| debian::run(host, MAIL, &format!("sql '{before}SELECT name FROM sqlite_schema'"));
    assert_eq!(tables("DROP TABLE entries; CREATE TABLE later (one); "), "later");
    wait_for_new_points(r1);

    let undo = restore(p1, &format!("vm restore {MAIL} --before {time}"));
    debian::rows_after(host, MAIL, &rows);
    assert_eq!(tables(""), "entries");
    eventually(LONG, "its health", || p1.cli(["vm", "show", MAIL])["health"] == "normal");
    restore(p1, &undo);
    assert_eq!(tables(""), "later");
    let has_run = site.hosts().iter().map(|host| host.folder().join("log/qemu/mail.log").exists());
    assert_eq!(Vec::from_iter(has_run), [true, false]);
}

#[test]
fn restore_requires_free_space_and_changes_the_vm_generation_id() {
    let Some(site) = site("a restore needs room, and changes the generation", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (p1, machine) = (p.first(), Machine::at(&site, host, MAIL));
    let pool = "/var/lib/libvirt/images";
    let image = format!("{pool}/mail.raw");
    host.run("sh", &["-c", &format!("mkdir -p {pool} && mount -t tmpfs -o size=16M none {pool}")]);
    host.run("sh", &["-c", &format!("yes | head -c 8M >{image} && chmod 666 {image}")]);
    let disk = format!("<disk type='file'><source file='{image}'/><target dev='vda' bus='virtio'/></disk>");
    let definition = xml(MAIL, &[], &disk).replace("<memory ", "<genid/><memory ");
    host.virsh(&["define", path(&machine.file("domain.xml", &definition))]);
    enable_replication(&r, &p);
    let point = p1.cli(["point", "create", MAIL])["point"].to_string();
    let generation = || host.virsh(&["dumpxml", MAIL]).lines().find(|line| line.contains("genid")).unwrap().to_owned();
    let before = generation();

    host.run("sh", &["-c", &format!("fallocate --punch-hole -l 8M {image} && yes | head -c 12M >{pool}/other")]);
    let refused = p1.call_within(LONG, ["vm", "restore", MAIL, "--point", &point, "--yes"]);
    assert!(refused.code != Some(0) && (refused.stdout + &refused.stderr).contains("the restore needs up to"));
    assert_eq!(host.run("stat", &["-c", "%b", &image]).trim(), "0");
    assert_eq!(generation(), before);

    host.run("rm", &[&format!("{pool}/other")]);
    restore(p1, &format!("vm restore {MAIL} --point {point}"));
    assert_eq!(host.run("tail", &["-c", "2", &image]).trim(), "y");
    assert_ne!(generation(), before);
}

#[test]
fn restore_is_refused_without_stopping_the_vm_if_there_is_no_space_for_disk_checksums() {
    let test = "a restore without space for its index";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    // Its index takes 3.5 MiB.
    let Some(volume) = Volume::new(test, 2 << 30) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let r = one_host(&site, away, R_CAP, [1 << 30, 8 << 30]);
    let p = one_host(&site, home, P_CAP, [STATE_BYTES + (64 << 20), 1 << 30]);
    pair_and_enable(&p, &r);
    let p1 = p.first();
    let machine = Machine::at(&site, home, MAIL);
    machine.define(&[], &block(&volume, "raw"));
    machine.start();
    enable_replication(&r, &p);
    let point = p1.cli(["point", "create", MAIL])["point"].to_string();
    p1.cli(["vm", "pause", MAIL, "--wait"]);

    let ballast = home.root().join(p1.data_dir().strip_prefix("/").unwrap()).join("ballast");
    let free = free_bytes(ballast.parent().unwrap()).unwrap();
    std::fs::write(&ballast, vec![1; (free - STATE_BYTES - (1 << 20)) as usize]).unwrap();
    let line = ["vm", "restore", MAIL, "--point", &point, "--no-undo", "--yes"];
    let run = home.virsh(&["domid", MAIL]);
    let refused = p1.call_within(LONG, line);
    assert!(refused.code != Some(0) && refused.to_string().contains("indexing the VM's disks needs"), "{refused}");
    assert_eq!(home.virsh(&["domid", MAIL]), run, "the VM was stopped");
}

#[test]
fn hung_mount_during_bitmap_removal_does_not_block_replicating_the_vm_from_another_image() {
    let Some(site) = site("a mount that hangs while bitmaps are removed", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let shell = |script: &str| in_pool(host, script);
    shell("for name in old new; do mkdir $name; qemu-img create -q -f qcow2 $name/vda 8M; done");
    shell("qemu-img bitmap --add old/vda landfall-p1-1");
    // The removal first looks for other users of the image, and lists the pools if a volume is missing.
    let volume = "<disk type='volume'><source pool='none' volume='none'/><target dev='vda' bus='virtio'/></disk>";
    Machine::at(&site, host, "other").define(&[], volume);
    let trap = Trap::set(host, "pool-list");
    let machine = Machine::at(&site, host, MAIL);
    machine.define(&[Disk::of("vda", format!("{POOL}/old/vda").as_ref())], "");
    let during_removal = trap.wait_until_hit();
    shell(&hang_script("old"));
    drop(during_removal);

    let moved = host.virsh(&["dumpxml", MAIL]).replace("/old/vda", "/new/vda");
    host.virsh(&["define", path(&machine.file("moved.xml", &moved))]);
    let enable = ["vm", "enable", MAIL, "--to", R_CAP, "--frequency", "30", "--recovery-points", "24"];
    eventually(LONG, "the new image to be accepted", || {
        p.first().try_cli(enable).map_err(|failure| failure.to_string())
    });
    wait_for_new_points(r.first());
    shell("kill $(cat holders)");
}

#[test]
fn hung_mount_blocks_restore_of_neither_the_affected_vm_nor_another_vm() {
    let Some(site) = site("a restore beside a mount that hangs", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let p1 = p.first();
    let shell = |script: &str| in_pool(host, script);
    let hang = |folder: &str| shell(&hang_script(folder));
    let define = |name: &str| {
        shell(&format!(
            "mkdir {name}; qemu-img create -q -f qcow2 {name}/vda 8M; qemu-io -c 'write -P 7 0 1M' {name}/vda"
        ));
        Machine::at(&site, host, name).define(&[Disk::of("vda", format!("{POOL}/{name}/vda").as_ref())], "");
    };
    define(MAIL);
    enable_replication(&r, &p);
    let line = format!("vm restore {MAIL} --point {}", p1.cli(["point", "create", MAIL])["point"]);

    define("other");
    let timed_restore = || {
        while_paused(p1, || shell("qemu-io -c 'write -P 8 0 512k' mail/vda"));
        let begun = Instant::now();
        restore(p1, &line);
        shell("qemu-io -r -U -c 'read -P 7 0 1M' mail/vda");
        begun.elapsed()
    };
    let usual = timed_restore();
    hang("other");
    let delay = timed_restore().saturating_sub(usual);
    println!("the mount delayed the restore by {delay:?}");
    assert!(delay < Duration::from_secs(16), "the agent and the VM service waited one after the other: {delay:?}");

    hang(MAIL);
    shell("mkdir spare");
    let answer = p1.call_within(LONG, format!("{line} --yes --image-dir {POOL}/spare").split(' '));
    assert_eq!(answer.code, Some(0), "{}{}", answer.stdout, answer.stderr);
    assert!(host.virsh(&["dumpxml", MAIL]).contains("spare/mail-vda.qcow2"));
    shell("qemu-io -r -U -c 'read -P 7 0 1M' spare/mail-vda.qcow2");
    // A process cannot exit while the kernel holds one of its threads.
    shell("kill $(cat holders)");
}

#[test]
fn hung_write_to_a_volume_is_reported_and_the_restore_continues_when_it_ends() {
    let test = "a restore into a volume that hangs in a write";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(storage) = FreezableVolume::new(test, 8 << 20) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (p1, machine) = (p.first(), Machine::at(&site, host, MAIL));
    let io = |command: &str| host.run("qemu-io", &["-f", "raw", "-c", command, &storage.volume.device]);
    io("write -P 7 0 1M");
    machine.define(&[], &block(&storage.volume, "raw"));
    enable_replication(&r, &p);
    let line = format!("vm restore {MAIL} --point {}", p1.cli(["point", "create", MAIL])["point"]);
    while_paused(p1, || io("write -P 8 0 512k"));

    std::thread::scope(|scope| {
        let _frozen = storage.freeze();
        scope.spawn(|| restore(p1, &line));
        eventually(LONG, "the status to name the storage", || {
            let status = p1.call(["site", "status"]).stdout;
            if status.contains("for the storage of the VM's disks") { Ok(()) } else { Err(status) }
        });
        let status = p1.call(["status"]).stdout;
        assert!(status.contains("a restore is writing the VM's disks"), "{status}");
        assert!(!status.contains("does not answer") && !status.contains("could not take over"), "{status}");
    });
    io("read -P 7 0 1M");
}

#[test]
fn restore_creates_no_image_under_an_unmounted_mount_point() {
    let Some(site) = site("a restore while a pool is not mounted", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let p1 = p.first();
    let shell = |script: &str| in_pool(host, script);
    // This mount is not in fstab, and has the same device number as its parent directory.
    shell("mkdir nas pool spare; qemu-img create -q -f qcow2 nas/vda 8M; qemu-io -c 'write -P 7 0 1M' nas/vda");
    shell("mount --bind nas pool");
    Machine::at(&site, host, MAIL).define(&[Disk::of("vda", format!("{POOL}/pool/vda").as_ref())], "");
    enable_replication(&r, &p);
    let line = format!("vm restore {MAIL} --point {} --yes", p1.cli(["point", "create", MAIL])["point"]);
    shell("umount -l pool");

    let refused = p1.call_within(LONG, format!("{line} --image-dir {POOL}/pool").split(' '));
    assert!(refused.code != Some(0) && refused.to_string().contains("on a mounted file system"), "{refused}");
    let answer = p1.call_within(LONG, format!("{line} --image-dir {POOL}/spare").split(' '));
    assert_eq!(answer.code, Some(0), "{answer}");
    shell("qemu-io -r -U -c 'read -P 7 0 1M' spare/mail-vda.qcow2");
    assert_eq!(shell("ls pool").trim(), "");
}

#[test]
fn restore_into_a_new_image_updates_the_definition_on_another_host() {
    let Some(site) = site("another host's definition follows a restore", &["p1", "p2", "r1"]) else { return };
    let ([home, other, _], (r, p)) = (site.hosts(), clusters(&site)) else { panic!("three hosts") };
    let p1 = p.first();
    let machine = Machine::running(&site, home, MAIL, &["vda"]);
    let image = machine.folder.join("vda.qcow2");
    enable_replication(&r, &p);
    Machine::at(&site, other, MAIL).define(&[Disk::of("vda", &image)], "");
    let line = format!("vm restore {MAIL} --point {} --yes", p1.cli(["point", "create", MAIL])["point"]);
    home.virsh(&["destroy", MAIL]);
    std::fs::remove_file(&image).unwrap();
    eventually(LONG, "the VM to be off", || p1.cli(["vm", "show", MAIL])["vm_state"] != "running");

    let answer = p1.call_within(LONG, line.split(' '));
    assert_eq!(answer.code, Some(0), "{answer}");
    for host in [home, other] {
        eventually(LONG, "the new image in each definition", || {
            host.virsh(&["dumpxml", MAIL]).contains("mail-vda.qcow2")
        });
    }
}

#[test]
fn vm_started_from_an_image_that_a_restore_replaced_is_not_replicated() {
    let Some(site) = site("a start from a replaced image", &["p1", "p2", "p3", "r1"]) else { return };
    let ([home, other, ..], (r, p)) = (site.hosts(), clusters(&site)) else { panic!("four hosts") };
    let (p1, p2) = (p.first(), p.node("p2"));
    let machine = Machine::running(&site, home, MAIL, &["vda"]);
    let image = machine.folder.join("vda.qcow2");
    enable_replication(&r, &p);
    let outdated = Machine::at(&site, other, MAIL);
    outdated.define(&[Disk::of("vda", &image)], "");
    let line = format!("vm restore {MAIL} --point {} --yes", p1.cli(["point", "create", MAIL])["point"]);
    p2.end_agent();
    home.virsh(&["destroy", MAIL]);
    std::fs::remove_file(&image).unwrap();
    eventually(LONG, "the VM to be off", || p1.cli(["vm", "show", MAIL])["vm_state"] != "running");
    let answer = p1.call_within(LONG, line.split(' '));
    assert_eq!(answer.code, Some(0), "{answer}");

    outdated.image("vda", "256M");
    outdated.start();
    p2.start_and_wait();
    let is_on_hold = || p1.cli(["vm", "show", MAIL]).to_string().contains("the VM uses another image on p2");
    eventually(LONG, "replication to wait", is_on_hold);
    other.virsh(&["destroy", MAIL]);
    eventually(LONG, "the new image", || other.virsh(&["dumpxml", MAIL]).contains("mail-vda.qcow2"));
    outdated.start();
    eventually(LONG, "replication to continue", || !is_on_hold());
}
