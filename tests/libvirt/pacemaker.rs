//! VMs that a real Pacemaker runs on two hosts: one from Ceph, one from a block device.

use std::fs;

use landfall_kit::process::{Node, eventually};
use landfall_kit::volume::Volume;
use serde_json::json;

use crate::clustering::{Ceph, Pacemaker, has};
use crate::machine::{Machine, xml};
use crate::site;
use crate::site::Host;
use crate::site_histories::files::blank;
use crate::stage::LONG;
use crate::whole_site::{are_sent, column, sites, typed, until};

const VMS: [&str; 2] = ["db", "files"];

fn is_transient(host: &Host, vm: &str) -> bool {
    host.try_virsh(&["dominfo", vm])
        .is_ok_and(|said| said.lines().any(|line| line.split_whitespace().eq(["Persistent:", "no"])))
}

fn is_sent_by(node: &Node, vm: &str, host: &str, state: &str) {
    until(node, &format!("vm show {vm}"), |shown| {
        let is_there = shown["primary_host"].as_str().is_some_and(|sender| sender.starts_with(host));
        is_there && shown["vm_state"] == state && shown["state"] == "replicating"
    });
}

#[test]
fn pacemakers_vms_are_protected_as_they_run_move_away_and_come_home_to_it() {
    let test = "Pacemaker's VMs";
    let is_possible = has(test, &[&Ceph::PACKAGES[..], &Pacemaker::PACKAGES].concat());
    let Some(site) = is_possible.then(|| site(test, &["p1", "p2", "r1"])).flatten() else { return };
    let Some(volume) = Volume::new(test, blank().len() as u64) else { return };
    let ([first, second, away], hosts) = (site.hosts(), &site.hosts()[..2]) else { panic!("three hosts") };
    let (pacemaker, ceph) = (Pacemaker::start(hosts), Ceph::start(&site, hosts));
    let (r, p) = sites(&site, "interval_ms = 1500\nminute_ms = 2000");
    let (r1, p1) = (r.first(), p.first());
    let guest = site.shared("db").join("guest");
    [&guest, std::path::Path::new(&volume.device)].into_iter().for_each(|disk| fs::write(disk, blank()).unwrap());
    let block = format!("<disk type='block'><source dev='{}'/><target dev='vda' bus='virtio'/></disk>", volume.device);
    for (vm, disk) in VMS.into_iter().zip([ceph.volume("db", &guest, "vda"), block]) {
        // Its agent finds the name only on a line of its own.
        let described = xml(vm, &[], &disk).replace("<name>", "\n<name>").replace("</name>", "</name>\n");
        pacemaker.add(vm, &Machine::at(&site, first, vm).file("domain.xml", &described), 60);
    }
    let write = |host, vm, pattern: u8| {
        Machine::at(&site, host, vm).write("vda", pattern, &format!("-f {}k 4k", 4 * u32::from(pattern)))
    };
    let place = |pattern: u8| format!("read -P {pattern} {}k 4k", 4 * u32::from(pattern));
    until(p1, "site protect", |done| done["replicated"] == 2);
    are_sent(r1, 2);

    pacemaker.change("db", &["--move", "--node", "p2"]);
    pacemaker.runs("db", Some("p2"));
    pacemaker.change("db", &["--clear"]);
    is_sent_by(p1, "db", "p2", "running");
    typed(p1, "vm stop db");
    pacemaker.runs("db", None);
    is_sent_by(p1, "db", "p2", "stopped");
    typed(p1, "vm start db");
    pacemaker.runs("db", Some("p1"));
    eventually(LONG, "no domain to stay behind", || second.try_virsh(&["domstate", "db"]).is_err());
    is_sent_by(p1, "db", "p1", "running");

    VMS.into_iter().for_each(|vm| write(first, vm, 1));
    typed(p1, "site failover Home --yes");
    VMS.into_iter().for_each(|vm| write(away, vm, 2));
    away.virsh(&["setmaxmem", "db", "96M", "--config"]);
    // Somebody has not heard of it.
    pacemaker.enable("files");
    VMS.into_iter().for_each(|vm| pacemaker.runs(vm, None));
    assert!(hosts.iter().all(|host| host.virsh(&["list", "--name"]).is_empty()));

    until(r1, "site failback --dry-run", |plan| plan.to_string().contains("not in Pacemaker's file"));
    typed(r1, "site failback --yes");
    for vm in VMS {
        pacemaker.runs(vm, Some("p1"));
        eventually(LONG, "it to be transient again", || is_transient(first, vm));
    }
    for pattern in [1, 2] {
        ceph.io("db", &place(pattern));
        first.run("qemu-io", &["-U", "-r", "-f", "raw", "-c", &place(pattern), &volume.device]);
    }
    are_sent(r1, 2);

    // The line is cut, and both sites run the VMs. Then Pacemaker loses an old copy, and does not start it again.
    p.nodes().iter().for_each(Node::kill_agent);
    eventually(LONG, "the failover", || r1.try_cli(["site", "failover", "Home", "--yes"]));
    VMS.into_iter().for_each(|vm| write(away, vm, 3));
    p.start_agents();
    until(p1, "vm list", |vms| column(vms, "phase") == json!(["branched", "branched"]));
    let file = format!("{}/domain.xml", site.shared("files").display());
    let create = ["create", &file, "--paused", "--autodestroy"];
    eventually(LONG, "the lock", || second.try_virsh(&create).is_err_and(|said| said.contains("has the right")));
    first.kill_qemu("files");
    pacemaker.runs("files", None);
    until(p1, "site failback --dry-run", |plan| plan["blockers"] == json!([]));
    typed(p1, "site failback --yes");
    VMS.into_iter().for_each(|vm| pacemaker.runs(vm, Some("p1")));
    ceph.io("db", &place(3));
    first.run("qemu-io", &["-U", "-r", "-f", "raw", "-c", &place(3), &volume.device]);
}
