//! A node joins the in-sync set, and what it or its holder should hear of that is lost on the way.

use landfall_kit::process::{Cluster, Node, NodeSpec, eventually};

use crate::links::Lines;
use crate::oracle::every_member_has_what_was_acknowledged;
use crate::setup::{held_by, in_sync, in_sync_at, members, replicated};
use crate::stage::{LONG, SOON, WORK, goes_on, holder, newest, number, owner, replicas, testing, workload};

/// For twice as long a holder that hears nothing counts what it says as acknowledged: as long as the schedule needs.
const LEASE_MS: i64 = 6000;

/// So much of the copy goes over before it stands still: most of it, so that the rest is through while the holder counts.
const MOST_BYTES: usize = 35 << 20;

/// What the node that copies writes to its log where its session breaks off and it has everything.
const WAITS: &str = "waiting for the replica host to commit it";

/// What it writes there where it begins again.
const FAILED: &str = "copying a replica here failed";

/// A node that owns the CAP and has no room for replicas, and two that have it. What each says to another can be lost.
struct Stage {
    r: Cluster,
    lines: Lines,
}

impl Stage {
    fn set() -> Self {
        let mut specs: Vec<NodeSpec> = ["r1", "r2", "r3"].map(|name| testing(name, "lease_ms", LEASE_MS.into())).into();
        specs[0].config.insert("storage".into(), toml::Value::Array(Vec::new()));
        let mut lines = Lines::default();
        let r = lines.start(replicas(), specs);
        Self { r, lines }
    }

    /// The owner of the CAP, the node that holds the replica, and the one that is to join it.
    fn cast(&self) -> (&Node, &Node, &Node) {
        let (owner, held) = (self.r.first(), self.r.node(&holder(self.r.first(), WORK)));
        let joiner = self.r.nodes().iter().find(|node| ![owner.name(), held.name()].contains(&node.name()));
        (owner, held, joiner.unwrap())
    }

    /// Replicates the workload to one node and has the other copy it, until most is there and the rest stands still.
    fn most_is_copied(&self) -> Cluster {
        self.r.first().cli(["settings", "set", "copies=1"]);
        let p = replicated(&self.r, 1);
        assert_eq!(owner(self.r.first()), "r1");
        let (owner, held, joiner) = self.cast();
        let way = &self.lines.data[held.name()];
        way.stop_to_after(joiner, MOST_BYTES);
        owner.cli(["settings", "set", "copies=2"]);
        eventually(LONG, "most of the copy", || match way.has_stopped_to(joiner) {
            true => Ok(()),
            false => Err("not yet"),
        });
        p
    }
}

#[test]
fn joining_copy_has_every_acknowledged_point_if_replica_host_misses_the_join() {
    let stage = Stage::set();
    let p = stage.most_is_copied();
    let Stage { r, lines: Lines { control, data } } = &stage;
    let (owner, held, joiner) = stage.cast();
    let told = || number(&p.first().cli(["vm", "show", WORK])["durable_point"]["point"]);
    // The owner hears the holder for as long as the copy takes, and the holder hears no entry and no answer of the owner.
    control[held.name()].lose_from(owner);
    control[owner.name()].leave_unanswered(held);
    data[held.name()].heal();
    // The owner is not asked: it would wait for the holder for most of the time in which that still acknowledges.
    eventually(SOON, "the joiner to be in the set", || match members(joiner) {
        Ok(members) if members.len() == 2 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let before = told();
    // What the holder acknowledges now is what the schedule is about.
    eventually(SOON, "a point that is acknowledged meanwhile", || {
        let now = told();
        if now > before { Ok(()) } else { Err(now.to_string()) }
    });
    assert_eq!(members(held), Ok(vec![held.name().to_owned()]), "the holder has not heard of it");
    assert_eq!(members(joiner).map(|members| members.len()), Ok(2), "nobody has left the set");
    held.lose();
    let acknowledged = told();
    // What the primary would send next must not hide what is missing.
    p.first().stop_agent();
    stage.lines.heal();

    held_by(owner, joiner.name());
    eventually(LONG, "the last acknowledged point", || match newest(owner, WORK) {
        Ok(point) if point >= acknowledged => Ok(()),
        other => Err(format!("{other:?}, not {acknowledged}")),
    });
    in_sync_at(owner, &[joiner.name()]);
    p.first().continue_agent();
    goes_on(owner, WORK);
    held.start();
    held.wait_ready();
    in_sync(owner, 2);
    goes_on(owner, WORK);
    every_member_has_what_was_acknowledged(&p, r, owner);
}

#[test]
fn complete_joining_copy_waits_for_the_commit_after_its_session_breaks() {
    let stage = Stage::set();
    let p = stage.most_is_copied();
    let Stage { r, lines: Lines { control, data } } = &stage;
    let (owner, held, joiner) = stage.cast();
    // Holder and owner do not hear each other: what the holder would commit has to wait.
    control[held.name()].lose_from(owner);
    control[owner.name()].lose_from(held);
    data[held.name()].heal();
    let in_place = joiner.storage_path().join(workload(WORK).uuid().to_string());
    eventually(SOON, "the copy to be in its place", || if in_place.exists() { Ok(()) } else { Err("not yet") });
    // It says that it has everything, and hears nothing any more.
    data[held.name()].lose_to(joiner);
    eventually(LONG, "the session to break off", || match joiner.log().contains(WAITS) {
        true => Ok(()),
        false => Err(joiner.log().lines().last().unwrap_or_default().to_owned()),
    });
    assert_eq!(members(owner), Ok(vec![held.name().to_owned()]), "nothing is committed");
    // It may have asked a moment before its holder knew of the copy, and was refused then.
    let failed = || joiner.log().matches(FAILED).count();
    let before = failed();
    stage.lines.heal();

    in_sync(owner, 2);
    goes_on(owner, WORK);
    assert_eq!(failed(), before, "nothing is copied a second time");
    assert!(!owner.events().iter().any(|event| event["kind"] == "copy_given_up"));
    every_member_has_what_was_acknowledged(&p, r, owner);
}
