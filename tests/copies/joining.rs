//! A host joins the in-sync set while messages to it or to the replica host are lost.

use landfall_kit::process::{Cluster, Node, NodeSpec, eventually};

use crate::links::Links;
use crate::oracle::every_member_has_what_was_acknowledged;
use crate::setup::{held_by, in_sync, in_sync_at, members, replicated};
use crate::stage::{LONG, SOON, WORK, newest, number, owner, replica_host, replicas, wait_for_new_points, workload};

/// An isolated replica host keeps acknowledging for two leases, which must cover the scenario.
const LEASE_MS: i64 = 6000;

/// The bytes copied before the transfer stalls. The rest must fit within the replica host's lease.
const MOST_BYTES: usize = 35 << 20;

/// The joining host logs this if its session breaks after the copy is complete.
const WAITS: &str = "waiting for the replica host to commit it";

/// The joining host logs this if it must restart the copy.
const FAILED: &str = "copying a replica here failed";

/// A leader without replica storage and two hosts with it, connected by links that can drop packets.
struct Stage {
    r: Cluster,
    links: Links,
}

impl Stage {
    fn set() -> Self {
        let mut specs: Vec<NodeSpec> =
            ["r1", "r2", "r3"].map(|name| NodeSpec::new(name).with_testing(&format!("lease_ms = {LEASE_MS}"))).into();
        specs[0].config.insert("storage".into(), toml::Value::Array(Vec::new()));
        let mut links = Links::default();
        let r = links.start(replicas(), specs);
        Self { r, links }
    }

    /// Returns the leader, the replica host and the joining host.
    fn cast(&self) -> (&Node, &Node, &Node) {
        let (owner, held) = (self.r.first(), self.r.node(&replica_host(self.r.first(), WORK)));
        let joiner = self.r.nodes().iter().find(|node| ![owner.name(), held.name()].contains(&node.name()));
        (owner, held, joiner.unwrap())
    }

    /// Replicates the workload to one host, and stalls the second copy when most of it is transferred.
    fn most_is_copied(&self) -> Cluster {
        self.r.first().cli(["settings", "set", "copies=1"]);
        let p = replicated(&self.r, 1);
        assert_eq!(owner(self.r.first()), "r1");
        let (owner, held, joiner) = self.cast();
        let way = &self.links.data[held.name()];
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
fn new_copy_has_all_acknowledged_recovery_points_even_if_replica_host_misses_its_admission() {
    let stage = Stage::set();
    let p = stage.most_is_copied();
    let Stage { r, links: Links { control, data } } = &stage;
    let (owner, held, joiner) = stage.cast();
    let told = || number(&p.first().cli(["vm", "show", WORK])["durable_point"]["point"]);
    // The leader still receives from the replica host, but its entries and answers are dropped.
    control[held.name()].lose_from(owner);
    control[owner.name()].leave_unanswered(held);
    data[held.name()].heal();
    // Do not ask the leader: it would wait for the replica host for most of that host's lease.
    eventually(SOON, "the joining host to be in the in-sync set", || match members(joiner) {
        Ok(members) if members.len() == 2 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let before = told();
    // The test is about the points that the replica host acknowledges now.
    eventually(SOON, "a point that is acknowledged meanwhile", || {
        let now = told();
        if now > before { Ok(()) } else { Err(now.to_string()) }
    });
    assert_eq!(members(held), Ok(vec![held.name().to_owned()]), "the replica host has not learned of it");
    assert_eq!(members(joiner).map(|members| members.len()), Ok(2), "no host has left the in-sync set");
    held.lose();
    let acknowledged = told();
    // Suspend the primary, so that new points cannot hide a missing one.
    p.first().stop_agent();
    stage.links.heal();

    held_by(owner, joiner.name());
    eventually(LONG, "the last acknowledged point", || match newest(owner, WORK) {
        Ok(point) if point >= acknowledged => Ok(()),
        other => Err(format!("{other:?}, not {acknowledged}")),
    });
    in_sync_at(owner, &[joiner.name()]);
    p.first().continue_agent();
    wait_for_new_points(owner, WORK);
    held.start_and_wait();
    in_sync(owner, 2);
    wait_for_new_points(owner, WORK);
    every_member_has_what_was_acknowledged(&p, r, owner);
}

#[test]
fn finished_replica_copy_is_not_resent_if_its_connection_breaks_before_it_is_marked_in_sync() {
    let stage = Stage::set();
    let p = stage.most_is_copied();
    let Stage { r, links: Links { control, data } } = &stage;
    let (owner, held, joiner) = stage.cast();
    // Partition the replica host from the leader, so that its commit must wait.
    control[held.name()].lose_from(owner);
    control[owner.name()].lose_from(held);
    data[held.name()].heal();
    let in_place = joiner.storage_path().join(workload(WORK).uuid().to_string());
    eventually(SOON, "the copy to be installed", || if in_place.exists() { Ok(()) } else { Err("not yet") });
    // The joining host reports completion, but gets no answer.
    data[held.name()].lose_to(joiner);
    eventually(LONG, "the session to be interrupted", || match joiner.log().contains(WAITS) {
        true => Ok(()),
        false => Err(joiner.log().lines().last().unwrap_or_default().to_owned()),
    });
    assert_eq!(members(owner), Ok(vec![held.name().to_owned()]), "nothing is committed");
    // It may have asked a moment before its replica host knew of the copy, and was refused then.
    let failed = || joiner.log().matches(FAILED).count();
    let before = failed();
    stage.links.heal();

    in_sync(owner, 2);
    wait_for_new_points(owner, WORK);
    assert_eq!(failed(), before, "nothing is copied a second time");
    assert!(!owner.events().iter().any(|event| event["kind"] == "copy_given_up"));
    every_member_has_what_was_acknowledged(&p, r, owner);
}
