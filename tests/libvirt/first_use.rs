//! First use: estimates are accurate, and unusual host configurations do no harm.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use landfall_kit::process::{eventually, pair_and_enable};
use serde_json::Value;

use crate::job::Job;
use crate::machine::{Disk, Machine, image, path};
use crate::oracle::MIB;
use crate::site;
use crate::site::Host;
use crate::stage::{
    LONG, MAIL, P_CAP, R_CAP, cluster, clusters, enable_replication, random_image, sent_bytes, wait_for_new_points,
    wait_for_vm_show, wait_until_listed, while_paused,
};
use crate::trap::{Failing, Trap};
use crate::vm_lifecycle::small_vm;

fn taken_bytes(place: &Path) -> u64 {
    let below = fs::read_dir(place).into_iter().flatten().flatten().map(|entry| taken_bytes(&entry.path()));
    below.sum::<u64>() + place.symlink_metadata().map_or(0, |found| found.blocks() * 512)
}

#[track_caller]
fn within_a_fifth(predicted: u64, found: u64) {
    assert!(predicted.abs_diff(found) <= found / 5, "estimated {predicted}, measured {found}");
}

#[test]
fn estimate_before_pairing_is_within_20_percent_of_actual_use() {
    let Some(site) = site("an estimate is within a fifth", &["p1", "r1"]) else { return };
    let (r, p) = (cluster(&site, "Cluster-R", R_CAP, "r"), cluster(&site, "Cluster-P", P_CAP, "p"));
    let (r1, p1) = (r.first(), p.first());
    let machine = Machine::at(&site, &site.hosts()[0], MAIL);
    machine.define(&[Disk::of("vda", &random_image(&machine, "vda"))], "");
    machine.start();
    // QEMU counts only this kind of write as the guest's.
    machine.io("vda", "aio_write -P 7 0 2M");
    machine.io("vda", "aio_flush");
    wait_until_listed(p1);
    let number = |value: &Value| value.as_u64().unwrap_or_else(|| panic!("{value} is not a number"));
    let estimate = eventually(LONG, "a second of observation", || {
        let estimate = p1.cli(["site", "protect", "--dry-run", "--line", "8"])["estimate"].clone();
        if estimate["vms"][0]["daily_bytes"].is_u64() { Ok(estimate) } else { Err(estimate.to_string()) }
    });
    let vm = &estimate["vms"][0];
    within_a_fifth(number(&vm["daily_bytes"]) * number(&vm["observed_seconds"]) / (24 * 3600), 2 * MIB as u64);
    assert_eq!(p1.cli(["vm", "show", MAIL])["state"], "disabled", "the VM's state has changed");

    pair_and_enable(&p, &r);
    r1.cli(["settings", "set", "keep_days=0"]);
    let paired = p1.cli(["site", "protect", "--dry-run", "--recovery-points", "0"])["estimate"].clone();
    let there = &paired["hosts"][1];
    assert!(there["node"] == "r1" && there["free_bytes"].is_u64(), "{paired}");
    p1.cli(["site", "protect", "--frequency", "30", "--recovery-points", "0"]);
    wait_for_new_points(r1);
    within_a_fifth(number(&estimate["first_copy_bytes"]), sent_bytes(p1));
    within_a_fifth(number(&there["needed_bytes"]), taken_bytes(&r1.storage_path()));
}

#[test]
fn failover_does_not_start_vm_disconnected_if_listing_networks_fails() {
    let Some(site) = site("a failing list of networks", &["p1", "r1"]) else { return };
    let ([home, away], (r, p)) = (site.hosts(), clusters(&site)) else { panic!("two hosts") };
    let machine = Machine::at(&site, home, MAIL);
    // These hosts have no network driver, so a bridge of that name replaces the network once it has been listed.
    let adapter =
        "<interface type='network'><source network='br0'/><model type='virtio'/><rom enabled='no'/></interface>";
    machine.define(&[Disk::of("vda", &machine.image("vda", "8M"))], adapter);
    enable_replication(&r, &p);
    p.first().lose();

    let failing = Failing::set(away, "net-list");
    let answer = r.first().call_within(LONG, ["failover", "unplanned", MAIL, "--yes", "--timeout", "30s"]);
    assert!(answer.code != Some(0) && away.domains(&["--name"]).is_empty(), "{answer}");
    drop(failing);
    eventually(LONG, "the VM to run", || away.domains(&["--name"]) == [MAIL]);
    assert!(away.virsh(&["dumpxml", MAIL, "--inactive"]).contains("<source bridge='br0'"));
}

#[test]
fn vm_with_long_backing_chain_survives_a_libvirtd_restart() {
    let Some(site) = site("a long chain outlives a restart of libvirt", &["p1", "r1"]) else { return };
    let (home, (r, p)) = (&site.hosts()[0], clusters(&site));
    let machine = Machine::at(&site, home, MAIL);
    // In QEMU's JSON, a bitmap adds as much nesting as three more backing files.
    let base = machine.image("0", "8M");
    image(&["bitmap", "--add", path(&base), "backup"]);
    let top = (1..21).fold(base, |below, number| {
        let file = machine.folder.join(format!("{number}.qcow2"));
        image(&["create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", path(&below), path(&file)]);
        file
    });
    machine.define(&[Disk::of("vda", &top)], "");
    machine.start();
    enable_replication(&r, &p);

    let trap = Trap::set(home, "backup-begin");
    machine.write("vda", 1, "0 4k");
    let during_job = trap.wait_until_hit();
    home.restart_daemon();
    drop(during_job);
    assert_eq!(home.domains(&["--name"]), [MAIL]);
    wait_for_new_points(r.first());

    let above = format!("vda,file={}", path(&machine.folder.join("21.qcow2")));
    let snapshot = ["snapshot-create-as", MAIL, "more", "--disk-only", "--no-metadata", "--diskspec", &above];
    while_paused(p.first(), || home.virsh(&snapshot));
    if is_at_least_10_8(home) {
        wait_for_vm_show(p.first(), "the refusal", |shown| {
            shown["fault"].to_string().contains("has a backing chain of 22 files")
        });
        // The refusal is needed: the same disk does not survive a restart during a job.
        machine.begin(&Job::of(&["vda"]));
        home.restart_daemon();
        eventually(LONG, "libvirt to kill the VM", || home.domains(&["--name"]).is_empty());
    } else {
        wait_for_new_points(r.first());
    }
}

fn is_at_least_10_8(host: &Host) -> bool {
    let version: Vec<u32> = host.virsh(&["--version"]).split('.').map(|part| part.parse().unwrap()).collect();
    version >= vec![10, 8]
}

#[test]
fn replica_domain_is_renamed_when_the_vm_is_renamed() {
    let Some(site) = site("a replica's domain follows its VM's name", &["p1", "r1"]) else { return };
    let ([home, away], (r, p)) = (site.hosts(), clusters(&site)) else { panic!("two hosts") };
    small_vm(&site, home);
    enable_replication(&r, &p);
    home.virsh(&["destroy", MAIL]);
    home.virsh(&["domrename", MAIL, "old-mail"]);
    eventually(LONG, "the new name", || away.domains(&["--all", "--name"]) == ["old-mail"]);
}
