//! Disks that only QEMU can open: Ceph volumes and encrypted images. They are replicated in place. A helper domain
//! reads them while their VM is off, and writes them during failback.

use std::collections::BTreeMap;
use std::fs;

use landfall_kit::process::{Cluster, eventually};
use landfall_kit::sim::SeededRandom;
use landfall_kit::{rounds, seed};
use serde_json::json;

use crate::clustering::{Ceph, Encrypted, has_debian_packages, iscsi};
use crate::machine::{Machine, path, uuid, xml};
use crate::oracle::{MIB, Oracle};
use crate::restore::restore;
use crate::site;
use crate::site::{Host, Site};
use crate::site_histories::files::blank;
use crate::stage::{LONG, MAIL, R_CAP, reading, wait_for_new_points, wait_for_vm_show, wait_until_listed};
use crate::trap::{Trap, Victim};
use crate::whole_site::{run_cli, sites, wait_for_output, wait_until_replicating};

const DISKS: [&str; 3] = ["vda", "vdb", "vdc"];

/// A running VM on Ceph, a raw encrypted image and an encrypted qcow2 image.
struct Subject<'a> {
    machine: Machine<'a>,
    ceph: Ceph<'a>,
    volume: String,
    encrypted: [Encrypted; 2],
    oracle: Oracle,
}

impl<'a> Subject<'a> {
    fn new(site: &'a Site, hosts: &'a [Host], r: &Cluster, p: &Cluster) -> Self {
        let (machine, ceph) = (Machine::at(site, &hosts[0], MAIL), Ceph::start(site, hosts));
        let volume = ceph.volume(MAIL, &machine.file("zeroes", &"\0".repeat(4 * MIB)), "vda");
        let encrypted = [("raw", "vdb"), ("qcow2", "vdc")]
            .map(|(format, target)| Encrypted::new(hosts, &machine.folder, format, target));
        machine.define(&[], &format!("{volume}{}{}", encrypted[0].disk, encrypted[1].disk));
        machine.start();
        let mut oracle = Oracle::default();
        DISKS.into_iter().for_each(|disk| oracle.resize(disk, 4 * MIB));
        wait_until_listed(p.first());
        let enable = ["vm", "enable", MAIL, "--to", R_CAP, "--recovery-points", "24"];
        let refused = p.first().try_cli(enable).unwrap_err();
        assert!(refused.code == "disk_encrypted" && format!("{refused:?}").contains("--decrypted"), "{refused}");
        p.first().cli([&enable[..], &["--decrypted"]].concat());
        wait_for_new_points(r.first());
        Self { machine, ceph, volume, encrypted, oracle }
    }

    fn write(&mut self) {
        DISKS.into_iter().for_each(|disk| self.oracle.write(&self.machine, disk));
    }

    fn restore(&mut self, r: &Cluster, p: &Cluster, (point, disks): (u64, BTreeMap<String, Vec<u8>>)) {
        self.switch_off();
        let undo = restore(p.first(), &format!("vm restore {MAIL} --point {point}"));
        self.oracle.restored(disks);
        self.oracle.wait_for_matching_point(r, "the restore");
        r.first().cli(undo.replace("vm restore", "point remove --yes").split(' '));
    }

    fn switch_off(&self) {
        eventually(LONG, "it to be off", || self.machine.host.try_virsh(&["destroy", MAIL, "--graceful"]));
    }
}

fn helpers(host: &Host) -> Vec<String> {
    host.virsh(&["list", "--name"]).lines().filter(|name| name.contains("helper")).map(str::to_owned).collect()
}

#[test]
fn orphaned_disk_reader_domain_appearing_after_service_startup_is_destroyed() {
    let Some(site) = site("a late helper", &["p1", "r1"]) else { return };
    let (host, (_r, p)) = (&site.hosts()[0], sites(&site, "interval_ms = 1000"));
    // Once a VM is listed, the VM service has destroyed the helpers that it found at startup.
    let machine = Machine::running(&site, host, MAIL, &["vda"]);
    wait_until_listed(p.first());
    let name = "landfall-helper-1";
    let late = xml(name, &[], "").replace(&uuid(name), "1a9dfa11-0001-4000-8000-000000000001");
    let late = machine.file("late.xml", &late);
    // libvirt lists it while it starts, and the start fails if the VM service ends it that early.
    eventually(LONG, "the helper to start", || host.try_virsh(&["create", path(&late), "--paused"]));
    eventually(LONG, "no helper", || helpers(host).is_empty());
    assert_eq!(host.domains(&["--name"]), [MAIL]);
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Write,
    /// The VM stays off until its cycles read nothing.
    Rest,
    /// It is started while a helper reads it.
    StartBesideHelper,
    /// A process dies while a helper is being set up.
    Kill(Victim),
    /// The VM is restored to a point before its last writes.
    Restore,
}

