//! Large disks: a thin one must cost what its data costs, and a full one must start as soon as a small one.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use landfall_kit::process::as_soon_as;
use landfall_kit::table::{Aim, Row, Unit};
use landfall_replica::image::zeroes::ZeroFile;

use super::disks::{self, GIB, MIB};
use super::sites::{Sites, wait_for};
use crate::guest::System;
use crate::machine::Machine;
use crate::product::setting;
use crate::site::outcome;
use crate::stage::{LONG, allow_return};

const VM: &str = "mail";
/// The folder of the senders, in a node's `data_dir`.
const SENDERS: &str = "senders";
const SMALL_GIB: u64 = 4;
/// The data of a thin disk: a run at its start, and pieces in about as many places as a new ext4 of 2 TiB touches.
const RUN: u64 = 448 * MIB;
const PIECES: u64 = 1024;
const PIECE: u64 = 64 << 10;
const STEPS: [(&str, Unit); 6] = [
    ("`vm enable --wait`", Unit::Micros),
    ("room after the first copy", Unit::Mib),
    ("`failover test --wait`", Unit::Micros),
    ("unplanned failover until the VM runs", Unit::Micros),
    ("reverse until its first point", Unit::Micros),
    ("room after the reversal", Unit::Mib),
];
const RUNS_WITHIN: Duration = Duration::from_secs(15);

fn micros(time: Duration) -> f64 {
    time.as_secs_f64() * 1e6
}

/// A large thin disk, with a small one of the same data as its floor.
pub fn thin() -> Vec<Row> {
    if System::made("the rows of thin disks").is_none() {
        return Vec::new();
    }
    let gib = setting("LANDFALL_THIN_GIB", 2048).max(SMALL_GIB);
    let (table, made) = zeroes(gib);
    let [Some(small), Some(large)] = [SMALL_GIB, gib].map(|gib| there_and_back(gib * GIB, &table)) else {
        return Vec::new();
    };
    let rows = STEPS.into_iter().zip(large).zip(small).map(|(((step, unit), large), small)| {
        let name = format!("thin disk of {gib} GiB: {step} (floor: of {SMALL_GIB} GiB)");
        Row::figure(&name, unit, large).over(small).aim(Aim::TimesFloor(2.0))
    });
    made.into_iter().chain(rows).collect()
}

/// The table of zeroes for a disk of `gib`, kept between runs, and a row if some of it had to be computed.
fn zeroes(gib: u64) -> (PathBuf, Option<Row>) {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("zeroes");
    let mut table = ZeroFile::open(&path).expect("the target folder can be written");
    if table.covers(gib * GIB) {
        return (path, None);
    }
    let (had, begun) = ((1..=gib).take_while(|gib| table.covers(gib * GIB)).count(), Instant::now());
    table.grow(gib * GIB, &|| true).expect("room for the table");
    let name = format!("table of zeroes from {had} to {gib} GiB, once for each node");
    (path, Some(Row::figure(&name, Unit::Micros, micros(begun.elapsed()))))
}

/// The figures of [`STEPS`] for a thin disk of `bytes`.
fn there_and_back(bytes: u64, zeroes: &Path) -> Option<[f64; 6]> {
    let sites = Sites::start(None, Some(zeroes))?;
    let (p1, r1) = (sites.p.first(), sites.r.first());
    let step = (bytes - RUN) / PIECES / PIECE * PIECE;
    let pieces = (0..PIECES).map(|number| RUN + number * step).map(|at| at..at + PIECE);
    let machine = sites.paused_with(VM, |machine| {
        disks::make(machine, bytes, std::iter::once(0..RUN).chain(pieces), disks::Data::Random)
    });

    let enable = sites.first_copy(VM).0.time;
    let space = allocated_mib(&[r1.storage_path(), p1.data_dir().join(SENDERS)]);
    let test = sites.cost(|| wait_for(r1, &["failover", "test", VM])).time;
    wait_for(r1, &["failover", "test", VM, "--stop"]);
    let failover = fail_over_to_a_new_point(&sites, &machine);

    p1.start_and_wait();
    r1.cli(["failover", "complete", VM]);
    allow_return(&sites.p);
    let mut accepted = Instant::now();
    let mut reverse = Duration::ZERO;
    sites.cost(|| {
        // It is refused until the first site has learned of the failover. That wait does not depend on the disk.
        as_soon_as(LONG, "the reversal to be accepted", || {
            accepted = Instant::now();
            r1.try_cli(["failover", "reverse", VM])
        });
        // The log of `r1` has cycles already: a failed-over VM makes points of its own.
        as_soon_as(LONG, "the first point at home", || p1.cli(["vm", "show", VM])["phase"] == "receiving");
        reverse = accepted.elapsed();
    });
    let space_back = allocated_mib(&[p1.storage_path(), r1.data_dir().join(SENDERS)]);
    Some([micros(enable), space, micros(test), micros(failover), micros(reverse), space_back])
}

/// A real failover meets a point that nothing has read back yet.
fn fail_over_to_a_new_point(sites: &Sites, machine: &Machine<'_>) -> Duration {
    sites.change(machine, || disks::write(machine, &[MIB], MIB, disks::Data::Random));
    sites.fail_over(&machine.name).time
}

fn allocated_mib(folders: &[PathBuf]) -> f64 {
    let sizes = outcome(Command::new("du").args(["--summarize", "--total", "--block-size=1"]).args(folders));
    let total = sizes.expect("du").lines().last().and_then(|line| line.split('\t').next()?.parse::<f64>().ok());
    total.expect("a total") / MIB as f64
}

/// A disk that is full of data.
pub fn full() -> Vec<Row> {
    let Some(sites) = Sites::start(None, None) else { return Vec::new() };
    let gib = setting("LANDFALL_DATA_GIB", 1).max(1);
    let machine = sites.paused_with(VM, |machine| disks::make_full(machine, gib * GIB));
    let rate = (gib * GIB / MIB) as f64 / sites.first_copy(VM).0.time.as_secs_f64();
    let failover = micros(fail_over_to_a_new_point(&sites, &machine));
    vec![
        Row::figure(&format!("{gib} GiB of data: first copy"), Unit::MibPerSecond, rate),
        Row::figure(&format!("{gib} GiB of data: unplanned failover until the VM runs"), Unit::Micros, failover)
            .aim(Aim::Value(micros(RUNS_WITHIN))),
    ]
}
