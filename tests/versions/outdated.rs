//! Hosts and sites that are older than 0.7.0 are refused, and continue once they are upgraded.

use std::path::Path;

use landfall_kit::process::{Cluster, Node, eventually};

use crate::stage::{
    LAST, LEVEL, LONG, NEW, WORK, at_level, change, quick, release, replicate, settled_level, wait_for_new_points,
};

/// Returns a primary and a replica site of the `old` version that replicate a VM.
fn sites(old: &Path, primary_hosts: &[&str], replica_hosts: &[&str]) -> (Cluster, Cluster) {
    let site =
        |name, cap, hosts: &[&str]| Cluster::of(old, name, cap).specs(hosts.iter().map(|host| quick(host))).start();
    let r = site("Cluster-R", "r.example.test", replica_hosts);
    let p = site("Cluster-P", "p.example.test", primary_hosts);
    replicate(&p, &r);
    settled_level(p.first());
    settled_level(r.first());
    (p, r)
}

/// Waits until `command` prints `text`.
#[track_caller]
fn wait_for_text(node: &Node, command: &[&str], text: &str) {
    eventually(LONG, &format!("{command:?} to print {text:?}"), || {
        let said = node.call(command.iter().copied());
        let said = said.stdout + &said.stderr;
        if said.contains(text) { Ok(()) } else { Err(said) }
    });
}

/// Waits until `doctor` reports a critical finding with `code` about `subject`, and names the version to install.
#[track_caller]
fn wait_for_advice(node: &Node, code: &str, subject: &str) {
    eventually(LONG, &format!("{code} about {subject}"), || {
        let said = node.call(["doctor", "-o", "json"]).stdout;
        let report: serde_json::Value = serde_json::from_str(&said).map_err(|_| said.clone())?;
        let mut findings = report["findings"].as_array().into_iter().flatten();
        let found =
            findings.find(|finding| finding["code"] == code && finding["about"] == subject).ok_or(said.clone())?;
        let advises =
            found["remedy"].as_str().unwrap().contains(concat!("install Landfall ", env!("CARGO_PKG_VERSION")));
        (advises && found["level"] == "critical").then_some(()).ok_or(said)
    });
}

#[test]
fn site_of_the_first_release_continues_if_its_hosts_are_upgraded_one_at_a_time() {
    release(1, "an upgrade from 0.1").inspect(|old| upgrade_one_at_a_time(old));
}

#[test]
fn every_earlier_release_can_be_upgraded_and_failed_over_from() {
    for old in (1..LAST).filter_map(|minor| release(minor, "upgrades from earlier releases")) {
        println!("{}", old.display());
        upgrade_one_at_a_time(&old);
        fail_over_from(&old);
    }
}

fn upgrade_one_at_a_time(old: &Path) {
    let (p, r) = sites(old, &["p1"], &["r1", "r2", "r3"]);
    change(p.first(), NEW);
    p.first().wait_for(LONG, "the sender to wait", ["vm", "show", WORK], |vm| vm["fault"]["code"] == "older_version");
    change(r.node("r1"), NEW);
    wait_for_advice(r.node("r1"), "node_too_old", "r3");
    // The new hosts are now the majority, and do not wait for the old one.
    change(r.node("r2"), NEW);
    at_level(r.node("r1"), 9);
    wait_for_advice(r.node("r2"), "node_too_old", "r3");
    change(r.node("r3"), NEW);
    at_level(r.node("r3"), LEVEL);
    wait_for_new_points(r.first());
}

#[test]
fn outdated_primary_site_counts_as_alive_and_its_points_fail_over_once_it_is_lost() {
    release(LAST - 1, "a failover from an outdated site").inspect(|old| fail_over_from(old));
}

fn fail_over_from(old: &Path) {
    let (p, r) = sites(old, &["p1"], &["r1"]);
    let (p1, r1) = (p.first(), r.first());
    change(r1, NEW);
    at_level(r1, LEVEL);
    r1.authorize(p.cap());
    wait_for_advice(r1, "peer_refuses", p.cap());
    wait_for_text(p1, &["vm", "show", WORK], concat!("install ", env!("CARGO_PKG_VERSION")));
    let refused = r1.try_cli(["failover", "unplanned", WORK, "--yes"]).unwrap_err();
    assert_eq!(refused.code, "primary_refuses", "{refused}");

    p1.lose();
    eventually(LONG, "the failover", || r1.try_cli(["site", "failover", p.cap(), "--yes"]));
    r1.wait_until_running(LONG, WORK);
    wait_for_new_points(r1);
}

#[test]
fn outdated_replica_site_cannot_fail_over_a_running_vm_and_announces_a_forced_failover() {
    let Some(old) = release(LAST - 1, "a failover at an outdated site") else { return };
    let (p, r) = sites(&old, &["p1"], &["r1"]);
    let (p1, r1) = (p.first(), r.first());
    change(p1, NEW);
    at_level(p1, LEVEL);
    for plan in [["failover", "unplanned", WORK, "--dry-run"], ["site", "failover", p.cap(), "--dry-run"]] {
        wait_for_text(r1, &plan, "is still running at");
    }
    r1.cli(["failover", "unplanned", WORK, "--force", "--yes"]);
    p1.wait_for(LONG, "the home site to learn of it", ["vm", "show", WORK], |vm| vm["phase"] == "branched");
}

#[test]
fn vm_on_an_outdated_host_of_an_upgraded_site_is_not_failed_over_while_that_host_is_up() {
    let Some(old) = release(LAST - 1, "a failover from an outdated host") else { return };
    let (p, r) = sites(&old, &["p1", "p2", "p3"], &["r1"]);
    let (p2, r1) = (p.node("p2"), r.first());
    [r1, p2, p.node("p3")].into_iter().for_each(|host| change(host, NEW));
    at_level(p2, 9);
    r1.authorize(p.cap());
    wait_for_text(r1, &["failover", "unplanned", WORK, "--dry-run"], "p1 is up, but cannot tell");
    wait_for_text(r1, &["doctor"], concat!("install Landfall ", env!("CARGO_PKG_VERSION")));
    assert!(!r1.call(["doctor"]).stdout.contains("firewalls"));
    p.first().lose();
    eventually(LONG, "the failover", || r1.try_cli(["failover", "unplanned", WORK, "--yes"]));
    r1.wait_until_running(LONG, WORK);
}

#[test]
fn site_with_one_outdated_host_under_a_leader_of_the_last_release_waits_for_that_host() {
    let test = "three versions in one site";
    let Some((old, last)) = release(LAST - 1, test).zip(release(LAST, test)) else { return };
    let (p, r) = sites(&old, &["p1", "p2", "p3"], &["r1"]);
    let [p1, p2, p3] = ["p1", "p2", "p3"].map(|name| p.node(name));
    change(p1, &last);
    eventually(LONG, "p1 to lead", || {
        _ = p1.try_cli(["broker", "move", "p1"]);
        p.owner_seen_by("p1").is_some_and(|owner| owner == "p1")
    });
    change(p3, NEW);
    change(r.first(), NEW);
    wait_for_advice(p3, "node_too_old", "p2");
    wait_for_advice(r.first(), "peer_refuses", p.cap());
    at_level(p3, 8);
    let refused = p3.try_cli(["vm", "pause", WORK]).unwrap_err();
    assert_eq!(refused.code, "older_version", "{refused}");

    change(p2, NEW);
    at_level(p3, 9);
    wait_for_new_points(r.first());
}
