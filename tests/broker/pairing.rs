//! Pairing with `--authorize`, and the advice of `doctor` if failback is not authorized.

use serde_json::Value;

use crate::stage::{P_CAP, R_CAP, WORK, enable, primaries, put, replicas, workload};

#[test]
fn pairing_with_an_authorizing_code_allows_replication_and_diagnostics_flag_missing_failback() {
    let (r, p) = (replicas().node("r1").start(), primaries(&["p1"]).start());
    let (r1, p1) = (r.first(), p.first());
    let invited = r1.cli(["peer", "invite", "--authorize"]);
    let code = invited["code"].as_str().unwrap();
    assert_eq!(r1.cli(["token", "list"])[0]["kind"], "pair_and_authorize");
    assert_eq!(r1.cli(["settings", "show"])["settings"]["replication_enabled"], false, "not before the code is used");

    p1.cli(["peer", "accept", code]);
    put(&workload(WORK), p1);
    enable(p1, WORK);
    assert_eq!(r1.cli(["authorization", "list"])[0]["primary"], P_CAP);
    let doctor = || serde_json::from_str::<Value>(&p1.call(["doctor", "-o", "json"]).stdout).unwrap();
    let report = doctor();
    assert_eq!((&report["advice"][0]["code"], &report["advice"][0]["about"]), (&"no_way_home".into(), &R_CAP.into()));
    assert!(!report["findings"].to_string().contains("no_way_home"), "the exit code stays: {report}");
    let text = p1.call(["doctor", "-o", "table"]);
    assert!(text.stdout.contains("would be unable to fail back"), "{text}");

    p1.cli(["peer", "accept", code, "--authorize"]);
    assert!(!doctor()["advice"].to_string().contains("no_way_home"));
    let planned = ["failover", "planned", WORK, "--yes", "--timeout", "55s"];
    let refused = p1.try_cli(planned).unwrap_err();
    assert_eq!(refused.code, "not_trusted", "an authorization alone must not run the site's commands: {refused}");
    r1.cli(["authorization", "add", P_CAP, "--trusted"]);
    p1.cli(planned);
    r1.cli(["failover", "reverse", WORK, "--timeout", "55s"]);

    // A second run preserves the operator's changes to an entry.
    p1.cli(["authorization", "add", R_CAP, "--trusted"]);
    p1.cli(["peer", "accept", code, "--authorize"]);
    assert_eq!(p1.cli(["authorization", "list"])[0]["trusted"], true);
}
