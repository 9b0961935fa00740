//! Moving the leadership, draining and leaving, and the replacement of voters.

use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, Node, entry, eventually, pair_with_one_copy};
use serde_json::Value;

use crate::stage::{LONG, SOON, WORK, check, enable, export, number, one_to, owner, replica_host, wait_for_new_points};
use crate::stage::{primaries, put, replicas, text, workload};

/// The number of leadership moves.
const MOVES: usize = 6;

/// The longest time without a leader on a busy machine: far below an election (3 to 3.5 s).
const GAP_MAX_MS: u64 = 1_500;

#[test]
fn leadership_moves_quickly_and_only_to_eligible_hosts() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let at = r.first();
    let mut gaps = Vec::new();
    for round in 0..MOVES {
        let (old, status) = (owner(at), at.cli(["broker", "status"]));
        let next = r.data_nodes().find(|node| node.name() != old).unwrap();
        // The command works at any agent, including the witness.
        let moved = r.nodes()[round % 3].cli(["broker", "move", next.name()]);
        assert_eq!(moved["owner"], next.name());
        assert!(number(&moved["term"]) > number(&status["term"]), "{moved} {status}");
        gaps.push(number(&moved["gap_ms"]));
        assert_eq!(owner(next), next.name());
    }
    gaps.sort_unstable();
    println!("there was no acting leader for at most {gaps:?} ms");
    assert!(gaps[MOVES / 2] < GAP_MAX_MS, "{gaps:?}");

    let refused = |to: &str| at.try_cli(["broker", "move", to]).unwrap_err();
    assert_eq!((refused("rw").exit, refused("rw").code.as_str()), (3, "witness"));
    assert_eq!((refused("r9").exit, refused("r9").code.as_str()), (4, "not_found"));
    let present = owner(at);
    let other = r.data_nodes().find(|node| node.name() != present).unwrap();
    at.cli(["node", "drain", other.name()]);
    assert_eq!((refused(other.name()).exit, refused(other.name()).code.as_str()), (3, "drained"));
    at.cli(["node", "restore", other.name()]);
    // A move to the current leader does nothing.
    assert_eq!(at.cli(["broker", "move", &present])["gap_ms"], 0);
    other.lose();
    let asker = r.node(&present);
    let down = eventually(SOON, "the dead host to be refused", || {
        let failure = asker.try_cli(["broker", "move", other.name()]).unwrap_err();
        if failure.code == "node_down" { Ok(failure) } else { Err(failure.to_string()) }
    });
    assert_eq!(down.exit, 3);
    assert_eq!(owner(asker), present, "a refused command changes nothing");
}

#[test]
fn leader_hands_over_before_a_graceful_shutdown() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let old = r.node(&owner(r.first()));
    let next = r.data_nodes().find(|node| node.name() != old.name()).unwrap();
    let begun = Instant::now();
    let status = old.end_agent();
    let ended = begun.elapsed();
    let seen = next.cli(["broker", "status"]);
    println!("ended with {status} after {ended:?}; then {seen}");
    assert!(status.success());
    assert_eq!(seen["owner"], next.name(), "at the moment at which the process is gone: {seen}");
    old.start_and_wait();
    r.wait_formed();
    assert_eq!(owner(old), next.name(), "its return does not change the leader");
    assert_eq!(old.cli(["broker", "status"])["term"], seen["term"]);
}

fn state(at: &Node, node: &str) -> Value {
    entry(&at.cli(["node", "list"]), node)["state"].clone()
}

/// Replicates two VMs, and returns their names.
fn two_vms(p: &Cluster, r: &Cluster) -> [&'static str; 2] {
    pair_with_one_copy(p, r);
    let names = [WORK, "Second"];
    for name in names {
        put(&workload(name), p.first());
        enable(p.first(), name);
        wait_for_new_points(r.first(), name);
    }
    names
}

#[test]
fn drained_host_is_emptied_and_accepts_no_replicas_until_restored() {
    let r = replicas().node("r1").node("r2").node("r3").start();
    let p = primaries(&["p1"]).start();
    let names = two_vms(&p, &r);
    let r1 = r.first();
    // Put both replicas on the leader, so that the drain must move everything.
    let drained = owner(r1);
    for name in names {
        if replica_host(r1, name) != drained {
            r1.cli(["vm", "move", name, "--to", &drained, "--timeout", "60s"]);
        }
    }
    let other = r.nodes().iter().find(|node| node.name() != drained).unwrap();
    let done = other.cli(["node", "drain", &drained, "--timeout", "90s"]);
    assert_eq!((done["remaining"].clone(), done["owner"].clone()), (Value::Array(vec![]), Value::Bool(false)));
    assert_eq!(state(other, &drained), "drained");
    assert_ne!(owner(other), drained);
    for name in names {
        assert_ne!(replica_host(other, name), drained);
        assert_eq!(entry(&other.cli(["node", "list"]), &drained)["replicas"], 0);
        wait_for_new_points(other, name);
        let folder = r.folder().join(format!("drained-{name}"));
        export(other, name, None, &folder).unwrap();
        check(other, &folder);
    }
    let refused = other.try_cli(["vm", "move", WORK, "--to", &drained]).unwrap_err();
    assert_eq!((refused.exit, refused.code.as_str()), (3, "drained"));
    assert!(refused.remedy.unwrap().contains("node restore"));
    assert_eq!(other.cli(["node", "restore", &drained])["state"], "up");
    other.cli(["vm", "move", WORK, "--to", &drained, "--timeout", "60s"]);
    assert_eq!(replica_host(other, WORK), drained);
}

