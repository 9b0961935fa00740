//! R20 at a site that forwards: a small change costs the same with ten times the data.

use landfall_kit::process::eventually;
use landfall_kit::say_skipped;
use landfall_proto::id::Root;
use landfall_replica::folder::Manifest;

use super::costs::Metered;
use crate::machine::{Disk, Machine, path, uuid};
use crate::stage::LONG;
use crate::third_site::three_sites;

const TEST: &str = "forwarding costs follow the change";
const VM: &str = "db";
const GIB: u64 = 1 << 30;
const LARGE_GIB: u64 = 10;
/// The number of measured changes. The same number of warm-up changes precedes them.
const CHANGES: u64 = 8;
/// How many MiB per change two runs may differ by, because their number of idle cycles varies. Copying the index of the
/// large disk once per change would cost several times more.
const NOISE: u64 = 1;

/// What all measured changes have cost, in MiB.
#[derive(Debug)]
struct ForwardingCost {
    /// By Near's agent, which also receives the changes.
    read: u64,
    written: u64,
    /// From Near to Far.
    sent: u64,
}

fn newest_root(host: Metered<'_>) -> Option<Root> {
    let manifest = Manifest::load(&host.folders()[1].join(uuid(VM)).join("manifest")).unwrap()?;
    manifest.newest().map(|point| point.root)
}

fn forward_small_changes(gib: u64) -> Option<ForwardingCost> {
    let site = crate::site(TEST, &["p1", "r1", "f1"])?;
    // As by default, few points are kept. Each of those gets its own hash file, whose cost follows the disk's size.
    let clusters = three_sites(&site, "interval_ms = 1000\npoint_interval_ms = 900000");
    let [home, near, far] = [0, 1, 2].map(|at| Metered { host: &site.hosts()[at], node: clusters[at].first() });
    // The background verification reads all data, by design.
    near.node.cli(["settings", "set", "scrub_rate=0"]);

    let machine = Machine::at(&site, home.host, VM);
    let file = machine.image("vda", &format!("{gib}G"));
    for quarter in 0..4 * gib {
        let fill = format!("write -q -P {} {} 256M", quarter + 1, quarter * GIB / 4);
        home.host.run("qemu-io", &["-c", &fill, path(&file)]);
    }
    machine.define(&[Disk::of("vda", &file)], "");
    machine.start();
    let enable = ["vm", "enable", VM, "--to", clusters[1].cap(), "--recovery-points", "1"];
    eventually(LONG, "a replica", || home.node.try_cli(enable));
    home.node.cli(["vm", "set", VM, "--extend-to", clusters[2].cap()]);
    eventually(4 * LONG, "the initial replication of both hops", || newest_root(far).is_some());

    let change = |number: u64| {
        let before = newest_root(far);
        machine.write("vda", 0xee, &format!("{} 4k", gib * GIB / (2 * CHANGES) * number));
        eventually(LONG, "the change to reach Far", || {
            let forwarded = newest_root(far);
            forwarded != before && forwarded == newest_root(near)
        });
    };
    let sent = || far.node.cli(["vm", "show", VM])["sent_bytes"].as_u64().unwrap();
    (0..CHANGES).for_each(change);
    let sent_before = sent();
    let spent = near.spend(|| (CHANGES..2 * CHANGES).for_each(change));
    let cost = ForwardingCost { read: spent.read, written: spent.written, sent: (sent() - sent_before) >> 20 };
    println!("{CHANGES} changes to {gib} GiB: {cost:?}");
    Some(cost)
}

#[test]
fn forwarding_a_small_change_reads_and_writes_no_more_with_ten_times_the_data() {
    // Each of the three sites stores the data, and the replica sites keep a reserve.
    let needed_gib = 4 * LARGE_GIB;
    let space = rustix::fs::statvfs(std::env::temp_dir()).unwrap();
    if space.f_bavail * space.f_frsize < needed_gib * GIB {
        return say_skipped(TEST, &format!("it needs {needed_gib} GiB in the temporary directory"));
    }
    let [Some(small), Some(large)] = [1, LARGE_GIB].map(forward_small_changes) else { return };
    assert!(large.read <= small.read + CHANGES * NOISE, "{large:?} against {small:?}");
    assert!(large.written <= small.written + CHANGES * NOISE, "{large:?} against {small:?}");
    assert_eq!([small.sent, large.sent], [0, 0], "the second hop has sent much more than the changes");
}
