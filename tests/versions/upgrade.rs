//! A rolling upgrade of a cluster that stores a replica.

use std::path::Path;

use landfall_kit::process::{Cluster, Node, as_soon_as, eventually};
use landfall_kit::rounds;
use serde_json::json;

use crate::stage::{
    LAST, LEVEL, LONG, NEW, WORK, at_level, change, quick, release, replicate, settled_level, wait_for_new_points,
};

const NODES: [&str; 4] = ["r1", "r2", "r3", "rw"];
const TRUST: [&str; 4] = ["authorization", "add", "p.example.test", "--trusted"];

/// Every order of the nodes.
fn orders(nodes: &[&'static str]) -> Vec<Vec<&'static str>> {
    let mut all = Vec::new();
    for (at, first) in nodes.iter().enumerate() {
        let rest: Vec<_> = nodes.iter().enumerate().filter(|(other, _)| *other != at).map(|(_, node)| *node).collect();
        match rest.as_slice() {
            [] => all.push(vec![*first]),
            rest => all.extend(orders(rest).into_iter().map(|order| [vec![*first], order].concat())),
        }
    }
    all
}

#[test]
fn replication_continues_through_a_rolling_upgrade_in_any_host_order() {
    let Some(old) = release(LAST, "upgrades in any order") else { return };
    // The founder owns the CAP at first: upgraded first, and last.
    let short = [vec!["r1", "rw", "r3", "r2"], vec!["r3", "r2", "rw", "r1"]];
    let orders = if rounds(0, 1) == 0 { short.to_vec() } else { orders(&NODES) };
    orders.iter().for_each(|order| upgraded(&old, order));
}

fn upgraded(old: &Path, order: &[&str]) {
    println!("upgraded from {} in the order {order:?}", old.display());
    let r = Cluster::of(old, "Cluster-R", "r.example.test");
    let r = r.specs(["r1", "r2", "r3"].map(quick)).witness("rw").start();
    let p = Cluster::of(old, "Cluster-P", "p.example.test").spec(quick("p1")).start();
    replicate(&p, &r);
    r.first().cli(["authorization", "add", p.cap()]);
    let level = settled_level(r.first());
    let (last, before) = order.split_last().unwrap();
    for node in before {
        change(r.node(node), NEW);
        r.wait_formed();
        wait_for_new_points(r.first());
        at_level(r.node(node), level);
    }
    let upgraded_host = before.iter().map(|node| r.node(node)).find(|node| !node.is_witness()).unwrap();
    check_new_commands(upgraded_host, last, p.cap());
    moves(&r);
    // Until the level is raised, each node may be downgraded.
    let back = r.node(before[0]);
    change(back, old);
    r.wait_formed();
    wait_for_new_points(r.first());
    change(back, NEW);
    change(r.node(last), NEW);
    at_level(back, LEVEL);
    r.wait_formed();
    eventually(LONG, "every member to report its level", || {
        let status = back.cli(["cluster", "status"]);
        let all = status["members"].as_array().unwrap().iter().all(|member| member["level"] == LEVEL);
        if all { Ok(()) } else { Err(status.to_string()) }
    });
    assert!(back.cli(["authorization", "list"])[0]["trusted"].is_null(), "what was stored before is not trusted");
    for command in [["site", "status"].as_slice(), &["doctor"]] {
        eventually(LONG, "the advice to trust the primary site", || {
            let said = back.call(command.iter().copied()).stdout;
            if said.contains(&TRUST.join(" ")) { Ok(()) } else { Err(said) }
        });
    }
    assert_eq!(back.cli(TRUST)["trusted"], true);
    upgraded_host.wait_for(LONG, "the events of all hosts", ["event", "list"], |list| list["missing"] == json!([]));
    upgraded_host.cli(["notify", "--silence", "1h"]);
    // The primary's cluster still runs the older program.
    wait_for_new_points(r.first());
    moves(&r);
    change(p.first(), NEW);
    at_level(p.first(), LEVEL);
    wait_for_new_points(r.first());
}

/// Checks that the commands which the host `older` lacks say so at `node`, and leave the primary site `peer` alone.
fn check_new_commands(node: &Node, older: &str, peer: &str) {
    for command in [["notify", "--silence", "1h"].as_slice(), &["peer", "remove", peer, "--delete-replicas", "--yes"]] {
        let refused = node.try_cli(command.iter().copied()).unwrap_err();
        assert_eq!((refused.exit, refused.code.as_str()), (3, "older_version"), "{refused}");
        assert!(refused.message.contains("needs Landfall 0.8.0"), "{refused}");
    }
    assert_eq!(node.cli(["peer", "list"])[0]["cap"], peer);
    let list = node.wait_for(LONG, "only the older host's events to be missing", ["event", "list"], |list| {
        matches!(&list["missing"].as_array().unwrap()[..], [host] if host["node"] == older
            && host["reason"].to_string().contains("older version"))
    });
    assert!(list["events"].to_string().contains("failed (older_version)"), "{list}");
}

/// Moves the replica to another node.
fn moves(r: &Cluster) {
    let at = |r: &Cluster| r.first().cli(["vm", "locate", WORK])["node"].as_str().unwrap().to_owned();
    let from = at(r);
    let to = ["r1", "r2", "r3"].into_iter().find(|node| *node != from).unwrap();
    r.first().cli(["vm", "move", WORK, "--to", to, "--timeout", "55s"]);
    eventually(LONG, "the replica to be there", || if at(r) == to { Ok(()) } else { Err(at(r)) });
    wait_for_new_points(r.first());
}

#[test]
fn change_set_that_is_stored_but_not_acknowledged_during_an_upgrade_is_recognized() {
    let Some(old) = release(LAST, "an upgrade during a transfer") else { return };
    let r = Cluster::of(&old, "Cluster-R", "r.example.test").spec(quick("r1")).start();
    let p = Cluster::of(&old, "Cluster-P", "p.example.test").spec(quick("p1")).start();
    replicate(&p, &r);
    let (p1, r1) = (p.first(), r.first());
    let spool = p1.data_dir().join(format!("senders/{}/spool", r1.cli(["vm", "show", WORK])["uuid"].as_str().unwrap()));
    as_soon_as(LONG, "a change set that is stored, and still spooled", || {
        p1.stop_agent();
        let newest = r1.cli(["point", "list", WORK]).as_array().unwrap().last().unwrap()["point"].clone();
        let spooled = std::fs::read(&spool).unwrap_or_default();
        let is_stored = String::from_utf8_lossy(&spooled).contains(&format!(r#""tip":{{"sequence":{newest},"#));
        if !is_stored {
            p1.continue_agent();
        }
        is_stored
    });
    p1.kill_agent();
    p1.kill_with_argument("vm-service");
    p1.install(Path::new(NEW));
    p1.start_and_wait();
    wait_for_new_points(r1);
}
