//! Injects faults on the leader, and checks that no other node takes the CAP address before the leader has lost it.

use std::time::{Duration, Instant};

use landfall_kit::process::{Node, eventually};

use crate::net::{CLIENTS, OWN};
use crate::stage::{ADDRESS, ADDRESS_V6, INTRUDER, Moved, NODES, OUTSIDE, PLAIN, Stage, give};
use crate::{LONG, can_run, failure_detection, median_and_max, rounds};

/// The address's lifetime in the kernel, plus a second for late expiry, a quarter of the lease, and the sampling error.
const GONE_WITHIN: Duration = Duration::from_millis(1000 + 1000 + 500 + 100);

/// A fault on the leader, and its repair.
struct Fault {
    name: &'static str,
    /// Whether the address expires in the kernel, because no agent can remove it.
    ends_by_itself: bool,
    hurt: fn(&Stage, &Node),
    heal: fn(&Stage, &Node),
}

/// Node losses come last, because a node that is lost often is quarantined.
const FAULTS: [Fault; 8] = [
    Fault {
        name: "told to give it away",
        ends_by_itself: false,
        hurt: |_, node| {
            let other = NODES.iter().find(|other| **other != node.name()).expect("three hosts");
            node.cli(["broker", "move", other]);
        },
        heal: |_, _| {},
    },
    Fault {
        name: "told to stop",
        ends_by_itself: false,
        hurt: |_, node| assert!(node.end_agent().success()),
        heal: |_, _| {},
    },
    Fault { name: "killed", ends_by_itself: true, hurt: |_, node| node.kill_agent(), heal: |_, _| {} },
    Fault {
        name: "stopped, and continued long after",
        ends_by_itself: true,
        hurt: |_, node| node.stop_agent(),
        heal: |_, node| node.continue_agent(),
    },
    Fault {
        name: "cut off",
        ends_by_itself: false,
        hurt: |stage, node| [OWN, CLIENTS].iter().for_each(|wire| stage.net.unplug(node.name(), wire)),
        heal: |stage, node| [OWN, CLIENTS].iter().for_each(|wire| stage.net.plug(node.name(), wire)),
    },
    Fault {
        name: "heard by nobody",
        ends_by_itself: false,
        hurt: |stage, node| stage.net.mute(node.name()),
        heal: |stage, node| stage.net.unmute(node.name()),
    },
    Fault {
        name: "without a link",
        ends_by_itself: false,
        hurt: |stage, node| stage.net.set(node.name(), CLIENTS, "down"),
        heal: |stage, node| stage.net.set(node.name(), CLIENTS, "up"),
    },
    Fault {
        name: "without the interface",
        ends_by_itself: false,
        hurt: |stage, node| stage.net.remove(node.name(), CLIENTS),
        heal: |stage, node| stage.net.connect(node.name(), CLIENTS),
    },
];

#[test]
fn at_most_one_host_holds_the_cap_address_through_every_fault() {
    if !can_run("at_most_one_host_holds_the_cap_address_through_every_fault") {
        return;
    }
    let stage = Stage::set();
    let mut figures: Vec<(&str, Vec<Moved>)> = Vec::new();
    for fault in &FAULTS {
        let moves = (0..rounds()).map(|_| fail(&stage, fault)).collect();
        figures.push((fault.name, moves));
    }
    check_leader_without_packet_sockets(&stage);
    check_lost_announcement_is_repeated(&stage);
    let (v4, v6) = ("10.78.0.50/32", format!("{ADDRESS_V6}/128"));
    check_address_conflict(&stage, stage.whole_without(PLAIN), v4);
    let owner = stage.whole_with(PLAIN);
    for address in [v4, &v6] {
        check_address_conflict(&stage, owner, address);
    }
    failure_detection::check_detection(&stage);
    stage.auditor.check();
    let (placed, located) = stage.client.check();
    let (samples, answers) = stage.auditor.counts();
    eprintln!("kernels asked {samples} times, agents {answers} times: never two holders, never two owners");
    for (what, count) in [("Place", placed), ("Locate", located)] {
        eprintln!("{what} through the address: {} answered, the longest after {:.1?}", count.times, count.longest);
        assert!(count.times > 20, "{what} was answered {} times", count.times);
    }
    print(&figures);
}

fn fail(stage: &Stage, fault: &Fault) -> Moved {
    let owner = stage.whole();
    let name = owner.name();
    let since = Instant::now();
    (fault.hurt)(stage, owner);
    let moved = stage.elsewhere(name, since);
    let lost = stage.auditor.lost_by(name, since).expect("the old owner to have lost it") - since;
    assert!(lost <= GONE_WITHIN, "{}: {name} had the address for {lost:?}", fault.name);
    if fault.ends_by_itself {
        // A process that resumes much later finds the address removed, and does not add it again.
        eventually(LONG, "two seconds more", || since.elapsed() > lost + Duration::from_secs(2));
    }
    (fault.heal)(stage, owner);
    let told = ["without a link", "without the interface"].contains(&fault.name);
    if told {
        let log = owner.log();
        assert!(log.contains("has lost the CAP's address"), "{}: {name} says so: {}", fault.name, owner.log_tail());
    }
    stage.whole();
    stage.auditor.check();
    eprintln!(
        "owner {}: the address at {} after {:.2?}, answers after {:.2?}, Place after {:.2?}, through any agent after {:.2?}",
        fault.name, moved.holder, moved.held, moved.answered, moved.placed, moved.placed_by_agents
    );
    moved
}

