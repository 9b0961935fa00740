//! Disks whose dirty bitmaps exist only in QEMU's memory. Whatever happens, every point matches a past state of the
//! disks.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, Node, eventually};
use landfall_kit::sim::SeededRandom;
use landfall_kit::volume::Volume;
use landfall_kit::{rounds, seed};
use serde_json::Value;

use crate::machine::{Disk, Machine, image, path};
use crate::oracle::{MIB, Oracle};
use crate::site;
use crate::site::{Host, Site};
use crate::stage::{
    LONG, MAIL, allow_return, clusters, enable_replication, reading, wait_for_new_points, wait_for_vm_show,
    wait_until_sent_by, while_paused,
};
use crate::trap::{Trap, Victim};
use crate::whole_site::{run_cli, sites, wait_for_output};

const DISKS: [&str; 3] = ["vda", "vdb", "vdc"];

/// A running VM with a raw file, the volume and a qcow2 image.
fn mixed<'a>(site: &Site, host: &'a Host, volume: &Volume, mib: usize) -> (Machine<'a>, Oracle) {
    let machine = Machine::at(site, host, MAIL);
    let (raw, stored) = (machine.folder.join("vda.raw"), machine.image("vdc", "4M"));
    image(&["create", "-f", "raw", path(&raw), "4M"]);
    let block = format!(
        "<disk type='block'><driver name='qemu' type='raw' cache='none'/><source dev='{}'/>\
         <target dev='vdb' bus='virtio'/></disk>",
        volume.device
    );
    machine.define(&[Disk { format: "raw", ..Disk::of("vda", &raw) }, Disk::of("vdc", &stored)], &block);
    machine.start();
    let mut oracle = Oracle::default();
    DISKS.into_iter().zip([4, mib, 4]).for_each(|(disk, mib)| oracle.resize(disk, mib * MIB));
    (machine, oracle)
}

/// When and why disks were last resynced because a bitmap was missing.
fn read_whole(node: &Node) -> Value {
    node.cli(["vm", "show", MAIL])["reading"]["read_whole"].clone()
}

pub fn is_idle(node: &Node) {
    wait_for_vm_show(node, "a cycle that reads nothing", |shown| {
        DISKS.iter().all(|disk| reading(shown, disk) == Some((true, 0)))
    });
}

