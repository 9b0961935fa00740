//! Rotation of the replica site's CA during replication. Absent hosts and peers are reported, and catch up later.

use landfall_kit::process::{Cluster, Node, eventually, pair_with_one_copy};
use serde_json::{Value, json};

use crate::protocol_client::Intruder;
use crate::stage::{
    LANDFALL, LONG, R_CAP, SOON, WORK, check, enable, export, findings, named_primaries, owner, primaries, put,
    replicas, text, wait_for_new_points, workload,
};

const Q_CAP: &str = "q-broker-cap.contoso.test";

/// Returns the CA that the site of `node` has pinned for the site `cap`.
pub fn pinned(node: &Node, cap: &str) -> Result<Value, String> {
    let peers = node.try_cli(["peer", "list"]).map_err(|failure| failure.to_string())?;
    let peer = peers.as_array().into_iter().flatten().find(|peer| peer["cap"] == cap);
    peer.map(|peer| peer["ca_key"].clone()).ok_or_else(|| peers.to_string())
}

/// Returns the site's CAs according to `node`.
pub fn ca(node: &Node) -> Result<Value, String> {
    Ok(node.try_cli(["cluster", "status"]).map_err(|failure| failure.to_string())?["ca"].clone())
}

/// Waits until the site of `node` has pinned `ca` for the site `cap`.
pub fn follows(node: &Node, cap: &str, ca: &Value) {
    eventually(LONG, &format!("{} to follow {cap} to {ca}", node.name()), || match pinned(node, cap)? {
        now if now == *ca => Ok(()),
        now => Err(now.to_string()),
    });
}

#[test]
fn ca_rotation_survives_agent_kills_and_replication_continues() {
    let r = replicas().node("r1").node("r2").node("r3").witness("rw").start();
    let p = primaries(&["p1", "p2"]).start();
    let q = named_primaries("Cluster-Q", Q_CAP, &["q1"]).start();
    pair_with_one_copy(&p, &r);
    landfall_kit::process::pair(&q, &r);
    let (p1, r1, rw, q1) = (p.first(), r.first(), r.node("rw"), q.first());
    let vm = workload(WORK);
    put(&vm, p1);
    enable(p1, WORK);
    wait_for_new_points(r1, WORK);
    let before = ca(r1).unwrap();
    let old = before["present"].clone();
    assert_eq!((pinned(p1, R_CAP), &before["rotation"]), (Ok(old.clone()), &Value::Null));
    // Created before the rotation, and used after it.
    let token = r1.create_token(&[]);
    let double = Intruder::as_node(r.node("r2"), r1);
    double.probes(r1).expect("a certificate of the old CA is accepted");
    // One member and one peer are down.
    rw.lose();
    q1.lose();

    let next = begin(&r, &old);
    kill_agents_during_rotation(&r, &p, &next);
    wait_for_new_points(r1, WORK);
    follows(p1, R_CAP, &next);
    check_rotation_waits_for_absent_hosts(&r, &next);
    double.probes(r1).expect("both CAs are valid until the rotation ends");

    let done = r.node("r3").cli(["cluster", "rotate-ca", "--finish", "--wait"]);
    assert_eq!((&done["ca"]["present"], &done["ca"]["rotation"]), (&next, &Value::Null), "{done}");
    assert_eq!(done["given_up"].as_array().map(Vec::len), Some(2), "{done}");
    let refused = eventually(SOON, "the old certificate to be refused", || match double.probes(r1) {
        Err(refused) => Ok(refused),
        Ok(()) => Err("answered".to_owned()),
    });
    let again = double.probes_anew(r1);
    assert!(again.is_err(), "refused first ({refused}), then answered");
    let before = wait_for_new_points(r1, WORK);
    follows(p1, R_CAP, &next);
    follows(p.node("p2"), R_CAP, &next);

    the_peer_comes_back(q1, &next);
    the_witness_comes_back(&r);
    an_old_token_still_joins(&r, &token);
    assert!(wait_for_new_points(r1, WORK) > before);
    let folder = r.folder().join("after-the-rotation");
    export(r1, WORK, None, &folder).unwrap();
    check(r1, &folder);
    check_rotation_finishes_automatically(&r, &p, &q, &next);
    assert!(wait_for_new_points(r1, WORK) > before);
}

/// Starts the rotation at a host that is not the leader, and returns the new CA.
fn begin(r: &Cluster, old: &Value) -> Value {
    let owner = owner(r.first());
    let other = r.data_nodes().find(|node| node.name() != owner).unwrap();
    let refused = other.try_cli(["cluster", "rotate-ca", "--finish"]).unwrap_err();
    assert_eq!((refused.exit, refused.code.as_str()), (3, "no_rotation"), "{refused}");
    let plan = other.cli(["cluster", "rotate-ca", "--dry-run"]);
    assert_eq!((&plan["rotated"], &plan["missed"]), (&json!(false), &json!([])), "{plan}");
    let begun = other.cli(["cluster", "rotate-ca"]);
    assert_eq!((&begun["rotated"], &begun["ca"]["present"]), (&json!(true), old), "{begun}");
    let refused = other.try_cli(["cluster", "rotate-ca"]).unwrap_err();
    assert_eq!((refused.exit, refused.code.as_str()), (3, "rotation_under_way"), "{refused}");
    begun["ca"]["rotation"]["next"].clone()
}

