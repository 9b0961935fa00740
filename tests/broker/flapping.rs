//! Quarantine of a host whose agent fails repeatedly, and `node restore`.

use landfall_kit::process::{Node, VmFolder, entry, eventually, pair_with_one_copy};
use serde_json::Value;

use crate::stage::{LONG, R_CAP, WORK, findings, found, owner, primaries, replica_host, replicas, text};

/// The number of failures after which a host is quarantined.
const LOSSES: usize = landfall_agent::decide::cluster::flapping::FAILURE_THRESHOLD;

/// Returns the row of `node` in the host list of `asked`.
fn listed(asked: &Node, node: &Node) -> Result<Value, String> {
    let list = asked.try_cli(["node", "list"]).map_err(|failure| failure.to_string())?;
    Ok(entry(&list, node.name()))
}

/// Waits until `asked` lists `node` as up or down.
fn wait_for_host_state(asked: &Node, node: &Node, up: bool) {
    eventually(LONG, &format!("{} to see {} up: {up}", asked.name(), node.name()), || {
        let seen = listed(asked, node)?;
        if (seen["state"] == "up") == up && (seen["state"] == "down") != up { Ok(()) } else { Err(seen.to_string()) }
    });
}

/// Returns how many failures of `node` do not count toward quarantine, according to the log of `asked`.
fn uncounted_failures(asked: &Node, node: &Node) -> usize {
    let (why, whose) = ("does not count toward quarantine", format!("node={}", node.name()));
    asked.log().lines().filter(|line| line.contains(why) && line.contains(&whose)).count()
}

#[test]
fn flapping_host_is_quarantined_and_gets_no_replicas_until_restored() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    let (r1, it, rw, p1) = (r.node("r1"), r.node("r2"), r.node("rw"), p.first());
    r1.cli(["settings", "set", "node_down_after=2s"]);
    assert_eq!(owner(r1), "r1");

    let held = |asked: &Node| match listed(asked, it)? {
        seen if seen["quarantine"]["until"].is_string() => Ok(seen),
        seen => Err(seen.to_string()),
    };
    let mut lost = 0;
    eventually(LONG, "the quarantine after enough counted failures", || {
        // On a busy machine the leader may stall and not count a failure, so one more is needed.
        while lost < LOSSES + uncounted_failures(r1, it) {
            assert_eq!(listed(r1, it).unwrap()["quarantine"], Value::Null, "after {lost} losses");
            it.kill_agent();
            wait_for_host_state(r1, it, false);
            it.start_and_wait();
            wait_for_host_state(r1, it, true);
            lost += 1;
        }
        held(r1)
    });
    // Members and primaries connect as soon as the host listens, and it must recognize them.
    assert!(!it.log().contains("was refused"), "{}", it.log());
    // This includes the quarantined host, which has counted no failures itself.
    for asked in [r1, rw, it] {
        let seen = eventually(LONG, "the quarantine to be reported", || held(asked));
        assert_eq!(seen["state"], "up", "{seen}");
        let reason = text(&seen["quarantine"]["reason"]);
        assert!(reason.contains(&format!("went down {LOSSES} times within 10 minutes")), "{reason}");
        let shown = asked.cli(["node", "show", it.name()]);
        assert_eq!(shown["quarantine"]["reason"], seen["quarantine"]["reason"], "{shown}");
        let table = asked.call(["node", "show", it.name()]);
        assert!(table.stdout.contains("quarantined") && table.stdout.contains("until"), "{table}");
        assert!(asked.call(["node", "list"]).stdout.contains("quarantined: it went down"), "{}", asked.name());
    }
    let found_there = findings(rw, &["node_quarantined"]).unwrap();
    assert!(found_there.len() == 1 && found_there[0]["about"] == it.name(), "{found_there:?}");
    assert!(text(&found_there[0]["remedy"]).contains("landfall node restore r2"), "{found_there:?}");
    assert!(r1.events().iter().any(|event| event["kind"] == "node_quarantined" && event["node"] == it.name()));

    // Random placement would avoid the host five times in a row with a probability of only 1/32.
    for turn in 0..5 {
        let name = format!("{WORK}-{turn}");
        VmFolder::new(&name).disk("vda", 1 << 20, 1).create_in(&p1.vm_path()).unwrap();
        found(p1, &name);
        let shown = p1.cli(["vm", "enable", &name, "--to", R_CAP, "--frequency", "900"]);
        assert_eq!(replica_host(r1, &name), "r1");
        let reason = text(&entry(&shown["passed_over"], it.name())["reason"]);
        assert!(reason.contains("is quarantined because it went down"), "{reason}");
    }

    rw.cli(["node", "restore", it.name()]);
    for asked in [r1, rw, it] {
        eventually(LONG, "the quarantine to end", || match listed(asked, it)? {
            seen if seen["quarantine"].is_null() => Ok(()),
            seen => Err(seen.to_string()),
        });
    }
    assert_eq!(findings(r1, &["node_quarantined"]), Ok(Vec::new()));
    r1.cli(["settings", "set", "copies=2"]);
    r1.wait_for(LONG, "it to get a copy", ["vm", "show", &format!("{WORK}-0")], |shown| {
        let copies = shown["in_sync"].as_array().map(Vec::len);
        copies == Some(2)
    });
}
