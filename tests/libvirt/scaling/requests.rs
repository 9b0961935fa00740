//! R20 on hard disks, where a cycle costs write requests and syncs rather than bytes.

use std::fs;
use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, eventually, pair_and_enable};
use landfall_kit::volume::Volume;
use landfall_replica::folder::{Manifest, PointEntry};

use crate::machine::{Disk, Machine, image, path, uuid};
use crate::stage::{LANDFALL, LONG, P_CAP, R_CAP, node};

const TEST: &str = "a cycle takes few write requests";
const VM: &str = "db";
const CYCLES: u32 = 8;
/// The data that one of 50 VMs, which change 100 GiB a day, writes in 30 s, in writes of 16 KiB.
const WRITES: u64 = 45;
const DISK_PIECES: u64 = (1 << 30) / (16 << 10);

/// Returns how many write requests and cache flushes `device` has completed.
fn requests(device: &str) -> [f64; 2] {
    let counts = fs::read_to_string(format!("/sys/block/{}/stat", device.trim_start_matches("/dev/"))).unwrap();
    let counts: Vec<f64> = counts.split_whitespace().map(|count| count.parse().unwrap()).collect();
    [counts[4], counts[15]]
}

/// Returns the [`requests`] of `work`, including those for data that it leaves in the page cache, and its duration in
/// seconds.
fn measure(device: &str, sync: &dyn Fn(), work: impl FnOnce()) -> ([f64; 2], f64) {
    sync();
    let (before, start) = (requests(device), Instant::now());
    work();
    sync();
    let after = requests(device);
    ([after[0] - before[0], after[1] - before[1]], start.elapsed().as_secs_f64())
}

#[test]
fn replication_cycle_needs_few_write_requests_and_syncs_on_the_replica_host() {
    let Some(site) = crate::site(TEST, &["p1", "r1"]) else { return };
    let Some(volume) = Volume::new(TEST, 8 << 30) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let program = std::env::var("LANDFALL_MEASURED").unwrap_or_else(|_| LANDFALL.to_owned());
    let [p, r] = [(home, P_CAP), (away, R_CAP)].map(|(host, cap)| {
        // With long intervals, a cycle runs when the test resumes replication, and its point is not retained.
        let spec = node(&site, host).with_testing("point_interval_ms = 900000");
        Cluster::of(program.clone(), host.name(), cap).spec(spec).create()
    });
    let storage = r.first().storage_path();
    away.run("mkfs.ext4", &["-q", "-E", "lazy_journal_init=1,nodiscard", &volume.device]);
    away.mount_over(&storage, &["-o", "noinit_itable", &volume.device]);
    for cluster in [&p, &r] {
        cluster.start_and_form();
    }
    pair_and_enable(&p, &r);
    let machine = Machine::at(&site, home, VM);
    let file = machine.folder.join("vda.qcow2");
    image(&["create", "-f", "qcow2", path(&file), "1G"]);
    machine.define(&[Disk::of("vda", &file)], "");
    machine.start();
    let enable = ["vm", "enable", VM, "--to", R_CAP, "--frequency", "300", "--recovery-points", "12"];
    eventually(LONG, "protection", || p.first().try_cli(enable));

    let folder = away.root().join(storage.strip_prefix("/").unwrap()).join(uuid(VM));
    let newest = || Manifest::load(&folder.join("manifest")).unwrap().and_then(|mut manifest| manifest.points.pop());
    eventually(LONG, "the first point", || newest().is_some());
    let mut written = 0;
    let mut cycle = |writes: u64| {
        p.first().cli(["vm", "pause", VM]);
        eventually(LONG, "the pause", || p.first().cli(["vm", "show", VM])["activity"] == "paused");
        for _ in 0..writes {
            written += 1;
            machine.io("vda", &format!("write -q -P 7 {} 16k", (written * 40_503 % DISK_PIECES) << 14));
        }
        let point = newest().unwrap();
        p.first().cli(["vm", "resume", VM]);
        let is_next = |new: PointEntry| new.sequence > point.sequence && (new.root == point.root) == (writes == 0);
        eventually(LONG, "the next point", || newest().is_some_and(is_next));
    };
    cycle(WRITES);
    let sync = || drop(away.run("sync", &["-f", path(&storage)]));
    // The agent probes its storage every second, with or without VMs.
    let (probes, probed_for) = measure(&volume.device, &sync, || std::thread::sleep(Duration::from_secs(8)));
    for (writes, limits) in [(WRITES, [60.0, 22.0]), (0, [16.0, 10.0])] {
        let (spent, seconds) = measure(&volume.device, &sync, || (0..CYCLES).for_each(|_| cycle(writes)));
        let each = [0, 1].map(|kind| (spent[kind] - probes[kind] * seconds / probed_for) / f64::from(CYCLES));
        println!("a cycle of {writes} writes takes {:.0} write requests and {:.0} cache flushes", each[0], each[1]);
        assert!(each[0] <= limits[0] && each[1] <= limits[1], "{writes} writes: {each:?}");
    }
}
