//! Writes below a qcow2 image, to its backing file or its data file, which the image's dirty bitmap does not record.

use std::fs::File;

use landfall_kit::process::{Cluster, eventually, pair_and_enable};

use crate::machine::{Disk, Machine, image, path};
use crate::oracle::{MIB, Oracle};
use crate::site;
use crate::stage::{
    LANDFALL, LONG, MAIL, P_CAP, R_CAP, cluster, clusters, enable_replication, node, reading, wait_for_new_points,
    wait_for_vm_show, while_paused,
};
use crate::vm_lifecycle::small_vm;

fn stop(machine: &Machine<'_>) {
    eventually(LONG, "it to be off", || machine.host.try_virsh(&["destroy", MAIL, "--graceful"]));
}

fn offline_writes_below_an_image_reach_the_replica(test: &str, uses_monitor: bool) {
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let host = &site.hosts()[0];
    let mut spec = node(&site, host);
    spec.config.insert("qemu_monitor".to_owned(), uses_monitor.into());
    let r = cluster(&site, "Cluster-R", R_CAP, "r");
    let p = Cluster::of(LANDFALL, "Cluster-P", P_CAP).spec(spec).start();
    pair_and_enable(&p, &r);
    let (machine, mut oracle) = (Machine::at(&site, host, MAIL), Oracle::default());
    let [base, top, data, front] =
        ["base.raw", "top.qcow2", "data.raw", "front.qcow2"].map(|name| machine.folder.join(name));
    File::create(&base).unwrap().set_len(4 << 20).unwrap();
    image(&["create", "-q", "-f", "qcow2", "-F", "raw", "-b", path(&base), path(&top)]);
    let options = format!("data_file={},data_file_raw=on", data.display());
    image(&["create", "-q", "-f", "qcow2", "-o", &options, path(&front), "4M"]);
    host.give_data_file_to_qemu(&data);
    machine.define(&[Disk::of("vda", &top), Disk::of("vdb", &front)], "");
    machine.start();
    let disks = [("vda", &base), ("vdb", &data)];
    disks.into_iter().for_each(|(disk, _)| oracle.resize(disk, 4 * MIB));
    enable_replication(&r, &p);

    for is_read_while_off in [false, true] {
        for (disk, below) in disks {
            oracle.write(&machine, disk);
            oracle.wait_for_matching_point(&r, "a write by the guest");
            wait_for_vm_show(p.first(), "tracking", |shown| reading(shown, disk) == Some((true, 0)));
            while_paused(p.first(), || {
                stop(&machine);
                oracle.write_image(path(below), disk);
                if !is_read_while_off {
                    machine.start();
                }
            });
            oracle.wait_for_matching_point(&r, path(below));
            if is_read_while_off {
                wait_for_vm_show(p.first(), "an idle cycle", |shown| reading(shown, disk) == Some((true, 0)));
                machine.start();
            }
        }
    }
}

#[test]
fn offline_writes_to_backing_and_data_files_reach_the_replica() {
    offline_writes_below_an_image_reach_the_replica("writes below an image", true);
}

#[test]
fn offline_writes_to_backing_and_data_files_reach_the_replica_without_qemu_monitor() {
    offline_writes_below_an_image_reach_the_replica("writes below an image, without the monitor", false);
}

#[test]
fn snapshots_commits_and_restarts_need_no_resync_of_a_disk_with_backing_files() {
    let Some(site) = site("backing files that only QEMU writes", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let ((machine, mut oracle), p1) = (small_vm(&site, host), p.first());
    enable_replication(&r, &p);
    let read_whole = || p1.cli(["vm", "show", MAIL])["reading"]["read_whole"].clone();
    let before = read_whole();
    // Several cycles, so that one deletes a bitmap in a backing file, and another follows it.
    let mut check = |after: &str| {
        for _ in 0..3 {
            oracle.write(&machine, "vda");
            oracle.wait_for_matching_point(&r, after);
        }
        wait_for_new_points(r.first());
        assert_eq!(read_whole(), before, "change tracking was lost after {after}");
    };
    let [middle, top] = ["middle.qcow2", "top.qcow2"].map(|name| machine.folder.join(name));
    for file in [&middle, &top] {
        let above = format!("vda,file={}", path(file));
        let snapshot = ["snapshot-create-as", MAIL, "--disk-only", "--no-metadata", "--diskspec", &above];
        while_paused(p1, || host.virsh(&snapshot));
        check("a snapshot");
    }
    while_paused(p1, || host.virsh(&["blockcommit", MAIL, "vda", "--top", path(&middle), "--wait"]));
    check("a commit between backing files");
    while_paused(p1, || {
        stop(&machine);
        machine.start();
    });
    check("a restart");
}
