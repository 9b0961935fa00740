//! Backup jobs: QEMU serves a point-in-time view of all disks while the guest keeps writing.

use std::fs;
use std::time::{Duration, Instant};

use landfall_kit::process::eventually;

use crate::events::Events;
use crate::job::{Job, Reader};
use crate::machine::{Disk, Machine, path};
use crate::site;

#[test]
fn backup_job_serves_all_disks_as_of_its_start_until_it_ends() {
    let Some(site) = site("a job reads all disks as they were until it ends", &["h1"]) else { return };
    let machine = Machine::running(&site, &site.hosts()[0], "instant", &["vda", "vdb"]);
    machine.mark(&["vda", "vdb"], "m1");
    machine.write("vda", 1, "1M 64k");
    machine.write("vdb", 2, "2M 4k");
    machine.begin(&Job::of(&["vda", "vdb"]).since("m1").mark("m2"));
    let mut reader = Reader::of(&machine, "vda");
    machine.write("vda", 9, "1M 64k");
    // Changes are reported in 64 KiB image clusters, however little was written.
    assert_eq!((machine.changed("vda"), machine.changed("vdb")), (vec![(1024, 64)], vec![(2048, 64)]));
    machine.reads("vda", 1, "1M 64k").expect("the view has the data from the start of the job");
    machine.reads("vda", 9, "1M 64k").expect_err("the view lacks later writes");
    assert!(reader.reads("1M"));
    machine.end();
    assert!(!reader.reads("1M"), "the view is still readable after the job has ended");
    assert_eq!((machine.changed_since("m2", "vda"), machine.changed_since("m2", "vdb")), (vec![(1024, 64)], vec![]));
}

#[test]
fn libvirt_backup_xml_names_the_job_socket_and_ending_the_job_leaves_no_scratch_file() {
    let Some(site) = site("a job is known by its socket and leaves no file", &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::running(&site, host, "known", &["vda"]);
    host.refuses(&["domjobabort", "known"], "no job is active");
    machine.begin(&Job::of(&["vda"]));
    assert!(host.virsh(&["domjobinfo", "known"]).contains("Backup"));
    assert!(host.virsh(&["backup-dumpxml", "known"]).contains(path(&machine.socket())));
    machine.end();
    host.refuses(&["backup-dumpxml", "known"], "no domain backup job present");
    let left: Vec<_> = fs::read_dir(machine.folder.join("scratch")).unwrap().collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn full_backup_scratch_file_raises_a_libvirt_event_and_then_fails_the_guest_write() {
    let Some(site) = site("a scratch file that fills up tells and then fails the guest's write", &["h1"]) else {
        return;
    };
    let host = &site.hosts()[0];
    let machine = Machine::running(&site, host, "scratch", &["vda"]);
    machine.write("vda", 1, "0 32M");
    let small = site.shared("small");
    host.run("mount", &["-t", "tmpfs", "-o", "size=8m", "tmpfs", path(&small)]);
    let events = Events::of(host);
    machine.begin(&Job::of(&["vda"]).scratch(small));
    let told = host.virsh(&["backup-dumpxml", "scratch"]);
    let index = told.split_once("index='").and_then(|(_, rest)| rest.split_once('\'')).expect("an index").0;
    host.virsh(&["domblkthreshold", "scratch", &format!("vda[{index}]"), "2097152"]);
    machine.write("vda", 2, "0 1M");
    assert!(!events.heard("block-threshold"), "the threshold event fired with half of the space free");
    machine.write("vda", 2, "1M 3M");
    eventually(Duration::from_secs(20), "the event", || events.heard("block-threshold"));
    let before = machine.failed_writes();
    machine.try_write("vda", 2, "4M 16M");
    assert!(machine.failed_writes() > before, "writes must fail when there is no space for the old data");
    machine.end();
    machine.write("vda", 2, "4M 16M");
}

/// libvirt has one thread for the events of all VMs. For each panic it waits 30 s for the job, and then drops the panic.
#[test]
fn guest_panic_during_a_backup_job_only_pauses_it_and_delays_events_of_other_vms() {
    let test = "a guest that panics during a job is only paused, and holds up the others";
    let Some(site) = site(test, &["h1"]) else { return };
    let host = &site.hosts()[0];
    let (machine, other) = (Machine::at(&site, host, "panics"), Machine::running(&site, host, "other", &["vda"]));
    machine.define(&[Disk::of("vda", &machine.image("vda", "2M"))], "<panic model='isa'/>");
    host.virsh(&["start", "panics"]);
    let panic = || host.virsh(&["qemu-monitor-command", "panics", "--hmp", "o /b 0x505 1"]);
    let says = |question: &[&str], words: &str| {
        eventually(Duration::from_secs(120), words, || {
            let found = host.virsh(question);
            if found.contains(words) { Ok(()) } else { Err(found) }
        });
    };
    [&machine, &other].iter().for_each(|one| one.begin(&Job::of(&["vda"])));
    let began = Instant::now();
    panic();
    panic();
    host.virsh(&["domjobabort", "other"]);
    says(&["domjobinfo", "other"], "None");
    assert!(began.elapsed() >= Duration::from_secs(59), "{:?}", began.elapsed());
    machine.end();
    says(&["domstate", "panics", "--reason"], "paused (unknown)");
    // Without a job, `on_crash` takes effect.
    panic();
    says(&["domstate", "panics", "--reason"], "shut off (crashed)");
}
