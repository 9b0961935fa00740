//! The product's rows: each measures real agents of the release binary, in turns with the floor under it.

mod asker;
mod binary;
mod change_set;
mod copies;
mod crowd;
mod idle;
mod image;
mod journal;
mod libvirt;
mod limits;
mod lines;
mod locate;
mod many;
mod place;
mod rehoming;
mod settings;
mod stage;
mod takeover;
mod tcp;

use std::cell::OnceCell;
use std::str::FromStr;
use std::time::{Duration, Instant};

use landfall_kit::table::{Table, quantile};

use self::libvirt::disks::Data;
use self::libvirt::guest_writes::Load;
use self::stage::Stage;

/// The default number of rounds for a row that kills nodes.
const ROUNDS: usize = 5;

/// A part of the bench: its name, and what it adds to the table.
type Part = (&'static str, fn(&OnceCell<Stage>, &mut Table));

/// All parts in order: the idle cluster comes before any request, and the parts that kill nodes come after it.
const PARTS: [Part; 35] = [
    ("floors", |_, table| table.extend(crate::floor::rows())),
    ("binary", |_, table| table.extend(binary::rows())),
    ("idle", |stage, table| table.extend(idle::rows(stage::of(stage)))),
    ("locate", |stage, table| table.extend(locate::rows(stage::of(stage)))),
    ("place", |stage, table| table.extend(place::rows(stage::of(stage)))),
    ("settings", |stage, table| table.extend(settings::rows(stage::of(stage)))),
    ("change_set", |stage, table| table.extend(change_set::rows(stage::of(stage)))),
    ("image", |stage, table| table.extend(image::rows(stage::of(stage)))),
    ("copies", |stage, table| table.extend(copies::rows(stage::of(stage)))),
    ("limits", |stage, table| table.extend(limits::rows(stage::of(stage)))),
    ("rehoming", |stage, table| table.extend(rehoming::rows(stage::of(stage)))),
    ("takeover", |stage, table| table.extend(takeover::rows(stage::of(stage)))),
    ("lines", |_, table| table.extend(lines::rows())),
    ("tcp", |_, table| table.extend(tcp::rows())),
    ("crowd", |_, table| table.extend(crowd::rows())),
    ("many", |_, table| table.extend(many::rows())),
    ("libvirt_cycles", |_, table| table.extend(libvirt::cycles::by_size())),
    ("libvirt_guest", |_, table| table.extend(libvirt::cycles::guest())),
    ("libvirt_backup_random", |_, table| table.extend(libvirt::backup::rows(Data::Random))),
    ("libvirt_backup_text", |_, table| table.extend(libvirt::backup::rows(Data::HalfText))),
    ("libvirt_writes_light", |_, table| table.extend(libvirt::guest_writes::rows(Load::Light))),
    ("libvirt_writes_busy", |_, table| table.extend(libvirt::guest_writes::rows(Load::Busy))),
    ("libvirt_thin", |_, table| table.extend(libvirt::sizes::thin())),
    ("libvirt_data", |_, table| table.extend(libvirt::sizes::full())),
    ("libvirt_volumes", |_, table| table.extend(libvirt::volumes::rows())),
    ("libvirt_write_map", |_, table| table.extend(libvirt::write_map::rows())),
    ("libvirt_comparison", |_, table| table.extend(libvirt::comparison::rows())),
    ("libvirt_interval", |_, table| table.extend(libvirt::interval::rows())),
    ("libvirt_rewind_cycle", |_, table| table.extend(libvirt::rewind::of_a_cycle())),
    ("libvirt_rewind_hour", |_, table| table.extend(libvirt::rewind::of_an_hour())),
    ("libvirt_outage", |_, table| table.extend(libvirt::outage::rows())),
    ("libvirt_footprint_empty", |_, table| table.extend(libvirt::footprint::without_vms())),
    ("libvirt_footprint_vms", |_, table| table.extend(libvirt::footprint::with_vms())),
    ("libvirt_everyday", |_, table| table.extend(libvirt::everyday::rows())),
    ("libvirt_night", |_, table| table.extend(libvirt::night::rows())),
];

/// The parts' names.
pub fn names() -> impl Iterator<Item = &'static str> {
    PARTS.iter().map(|(name, _)| *name)
}

/// Measures the parts whose names contain one of `words`; all of them where there is none.
pub fn measure(words: &[String], table: &mut Table) {
    let stage = OnceCell::new();
    for (name, part) in PARTS {
        if !words.is_empty() && !words.iter().any(|word| name.contains(word.as_str())) {
            continue;
        }
        let begun = Instant::now();
        part(&stage, table);
        eprintln!("{name}: {:.0} s", begun.elapsed().as_secs_f64());
    }
}

/// How often a row that kills nodes is measured.
fn rounds() -> usize {
    setting("LANDFALL_ROUNDS", ROUNDS).max(1)
}

/// The number in an environment variable, or `default` if it is unset.
fn setting<T: FromStr>(name: &str, default: T) -> T {
    let parse = |text: String| text.parse().unwrap_or_else(|_| panic!("{name} is {text:?}, not a whole number"));
    std::env::var(name).map_or(default, parse)
}

/// Values that were measured, to be sorted.
#[derive(Debug, Default)]
struct Sample(Vec<f64>);

impl Sample {
    fn add(&mut self, value: f64) {
        self.0.push(value);
    }

    fn time(&mut self, took: Duration) {
        self.add(took.as_secs_f64() * 1e6);
    }

    fn quantile(&self, share: f64) -> f64 {
        let mut sorted = self.0.clone();
        sorted.sort_unstable_by(f64::total_cmp);
        quantile(&sorted, share)
    }

    fn p50(&self) -> f64 {
        self.quantile(0.5)
    }
}
