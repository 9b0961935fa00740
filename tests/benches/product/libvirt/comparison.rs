//! A volume that was written while its VM was off is resynced. Measures the duration, and the effect on the guest.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use landfall_kit::table::{Aim, Row, Unit};
use landfall_kit::volume::Volume;

use super::disks::{Data, GIB, MIB, fill};
use super::sites::Sites;
use crate::machine::{Machine, path};
use crate::product::{Sample, setting};
use crate::site::outcome;
use crate::stage::number_after;

/// The guest keeps its records before this.
const RECORDS_END: u64 = 8 * MIB;
const ROUNDS: usize = 3;

/// The time for which `dd` and `b3sum` read `volume`.
fn read_and_hash(volume: &Volume) -> Duration {
    let (begun, line) = (Instant::now(), format!("dd if={} iflag=direct bs=4M status=none | b3sum", volume.device));
    outcome(Command::new("bash").args(["-o", "pipefail", "-c", &line])).expect("dd and b3sum");
    begun.elapsed()
}

/// Gives `volume` 2 GiB of data, and 2 GiB of zeroes after them.
fn fill_half(volume: &Volume, folder: &Path) {
    let data = folder.join("data");
    fill(&data, 2 * GIB, Some(RECORDS_END..2 * GIB), "volume", Data::Random);
    let (from, to) = (format!("if={}", path(&data)), format!("of={}", volume.device));
    outcome(Command::new("dd").args([&from, &to, "bs=4M", "oflag=direct", "conv=fsync"])).expect("room for a volume");
    fs::remove_file(data).expect("a folder of the bench");
}

/// The longest synchronous write of the guest `during` some work, in microseconds.
pub fn longest_write(machine: &Machine<'_>, during: impl FnOnce()) -> f64 {
    let said = || fs::read_to_string(machine.console()).expect("a console");
    machine.writes_past(machine.writes_past(0));
    let before = said().lines().count();
    during();
    let said = said();
    let lines = said.lines().skip(before).filter(|line| line.ends_with(" ms"));
    lines.map(|line| number_after(line, "longest")).max().expect("a guest that writes") as f64 * 1e3
}

/// The time until the next point, and the guest's longest write meanwhile.
pub fn rows() -> Vec<Row> {
    let Some(sites) = Sites::start(None, None) else { return Vec::new() };
    let Some(volume) = Volume::new("the rows of a comparison", 4 * GIB) else { return Vec::new() };
    if outcome(Command::new("b3sum").arg("--version")).is_err() {
        landfall_kit::say_skipped("the rows of a comparison", "they need b3sum");
        return Vec::new();
    }
    let machine = sites.machine("db");
    fill_half(&volume, &machine.folder);
    let disk = format!(
        "<disk type='block' device='disk'><driver name='qemu' type='raw' cache='none'/><source dev='{}'/>\
         <target dev='vda' bus='virtio'/></disk>",
        volume.device
    );
    machine.boot(&sites.system, &[], &disk, "");
    machine.writes_past(0);
    machine.host.virsh(&["suspend", "db"]);
    sites.first_copy("db");
    let restart = || {
        machine.host.virsh(&["destroy", "db", "--graceful"]);
        let (same, first_block) =
            (|side: &str| format!("{side}={}", volume.device), ["bs=4k", "count=1", "conv=fsync"]);
        outcome(Command::new("dd").args([same("if"), same("of")]).args(first_block)).expect("the volume");
        machine.start();
    };
    let (mut own, mut floor) = (Sample::default(), Sample::default());
    for _ in 0..setting("LANDFALL_ROUNDS", ROUNDS).max(1) {
        floor.time(read_and_hash(&volume));
        own.time(sites.change_unflushed(&machine, restart).1.took);
    }

    let p1 = sites.p.first();
    p1.cli(["vm", "pause", "db"]);
    restart();
    machine.host.virsh(&["resume", "db"]);
    let alone = longest_write(&machine, || sleep(Duration::from_secs(10)));
    let number = crate::product::journal::cycles(p1, "db").len();
    let meanwhile = longest_write(&machine, || {
        p1.cli(["vm", "resume", "db"]);
        super::sites::cycle(p1, "db", number);
    });
    let compared = "a volume of 4 GiB, half of it zeroes: from a start to the next point (floor: dd | b3sum)";
    let written = "the guest's longest synchronous write meanwhile (floor: 10 s alone)";
    vec![
        Row::figure(compared, Unit::Micros, own.p50()).over(floor.p50()).aim(Aim::TimesFloor(0.7)),
        Row::figure(written, Unit::Micros, meanwhile).over(alone).aim(Aim::TimesFloor(2.0)),
    ]
}
