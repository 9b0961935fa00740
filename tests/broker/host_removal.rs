//! Removing a host from the primary site.

use landfall_kit::process::{eventually, pair_with_one_copy};
use landfall_proto::id::Epoch;
use landfall_proto::message::data::Welcome;
use serde_json::Value;

use crate::protocol_client::Intruder;
use crate::stage::{LONG, SOON, WORK, check, enable, export, primaries, put, replicas, wait_for_new_points, workload};

#[test]
fn removed_primary_host_is_rejected_and_another_host_resumes_replication() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1", "p2", "p3"]).start();
    pair_with_one_copy(&p, &r);
    let (p1, p2, r1) = (p.node("p1"), p.node("p2"), r.first());
    let vm = workload(WORK);
    put(&vm, p2);
    enable(p2, WORK);
    let before = wait_for_new_points(r1, WORK);
    let table = r1.cli(["authorization", "list"]);
    // A session with an old epoch gets an answer if the caller is authorized, and changes nothing.
    let past = Epoch::from_number(1);
    let double = Intruder::as_node(p2, r1);
    assert!(matches!(double.tries(r1, &vm, past), Ok(Welcome::Moved(_))));

    p1.cli(["node", "remove", "p2"]);
    let refused = eventually(SOON, "the removed host to be refused", || match double.tries(r1, &vm, past) {
        Err(refused) => Ok(refused),
        Ok(welcome) => Err(format!("{welcome:?}")),
    });
    // A new connection is refused too.
    let again = Intruder::as_node(p2, r1).tries(r1, &vm, past);
    assert!(again.is_err(), "refused first ({refused}), then answered: {again:?}");

    // Move the VM to a host that is still a member.
    p2.lose();
    std::fs::rename(p2.vm_path().join(WORK), p1.vm_path().join(WORK)).unwrap();
    let shown = p1.wait_for(LONG, "p1 to send", ["vm", "show", WORK], |shown| {
        let sends = shown["primary_host"].as_str().is_some_and(|host| host.starts_with("p1"));
        sends && shown["last_point_at"].is_string()
    });
    assert_eq!(shown["rivals"], Value::Array(Vec::new()), "{shown}");
    assert!(wait_for_new_points(r1, WORK) > before);
    assert_eq!(r1.cli(["authorization", "list"]), table);
    let folder = r.folder().join("after-the-removal");
    export(r1, WORK, None, &folder).unwrap();
    check(r1, &folder);
}
