//! Each process is killed at each step of a cycle and of a failover. The short form takes a few of the pairs.

use landfall_kit::process::eventually;
use landfall_kit::rounds;

use crate::guest::System;
use crate::site;
use crate::stage::{
    HOME, LONG, MAIL, allow_return, boot_mail_guest, clusters, enable_replication, exported_record,
    wait_for_new_points, wait_for_role, wait_for_vm_show,
};
use crate::trap::{Trap, Victim};
use crate::vm_lifecycle::small_vm;

/// With five steps and six victims, thirty rounds cover each pair once.
fn pairs(steps: [&str; 5], short: u64) -> impl Iterator<Item = (&str, Victim)> {
    steps.into_iter().cycle().zip(Victim::ALL.into_iter().cycle()).take(rounds(short, 30) as usize)
}

#[test]
fn process_killed_during_replication_leaves_correct_recovery_points_and_no_open_backup_job() {
    let Some(site) = site("whatever dies in a cycle", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = small_vm(&site, host);
    enable_replication(&r, &p);
    for (step, victim) in pairs(["backup-begin", "backup-dumpxml", "metadata", "domjobabort", "domjobinfo"], 6) {
        println!("{victim:?} after {step}");
        // Ensures that the interrupted cycle has a change to send.
        let before = Trap::set(host, "domjobinfo").wait_until_hit();
        oracle.write(&machine, "vda");
        let trap = Trap::set(host, step);
        drop(before);
        let trap = trap.wait_until_hit();
        oracle.write(&machine, "vda");
        victim.kill(trap, p.first(), host);
        if victim == Victim::Qemu {
            machine.start();
        }
        oracle.write(&machine, "vda");
        oracle.wait_for_matching_point(&r, &format!("the death of {victim:?} after {step}"));
    }
    p.first().cli(["vm", "pause", MAIL]);
    let scratch = site.vm_service_path(host).join(".landfall/scratch");
    eventually(LONG, "no job and no scratch file", || {
        host.virsh(&["domjobinfo", MAIL]).contains("None") && scratch.read_dir().unwrap().count() == 0
    });
    eventually(LONG, "no checkpoint", || host.virsh(&["checkpoint-list", MAIL, "--name"]).is_empty());
}

#[test]
fn backup_job_stuck_after_libvirtd_crash_is_reported_and_clears_on_vm_and_libvirtd_restart() {
    let Some(site) = site("a half begun job", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = small_vm(&site, host);
    enable_replication(&r, &p);
    let between_jobs = Trap::set(host, "domjobinfo").wait_until_hit();
    host.kill_daemon();
    // libvirt saves this line first, and the job's disks some milliseconds later.
    let begun = "/<domain /i <job type='none' async='backup'/>";
    host.run("sed", &["-i", begun, &format!("/run/libvirt/qemu/{MAIL}.xml")]);
    host.start_daemon();
    drop(between_jobs);
    wait_for_vm_show(p.first(), "the remedy", |shown| shown["fault"].to_string().contains("libvirt has crashed"));

    host.virsh(&["destroy", MAIL, "--graceful"]);
    host.restart_daemon();
    machine.start();
    oracle.write(&machine, "vda");
    oracle.wait_for_matching_point(&r, "the remedy");
}

#[test]
fn process_killed_in_a_failover_leaves_guest_running_at_one_site_with_all_writes() {
    let test = "whatever dies in a failover";
    let Some(system) = System::made(test) else { return };
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let (r, p) = clusters(&site);
    let _machine = boot_mail_guest(&site, &site.hosts()[0], &system);
    enable_replication(&r, &p);
    allow_return(&p);
    let (mut from, mut to, mut known) = ((&p, &site.hosts()[0]), (&r, &site.hosts()[1]), exported_record(&r, "first"));
    for (round, (step, victim)) in pairs(["start", "shutdown", "define", "undefine", "--remove"], 1).enumerate() {
        println!("{victim:?} after {step}");
        let (cluster, host) = if matches!(step, "shutdown" | "undefine") { from } else { to };
        let mut trap = Some(Trap::set(host, step));
        let kill = |trap: Option<Trap>| trap.map(|trap| victim.kill(trap.wait_until_hit(), cluster.first(), host));
        eventually(LONG, "the failover to begin", || from.0.first().try_cli(["failover", "planned", MAIL, "--yes"]));
        kill(trap.take_if(|_| !matches!(step, "undefine" | "--remove")));
        let runs = || {
            // Acts as the operator: nothing restarts a crashed VM automatically.
            if victim == Victim::Qemu {
                to.1.try_virsh(&["start", MAIL]).ok();
            }
            to.1.try_virsh(&["domstate", MAIL]).is_ok_and(|state| state == "running") && system.ping(to.1, HOME)
        };
        eventually(LONG, "the guest to answer at the other site", runs);
        assert!(from.1.try_virsh(&["start", MAIL]).is_err() && from.1.virsh(&["domstate", MAIL]) == "shut off");
        eventually(LONG, "the reversal to begin", || to.0.first().try_cli(["failover", "reverse", MAIL]));
        kill(trap);
        wait_for_role(to.0.first(), "primary");
        eventually(LONG, "the guest to answer after the reversal", runs);
        wait_for_new_points(from.0.first());
        let now = exported_record(from.0, &format!("round-{round}"));
        assert!(now > known, "record {now} after {known}");
        (from, to, known) = (to, from, now);
    }
}