/// How long a client may take to learn where the address is: far less than the 5 to 40 s after which its
/// neighbour cache entry is refreshed.
const LEARNED_WITHIN: Duration = Duration::from_secs(3);

/// CAP_NET_ADMIN is enough to tell clients of both families where the address is.
fn check_leader_without_packet_sockets(stage: &Stage) {
    let owner = stage.whole_without(PLAIN);
    let learned = |node: &str| {
        let (at, right) = (stage.net.learned(OUTSIDE, ADDRESS_V6), stage.net.link_address(node));
        if at.as_ref() == Some(&right) {
            Ok(())
        } else {
            Err(format!("{ADDRESS_V6} is looked for at {at:?}, not {right}"))
        }
    };
    stage.net.greet(OUTSIDE, ADDRESS_V6);
    eventually(LONG, "the client to find the IPv6 address", || learned(owner.name()));
    let since = Instant::now();
    give(owner, PLAIN);
    let moved = stage.elsewhere(owner.name(), since);
    assert_eq!(moved.holder, PLAIN);
    let took = moved.answered.saturating_sub(moved.held);
    assert!(took < LEARNED_WITHIN, "the address answered {took:?} after {PLAIN} had it");
    // Without an announcement, it would take five seconds to distrust its cache entry, and three more to resolve it
    // again.
    eventually(LEARNED_WITHIN, "the client to have heard that it moved", || learned(PLAIN));
    let report = stage.whole().call(["doctor", "-o", "json"]);
    assert!(!report.stdout.contains("cap_address"), "{report}");
    eprintln!("owner without packet sockets: the address answered {took:.2?} after it had moved");
}

/// A client that misses the first two announcements finds the address through a later one.
fn check_lost_announcement_is_repeated(stage: &Stage) {
    let owner = stage.whole();
    let since = Instant::now();
    stage.net.unplug(OUTSIDE, CLIENTS);
    owner.kill_agent();
    let what = "another host to have the address";
    let (_, held) = eventually(LONG, what, || stage.auditor.taken_by_another(owner.name(), since));
    eventually(LONG, "the second announcement to be over", || held.elapsed() > Duration::from_millis(150));
    let plugged = Instant::now();
    stage.net.plug(OUTSIDE, CLIENTS);
    let (_, answered) =
        eventually(LONG, "the address to answer", || stage.client.answered_by_another(owner.name(), since));
    let took = answered - plugged;
    assert!(took < LEARNED_WITHIN, "the address answered {took:?} after the client could hear again");
    stage.whole();
}

/// If another machine has a CAP address, the leader raises an alarm and announces the address, but does not resign.
fn check_address_conflict(stage: &Stage, owner: &Node, address: &str) {
    let term = owner.cli(["broker", "status"])["term"].clone();
    stage.net.claim(INTRUDER, "add", address);
    for node in NODES {
        eventually(LONG, &format!("{node} to report the other holder"), || {
            let status = stage.r.node(node).try_cli(["broker", "status"]).map_err(|failure| failure.to_string())?;
            let same = status["term"] == term && status["owner"] == owner.name();
            assert!(same, "the leader stays: {status}");
            if status["cap_address"]["foreign"].is_string() { Ok(()) } else { Err(status.to_string()) }
        });
    }
    let report = owner.call(["doctor", "-o", "json"]);
    assert!(report.stdout.contains("cap_address_foreign"), "{report}");
    assert!(stage.auditor.holders() == [owner.name()], "it keeps {ADDRESS}");
    stage.net.claim(INTRUDER, "del", address);
    eventually(LONG, "the alarm to end", || owner.cli(["broker", "status"])["cap_address"]["foreign"].is_null());
    assert_eq!(owner.cli(["broker", "status"])["term"], term);
}

fn print(figures: &[(&str, Vec<Moved>)]) {
    eprintln!(
        "| owner | count | address elsewhere p50 / max | answers there p50 / max | Place p50 / max | through any agent |"
    );
    for (name, moves) in figures {
        let of = |pick: fn(&Moved) -> Duration| median_and_max(moves.iter().map(pick).collect());
        let (held, answered, placed) = (of(|m| m.held), of(|m| m.answered), of(|m| m.placed));
        let by_agents = of(|m| m.placed_by_agents);
        eprintln!("| {name} | {} | {held} | {answered} | {placed} | {by_agents} |", moves.len());
    }
}
