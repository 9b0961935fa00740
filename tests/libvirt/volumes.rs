//! Raw files and block devices.

use landfall_kit::process::eventually;
use landfall_kit::volume::Volume;

use crate::machine::{Disk, Machine, image, path};
use crate::oracle::{MIB, Oracle};
use crate::site::Users;
use crate::stage::{LONG, MAIL, R_CAP, allow_return, clusters, goes_on, listed, reading, replicated, shows};
use crate::{site, site_with};

#[test]
fn volumes_are_replicated_with_and_without_tracking_and_come_home() {
    let test = "volumes are replicated";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some((plain, wrapped)) = Volume::new(test, 4 << 20).zip(Volume::new(test, 4 << 20)) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = (Machine::at(&site, host, MAIL), Oracle::default());
    // As docs/libvirt.md has it.
    let front = machine.folder.join("front.qcow2");
    let options = format!("data_file={}.none,data_file_raw=on", front.display());
    image(&["create", "-f", "qcow2", "-o", &options, path(&front), "4M"]);
    image(&["amend", "-f", "qcow2", "-o", &format!("data_file={}", wrapped.device), path(&front)]);
    let block = format!("<disk type='block'><source dev='{}'/><target dev='vdb' bus='virtio'/></disk>", plain.device);
    machine.define(&[Disk::of("vda", &front)], &block);
    machine.start();
    ["vda", "vdb"].into_iter().for_each(|disk| oracle.resize(disk, 4 * MIB));
    replicated(&r, &p);
    ["vda", "vdb"].into_iter().for_each(|disk| oracle.write(&machine, disk));
    oracle.arrives(&r, "writes to both");
    let shown = shows(p.first(), "tracking", |shown| reading(shown, "vda") == Some((true, 0)));
    assert_eq!(reading(&shown, "vdb"), Some((false, 4 << 20)));
    assert!(shown["notes"].to_string().contains("data_file_raw=on"), "{shown}");

    host.virsh(&["destroy", MAIL]);
    allow_return(&p);
    eventually(LONG, "the failover", || p.first().try_cli(["failover", "planned", MAIL, "--yes", "--wait"]));
    r.first().cli(["failover", "reverse", MAIL, "--wait"]);
    goes_on(p.first());
    oracle.write(&Machine::at(&site, &site.hosts()[1], MAIL), "vda");
    oracle.arrives(&p, "the reversal");
}

#[test]
fn a_large_raw_disk_is_refused_with_its_remedies_and_taken_on_request() {
    let Some(site) = site_with("a large raw disk", &["p1", "r1"], Users::Nobody) else { return };
    let (host, (_r, p)) = (&site.hosts()[0], clusters(&site));
    let machine = Machine::at(&site, host, MAIL);
    let file = machine.folder.join("large.raw");
    image(&["create", "-f", "raw", path(&file), "8193M"]);
    machine.define(&[Disk { format: "raw", ..Disk::of("vda", &file) }], "");
    machine.start();
    listed(p.first());
    let enable = |more: &[&str]| p.first().try_cli([&["vm", "enable", MAIL, "--to", R_CAP], more].concat());
    let refused = enable(&[]).unwrap_err();
    assert_eq!(refused.code, "untracked_disk");
    assert!(refused.remedy.is_some_and(|remedy| remedy.contains("virsh blockcopy") && remedy.contains("--untracked")));
    assert_eq!(enable(&["--untracked", "--frequency", "30"]).unwrap_err().exit, 2);
    assert_eq!(enable(&["--untracked"]).unwrap()["frequency_seconds"], 900);
    shows(p.first(), "a point", |shown| !shown["durable_point"].is_null());
}