#[test]
fn incomplete_drain_names_the_remaining_replica_and_the_reason() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let _primary = one_to(&r);
    wait_for_new_points(r.first(), WORK);
    let (host_at, at) = (replica_host(r.first(), WORK), r.first());
    let other = r.data_nodes().find(|node| node.name() != host_at).unwrap().name().to_owned();
    at.cli(["node", "drain", &other]);
    let failure = at.try_cli(["node", "drain", &host_at, "--timeout", "60s"]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (1, "not_empty"), "{failure}");
    let message = failure.message;
    assert!(message.contains(WORK) && message.contains("is drained") && message.contains("witness"), "{message}");
    // The replica moves as soon as a destination is available.
    at.cli(["node", "restore", &other]);
    eventually(LONG, "the replica to move away", || replica_host(at, WORK) == other);
    assert_eq!(text(&at.cli(["node", "drain", &host_at])["node"]), host_at);
}

fn members(at: &Node) -> Vec<String> {
    at.cli(["node", "list"]).as_array().into_iter().flatten().map(|member| text(&member["node"])).collect()
}

#[test]
fn leaving_host_hands_over_replicas_and_leadership_and_can_rejoin() {
    let r = replicas().node("r1").node("r2").node("r3").start();
    let p = one_to(&r);
    wait_for_new_points(r.first(), WORK);
    // The leaving host is both replica host and leader.
    let leaving = r.node(&replica_host(r.first(), WORK));
    if owner(r.first()) != leaving.name() {
        r.first().cli(["broker", "move", leaving.name()]);
    }
    let stays = r.nodes().iter().find(|node| node.name() != leaving.name()).unwrap();
    let id = entry(&stays.cli(["node", "list"]), leaving.name())["id"].clone();
    let left = leaving.cli(["cluster", "leave", "--timeout", "90s"]);
    let aside = std::path::PathBuf::from(text(&left["set_aside"]));
    assert!(aside.starts_with(leaving.data_dir()) && aside.join("store").is_dir(), "{left}");
    assert!(!leaving.data_dir().join("enrolment").exists());
    let none = leaving.try_cli(["cluster", "status"]).unwrap_err();
    assert_eq!((none.exit, none.code.as_str()), (3, "no_cluster"));
    eventually(SOON, "the other hosts to stop listing it", || !members(stays).contains(&leaving.name().to_owned()));
    assert_ne!(owner(stays), leaving.name());
    assert_ne!(replica_host(stays, WORK), leaving.name());
    wait_for_new_points(stays, WORK);
    // After a restart the agent still waits for `cluster init` or `cluster join`.
    leaving.restart_agent();
    leaving.join_through(stays);
    r.wait_formed();
    assert_ne!(entry(&stays.cli(["node", "list"]), leaving.name())["id"], id, "an id is never used again");
    let folder = r.folder().join("after-the-return");
    export(stays, WORK, None, &folder).unwrap();
    check(stays, &folder);

    let refused = p.first().try_cli(["cluster", "leave"]).unwrap_err();
    assert_eq!((refused.exit, refused.code.as_str()), (3, "last_node"), "{refused}");
    assert!(refused.remedy.unwrap().contains("landfall cluster reset"));
    let lost = r.nodes().iter().find(|node| node.name() != stays.name()).unwrap();
    lost.lose();
    eventually(SOON, "the death to be noticed", || state(stays, lost.name()) != "up");
    let refused = stays.try_cli(["cluster", "leave"]).unwrap_err();
    assert_eq!((refused.exit, refused.code.as_str()), (3, "vote_needed"), "{refused}");
    assert!(members(stays).contains(&stays.name().to_owned()), "a refused command changes nothing");
    assert_eq!(state(stays, stays.name()), "up", "it is not drained either");
}
fn voters(at: &Node) -> Vec<String> {
    let list = at.cli(["node", "list"]);
    let votes = list.as_array().into_iter().flatten().filter(|member| member["role"] == "voter");
    votes.map(|member| text(&member["node"])).collect()
}

#[test]
fn long_absent_voter_is_replaced_and_returns_as_a_learner() {
    let r = replicas().node("r1").node("r2").node("r3").node("r4").start();
    let at = r.first();
    at.cli(["settings", "set", "node_down_after=2s"]);
    let three = eventually(LONG, "three voters", || match voters(at) {
        voters if voters.len() == 3 => Ok(voters),
        voters => Err(format!("{voters:?}")),
    });
    let votes = |node: &&Node| three.contains(&node.name().to_owned());
    let learner = r.nodes().iter().find(|node| !votes(node)).unwrap();
    let present = owner(at);
    let asker = r.node(&present);
    let gone = r.nodes().iter().find(|node| votes(node) && node.name() != present).unwrap();
    gone.lose();
    eventually(LONG, "the learner to vote instead", || {
        let voters = voters(asker);
        let replaced = voters.contains(&learner.name().to_owned()) && !voters.contains(&gone.name().to_owned());
        if replaced && voters.len() == 3 { Ok(()) } else { Err(format!("{voters:?}")) }
    });
    let term = asker.cli(["broker", "status"])["term"].clone();
    gone.start_and_wait();
    r.wait_formed();
    eventually(SOON, "its return", || state(asker, gone.name()) == "up");
    // Watch for longer than a reachable learner must wait to become a voter.
    let until = Instant::now() + Duration::from_secs(5);
    while Instant::now() < until {
        let voters = voters(asker);
        assert!(!voters.contains(&gone.name().to_owned()), "{voters:?}");
    }
    assert_eq!(asker.cli(["broker", "status"])["term"], term, "the term has not changed");
}
