//! A failed-over VM is pinned to its host: no other host starts it if that host is partitioned or dead.

use std::time::{Duration, Instant};

use crate::stage::{LONG, WORK, at_step, failover, guests, node_of, refused, replicated, runs};

/// Twice the time after which a replica without a live copy is reassigned.
const WATCHED: Duration = Duration::from_secs(10);

#[test]
fn failed_over_vm_is_not_started_elsewhere_while_its_host_is_unreachable() {
    let (r, p, _) = replicated(&["r1", "r2", "r3"]);
    r.first().cli(["settings", "set", "rehome_without_copy_after=5s", "--wait"]);
    p.first().lose();
    let begun = failover(r.first(), &["unplanned", WORK, "--yes", "--timeout", "60s"]).unwrap();
    let host = node_of(&r, &begun);
    let other = r.nodes().iter().find(|node| node.name() != host.name()).unwrap();
    let guest = host.family().with_argument("write");
    // The host is unreachable but not dead, so the VM may still be running.
    host.freeze();
    // Both hosts must agree, because the leader informs the other one.
    for asked in r.nodes().iter().filter(|node| node.name() != host.name()) {
        asked.wait_until_down(LONG, host.name());
    }
    let since = Instant::now();
    while since.elapsed() < WATCHED {
        let elsewhere: usize = r.nodes().iter().filter(|node| node.name() != host.name()).map(guests).sum();
        assert_eq!(elsewhere, 0, "only its own host may run it");
        std::thread::sleep(Duration::from_millis(200));
    }
    let at = other.cli(["vm", "locate", WORK]);
    assert_eq!(at["node"], host.name(), "{at}");
    let moved = other.try_cli(["vm", "move", WORK, "--to", other.name()]).unwrap_err();
    assert_eq!(moved.code, "failed_over", "{moved}");
    refused(other, &["unplanned", WORK, "--yes", "--force"], "failed_over");
    host.thaw();
    runs(other);
    at_step(other, "running");
    assert_eq!(host.family().with_argument("write"), guest, "the same process keeps running");
    assert_eq!(r.nodes().iter().map(guests).sum::<usize>(), 1);
}
