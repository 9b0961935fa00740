//! This version continues from the domain metadata, dirty bitmaps and service files of a released version.
//!
//! The archives are made as those of `tests/versions/stored_sites.rs`.

use std::fs;
use std::path::Path;

use landfall_kit::process::{Cluster, NodeSpec, Stored, eventually, pair_and_enable, stored_folder};

use crate::machine::{Disk, Machine, image, path};
use crate::oracle::exported;
use crate::site::{Host, Site, Users};
use crate::stage::{LANDFALL, LONG, MAIL, R_CAP, enable_replication, node, wait_for_new_points};

#[test]
fn libvirt_at_level_3() {
    run("stored::libvirt_at_level_3", "47ecfc9");
}

#[test]
fn libvirt_at_level_4() {
    run("stored::libvirt_at_level_4", "ca7d3703");
}

#[test]
fn libvirt_at_level_9() {
    run("stored::libvirt_at_level_9", "7cf8b2f8");
}

fn run(test: &str, release: &str) {
    if crate::can_run(test) {
        Stored { test, release }.run(store, check);
    }
}

/// Starts the hosts `p` and `r`. QEMU runs as root, because the ID of its own user differs between machines.
fn hosts() -> Site {
    Site::of(&["p", "r"], Users::Root)
}

fn clusters(site: &Site, program: &Path, adapt: fn(NodeSpec) -> NodeSpec) -> [Cluster; 2] {
    [0, 1].map(|number| {
        let host = &site.hosts()[number];
        let (folder, mut spec) = (stored_folder(host.name()), node(site, host));
        spec.has_installed_storage = false;
        spec.config["vm_service"]["path"] = path(&folder.join("service")).into();
        let cap = R_CAP.replacen('r', host.name(), 1);
        Cluster::of(program, host.name(), &cap).spec(adapt(spec)).create_in(folder)
    })
}

fn machine(host: &Host) -> Machine<'_> {
    Machine { host, name: MAIL.to_owned(), folder: stored_folder(host.name()) }
}

/// The VM is shut down, and only its bitmap knows of its last write.
fn store(old: &Path) {
    let site = hosts();
    let [p, r] = clusters(&site, old, NodeSpec::two_months_ago);
    let vm = machine(&site.hosts()[0]);
    let file = vm.image("vda", "16M");
    vm.define(&[Disk::of("vda", &file)], "");
    vm.start();
    vm.write("vda", 1, "0 1M");
    p.start_and_form();
    r.start_and_form();
    pair_and_enable(&p, &r);
    enable_replication(&r, &p);
    p.first().end_agent();
    vm.write("vda", 2, "8M 64k");
    vm.host.virsh(&["destroy", MAIL, "--graceful"]);
    assert!(vm.stores_our_bitmap(&file));
    for host in site.hosts() {
        let definition = host.virsh(&["dumpxml", MAIL, "--inactive"]);
        assert!(definition.contains("urn:landfall:"), "{definition}");
        machine(host).file("domain.xml", &definition);
    }
}

fn check() {
    let site = hosts();
    let [p, r] = clusters(&site, Path::new(LANDFALL), |spec| spec);
    let [vm, replica] = [0, 1].map(|number| machine(&site.hosts()[number]));
    for machine in [&vm, &replica] {
        // This QEMU may not have the stored version of the machine type.
        let stored = fs::read_to_string(machine.folder.join("domain.xml")).unwrap();
        let version = stored.split('\'').find(|value| value.starts_with("pc-i440fx")).unwrap_or("pc-i440fx");
        machine.host.virsh(&["define", path(&machine.file("domain.xml", &stored.replace(version, "pc")))]);
    }
    p.start_agents();
    r.start_agents();
    r.first().wait_for_role(LONG, MAIL, "replica");
    vm.start();
    vm.write("vda", 3, "12M 64k");
    let (file, raw) = (vm.folder.join("vda.qcow2"), vm.folder.join("expected.raw"));
    vm.io("vda", "flush");
    image(&["convert", "-U", "-O", "raw", path(&file), path(&raw)]);
    let expected = fs::read(raw).unwrap();
    assert_eq!([0, 8 << 20, 12 << 20].map(|offset| expected[offset]), [1, 2, 3]);
    eventually(LONG, "a point with all three writes", || {
        exported(&r, wait_for_new_points(r.first())).is_ok_and(|disks| disks["vda"] == blake3::hash(&expected))
    });
    assert!(replica.host.try_virsh(&["start", MAIL, "--paused"]).is_err(), "a replica has started");
    vm.host.virsh(&["destroy", MAIL]);
    p.first().lose();
    eventually(LONG, "the failover", || r.first().try_cli(["failover", "unplanned", MAIL, "--yes"]));
    r.first().wait_until_running(LONG, MAIL);
}
