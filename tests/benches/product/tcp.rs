//! Initial replication over TCP, compared with UDP.

use std::fs;
use std::net::{TcpListener, UdpSocket};

use landfall_kit::process::{Cluster, NodeSpec, as_soon_as, pair};
use landfall_kit::table::{Row, Unit};

use super::journal::cycles;
use super::stage::{LANDFALL, LONG, found, primaries, put};
use crate::floor::image::{self, Image};

const MIB: u64 = 512;
const R_CAP: &str = "r-tcp-cap.contoso.test";

/// The sender's own cycle, on loopback.
pub fn rows() -> Vec<Row> {
    let source = image::make(MIB << 20);
    let [udp, tcp] = [false, true].map(|over_tcp| copied(over_tcp, &source));
    vec![
        Row::figure(&format!("initial copy of {MIB} MiB over UDP"), Unit::MibPerSecond, udp),
        Row::figure(&format!("initial copy of {MIB} MiB over TCP (floor: over UDP)"), Unit::MibPerSecond, tcp)
            .over(udp),
    ]
}

/// The rate in MiB/s of an initial replication between two new clusters.
fn copied(over_tcp: bool, source: &Image) -> f64 {
    let silent = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").expect("a free UDP port"));
    let (mut r1, mut p1) = (NodeSpec::new("r1"), primaries("p1", 1000));
    // Both announce a data port that never answers: else one would be called back over UDP.
    for (spec, silent) in [&mut r1, &mut p1].into_iter().zip(&silent).filter(|_| over_tcp) {
        let free = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
        for (key, address) in [("tcp_listen", free), ("data_advertise", silent.local_addr())] {
            spec.config.insert(key.to_owned(), address.expect("a free port").to_string().into());
        }
    }
    let r = Cluster::of(LANDFALL, "Cluster-R", R_CAP).spec(r1).start();
    let p = Cluster::of(LANDFALL, "Cluster-P", "p-tcp-cap.contoso.test").spec(p1).start();
    pair(&p, &r);
    r.first().cli(["settings", "set", "replication_enabled=true", "--wait"]);
    let node = p.first();
    let first_cycle = |vm: &str, image: &Image| {
        put(node, vm, |disk| fs::copy(image.path(), disk).map(drop));
        found(node, vm);
        node.cli(["vm", "enable", vm, "--to", R_CAP, "--frequency", "30"]);
        as_soon_as(LONG, "the first point", || cycles(node, vm).into_iter().next())
    };
    // A small VM opens the connection, so that the wait for UDP is not counted.
    first_cycle("small", &image::make(1 << 20));
    let took = first_cycle("large", source).took;
    assert_eq!(node.cli(["vm", "show", "large"])["route"], if over_tcp { "tcp" } else { "listed" });
    MIB as f64 / took.as_secs_f64()
}