/// Runs each step once, then random steps chosen by `LANDFALL_SEED`.
#[test]
fn recovery_points_match_ceph_and_luks_disks_after_vm_operations_and_no_helper_domain_leaks() {
    let test = "any history of indirect disks";
    let Some(site) = site(test, &["p1", "r1"]).filter(|_| has_debian_packages(test, &Ceph::PACKAGES)) else {
        return;
    };
    let (host, (r, p)) = (&site.hosts()[0], sites(&site, "interval_ms = 1000\npoint_interval_ms = 0"));
    let (mut vm, p1) = (Subject::new(&site, &site.hosts()[..1], &r, &p), p.first());
    let is_idle = || {
        wait_for_vm_show(p1, "a cycle that reads nothing", |shown| {
            DISKS.iter().all(|disk| reading(shown, disk) == Some((true, 0)))
        })
    };
    let steps = [
        Step::Write,
        Step::Rest,
        Step::StartBesideHelper,
        Step::Kill(Victim::Service),
        Step::Kill(Victim::Agent),
        Step::Restore,
    ];
    let random = SeededRandom::new(seed());
    let drawn = (0..rounds(0, 40)).map(|_| steps[u64::from_le_bytes(random.bytes()) as usize % steps.len()]);
    for (round, step) in steps.into_iter().chain(drawn).enumerate() {
        println!("seed {}, round {round}: {step:?}", seed());
        let before = is_idle()["reading"]["read_whole"].clone();
        let earlier = vm.oracle.present();
        vm.write();
        match step {
            Step::Restore => vm.restore(&r, &p, earlier),
            Step::Write => {
                vm.oracle.wait_for_matching_point(&r, "a write");
                assert_eq!(is_idle()["reading"]["read_whole"], before, "change tracking was lost");
                continue;
            }
            Step::Rest => {
                vm.switch_off();
                vm.oracle.wait_for_matching_point(&r, "the stop");
                is_idle();
                let log = || fs::read_dir(host.folder().join("log/qemu")).unwrap().count();
                let helpers = log();
                wait_for_new_points(r.first());
                assert_eq!(log(), helpers, "a helper was started for a VM that is off and unchanged");
            }
            Step::StartBesideHelper | Step::Kill(_) => {
                vm.oracle.wait_for_matching_point(&r, "a write");
                is_idle();
                let trap = Trap::set(host, "create");
                vm.switch_off();
                let trap = trap.wait_until_hit();
                match step {
                    Step::Kill(victim) => victim.kill(trap, p1, host),
                    _ => {
                        // Keeps the point-in-time view open.
                        p1.stop_agent();
                        drop(trap);
                        eventually(LONG, "a helper for each disk", || helpers(host).len() == DISKS.len());
                        vm.machine.start();
                        vm.write();
                        p1.continue_agent();
                    }
                }
            }
        }
        if !matches!(step, Step::StartBesideHelper) {
            vm.machine.start();
        }
        vm.write();
        vm.oracle.wait_for_matching_point(&r, &format!("{step:?}"));
        eventually(LONG, "no helper", || helpers(host).is_empty());
    }
}

