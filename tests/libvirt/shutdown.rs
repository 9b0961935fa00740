//! The shutdown that Landfall asks of a guest before its VM moves.

use landfall_kit::process::eventually;

use crate::machine::{Disk, Machine};
use crate::oracle::{MIB, Oracle};
use crate::site;
use crate::stage::{LONG, MAIL, clusters, replicated};
use crate::trap::{Trap, Victim};
use crate::whole_site::{AGENT, until};

#[test]
fn no_cycle_meets_a_guest_that_shuts_down_and_a_failed_try_is_forgotten_once_it_is_off() {
    let Some(site) = site("a shutdown beside cycles", &["p1", "r1"]) else { return };
    let (host, (r, p)) = (&site.hosts()[0], clusters(&site));
    let (machine, mut oracle, p1) = (Machine::at(&site, host, MAIL), Oracle::default(), p.first());
    machine.define(&[Disk::of("vda", &machine.image("vda", "4M"))], AGENT);
    oracle.resize("vda", 4 * MIB);
    machine.start();
    replicated(&r, &p);
    let status = format!("failover status {MAIL}");

    let trap = Trap::set(host, "shutdown");
    p1.cli(["failover", "planned", MAIL, "--yes"]);
    let trap = trap.sprung();
    let second_try = Trap::set(host, "shutdown");
    Victim::Service.kill(trap, p1, host);
    drop(second_try.sprung());
    until(p1, &status, |shown| !shown["fault"].is_null());
    let waits = || p1.log().matches("is being read already").count();
    let before = waits();
    oracle.write(&machine, "vda");
    eventually(LONG, "a cycle to wait for the shutdown", || waits() > before);

    // The last changes cannot arrive now, as if they were many.
    r.first().stop_agent();
    host.virsh(&["destroy", MAIL, "--graceful"]);
    until(p1, &status, |shown| shown["step"] == "sending" && shown["fault"].is_null());
    r.first().continue_agent();
    oracle.arrives(&r, "the shutdown");
}
