//! `authorization add --trusted`, on an entry and while any server is allowed.

use landfall_kit::process::{eventually, pair_with_one_copy};
use serde_json::json;

use crate::stage::{LONG, WORK, enable, primaries, put, replicas, wait_for_new_points, workload};

#[test]
fn granting_and_revoking_trust_in_a_site_does_not_interrupt_replication() {
    let (r, p) = (replicas().node("r1").start(), primaries(&["p1"]).start());
    let r1 = r.first();
    pair_with_one_copy(&p, &r);
    // A trust group of its own, so that falling back to the default one would stop the replica.
    r1.cli(["authorization", "add", p.cap(), "--trust-group", "T1"]);
    put(&workload(WORK), p.first());
    enable(p.first(), WORK);
    let before = r1.cli(["authorization", "list"]);
    assert!(before[0]["trust_group"] == "T1" && before[0]["trusted"].is_null(), "{before}");
    let mut trusted = before[0].clone();
    trusted["trusted"] = true.into();
    let add = |flag| r1.try_cli(["authorization", "add", p.cap(), flag]).map_err(|failure| failure.to_string());
    // A new site reaches its feature level within seconds.
    assert_eq!(eventually(LONG, "trust", || add("--trusted")), trusted);
    r1.restart_agent();
    eventually(LONG, "the trust after a restart", || r1.cli(["authorization", "list"]) == json!([trusted]));
    assert!(r1.call(["authorization", "list", "-o", "table"]).stdout.trim_end().ends_with("yes"));
    wait_for_new_points(r1, WORK);
    assert_eq!(add("--untrusted").unwrap(), before[0]);

    r1.cli(["settings", "set", "allowed_from_any_server=true", "default_storage_location=default"]);
    r1.cli(["authorization", "remove", p.cap(), "--yes"]);
    let said = r1.call(["authorization", "add", p.cap(), "--trusted", "-o", "table"]).stdout;
    assert!(said.contains("root here"), "{said}");
    assert_eq!(r1.cli(["authorization", "list"])[0]["trusted"], true);
}
