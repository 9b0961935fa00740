//! Test failover, failover to a new address, and failback of a libvirt VM.

use std::fs;
use std::time::Duration;

use landfall_kit::process::{as_soon_as, eventually};

use crate::guest::System;
use crate::machine::{Disk, Machine, path, xml};
use crate::site;
use crate::stage::{
    DISK_BYTES, HOME, LONG, MAC, MAIL, allow_return, boot_mail_guest, clusters, enable_replication, exported_record,
    number_after, reading, sent_bytes, wait_for_console_line, wait_for_new_points, wait_for_role, wait_for_vm_show,
};
use crate::trap::Trap;

/// The address at the other site.
const AWAY: &str = "10.77.0.60";

#[test]
fn guest_passes_test_failover_fails_over_to_new_address_and_fails_back_by_delta() {
    let test = "a guest is tried, failed over under a new address and comes home by delta";
    let Some(system) = System::made(test) else { return };
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = clusters(&site);
    let (r1, p1) = (r.first(), p.first());
    let machine = boot_mail_guest(&site, home, &system);
    enable_replication(&r, &p);
    eventually(LONG, "the replica to be barred", || {
        let said = away.try_virsh(&["start", MAIL]).unwrap_err();
        if said.contains("another site has the right") { Ok(()) } else { Err(said) }
    });
    r1.cli(["network", "set", MAIL, "--adapter", MAC, "--ipv4", &format!("{AWAY}/24")]);

    // A test failover runs beside the replica, without a network, while replication continues.
    let known = exported_record(&r, "before");
    r1.cli(["failover", "test", MAIL, "--timeout", "2m"]);
    let told = wait_for_console_line(away, &format!("{MAIL} - Test"), "RECORDS begun");
    assert!(number_after(&told, "begun at") >= known, "{told}");
    assert!(!system.ping(away, AWAY), "a test failover must have no network");
    eventually(LONG, "the primary to answer beside its test", || system.ping(home, HOME));
    wait_for_new_points(r1);
    r1.cli(["failover", "test", MAIL, "--stop", "--timeout", "1m"]);
    assert_eq!(away.domains(&["--all", "--name"]), [MAIL], "only the replica's domain should remain");

    // A planned failover that is cancelled after the guest was asked to shut down.
    let (run, trap) = (home.virsh(&["domid", MAIL]), Trap::set(home, "shutdown"));
    p1.cli(["failover", "planned", MAIL, "--yes"]);
    let trap = trap.wait_until_hit();
    p1.cli(["failover", "cancel", MAIL, "--yes"]);
    drop(trap);
    eventually(LONG, "the VM to run again", || ![&*run, "-"].contains(&&*home.virsh(&["domid", MAIL])));

    // A guest that is still starting misses the first request.
    assert_eq!(p1.cli(["vm", "stop", MAIL])[0]["vm_state"], "stopped");
    p1.cli(["vm", "start", MAIL]);
    eventually(LONG, "the guest to answer", || system.ping(home, HOME));

    // A disk is attached and detached while the guest runs.
    let is_read = |shown: &serde_json::Value| reading(shown, "vdc").is_some();
    home.virsh(&["attach-disk", MAIL, path(&machine.image("vdc", "4M")), "vdc", "--subdriver", "qcow2"]);
    wait_for_vm_show(p1, "the new disk to be read", is_read);
    eventually(LONG, "the disk to go", || home.try_virsh(&["detach-disk", MAIL, "vdc"]));
    wait_for_vm_show(p1, "a cycle without it", |shown| reading(shown, "vda").is_some() && !is_read(shown));
    wait_for_new_points(r1);

    // The primary's host is lost.
    let known = exported_record(&r, "last");
    p1.lose();
    home.kill_qemu(MAIL);
    r1.cli(["failover", "unplanned", MAIL, "--yes", "--timeout", "2m"]);
    eventually(LONG, "the guest to answer at its new address", || system.ping(away, AWAY));
    assert!(!system.ping(away, HOME), "the guest still answers at its home address");
    let told = wait_for_console_line(away, MAIL, "RECORDS begun");
    assert!(number_after(&told, "begun at") >= known, "{told}");

    // Failback sends only the changes.
    p1.start_and_wait();
    r1.cli(["failover", "complete", MAIL]);
    allow_return(&p);
    eventually(LONG, "the reversal to be taken", || r1.try_cli(["failover", "reverse", MAIL, "--timeout", "2m"]));
    wait_for_role(r1, "primary");
    wait_for_new_points(p1);
    let crossed = sent_bytes(r1);
    assert!(crossed < DISK_BYTES, "the failback sent {crossed} bytes");
    let plan = r1.call(["failover", "planned", MAIL, "--dry-run"]).stdout;
    assert!(plan.contains("DHCP"), "nothing warns that the guest has an address of the other site: {plan}");
    assert!(!plan.contains("libvirt /"), "the plan shows the internal VM description as a command: {plan}");
    p1.cli(["network", "set", MAIL, "--adapter", MAC, "--ipv4", &format!("{HOME}/24")]);
    r1.cli(["failover", "planned", MAIL, "--yes", "--timeout", "3m"]);
    eventually(LONG, "the guest to answer at home", || system.ping(home, HOME));
    // At the home site, the console is the original file again.
    eventually(LONG, "the guest to continue from the other site's records", || {
        let told = String::from_utf8_lossy(&fs::read(machine.console()).unwrap()).into_owned();
        let last = told.split_inclusive('\n').rfind(|line| line.contains("RECORDS begun") && line.ends_with('\n'));
        if last.is_some_and(|line| number_after(line, "begun at") > known) { Ok(()) } else { Err(told) }
    });
    eventually(Duration::from_secs(30), "the old address to be free", || !system.ping(home, AWAY));
    drop(machine);
}

