//! The guest shutdown that Landfall requests before a planned failover or a stop.

use landfall_kit::process::{Cluster, eventually};

use crate::machine::{Disk, Machine};
use crate::oracle::{MIB, Oracle};
use crate::site;
use crate::site::{Host, Site};
use crate::stage::{LONG, MAIL, clusters, enable_replication};
use crate::trap::{Trap, Victim};
use crate::whole_site::{AGENT, wait_for_output};

/// A protected VM with further `devices`, whose guest ignores the request.
fn vm_ignoring_shutdown<'a>(
    site: &Site,
    host: &'a Host,
    r: &Cluster,
    p: &Cluster,
    devices: &str,
) -> (Machine<'a>, Oracle) {
    let (machine, mut oracle) = (Machine::at(site, host, MAIL), Oracle::default());
    machine.define(&[Disk::of("vda", &machine.image("vda", "4M"))], devices);
    oracle.resize("vda", 4 * MIB);
    machine.start();
    enable_replication(r, p);
    (machine, oracle)
}

#[test]
fn waiting_for_guest_shutdown_is_not_reported_as_an_error() {
    let Some(site) = site("the wait for a shutdown", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let ((_machine, _), p1) = (vm_ignoring_shutdown(&site, host, &r, &p, ""), p.first());
    std::thread::scope(|scope| {
        let stop = scope.spawn(|| p1.call_within(LONG, ["vm", "stop", MAIL]));
        eventually(LONG, "a cycle to wait for the shutdown", || p1.log().contains("waits for its shutdown"));
        wait_for_output(p1, &format!("vm show {MAIL}"), |shown| {
            shown["activity"] == "waiting" && shown["fault"].is_null()
        });
        host.virsh(&["destroy", MAIL, "--graceful"]);
        assert_eq!(stop.join().unwrap().code, Some(0));
    });
    wait_for_output(p1, &format!("vm show {MAIL}"), |shown| shown["consistency"] == "off");
    assert!(!p1.log().lines().any(|line| line.contains("WARN") && line.contains("waits for its shutdown")));
}

#[test]
fn replication_waits_during_guest_shutdown_and_the_timeout_error_clears_once_the_vm_is_off() {
    let Some(site) = site("a shutdown beside cycles", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let ((machine, mut oracle), p1) = (vm_ignoring_shutdown(&site, host, &r, &p, AGENT), p.first());
    let status = format!("failover status {MAIL}");

    let trap = Trap::set(host, "shutdown");
    p1.cli(["failover", "planned", MAIL, "--yes"]);
    let trap = trap.wait_until_hit();
    let second_try = Trap::set(host, "shutdown");
    Victim::Service.kill(trap, p1, host);
    // Count now, because a cycle logs its wait only once, possibly before the second attempt has asked the guest.
    let waits = || p1.log().matches("waits for its shutdown").count();
    let before = waits();
    drop(second_try.wait_until_hit());
    wait_for_output(p1, &status, |shown| !shown["fault"].is_null());
    oracle.write(&machine, "vda");
    eventually(LONG, "a cycle to wait for the shutdown", || waits() > before);

    // Block the transfer of the final changes, to simulate a large backlog.
    r.first().stop_agent();
    host.virsh(&["destroy", MAIL, "--graceful"]);
    wait_for_output(p1, &status, |shown| shown["step"] == "sending" && shown["fault"].is_null());
    r.first().continue_agent();
    oracle.wait_for_matching_point(&r, "the shutdown");
}
