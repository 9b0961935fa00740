//! `storage import` on real libvirt: the replica storage alone is enough to recover a VM with all its writes (R24).

use std::fs;
use std::ops::RangeInclusive;
use std::path::Path;

use landfall_kit::process::{Cluster, eventually, pair_again, reinstall};
use serde_json::{Value, json};

use crate::machine::{Disk, Machine, image, path, uuid};
use crate::site;
use crate::site::{Host, Site};
use crate::site_histories::files::blank;
use crate::stage::{LONG, MAIL, P_CAP, allow_return, enable_replication, wait_for_new_points, wait_for_vm_show};
use crate::whole_site::{run_cli, sites, wait_for_output, wait_until_replicating};

/// Fills block `number` of the VM's disk on `host` with that number, durably.
fn write(site: &Site, host: &Host, number: u8) {
    let machine = Machine::at(site, host, MAIL);
    machine.write("vda", number, &format!("{}k 4k", 4 * number));
    machine.io("vda", "flush");
}

/// Returns the image that the VM uses on `host`.
pub fn disk_of(host: &Host) -> String {
    let disks = host.virsh(&["domblklist", MAIL]);
    disks.lines().find_map(|line| Some(line.trim().strip_prefix("vda")?.trim().to_owned())).unwrap()
}

#[track_caller]
fn assert_runs_with_writes(host: &Host, numbers: RangeInclusive<u8>) {
    assert_eq!(host.virsh(&["domstate", MAIL]), "running");
    let disk = disk_of(host);
    for number in numbers {
        host.run("qemu-io", &["-U", "-r", "-c", &format!("read -P {number} {}k 4k", 4 * number), &disk]);
    }
}

/// Replicates a VM with write 1 in its initial replication and write 2 in a later point. Its guest obeys a shutdown
/// request. Returns the replica site and the home site.
fn replicate(site: &Site) -> (Cluster, Cluster) {
    let home = &site.hosts()[0];
    let (r, p) = sites(site, "interval_ms = 1000\nminute_ms = 3000");
    let machine = Machine::at(site, home, MAIL);
    let [raw, disk] = ["vda.raw", "vda.qcow2"].map(|name| machine.folder.join(name));
    fs::write(&raw, blank()).unwrap();
    image(&["convert", "-O", "qcow2", path(&raw), path(&disk)]);
    machine.define(&[Disk::of("vda", &disk)], "");
    home.virsh(&["start", MAIL]);
    write(site, home, 1);
    enable_replication(&r, &p);
    write(site, home, 2);
    wait_for_new_points(r.first());
    (r, p)
}

fn lose_home(home: &Host, p: &Cluster) {
    p.first().lose();
    home.kill_qemu(MAIL);
    // libvirtd finds Landfall's hook only when it starts or reloads.
    home.reload_daemon();
}

/// Replicates the VM, loses its home site, and fails it over. Write 3 is in a recovery point of the failed-over VM.
fn fail_over(site: &Site) -> (Cluster, Cluster) {
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = replicate(site);
    lose_home(home, &p);
    eventually(LONG, "the failover", || r.first().try_cli(["site", "failover", "Home", "--yes"]));
    write(site, away, 3);
    wait_for_new_points(r.first());
    (r, p)
}

/// Reinstalls the replica host, so that neither Landfall nor libvirt knows the VM.
fn lose_all_but_storage(away: &Host, r: &Cluster) {
    r.first().lose();
    for domain in away.domains(&["--all", "--name"]) {
        away.kill_qemu(&domain);
        away.virsh(&["undefine", &domain, "--checkpoints-metadata"]);
    }
    reinstall(r);
}

/// Runs `storage import`, which must import the VM, and returns the VM's row.
fn import(r: &Cluster) -> Value {
    let result = r.first().cli(["storage", "import"]);
    let vm = &result["vms"][0];
    assert_eq!(json!([vm["name"], vm["home"], vm["outcome"]]), json!([MAIL, P_CAP, "imported"]), "{result}");
    assert_eq!(result["unpaired"], json!([P_CAP]), "{result}");
    vm.clone()
}

/// Returns true if the hook on `host` has a lock for the VM. Trying to start the VM instead could cause split brain.
pub fn is_locked(host: &Host) -> bool {
    let hook = fs::read_to_string(host.folder().join("etc/hooks/qemu.d/landfall")).unwrap();
    let locks = hook.lines().find_map(|line| line.strip_prefix("locks=")).unwrap();
    Path::new(locks.trim_matches('\'')).join(uuid(MAIL)).exists()
}