/// Returns the number of Landfall's bitmaps on the raw disks, and whether an export remains.
fn left(host: &Host) -> (usize, bool) {
    let ask = |command: &str| -> Vec<Value> {
        let answer = host.virsh(&["qemu-monitor-command", MAIL, &format!(r#"{{"execute":"{command}"}}"#)]);
        serde_json::from_str::<Value>(&answer).unwrap()["return"].as_array().unwrap().clone()
    };
    let nodes = ask("query-named-block-nodes");
    let bitmaps = nodes.iter().flat_map(|node| node["dirty-bitmaps"].as_array()).flatten();
    // libvirt leaves its own bitmap behind after a block copy or commit.
    let is_ours = |bitmap: &&Value| bitmap["name"].as_str().is_some_and(|name| name.starts_with("landfall-"));
    (
        bitmaps.filter(is_ours).filter(|bitmap| bitmap["persistent"] == false).count(),
        !ask("query-block-exports").is_empty(),
    )
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Discard,
    /// The recovery site accepts nothing for some cycles, so they are retried.
    LoseLine,
    /// A process is killed right after a call that contains this word.
    Kill(Victim, &'static str),
    Reboot,
    Grow,
    SnapshotAndCommit,
    Copy,
    ColdStart,
    /// The VM is off, and the host writes its images.
    WriteWhileOff,
    Migrate,
    FailedSave,
    FailedMigration,
    /// The VM runs on the other host and returns, while no cycle reaches the replica.
    StayElsewhere,
}

/// Each step, and whether change tracking survives it.
const STEPS: [(Step, bool); 16] = [
    (Step::Discard, true),
    (Step::LoseLine, true),
    (Step::Kill(Victim::Service, "backup-begin"), true),
    (Step::Kill(Victim::Agent, "backup-dumpxml"), true),
    (Step::Kill(Victim::Libvirtd, "backup-begin"), true),
    (Step::Kill(Victim::GuardAndService, "metadata"), false),
    (Step::Reboot, true),
    (Step::Grow, false),
    (Step::SnapshotAndCommit, false),
    (Step::Copy, false),
    (Step::ColdStart, false),
    (Step::WriteWhileOff, false),
    (Step::Migrate, false),
    (Step::FailedSave, false),
    (Step::FailedMigration, false),
    (Step::StayElsewhere, false),
];

pub struct History<'a> {
    site: &'a Site,
    pub r: Cluster,
    pub p: Cluster,
    pub machine: Machine<'a>,
    pub oracle: Oracle,
    volume: Volume,
    /// The raw file, and its size.
    file: (String, usize),
}

impl<'a> History<'a> {
    /// Starts replicating a VM with three kinds of disk from the first host.
    pub fn begin(test: &str, site: &'a Site) -> Option<Self> {
        let volume = Volume::new(test, 4 << 20)?;
        let (r, p) = clusters(site);
        let (machine, oracle) = mixed(site, &site.hosts()[0], &volume, 4);
        enable_replication(&r, &p);
        let file = (path(&machine.folder.join("vda.raw")).to_owned(), 4 * MIB);
        Some(Self { site, r, p, machine, oracle, volume, file })
    }

    pub fn write(&mut self) {
        DISKS.into_iter().for_each(|disk| self.oracle.write(&self.machine, disk));
    }

    /// Retries, because libvirt refuses many commands while a cycle's job is open.
    fn virsh(&self, verb: &str, more: &[&str]) {
        eventually(LONG, verb, || self.machine.host.try_virsh(&[&[verb, MAIL], more].concat()));
    }

    fn other_host(&self) -> &'a Host {
        self.site.hosts()[..2].iter().find(|other| other.name() != self.machine.host.name()).unwrap()
    }

    pub fn take(&mut self, step: Step, round: usize) {
        let host = self.machine.host;
        let new = self.machine.folder.join(format!("{round}.image"));
        match step {
            Step::Discard => ["vda", "vdb"].into_iter().for_each(|disk| self.oracle.discard(&self.machine, disk)),
            Step::LoseLine => {
                self.r.first().kill_agent();
                self.write();
                wait_for_vm_show(self.p.first(), "the loss of the link to be detected", |shown| {
                    shown["activity"] == "retrying"
                });
                self.write();
                self.r.first().start_and_wait();
            }
            Step::Kill(victim, word) => {
                let trap = Trap::set(host, word);
                self.write();
                let trap = trap.wait_until_hit();
                self.write();
                victim.kill(trap, self.p.node(host.name()), host);
            }
            Step::Reboot => self.virsh("reset", &[]),
            Step::Grow => {
                self.file.1 += MIB;
                self.virsh("blockresize", &["vda", &format!("{}B", self.file.1)]);
                self.oracle.resize("vda", self.file.1);
            }
            Step::SnapshotAndCommit => {
                let spec = format!("--diskspec=vdb,file={}", new.display());
                let others = ["--diskspec=vda,snapshot=no", "--diskspec=vdc,snapshot=no"];
                self.virsh("snapshot-create-as", &[&["--disk-only", "--no-metadata", &spec], &others[..]].concat());
                self.write();
                self.oracle.wait_for_matching_point(&self.r, "a snapshot");
                self.write();
                self.virsh("blockcommit", &["vdb", "--active", "--pivot", "--wait"]);
            }
            Step::Copy => {
                let copy = ["vda", "--dest", path(&new), "--format", "raw", "--transient-job", "--wait", "--pivot"];
                self.virsh("blockcopy", &copy);
                self.file.0 = path(&new).to_owned();
            }
            Step::ColdStart | Step::WriteWhileOff => {
                self.virsh("destroy", &["--graceful"]);
                if step == Step::WriteWhileOff {
                    self.oracle.wait_for_matching_point(&self.r, "the stop");
                    is_idle(self.p.first());
                    self.oracle.write_image(&self.volume.device, "vdb");
                    self.oracle.wait_for_matching_point(&self.r, "a write to the volume");
                    self.oracle.write_image(&self.file.0, "vda");
                }
                self.machine.start();
            }
            Step::FailedSave => self.machine.fail_save(),
            Step::FailedMigration => self.machine.fail_migration(self.other_host()),
            Step::StayElsewhere => {
                let (other, machine, oracle) = (self.other_host(), &mut self.machine, &mut self.oracle);
                while_paused(self.p.first(), || {
                    machine.stay_on(other, |there| DISKS.into_iter().for_each(|disk| oracle.write(there, disk)))
                });
            }
            Step::Migrate => {
                let to = self.other_host();
                self.virsh("migrate", &[&to.uri(), "--live", "--persistent", "--undefinesource", "--unsafe"]);
                self.machine.host = to;
                ["resume", "suspend"].into_iter().for_each(|verb| self.virsh(verb, &[]));
                wait_until_sent_by(self.p.first(), to.name());
            }
        }
    }
}

/// Runs each step once, then random steps chosen by `LANDFALL_SEED`.
#[test]
fn recovery_points_match_raw_disks_after_vm_operations_and_no_bitmap_or_nbd_export_leaks() {
    let test = "any history of raw disks";
    let Some(site) = site(test, &["p1", "p2", "r1"]) else { return };
    let Some(mut history) = History::begin(test, &site) else { return };
    let random = SeededRandom::new(seed());
    let drawn = (0..rounds(0, 60)).map(|_| STEPS[u64::from_le_bytes(random.bytes()) as usize % STEPS.len()]);
    for (round, (step, is_tracked)) in STEPS.into_iter().chain(drawn).enumerate() {
        println!("seed {}, round {round}: {step:?}", seed());
        is_idle(history.p.first());
        let before = read_whole(history.p.first());
        history.write();
        history.take(step, round);
        history.write();
        history.oracle.wait_for_matching_point(&history.r, &format!("{step:?}"));
        let after = read_whole(history.p.first());
        assert!(!is_tracked || after == before || after.is_null(), "change tracking was lost during {step:?}: {after}");
        eventually(LONG, "two bitmaps for each disk at most", || match left(history.machine.host) {
            (1..=4, false) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
    history.p.first().cli(["vm", "disable", MAIL]);
    eventually(LONG, "no bitmap", || left(history.machine.host) == (0, false));
}

/// How a VM stops after it was asked to shut down.
type Ending<'a> = &'a dyn Fn(&mut Oracle);

fn sectors_read(volume: &Volume) -> u64 {
    let name = Path::new(&volume.device).file_name().unwrap();
    let stat = fs::read_to_string(Path::new("/sys/block").join(name).join("stat")).unwrap();
    stat.split_whitespace().nth(2).unwrap().parse().unwrap()
}

#[test]
fn last_writes_before_shutdown_are_tracked_only_if_qemu_exits_cleanly() {
    let test = "the last writes before a shutdown";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(volume) = Volume::new(test, 32 << 20) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle) = mixed(&site, host, &volume, 32);
    enable_replication(&r, &p);
    allow_return(&p);
    let p1 = p.first();
    // There is no guest, so the test performs the shutdown.
    let shut_down = |oracle: &mut Oracle, command: &[&str], end: Ending<'_>| {
        oracle.write(&machine, "vdb");
        oracle.wait_for_matching_point(&r, "a start");
        is_idle(p1);
        let (trap, before) = (Trap::set(host, "shutdown"), read_whole(p1));
        std::thread::scope(|scope| {
            scope.spawn(|| p1.cli(command.iter().copied()));
            let _trap = trap.wait_until_hit();
            DISKS.into_iter().for_each(|disk| oracle.write(&machine, disk));
            end(oracle);
        });
        before
    };
    let in_order = |_: &mut Oracle| _ = host.virsh(&["destroy", MAIL, "--graceful"]);
    let killed = |_: &mut Oracle| host.kill_qemu(MAIL);
    let after_failed_save = |oracle: &mut Oracle| {
        // QEMU stores the bitmap and stops recording before it notices that it cannot save.
        host.try_virsh(&["managedsave", MAIL]).unwrap_err();

        oracle.write(&machine, "vdb");
        in_order(oracle);
    };
    let endings: [(&str, Ending<'_>); 3] =
        [("in order", &in_order), ("killed", &killed), ("after a failed save", &after_failed_save)];
    for (how, end) in endings {
        let before = shut_down(&mut oracle, &["vm", "stop", MAIL], end);
        oracle.wait_for_matching_point(&r, how);
        wait_for_new_points(r.first());
        assert_eq!(read_whole(p1) == before, how == "in order", "{how}: {}", read_whole(p1));
        machine.start();
    }

    let read = std::cell::Cell::new(0);
    shut_down(&mut oracle, &["failover", "planned", MAIL, "--yes", "--wait"], &|oracle| {
        host.run("blockdev", &["--flushbufs", &volume.device]);
        read.set(sectors_read(&volume));
        in_order(oracle);
    });
    let read = (sectors_read(&volume) - read.get()) * 512;
    assert!(read < 8 << 20, "{read} bytes of the volume were read while the VM was off");
    oracle.wait_for_matching_point(&r, "a planned failover");
}

#[test]
fn planned_failover_loses_nothing_if_scratch_space_fills_during_shutdown() {
    let test = "a full scratch folder in a planned failover";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(volume) = Volume::new(test, 4 << 20) else { return };
    let host = &site.hosts()[0];
    let (r, p) = clusters(&site);
    landfall_kit::process::wait_for_vm_services(&p);
    let scratch = site.vm_service_path(host).join(".landfall/scratch");
    host.mount_over(&scratch, &["-t", "tmpfs", "-o", "size=3G", "tmpfs"]);
    let (machine, mut oracle) = mixed(&site, host, &volume, 4);
    enable_replication(&r, &p);
    allow_return(&p);
    is_idle(p.first());
    let trap = Trap::set(host, "shutdown");
    std::thread::scope(|scope| {
        scope.spawn(|| p.first().cli(["failover", "planned", MAIL, "--yes", "--wait"]));
        let _trap = trap.wait_until_hit();
        DISKS.into_iter().for_each(|disk| oracle.write(&machine, disk));
        assert!(host.virsh(&["domjobinfo", MAIL]).contains("None"), "libvirt would wait 30 s for a job of its own");
        let fill = "mount -o remount,size=32M \"$0\" && ! cat /dev/zero >\"$0/filler\"";
        host.run("/bin/sh", &["-c", fill, path(&scratch)]);
        DISKS.into_iter().for_each(|disk| oracle.write(&machine, disk));
        host.virsh(&["destroy", MAIL, "--graceful"]);
    });
    oracle.wait_for_matching_point(&r, "the failover");
}

#[test]
fn planned_failover_waits_for_a_guest_shutdown_that_spans_several_replication_cycles() {
    let test = "a slow shutdown in a move";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(volume) = Volume::new(test, 4 << 20) else { return };
    let host = &site.hosts()[0];
    let (r, p) = sites(&site, "interval_ms = 1000\nminute_ms = 5000");
    let (machine, mut oracle) = mixed(&site, host, &volume, 4);
    enable_replication(&r, &p);
    let p1 = p.first();
    run_cli(p1, "site failover Home --yes --no-wait");
    let logged = || p1.log().matches("waits for its shutdown").count();
    eventually(LONG, "an attempt to find the VM held", || logged() > 0);
    let first = Instant::now();
    eventually(LONG, "the time of the next attempt", || {
        assert_eq!((&p1.cli(["vm", "show", MAIL])["fault"], logged()), (&Value::Null, 1));
        first.elapsed() > Duration::from_secs(20)
    });
    oracle.write(&machine, "vdb");
    host.virsh(&["destroy", MAIL, "--graceful"]);
    assert_eq!(wait_for_output(p1, "site status last", |run| run["state"] != "running")["state"], "succeeded");
    oracle.wait_for_matching_point(&p, "the move");
}
