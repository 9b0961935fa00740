//! Raw files and block devices.

use landfall_kit::process::{Cluster, eventually, pair};
use landfall_kit::volume::Volume;

use crate::machine::{Disk, Machine, image, path};
use crate::oracle::{MIB, Oracle};
use crate::site::Users;
use crate::stage::{LANDFALL, LONG, MAIL, P_CAP, R_CAP};
use crate::stage::{allow_return, cluster, clusters, goes_on, listed, node, reading, replicated, shows};
use crate::{site, site_with};

#[test]
fn volumes_are_tracked_with_and_without_an_image_in_front_and_come_home() {
    let test = "volumes are replicated";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some((plain, wrapped)) = Volume::new(test, 4 << 20).zip(Volume::new(test, 4 << 20)) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = (Machine::at(&site, host, MAIL), Oracle::default());
    // As the refusal of an untracked volume advises.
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
    shows(p.first(), "tracking", |shown| ["vda", "vdb"].map(|disk| reading(shown, disk)) == [Some((true, 0)); 2]);
    assert!(host.virsh(&["dominfo", MAIL]).contains("monitor"), "libvirt calls the VM tainted");

    host.virsh(&["destroy", MAIL]);
    allow_return(&p);
    eventually(LONG, "the failover", || p.first().try_cli(["failover", "planned", MAIL, "--yes", "--wait"]));
    r.first().cli(["failover", "reverse", MAIL, "--wait"]);
    goes_on(p.first());
    oracle.write(&Machine::at(&site, &site.hosts()[1], MAIL), "vda");
    oracle.arrives(&p, "the reversal");
}

#[test]
fn without_the_monitor_a_large_raw_disk_is_refused_with_its_remedies_and_taken_on_request() {
    let Some(site) = site_with("a large raw disk", &["p1", "r1"], Users::Nobody) else { return };
    let host = &site.hosts()[0];
    let mut spec = node(&site, host);
    spec.config.insert("qemu_monitor".to_owned(), false.into());
    let r = cluster(&site, "Cluster-R", R_CAP, "r");
    let p = Cluster::of(LANDFALL, "Cluster-P", P_CAP).spec(spec).start();
    pair(&p, &r);
    r.first().cli(["settings", "set", "replication_enabled=true"]);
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
    assert!(!host.virsh(&["dominfo", MAIL]).contains("monitor"));
}