/// Kills the leader during the rotation, then every other data host and the primary site's agents.
fn kill_agents_during_rotation(r: &Cluster, p: &Cluster, next: &Value) {
    let first = owner(r.first());
    r.node(&first).kill_agent();
    r.node(&first).restart_agent();
    for node in r.data_nodes().filter(|node| node.name() != first).chain(p.nodes()) {
        node.kill_agent();
        node.restart_agent();
    }
    for node in r.data_nodes() {
        node.wait_ready();
        eventually(LONG, &format!("{} to have a certificate of the new CA", node.name()), || {
            let ca = ca(node)?;
            let rotation = &ca["rotation"];
            let renewed = rotation["renewed"].as_array().is_some_and(|nodes| nodes.contains(&json!(node.name())));
            if renewed && rotation["next"] == *next { Ok(()) } else { Err(ca.to_string()) }
        });
    }
}

fn check_rotation_waits_for_absent_hosts(r: &Cluster, next: &Value) {
    let r1 = r.first();
    let status = eventually(LONG, "all reachable members and peers to use the new CA", || {
        let ca = ca(r1)?;
        let rotation = &ca["rotation"];
        let waits = (&rotation["waits_for_nodes"], &rotation["waits_for_peers"]);
        if waits == (&json!(["rw"]), &json!([Q_CAP])) { Ok(ca) } else { Err(ca.to_string()) }
    });
    assert_eq!(status["rotation"]["next"], *next);
    let failure = r1.try_cli(["cluster", "rotate-ca", "--dry-run"]).unwrap_err();
    assert_eq!(failure.code, "rotation_under_way", "{failure}");
    let found = eventually(LONG, "the doctor to name them", || {
        let found = findings(r1, &["ca_rotation_node", "ca_rotation_peer"])?;
        let mut named: Vec<_> = found.iter().map(|finding| (text(&finding["code"]), text(&finding["about"]))).collect();
        named.sort();
        let away = [("ca_rotation_node", "rw"), ("ca_rotation_peer", Q_CAP)];
        if named == away.map(|(code, about)| (code.to_owned(), about.to_owned())) {
            Ok(found)
        } else {
            Err(format!("{found:?}"))
        }
    });
    assert!(json!(found).to_string().contains("rotate-ca --finish"), "{found:?}");
}

/// The peer was down for the whole rotation.
fn the_peer_comes_back(q1: &Node, next: &Value) {
    q1.start_and_wait();
    follows(q1, R_CAP, next);
    let followed = q1.events().iter().any(|event| event["kind"] == "peer_ca");
    assert!(followed, "it is notified: {:?}", q1.events());
}

/// The witness's certificate is no longer valid, so it rejoins with a token and keeps its ID.
fn the_witness_comes_back(r: &Cluster) {
    let (r1, rw) = (r.first(), r.node("rw"));
    let id = r1.cli(["node", "show", "rw"])["id"].clone();
    rw.start_and_wait();
    let token = r1.create_token(&["--witness"]);
    let status = rw.try_cli(["cluster", "status"]).unwrap();
    assert_eq!(status["quorate"], json!(false), "no member talks to it: {status}");
    rw.cli(["cluster", "join", &token]);
    rw.wait_for(LONG, "the witness to take part", ["cluster", "status"], |status| status["quorate"] == json!(true));
    assert_eq!(r1.cli(["node", "show", "rw"])["id"], id);
    assert_eq!(ca(rw).unwrap()["present"], ca(r1).unwrap()["present"]);
}

fn an_old_token_still_joins(r: &Cluster, token: &str) {
    let spare = Cluster::of(LANDFALL, "spare", R_CAP).node("r4").create();
    spare.start_agents();
    let r4 = spare.first();
    r4.cli(["cluster", "join", token]);
    assert_eq!(ca(r4).unwrap()["present"], ca(r.first()).unwrap()["present"]);
    r.first().cli(["node", "drain", "r4"]);
    r4.cli(["cluster", "leave", "--force"]);
}

/// With all hosts and peers up, a rotation takes one command.
fn check_rotation_finishes_automatically(r: &Cluster, p: &Cluster, q: &Cluster, before: &Value) {
    let done = eventually(LONG, "the rotation to finish automatically", || {
        let answer = r.first().try_cli(["cluster", "rotate-ca", "--timeout", "120s"]);
        answer.map_err(|failure| failure.to_string())
    });
    let next = &done["ca"]["present"];
    assert!(next != before && done["ca"]["rotation"].is_null(), "{done}");
    for node in [p.first(), q.first()] {
        follows(node, R_CAP, next);
    }
}
