//! Application-consistent points of a guest with a file system. The guest must never stay frozen.

use std::process::Command;

use landfall_kit::process::{Cluster, eventually};

use crate::guest::System;
use crate::machine::path;
use crate::site;
use crate::site::outcome;
use crate::stage::{LONG, MAIL, boot_mail_guest, clusters, enable_replication, wait_for_vm_show};
use crate::trap::{Trap, Victim};
use crate::vm_lifecycle::small_vm;

/// Inspects the newest point of a kind: whether the file system needs journal recovery, and the guest's unsynced data.
fn files(r: &Cluster, consistency: &str) -> (bool, String) {
    let point = eventually(LONG, consistency, || {
        let points = r.first().cli(["point", "list", MAIL]);
        Some(points.as_array()?.iter().rfind(|point| point["consistency"] == consistency)?["point"].to_string())
    });
    let folder = r.folder().join(consistency);
    r.first().cli(["point", "export", MAIL, path(&folder), "--point", &point]);
    let ask = |what: &str| outcome(Command::new("debugfs").args(["-R", what]).arg(folder.join("vdc.raw"))).unwrap();
    (ask("features").contains("needs_recovery"), ask("cat cached"))
}

#[test]
fn frozen_guest_gives_clean_file_system_and_is_thawed_if_a_process_is_killed() {
    check_freeze_and_thaw("a frozen guest gives a clean file system", false);
}

#[test]
fn frozen_guest_is_thawed_if_the_freeze_completes_after_its_timeout() {
    check_freeze_and_thaw("a freeze that comes too late", true);
}

fn check_freeze_and_thaw(test: &str, with_late_freeze: bool) {
    let Some(system) = System::made(test) else { return };
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    assert!(system.has_agent(), "QEMU's guest agent lacks a library");
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    outcome(Command::new("mkfs.ext4").arg(site.shared(MAIL).join("files.raw")).arg("16M")).unwrap();
    let (_machine, p1) = (boot_mail_guest(&site, host, &system), p.first());
    enable_replication(&r, &p);
    assert!(files(&r, "crash").0);
    let status = ["qemu-agent-command", MAIL, r#"{"execute":"guest-fsfreeze-status"}"#];
    let is = |word: &str| host.try_virsh(&status).is_ok_and(|said| said.contains(word));
    eventually(LONG, "the guest's agent", || is("thawed"));

    for victim in [Victim::Service, Victim::GuardAndService] {
        let trap = Trap::set(host, "domfsfreeze");
        p1.cli(["settings", "set", "application_points=1"]);
        let trap = trap.wait_until_hit();
        assert!(is("frozen"));
        p1.cli(["settings", "set", "application_points=0"]);
        if victim == Victim::Service {
            // No new VM service is started, so the guard must thaw the guest by itself.
            p1.stop_agent();
        }
        victim.kill(trap, p1, host);
        eventually(LONG, &format!("a thaw after the death of {victim:?}"), || is("thawed"));
        p1.continue_agent();
    }

    let trap = Trap::set(host, "domfsfreeze");
    p1.cli(["settings", "set", "application_points=1"]);
    let trap = trap.wait_until_hit();
    p1.cli(["settings", "set", "application_points=0"]);
    p1.stop_vm_service();
    assert!(is("frozen"));
    eventually(LONG, "a thaw while the VM service hangs", || is("thawed"));
    // Otherwise the agent would learn of the failure, and ask the guest again only after five minutes.
    Victim::Service.kill(trap, p1, host);

    // A freeze that happens only after the service has stopped waiting for it.
    let delay_freezes = |seconds: u32| {
        let script = format!("printf '#!/bin/sh\\n[ $1 = thaw ] || sleep {seconds}\\n' >/bin/freeze-hook");
        let run = serde_json::json!({"execute": "guest-exec", "arguments": {"path": "/bin/sh", "arg": ["-c", script]}});
        eventually(LONG, "the guest to be thawed", || host.try_virsh(&["qemu-agent-command", MAIL, &run.to_string()]));
    };
    if with_late_freeze {
        // The message differs between libvirt versions.
        let is_unanswered = |said: &str| said.contains("not respond") || said.contains("didn't respond");
        // The service waits 65 s.
        delay_freezes(75);
        p1.cli(["settings", "set", "application_points=1"]);
        wait_for_vm_show(p1, "the freeze to fail", |shown| is_unanswered(&shown["reading"].to_string()));
        p1.cli(["settings", "set", "application_points=0"]);
        delay_freezes(0);
        // Otherwise the guest is asked again only after five minutes.
        p1.kill_agent();
        p1.start_and_wait();
    }

    p1.cli(["settings", "set", "application_points=1"]);
    assert_eq!(files(&r, "application"), (false, "unsynced".to_owned()));
    crate::stage::wait_for_new_points(r.first());
    let freezes = p1.cli(["vm", "show", MAIL])["reading"]["guest_freezes"].clone();
    assert!(freezes[0]["micros"].as_u64() > Some(0) && freezes[1].is_null(), "expected one freeze per hour: {freezes}");
    println!("{}", p1.call(["vm", "show", MAIL]).stdout);
}

#[test]
fn missing_guest_agent_gives_crash_consistent_recovery_points_and_status_shows_why() {
    let Some(site) = site("a guest without an agent", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let _vm = small_vm(&site, host);
    host.virsh(&["resume", MAIL]);
    eventually(LONG, "the site's level", || p.first().try_cli(["settings", "set", "application_points=1"]));
    enable_replication(&r, &p);
    let shown = wait_for_vm_show(p.first(), "the reason", |shown| {
        shown["reading"].to_string().contains("guest agent is not running")
    });
    assert_eq!(shown["consistency"], "crash");
}
