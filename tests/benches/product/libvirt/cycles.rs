//! Single cycles against their floors, and their effect on the guest.

use std::thread::sleep;
use std::time::{Duration, Instant};

use landfall_kit::process::as_soon_as;
use landfall_kit::table::{Aim, Row, Unit};
use landfall_replica::image::{Export, Readable, Source};

use super::comparison::longest_write;
use super::disks::{WRITES, flush, scatter};
use super::sites::{LONG, Sites};
use crate::floor::{image as made, transfer};
use crate::job::{Job, server};
use crate::machine::{Disk, Machine, image, path};
use crate::product::Sample;
use crate::product::journal::{cycle_after, cycles};

/// A cycle of scattered writes, on thin disks of three sizes.
pub fn by_size() -> Vec<Row> {
    let Some(sites) = Sites::start(Some(30), None) else { return Vec::new() };
    let (p1, blocks) = (sites.p.first(), made::make(WRITES * 4096));
    let row = |gib: u64| {
        let (name, bytes) = (format!("disk-{gib}"), gib << 30);
        let machine = sites.paused(&name, &bytes.to_string());
        sites.enable(&name, "30");
        as_soon_as(LONG, "the first copy", || !cycles(p1, &name).is_empty());
        let (mut own, mut bare) = (Sample::default(), Sample::default());
        for turn in 0..5 {
            p1.cli(["vm", "pause", &name]);
            let places = scatter(&machine, bytes, turn);
            let sending = Duration::from_secs_f64(WRITES as f64 / 256.0 / transfer::measure(&blocks));
            bare.time(read_at_an_instant(&machine, bytes, &places) + sending);
            let last = cycles(p1, &name).last().expect("a cycle").point;
            p1.cli(["vm", "resume", &name]);
            let cycle = cycle_after(p1, &name, last);
            assert_eq!(cycle.sent_bytes, WRITES * 4096, "a change set is what was changed");
            own.time(cycle.took);
        }
        p1.cli(["vm", "disable", &name]);
        let name =
            format!("libvirt, 1,000 scattered 4 KiB of {gib} GiB: p50 (floor: backup job, blocks read, sent, synced)");
        Row::figure(&name, Unit::Micros, own.p50()).over(bare.p50()).aim(Aim::TimesFloor(2.0))
    };
    [1, 10, 100].map(row).into()
}

fn read_at_an_instant(machine: &Machine<'_>, bytes: u64, places: &[u64]) -> Duration {
    flush(machine);
    let (export, begun) = (Export { socket: machine.socket(), name: "vda".to_owned(), changed: None }, Instant::now());
    machine.begin(&Job::of(&["vda"]));
    let disk = Source::view(&export, bytes).expect("the job's server");
    places.iter().for_each(|at| disk.read_at(*at, &mut [0; 4096]).expect("a block"));
    machine.end();
    begun.elapsed()
}

/// Initial replication of a writing guest, and the effect of replication on it.
pub fn guest() -> Vec<Row> {
    let Some(sites) = Sites::start(Some(3), None) else { return Vec::new() };
    let (machine, content) = (sites.machine("guest"), made::make(1 << 30));
    let disk = machine.folder.join("vda.qcow2");
    image(&["convert", "-t", "writeback", "-f", "raw", "-O", "qcow2", path(&content.path()), path(&disk)]);
    machine.host.run("qemu-io", &["-c", "write -z 0 8M", path(&disk)]);
    machine.boot(&sites.system, &[Disk::of("vda", &disk)], "", "");
    machine.writes_past(500);
    let alone = longest_write(&machine, || sleep(Duration::from_secs(30)));

    machine.begin(&Job::of(&["vda"]));
    let (begun, copy) = (Instant::now(), machine.folder.join("copy"));
    image(&["convert", "-t", "writeback", "-f", "raw", "-O", "qcow2", &server(&machine.socket(), "vda"), path(&copy)]);
    let floor = 1024.0 / begun.elapsed().as_secs_f64();
    machine.end();

    let mut rate = 0.0;
    let copying = longest_write(&machine, || {
        sites.enable("guest", "30");
        rate = 1024.0 / cycle_after(sites.p.first(), "guest", 0).took.as_secs_f64();
    });
    let cycling = longest_write(&machine, || sleep(Duration::from_secs(30)));
    let write = |during: &str, micros| {
        Row::figure(
            &format!("libvirt, the guest's longest synchronous write in {during} (floor: 30 s alone)"),
            Unit::Micros,
            micros,
        )
        .over(alone)
    };
    let name = "libvirt, first copy of a running guest, 1 GiB (floor: qemu-img convert over NBD, synced)";
    vec![
        Row::figure(name, Unit::MibPerSecond, rate).over(floor),
        write("that copy", copying),
        write("10 cycles", cycling),
    ]
}
