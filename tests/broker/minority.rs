//! A sender that is partitioned from its site keeps replicating until another host becomes the sender.

use landfall_kit::process::{eventually, pair_with_one_copy};
use serde_json::Value;

use crate::stage::{
    LONG, WORK, check, enable, export, newest, number, primaries, put, replicas, text, wait_for_new_points, workload,
};

#[test]
fn primary_host_in_a_minority_partition_replicates_until_another_host_takes_over() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1", "p2"]).witness("pw").start();
    pair_with_one_copy(&p, &r);
    let (p1, p2, r1) = (p.node("p1"), p.node("p2"), r.first());
    let away = ["p2", "pw"].map(|name| p.node(name));
    put(&workload(WORK), p1);
    enable(p1, WORK);
    wait_for_new_points(r1, WORK);

    // Without quorum p1 commits nothing, but remains the only sender.
    away.iter().for_each(|node| node.stop_agent());
    wait_for_new_points(r1, WORK);
    // The request may stay in its log and commit later, so use one that changes nothing.
    let failure = p1.try_cli(["vm", "set", WORK, "--recovery-points", "4"]).unwrap_err();
    assert_eq!(failure.exit, 5, "{failure}");
    let epoch = number(&p1.cli(["vm", "show", WORK])["sender_epoch"]);

    // Isolate p1 instead and start the VM on p2, which becomes the sender with a higher epoch.
    p1.freeze();
    away.iter().for_each(|node| node.continue_agent());
    let copy = put(&workload(WORK), p2);
    let sends = || {
        let shown = p2.try_cli(["vm", "show", WORK]).map_err(|failure| failure.to_string())?;
        let p2_sends = shown["primary_host"].as_str().is_some_and(|host| host.starts_with("p2"));
        if p2_sends && shown["fault"].is_null() { Ok(shown) } else { Err(shown.to_string()) }
    };
    let shown = eventually(LONG, "the other host to send", sends);
    assert!(number(&shown["sender_epoch"]) > epoch, "{shown}");
    let told = |event: &&Value| {
        event["message"].as_str().is_some_and(|told| told.ends_with("is now replicated from this host"))
    };
    let roles = p2.events().iter().filter(told).count();
    assert_eq!(roles, 1, "it keeps retrying, and commits only what its leader accepts");
    let before = wait_for_new_points(r1, WORK);

    // p1 returns with its VM, which is now on two hosts. Its data in flight must be rejected.
    p1.thaw();
    p1.wait_for(LONG, "the conflict to be seen", ["vm", "show", WORK], |shown| {
        shown["rivals"] == Value::from(vec!["p1"])
    });
    assert!(newest(r1, WORK).unwrap() >= before);
    std::fs::remove_dir_all(p1.vm_path().join(WORK)).unwrap();
    p2.wait_for(LONG, "the conflict to end", ["vm", "show", WORK], |shown| shown["rivals"] == Value::Array(Vec::new()));
    wait_for_new_points(r1, WORK);
    assert!(text(&p1.cli(["vm", "show", WORK])["primary_host"]).starts_with("p2"));
    let folder = r.folder().join("of-the-new-sender");
    export(r1, WORK, None, &folder).unwrap();
    check(r1, &folder);
    assert!(copy.exists());
}
