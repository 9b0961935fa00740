//! Backup jobs of a guest that writes continuously.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::Path;

use landfall_kit::process::eventually;

use crate::guest::{BOOT_MAX, System, instant_of, records};
use crate::job::{Job, server};
use crate::machine::{Disk, Machine, image, path};
use crate::site;

const DISKS: [&str; 3] = ["vda", "vdb", "vdc"];
const ADAPTER: &str =
    "<interface type='bridge'><source bridge='br0'/><model type='virtio'/><rom enabled='no'/></interface>";
const AGENT: &str = "<channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>";

#[test]
fn changes_since_a_checkpoint_bring_a_copy_of_a_writing_guest_up_to_date() {
    let test = "what was written since a mark makes the next instant of the last";
    let Some(system) = System::made(test) else { return };
    let Some(site) = site(test, &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::at(&site, host, "writing");
    let images = DISKS.map(|disk| machine.image(disk, "16M"));
    let disks: Vec<Disk<'_>> = DISKS.iter().zip(&images).map(|(target, file)| Disk::of(target, file)).collect();
    machine.boot(&system, &disks, &format!("{ADAPTER}{AGENT}"), "landfall.address=10.77.0.50/24");
    machine.writes_past(0);
    eventually(BOOT_MAX, "the guest to answer a ping", || system.ping(host, "10.77.0.50"));
    if system.has_agent() {
        eventually(BOOT_MAX, "the guest's agent to answer", || host.try_virsh(&["domtime", "writing"]));
    }

    let copies = DISKS.map(|disk| machine.folder.join(format!("{disk}.copy")));
    machine.begin(&Job::of(&DISKS).mark("m0"));
    for (disk, copy) in DISKS.iter().zip(&copies) {
        image(&["convert", "-f", "raw", "-O", "raw", &server(&machine.socket(), disk), path(copy)]);
    }
    machine.end();
    let mut last = instant_of(&copies);
    for round in 0..4 {
        let (since, mark) = (format!("m{round}"), format!("m{}", round + 1));
        machine.writes_past(last);
        machine.begin(&Job::of(&DISKS).since(&since).mark(&mark));
        DISKS.iter().zip(&copies).for_each(|(disk, copy)| apply_changes(&machine, disk, copy));
        machine.end();
        let now = instant_of(&copies);
        assert!(now > last, "the guest stalled at record {last}");
        last = now;
    }
}

/// Applies to a copy the changes that the running job reports.
fn apply_changes(machine: &Machine<'_>, disk: &str, copy: &Path) {
    let copy = OpenOptions::new().write(true).open(copy).unwrap();
    let part = machine.folder.join("part");
    for (at, length) in machine.changed(disk) {
        let source = format!(
            "driver=raw,offset={},size={},file.driver=nbd,file.export={disk},file.server.type=unix,file.server.path={}",
            at << 10,
            length << 10,
            machine.socket().display()
        );
        image(&["convert", "--image-opts", "-O", "raw", &source, path(&part)]);
        copy.write_all_at(&fs::read(&part).unwrap(), at << 10).unwrap();
    }
}

#[test]
fn guest_write_verifier_detects_missing_torn_and_out_of_order_writes() {
    let mut disk = vec![0; 8 << 20];
    let write = |disk: &mut Vec<u8>, number: u64| {
        let mut block = [0; records::BLOCK];
        records::fill(&mut block, number);
        let place = records::place(number) as usize;
        disk[place..place + records::BLOCK].copy_from_slice(&block);
    };
    let newest = |disk: &[u8]| {
        records::newest(|block, place| {
            block.copy_from_slice(&disk[place as usize..place as usize + records::BLOCK]);
            Ok(())
        })
    };
    assert_eq!(newest(&disk), Ok(0));
    (1..=2 * records::SLOTS + 3).for_each(|number| write(&mut disk, number));
    assert_eq!(newest(&disk), Ok(2 * records::SLOTS + 3));
    write(&mut disk, 7);
    assert!(newest(&disk).unwrap_err().starts_with("slot 7 has record 7"), "a write that never arrived");
    write(&mut disk, records::SLOTS + 7);
    disk[records::place(9) as usize + 4000] ^= 1;
    assert!(newest(&disk).unwrap_err().contains("parts of several"));

    assert_eq!((records::instant(&[5, 5, 4]), records::instant(&[5, 5, 5])), (Ok(5), Ok(5)));
    assert!(records::instant(&[4, 5]).is_err(), "the second disk is copied later");
    assert!(records::instant(&[5, 3]).is_err(), "the second disk is copied earlier");
}

#[test]
fn full_backup_scratch_file_pauses_the_guest_without_losing_writes() {
    let test = "a full scratch file stops the guest and costs it nothing";
    let Some(system) = System::made(test) else { return };
    let Some(site) = site(test, &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::at(&site, host, "stopped");
    let image = machine.image("vda", "16M");
    machine.boot(&system, &[Disk::of("vda", &image)], "", "");
    // From then on it overwrites records, which the job has to keep.
    machine.writes_past(records::SLOTS);
    let small = site.shared("small");
    host.run("mount", &["-t", "tmpfs", "-o", "size=512k", "tmpfs", path(&small)]);
    machine.begin(&Job::of(&["vda"]).scratch(small));
    let stopped = || host.virsh(&["domstate", "stopped", "--reason"]) == "paused (I/O error)";
    eventually(BOOT_MAX, "the guest to stop", stopped);
    machine.end();
    let last = machine.writes_past(0);
    host.virsh(&["resume", "stopped"]);
    machine.writes_past(last);
}