/// Starts the home site, pairs the sites again, and fails back. The original image must get the writes up to `last`.
fn fail_back(site: &Site, r: &Cluster, p: &Cluster, last: u8) {
    let home = &site.hosts()[0];
    let original = disk_of(home);
    p.start_agents();
    pair_again(p, r);
    allow_return(p);
    wait_for_vm_show(p.first(), "the home site to learn of the failover", |shown| shown["phase"] == "branched");
    eventually(LONG, "the old copy to be barred", || is_locked(home));
    home.refuses(&["start", MAIL], "another site has the right");

    wait_for_output(r.first(), "site failback --dry-run", |plan| plan["blockers"] == json!([]));
    run_cli(r.first(), "site failback --yes");
    assert_eq!(disk_of(home), original);
    assert!(!image(&["info", "-U", &original]).contains("backing file"));
    assert_runs_with_writes(home, 1..=last);
    wait_until_replicating(r.first(), 1);
    wait_for_new_points(r.first());
}

#[test]
fn reinstalled_host_imports_existing_replicas_and_fails_over_and_back_with_every_write() {
    let Some(site) = site("an import before a failover", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = replicate(&site);
    lose_all_but_storage(away, &r);
    lose_home(home, &p);

    assert_eq!(import(&r)["failed_over"], false);
    let plan = r.first().cli(["site", "failover", "Home", "--dry-run"]);
    assert!(plan["warnings"].to_string().contains("cannot ask it what is running there"), "{plan}");
    run_cli(r.first(), "site failover Home --yes");
    assert_runs_with_writes(away, 1..=2);
    write(&site, away, 3);

    fail_back(&site, &r, &p, 3);
}

#[test]
fn replica_import_during_an_outage_continues_the_failover_with_the_newest_writes() {
    let Some(site) = site("an import during an outage", &["p1", "r1"]) else { return };
    let away = &site.hosts()[1];
    let (r, p) = fail_over(&site);
    // With the agent stopped, this write reaches the VM's image but no recovery point.
    r.first().lose();
    write(&site, away, 4);
    lose_all_but_storage(away, &r);

    let vm = import(&r);
    assert!(vm["failed_over"] == true && vm["notes"].to_string().contains("with its newest writes"), "{vm}");
    eventually(LONG, "the VM to be defined again", || away.try_virsh(&["domstate", MAIL]));
    let plan = r.first().cli(["site", "failover", "Home", "--dry-run"]);
    assert!(plan["vms"][0]["notes"].to_string().contains("with its newest writes"), "{plan}");
    assert_eq!(away.virsh(&["domstate", MAIL]), "shut off", "the import has started the VM");
    run_cli(r.first(), "site failover Home --yes");
    assert_runs_with_writes(away, 1..=4);
    write(&site, away, 5);

    fail_back(&site, &r, &p, 5);
}

#[test]
fn replica_import_registers_a_running_failed_over_vm_without_restarting_it() {
    let Some(site) = site("an import of a running VM", &["p1", "r1"]) else { return };
    let away = &site.hosts()[1];
    let (r, _p) = fail_over(&site);
    let qemu_pid = || fs::read_to_string(away.folder().join(format!("run/libvirt/qemu/{MAIL}.pid"))).unwrap();
    let pid = qemu_pid();
    reinstall(&r);
    write(&site, away, 4);

    let vm = import(&r);
    assert!(vm["failed_over"] == true && vm["notes"].to_string().contains("is not restarted"), "{vm}");
    wait_for_output(r.first(), &format!("failover status {MAIL}"), |status| status["step"] == "running");

    // No dirty bitmap of the new installation has seen write 4, but its recovery points must have it.
    wait_for_new_points(r.first());
    let exported = r.folder().join("exported");
    r.first().cli(["point", "export", MAIL, path(&exported)]);
    let disk = fs::read(exported.join("vda.raw")).unwrap();
    for number in 1..=4_u8 {
        assert!(disk[usize::from(number) * 4096..][..4096] == [number; 4096], "the point lacks write {number}");
    }
    assert_runs_with_writes(away, 1..=4);
    assert_eq!(qemu_pid(), pid);
}
