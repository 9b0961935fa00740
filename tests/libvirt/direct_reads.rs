//! Raw disks are resynced without a backup job. Whatever happens to the VM meanwhile, every point is a state that the
//! disks had.

use std::fs;

use landfall_kit::process::{Cluster, eventually, pair_and_enable};
use landfall_kit::sim::SeededRandom;
use landfall_kit::volume::Volume;
use landfall_kit::{rounds, seed};

use crate::machine::{Machine, path};
use crate::oracle::exported;
use crate::raw_disks::{History, Step, is_idle};
use crate::site;
use crate::site::Host;
use crate::stage::{
    LANDFALL, LONG, MAIL, P_CAP, R_CAP, cluster, enable_replication, node, wait_for_new_points, wait_for_vm_show,
};
use crate::trap::Trap;

/// The reader waits for this call, which is made after the mark is set.
const FIRST_LOOK: &str = "domblkstat";

fn has_no_job(host: &Host) {
    eventually(LONG, "no job", || host.try_virsh(&["domjobinfo", MAIL]).is_ok_and(|job| job.contains("None")));
}

#[test]
fn recovery_point_matches_disks_after_vm_operations_during_a_resync_without_a_backup_job() {
    const STEPS: [Step; 5] = [Step::Discard, Step::Copy, Step::ColdStart, Step::Migrate, Step::Grow];
    let test = "any history during a direct read";
    let Some(site) = site(test, &["p1", "p2", "r1"]) else { return };
    let Some(mut history) = History::begin(test, &site) else { return };
    let random = SeededRandom::new(seed());
    let drawn = (0..rounds(0, 40)).map(|_| STEPS[u64::from_le_bytes(random.bytes()) as usize % STEPS.len()]);
    for (round, step) in STEPS.into_iter().chain(drawn).enumerate() {
        println!("seed {}, round {round}: {step:?}", seed());
        is_idle(history.p.first());
        let (host, before_reading) = (history.machine.host, Trap::set(history.machine.host, FIRST_LOOK));
        history.p.first().cli(["vm", "resync", MAIL]);
        let before_reading = before_reading.wait_until_hit();
        has_no_job(host);
        history.write();
        history.take(step, round);
        history.write();
        // The qcow2 disk is read after the raw disks, using a backup job.
        let after_reading = (step == Step::Discard).then(|| Trap::set(host, "backup-begin"));
        drop(before_reading);
        if let Some(_held) = after_reading.map(Trap::wait_until_hit) {
            history.write();
            history.take(step, round);
        }
        history.oracle.wait_for_matching_point(&history.r, &format!("{step:?}"));
    }
}

#[test]
fn file_that_replaced_a_running_disk_at_the_same_path_is_not_read() {
    let test = "a file that has only the name of a disk";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(mut history) = History::begin(test, &site) else { return };
    history.write();
    history.oracle.wait_for_matching_point(&history.r, "a write");
    let image = history.machine.folder.join("vda.raw");
    fs::rename(&image, image.with_extension("moved")).unwrap();
    fs::write(&image, vec![7; 4 << 20]).unwrap();
    history.p.first().cli(["vm", "resync", MAIL]);
    wait_for_vm_show(history.p.first(), "the comparison", |shown| {
        shown["source"] == "compare" || shown["compared"].is_object()
    });
    history.write();
    history.oracle.wait_for_matching_point(&history.r, "the comparison");
}

#[test]
fn large_volume_is_resynced_after_vm_start_without_a_backup_job_if_the_write_map_is_off() {
    let test = "a large volume is compared after a start";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(volume) = Volume::new(test, 520 << 20) else { return };
    let host = &site.hosts()[0];
    let mut spec = node(&site, host);
    spec.config.insert("write_map".to_owned(), false.into());
    let (r, p) =
        (cluster(&site, "Cluster-R", R_CAP, "r"), Cluster::of(LANDFALL, "Cluster-P", P_CAP).spec(spec).start());
    pair_and_enable(&p, &r);
    let machine = Machine::at(&site, host, MAIL);
    let source = format!("<driver name='qemu' type='raw' cache='none'/><source dev='{}'/>", volume.device);
    machine.define(&[], &format!("<disk type='block'>{source}<target dev='vda' bus='virtio'/></disk>"));
    machine.start();
    enable_replication(&r, &p);

    let restart = |pattern| {
        p.first().cli(["vm", "pause", MAIL]);
        wait_for_vm_show(p.first(), "the sender to pause", |shown| shown["activity"] == "paused");
        has_no_job(host);
        machine.write("vda", pattern, "-f 300M 8M");
        host.virsh(&["destroy", MAIL, "--graceful"]);
        machine.start();
        let trap = Trap::set(host, FIRST_LOOK);
        p.first().cli(["vm", "resume", MAIL]);
        trap.wait_until_hit()
    };
    let trap = restart(1);
    // Do this before any slow step: the reader waits only seconds for an unresponsive libvirt.
    let agent = format!("/proc/{}/fd", p.first().agent_id().unwrap());
    let mut open = fs::read_dir(agent).unwrap().flatten().filter_map(|file| fs::read_link(file.path()).ok());
    assert!(open.all(|file| path(&file) != volume.device), "a waiting reader keeps the volume open");
    has_no_job(host);
    host.virsh(&["destroy", MAIL, "--graceful"]);
    machine.start();
    drop(trap);
    wait_for_new_points(r.first());

    let trap = restart(2);
    machine.write("vda", 3, "-f 1M 4k");
    drop(trap);
    let expected = blake3::hash(&fs::read(&volume.device).unwrap());
    eventually(LONG, "the volume's content", || {
        exported(&r, wait_for_new_points(r.first())).is_ok_and(|found| found["vda"] == expected)
    });
    assert!(!host.root().join("sys/fs/bpf/landfall").exists(), "a program was loaded into the kernel");
}
