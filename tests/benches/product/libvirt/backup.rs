//! Landfall beside virtnbdbackup: both take the same changes from the same VM, and both bring it up at the other site.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use landfall_kit::process::as_soon_as;
use landfall_kit::table::{Aim, Row, Unit};

use super::disks::{self, Data, GIB, MIB, WRITES, flush, scatter};
use super::processor::Cost;
use super::sites::Sites;
use crate::machine::{Machine, path};
use crate::product::idle::{processes, written_bytes};
use crate::product::{Sample, setting};
use crate::site::outcome;

const VM: &str = "mail";
const ROUNDS: usize = 3;
const IN_A_ROW: u64 = 256 * MIB;
/// The steps of a round, each with the aim for its time.
const STEPS: [(&str, f64); 4] = [
    ("first copy", 0.7),
    ("1,000 scattered 4 KiB", 0.25),
    ("256 MiB in a row", 0.7),
    ("site dead until the VM is started", 0.35),
];

/// The aim for the bytes that the replica host writes during initial replication, as a multiple of the data.
const WRITTEN_TIMES: f64 = 1.1;

/// A step of one program: its cost, and the bytes that it has sent or stored.
type Measured = (Cost, u64);
/// The steps of a round, each with Landfall's figures and perhaps virtnbdbackup's.
type Steps = Vec<(Measured, Option<Measured>)>;

fn is_installed() -> bool {
    let version = outcome(Command::new("virtnbdbackup").arg("--version"));
    version
        .inspect_err(|_| landfall_kit::say_skipped("the rows beside virtnbdbackup", "they need virtnbdbackup"))
        .is_ok()
}

/// Scattered writes to the full raw disk of 1 GiB that `machine` has. virtnbdbackup can only copy such a disk whole.
pub fn on_raw_disk(sites: &Sites, machine: &Machine<'_>) -> Option<Row> {
    if !is_installed() {
        return None;
    }
    let mut own = Sample::default();
    let mut floor = Sample::default();
    for turn in 0..ROUNDS as u64 {
        let other = Backups::new(sites);
        let (cost, cycle) = sites.change(machine, || {
            scatter(machine, GIB, turn);
            flush(machine);
            let (cost, bytes) = other.take(&["-d", &machine.name, "-l", "copy", "--raw"]);
            assert!(bytes >= GIB, "the backup has the disk");
            floor.time(cost.time);
            fs::remove_dir_all(&other.folder).expect("a folder of the bench");
        });
        assert_eq!(cycle.sent_bytes, WRITES * 4096, "a change set is what was changed");
        own.time(cost.time);
    }
    let name = "1,000 scattered 4 KiB of 1 GiB, raw: p50 (floor: virtnbdbackup)";
    Some(Row::figure(name, Unit::Micros, own.p50()).over(floor.p50()))
}

/// The median of each figure, with virtnbdbackup's as the floor unless `LANDFALL_VIRTNBDBACKUP` is 0.
pub fn rows(data: Data) -> Vec<Row> {
    let has_floor = setting("LANDFALL_VIRTNBDBACKUP", 1_u8) != 0;
    if has_floor && !is_installed() {
        return Vec::new();
    }
    let gibibytes = setting("LANDFALL_BACKUP_GIB", 1_u64).max(1);
    let rounds: Option<Vec<_>> =
        (0..setting("LANDFALL_ROUNDS", ROUNDS).max(1)).map(|_| round(data, gibibytes, has_floor)).collect();
    let Some(rounds) = rounds else { return Vec::new() };
    let (rounds, written): (Vec<Steps>, Vec<f64>) = rounds.into_iter().unzip();
    let name = format!("first copy of {gibibytes} GiB, {data:?}: written by the replica host (floor: the data)");
    let written = Row::figure(&name, Unit::Megabytes, Sample(written).p50() / 1e6);
    let mut rows = vec![written.over((gibibytes * GIB) as f64 / 1e6).aim(Aim::TimesFloor(WRITTEN_TIMES))];
    for (step, (name, aim)) in STEPS.into_iter().enumerate().take(rounds[0].len()) {
        let name = if step == 0 { format!("{name} of {gibibytes} GiB") } else { name.to_owned() };
        let row = |what: &str, unit, value: fn(Measured) -> f64| {
            let own = Sample(rounds.iter().map(|steps| value(steps[step].0)).collect()).p50();
            if !has_floor {
                return (own > 0.0).then(|| Row::figure(&format!("{name}, {data:?}: {what}"), unit, own));
            }
            let other = Sample(rounds.iter().filter_map(|steps| steps[step].1).map(value).collect()).p50();
            (other > 0.0).then(|| {
                Row::figure(&format!("{name}, {data:?}: {what} (floor: virtnbdbackup)"), unit, own).over(other)
            })
        };
        let time = row("time", Unit::Micros, |(cost, _)| cost.time.as_secs_f64() * 1e6);
        rows.extend(time.map(|time| if has_floor { time.aim(Aim::TimesFloor(aim)) } else { time }));
        rows.extend(row("processor", Unit::Micros, |(cost, _)| cost.processor.as_secs_f64() * 1e6));
        rows.extend(row("processor at home", Unit::Micros, |(cost, _)| cost.at_home.as_secs_f64() * 1e6));
        rows.extend(row("bytes", Unit::Megabytes, |(_, bytes)| bytes as f64 / 1e6));
    }
    rows
}