#[test]
fn failback_writes_ceph_and_luks_disks_while_no_host_lets_another_vm_use_them() {
    let test = "indirect disks come home";
    let Some(site) = site(test, &["p1", "p2", "r1"]).filter(|_| has_debian_packages(test, &Ceph::PACKAGES)) else {
        return;
    };
    let [home, other, away] = site.hosts() else { panic!("three hosts") };
    let (r, p) = sites(&site, "interval_ms = 1000\npoint_interval_ms = 0\nminute_ms = 3000");
    let (mut vm, r1, p1) = (Subject::new(&site, &site.hosts()[..2], &r, &p), r.first(), p.first());
    let definition = || {
        let xml = home.virsh(&["dumpxml", "--inactive", MAIL]);
        xml[xml.find("<devices>").unwrap()..].to_owned()
    };
    let before = definition();
    vm.write();
    vm.switch_off();
    vm.oracle.wait_for_matching_point(&r, "the stop");
    p1.cli(["failover", "planned", MAIL, "--yes", "--wait"]);
    eventually(LONG, "the reversal", || r1.try_cli(["failover", "reverse", MAIL, "--wait"]));
    let there = Machine::at(&site, away, MAIL);
    DISKS.into_iter().for_each(|disk| there.write(disk, 0x22, "1M 1M"));
    eventually(LONG, "it to be off", || away.try_virsh(&["destroy", MAIL, "--graceful"]));

    let plan = eventually(LONG, "a way home", || r1.try_cli(["site", "failback", "--dry-run"])).to_string();
    assert!(plan.contains("the VM's disks will be written back to rbd:vms/mail, luks:"), "{plan}");
    let trap = Trap::set(home, "create");
    let done = std::thread::scope(|scope| {
        let run = scope.spawn(|| r1.call_within(LONG, ["site", "failback", "--yes"]));
        let trap = trap.wait_until_hit();
        let intruder = vm.machine.file("intruder.xml", &xml("intruder", &[], &vm.volume));
        other.refuses(&["create", path(&intruder), "--paused"], "half written");
        drop(trap);
        run.join().unwrap()
    });
    assert_eq!(done.code, Some(0), "{done}");
    assert_eq!(p1.cli(["site", "status", "last"])["vms"][0]["notes"], json!([]));
    vm.ceph.io(MAIL, "read -P 0x22 1M 1M");
    vm.encrypted.iter().for_each(|image| image.io("read -P 0x22 1M 1M"));
    assert_eq!(definition(), before);
    eventually(LONG, "the bar to end", || {
        other.try_virsh(&["create", path(&vm.machine.folder.join("intruder.xml")), "--paused", "--autodestroy"])
    });
    wait_for_vm_show(p1, "it to be protected again", |shown| {
        shown["state"] == "replicating" && shown["role"] == "primary"
    });

    // A volume that was modified in the meantime is not overwritten.
    p1.cli(["failover", "planned", MAIL, "--yes", "--wait"]);
    eventually(LONG, "the reversal", || r1.try_cli(["failover", "reverse", MAIL, "--wait"]));
    there.write("vda", 0x33, "1M 1M");
    eventually(LONG, "it to be off", || away.try_virsh(&["destroy", MAIL, "--graceful"]));
    // A write before home has read its old disks would be kept as a branch instead.
    wait_for_vm_show(p1, "home to hold the replica", |shown| {
        shown["state"] == "replicating" && shown["role"] == "replica"
    });
    vm.ceph.io(MAIL, "write -P 0x77 3M 4k");
    let done = eventually(LONG, "the way home", || r1.try_cli(["site", "failback", "--yes"]));
    assert!(done["vms"][0]["notes"].to_string().contains("was changed after the VM had left"), "{done}");
    ["read -P 0x77 3M 4k", "read -P 0x22 1M 1M"].into_iter().for_each(|command| vm.ceph.io(MAIL, command));
    home.run("qemu-io", &["-U", "-r", "-c", "read -P 0x33 1M 1M", path(&vm.machine.folder.join("mail-vda.qcow2"))]);
}

#[test]
fn failback_writes_an_iscsi_disk_and_change_tracking_resumes() {
    let test = "iSCSI by URL";
    let is_possible = has_debian_packages(test, &["tgt", "qemu-block-extra"]);
    let Some(site) = is_possible.then(|| site(test, &["p1", "r1"])).flatten() else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = sites(&site, "interval_ms = 1000\nminute_ms = 3000");
    let machine = Machine::at(&site, home, MAIL);
    let unit = machine.folder.join("unit");
    fs::write(&unit, blank()).unwrap();
    machine.define(&[], &iscsi(home, &unit, "vda"));
    home.virsh(&["start", MAIL]);
    let disks = home.virsh(&["domblklist", MAIL]);
    wait_for_output(p.first(), "site protect", |done| done["replicated"] == 1);
    wait_until_replicating(r.first(), 1);
    machine.write("vda", 1, "-f 4k 4k");
    run_cli(p.first(), "site failover Home --yes");
    Machine::at(&site, away, MAIL).write("vda", 2, "-f 8k 4k");
    wait_for_output(r.first(), "site failback --dry-run", |plan| plan["blockers"] == json!([]));
    run_cli(r.first(), "site failback --yes");
    assert_eq!(home.virsh(&["domblklist", MAIL]), disks);
    home.run("qemu-io", &["-r", "-f", "raw", "-c", "read -P 1 4k 4k", "-c", "read -P 2 8k 4k", path(&unit)]);
    wait_for_vm_show(p.first(), "a cycle that reads nothing", |shown| reading(shown, "vda") == Some((true, 0)));
}