#[test]
fn test_failover_and_failover_work_with_the_maximum_number_of_recovery_points() {
    let test = "a guest with the most recovery points is tried and failed over";
    let Some(system) = System::made(test) else { return };
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let (r, p) = clusters(&site);
    let (r1, p1) = (r.first(), p.first());
    let _machine = boot_mail_guest(&site, home, &system);
    eventually(LONG, "the guest to answer", || system.ping(home, HOME));
    enable_replication(&r, &p);
    eventually(LONG, "all points", || r1.cli(["point", "list", MAIL]).as_array().unwrap().len() >= 25);
    wait_for_new_points(r1);

    let known = exported_record(&r, "before");
    r1.cli(["failover", "test", MAIL, "--timeout", "2m"]);
    let told = wait_for_console_line(away, &format!("{MAIL} - Test"), "RECORDS begun");
    assert!(number_after(&told, "begun at") >= known, "{told}");
    let below = away.virsh(&["dumpxml", &format!("{MAIL} - Test")]).matches("<backingStore type=").count();
    // The oldest points are merged meanwhile, one each second.
    assert!((2 * 12..=2 * 22).contains(&below), "{below} files below two disks");
    r1.cli(["failover", "test", MAIL, "--stop", "--timeout", "1m"]);

    let known = exported_record(&r, "last");
    p1.lose();
    home.kill_qemu(MAIL);
    r1.cli(["failover", "unplanned", MAIL, "--yes", "--timeout", "2m"]);
    let told = wait_for_console_line(away, MAIL, "RECORDS begun");
    assert!(number_after(&told, "begun at") >= known, "{told}");
    eventually(LONG, "a point with what it has written here", || {
        let name = format!("own-{}", wait_for_new_points(r1));
        exported_record(&r, &name) > number_after(&told, "begun at")
    });

    p1.start_and_wait();
    allow_return(&p);
    eventually(LONG, "a way home", || r1.cli(["site", "failback", "--dry-run"])["blockers"] == serde_json::json!([]));
    assert_eq!(r1.cli(["site", "failback", "--yes"])["state"], "succeeded");
    eventually(LONG, "the guest to answer at home", || system.ping(home, HOME));
}

#[test]
fn uefi_variables_created_by_libvirt_reach_the_recovery_site() {
    let test = "UEFI variables arrive at the other site";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    if !home.virsh(&["domcapabilities"]).contains("<value>efi</value>") {
        return landfall_kit::say_skipped(test, "it needs ovmf");
    }
    let machine = Machine::at(&site, home, MAIL);
    let described = xml(MAIL, &[Disk::of("vda", &machine.image("vda", "8M"))], "");
    home.virsh(&["define", path(&machine.file("domain.xml", &described.replace("<os>", "<os firmware='efi'>")))]);
    machine.start();
    let file = home.folder().join("lib/qemu/nvram/mail_VARS.fd");
    let mut variables = fs::read(&file).unwrap();
    variables[60_000..60_004].copy_from_slice(b"mine");
    fs::write(&file, &variables).unwrap();
    let (r, p) = clusters(&site);
    enable_replication(&r, &p);

    // A crashed VM is failed over in its current state.
    home.kill_qemu(MAIL);
    let trap = Trap::set(away, "define");
    p.first().cli(["failover", "planned", MAIL, "--yes"]);
    let trap = trap.wait_until_hit();
    let defined = away.virsh(&["dumpxml", MAIL]);
    let (_, there) = defined.split_once("</nvram>").and_then(|(before, _)| before.rsplit_once('>')).expect(&defined);
    assert!(fs::read(there).unwrap() == variables);
    drop(trap);
    allow_return(&p);
    let returning = Trap::set(home, "undefine");
    eventually(LONG, "the reversal", || r.first().try_cli(["failover", "reverse", MAIL]));
    let returning = returning.wait_until_hit();
    let listed = p.first().call_within(Duration::from_secs(15), ["vm", "list"]).stdout;
    assert!(listed.contains("replica"), "the list must be available while the old disks are imported: {listed}");
    drop(returning);
    as_soon_as(LONG, "the old disks to be a point", || p.first().log().contains("failover_returned"));
    assert_eq!(p.first().cli(["vm", "show", MAIL])["stale_disks"][0], path(&machine.folder.join("vda.qcow2")));
    wait_for_vm_show(r.first(), "the wait for the other site to end", |shown| {
        shown["role"] == "primary" && shown["fault"].is_null()
    });
    assert_eq!(away.virsh(&["domstate", MAIL]), "running");
    assert!(file.exists(), "the old copy's file was removed");
}
