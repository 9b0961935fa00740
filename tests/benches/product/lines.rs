//! Initial replication over realistic WAN links, with latency, limited bandwidth and packet loss.

use std::fs;
use std::time::Duration;

use landfall_kit::process::{Cluster, Line, NodeSpec, Port, Relay, as_soon_as, pair};
use landfall_kit::table::{Aim, Row, Unit};

use super::journal::cycles;
use super::stage::{LANDFALL, LONG, found, primaries, put};
use crate::floor::image::{self, Image};

/// 100 Mbit/s.
const RATE: f64 = 1e8;
/// The round-trip time in milliseconds, and the lost packets per thousand.
const LINES: [(u64, f64); 6] = [(10, 0.0), (40, 0.0), (40, 1.0), (40, 10.0), (150, 0.0), (150, 5.0)];
/// The size of the random image: five seconds at the link's rate.
const BYTES: u64 = 64 << 20;
/// At least 80 % of the link's capacity.
const TIMES: f64 = 1.25;
const R_CAP: &str = "r-lines-cap.contoso.test";

/// The sender's cycle, against the link's raw capacity.
pub fn rows() -> Vec<Row> {
    let source = image::make(BYTES);
    let bare = RATE / 8.0 / f64::from(1 << 20);
    let row = |(milliseconds, loss): (u64, f64)| {
        let line = Line { rate: RATE, round_trip: Duration::from_millis(milliseconds), loss: loss / 1000.0 };
        let name =
            format!("initial copy over 100 Mbit/s, {milliseconds} ms, {:.1} % lost (floor: the line)", loss / 10.0);
        Row::figure(&name, Unit::MibPerSecond, copied_over(line, &source)).over(bare).aim(Aim::TimesFloor(TIMES))
    };
    LINES.into_iter().map(row).collect()
}

/// The rate in MiB/s of an initial replication between two new clusters over `line`.
fn copied_over(line: Line, source: &Image) -> f64 {
    let mut spec = NodeSpec::new("r1");
    let relay = Relay::before(Port::Data, &mut spec).over(line);
    let r = Cluster::of(LANDFALL, "Cluster-R", R_CAP).spec(spec).create();
    relay.lead_to(r.first());
    r.start_and_form();
    let p = Cluster::of(LANDFALL, "Cluster-P", "p-lines-cap.contoso.test").spec(primaries("p1", 1000)).start();
    pair(&p, &r);
    r.first().cli(["settings", "set", "replication_enabled=true", "--wait"]);
    let node = p.first();
    put(node, "far", |disk| fs::copy(source.path(), disk).map(drop));
    found(node, "far");
    node.cli(["vm", "enable", "far", "--to", R_CAP, "--frequency", "30"]);
    let cycle = as_soon_as(LONG, "the first point", || cycles(node, "far").into_iter().next());
    source.bytes() as f64 / f64::from(1 << 20) / cycle.took.as_secs_f64()
}