/// The steps on new sites, with Landfall's figures and, if `has_floor`, virtnbdbackup's. A disk above 1 GiB gets only
/// the first step. Also returns the bytes that the replica host has written during that step.
fn round(data: Data, gibibytes: u64, has_floor: bool) -> Option<(Steps, f64)> {
    let sites = Sites::start(None, None)?;
    let disk_bytes = gibibytes * GIB;
    let machine = sites.paused_with(VM, |machine| disks::make(machine, disk_bytes, Some(0..disk_bytes), data));
    let other = has_floor.then(|| Backups::new(&sites));
    let back_up = |level: &str| other.as_ref().map(|other| other.take(&["-d", VM, "-l", level]));

    let full = back_up("full");
    let written_so_far = || processes(sites.r.first()).map(written_bytes).iter().sum::<u64>();
    let before = written_so_far();
    let (cost, cycle) = sites.first_copy(VM);
    let written = written_so_far().saturating_sub(before) as f64;
    let first_copy = ((cost, cycle.wire_bytes), full);
    if gibibytes > 1 {
        return Some((vec![first_copy], written));
    }
    let change = |bytes: u64, write: &dyn Fn()| {
        let mut increment = None;
        let (cost, cycle) = sites.change(&machine, || {
            write();
            flush(&machine);
            increment = back_up("inc");
        });
        assert_eq!(cycle.sent_bytes, bytes, "a change set is what was changed");
        ((cost, cycle.wire_bytes), increment)
    };
    let steps = vec![
        first_copy,
        change(WRITES * 4096, &|| drop(scatter(&machine, GIB, 0))),
        change(IN_A_ROW, &|| disks::write(&machine, &[IN_A_ROW], IN_A_ROW, data)),
        ((sites.fail_over(VM), 0), other.as_ref().map(|other| (other.restore(), 0))),
    ];
    Some((steps, written))
}

/// The backups of the VM, in a folder that both sites see.
struct Backups<'a> {
    sites: &'a Sites,
    folder: PathBuf,
    work: PathBuf,
}

impl<'a> Backups<'a> {
    fn new(sites: &'a Sites) -> Self {
        let work = sites.site.shared("work");
        // QEMU creates the socket of each backup there.
        sites.home().give_to_qemu(&work);
        Self { sites, folder: sites.site.shared("backups"), work }
    }

    fn bytes(&self) -> u64 {
        let files = fs::read_dir(&self.folder).expect("a folder of the bench").flatten();
        let data = files.filter(|file| file.path().extension().is_some_and(|ending| ending == "data"));
        data.map(|file| file.metadata().expect("a backup").len()).sum()
    }

    fn take(&self, what: &[&str]) -> Measured {
        let (before, socket) = (self.bytes(), self.work.join("backup.sock"));
        let places = ["-o", path(&self.folder), "-S", path(&self.work), "-f", path(&socket)];
        let words = [&["-U", "qemu:///system", "--noprogress"], what, &places[..]].concat();
        let cost = self.sites.cost(|| drop(self.sites.home().run("virtnbdbackup", &words)));
        (cost, self.bytes() - before)
    }

    /// Restores the newest backup at the second site, defines the VM and starts it.
    fn restore(&self) -> Cost {
        let [disks, socket, log] = ["restored", "restore.sock", "restore.log"].map(|name| self.work.join(name));
        let places = ["-i", path(&self.folder), "-o", path(&disks), "-f", path(&socket), "-L", path(&log)];
        let words = ["-U", "qemu:///system", "--noprogress", "--adjust-config", "--define", "--name", "restored"];
        self.sites.cost(|| {
            self.sites.away().run("virtnbdrestore", &[&words[..], &places].concat());
            // Its qemu-nbd holds the image for a moment longer.
            as_soon_as(Duration::from_secs(60), "a start", || self.sites.away().try_virsh(&["start", "restored"]));
        })
    }
}
