//! `doctor` on real sites: no findings if they are healthy, and faults reported within the timeout.

use std::time::Duration;

use landfall_kit::process::{Cluster, Node, eventually, pair_with_one_copy, quick};
use serde_json::{Value, json};

use crate::stage::{LANDFALL, LONG, R_CAP, SLACK, WORK, primaries, replicas, workload};

/// Returns the report, the exit code and the duration of `doctor`.
fn doctor(node: &Node, timeout: &str) -> (Value, i32, Duration) {
    let answer = node.call(["doctor", "--timeout", timeout, "-o", "json"]);
    assert!(matches!(answer.code, Some(0 | 1)), "{answer}");
    (serde_json::from_str(&answer.stdout).unwrap(), answer.code.unwrap(), answer.took)
}

fn codes(report: &Value) -> Vec<&str> {
    report["findings"].as_array().unwrap().iter().map(|finding| finding["code"].as_str().unwrap()).collect()
}

/// Waits until doctor at `node` finds exactly this.
fn wait_for_findings(node: &Node, expected: &[&str]) -> Value {
    eventually(LONG, &format!("doctor at {} to find {expected:?}", node.name()), || {
        let (report, code, _) = doctor(node, "15s");
        let right = codes(&report) == expected && code == i32::from(!expected.is_empty());
        if right { Ok(report) } else { Err(report.to_string()) }
    })
}

#[test]
fn diagnostics_pass_healthy_sites_and_report_static_addresses_and_unreachable_hosts() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    let (r1, p1) = (r.first(), p.first());
    workload(WORK).adapter_list("addresses", &["10.1.0.5/16"]).create_in(&p1.vm_path()).unwrap();
    eventually(LONG, "the VM to be found", || p1.try_cli(["vm", "show", WORK]).map_err(|failure| failure.to_string()));
    p1.cli(["vm", "enable", WORK, "--to", R_CAP, "--frequency", "30"]);

    let report = wait_for_findings(r1, &["static_adapter"]);
    assert_eq!((&report["level"], &report["findings"][0]["about"]), (&"warning".into(), &WORK.into()), "{report}");
    assert!(report["findings"][0]["remedy"].as_str().unwrap().starts_with("landfall network set"), "{report}");
    r1.cli(["network", "map", "add", "10.1.0.0/16", "10.9.0.0/16"]);
    for node in [r1, p1] {
        let report = wait_for_findings(node, &[]);
        assert_eq!(report["level"], "ok", "{report}");
        // These include four connectivity checks to the other site's only agent.
        assert!(report["checks"].as_u64().unwrap() > 10, "{report}");
    }
    let text = r1.call(["doctor", "-o", "table"]);
    assert!(text.code == Some(0) && text.stdout.starts_with("ok: no fault found"), "{text}");

    // An agent whose advertised control address is unreachable is reached through a connection that it opened.
    let mut spec = quick("q1");
    spec.config.insert("advertise".to_owned(), "127.0.0.1:9".into());
    let q = Cluster::of(LANDFALL, "Cluster-Q", "q-broker-cap.contoso.test").spec(spec).start();
    pair_with_one_copy(&q, &r);
    let report = wait_for_findings(q.first(), &[]);
    let heard = json!([{"from": "r1.contoso.test", "to": "q1", "port": "control", "route": "heard"}]);
    assert_eq!(report["routes"], heard, "{report}");
    r1.cli(["peer", "remove", "q-broker-cap.contoso.test"]);
    wait_for_findings(r1, &[]);

    // A lost host is reported by the other site within the timeout.
    p1.lose();
    let (report, code, took) = doctor(r1, "8s");
    assert!(codes(&report).starts_with(&["unreachable_control", "unreachable_data"]) && code == 1, "{report}");
    assert!(report["findings"][0]["about"].as_str().unwrap().ends_with("-> p1.contoso.test"), "{report}");
    assert!(report["findings"][0]["remedy"].as_str().unwrap().starts_with("allow UDP to 127.0.0.1:"), "{report}");
    let (_, _, hurried) = doctor(r1, "1s");
    for (took, most) in [(took, 8), (hurried, 1)] {
        assert!(took < Duration::from_secs(most) + SLACK, "{took:?} of {most} s");
    }
}

#[test]
fn diagnostics_stop_waiting_for_a_lost_site_that_shares_no_vm() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    p.first().lose();
    let report = eventually(LONG, "doctor to skip the lost site", || {
        let (report, ..) = doctor(r.first(), "2s");
        if report.to_string().contains("no answer since") { Ok(report) } else { Err(report.to_string()) }
    });
    assert!(codes(&report).contains(&"unreachable_control") && !codes(&report).contains(&"peer_silent"), "{report}");
}

#[test]
fn diagnostics_check_a_host_that_has_not_joined_a_cluster_yet() {
    let r = replicas().node("r1").create();
    r.start_agents();
    let r1 = r.first();
    assert_eq!(wait_for_findings(r1, &["no_cluster"])["level"], "warning");

    r1.stop_vm_service();
    let report = wait_for_findings(r1, &["vm_service", "no_cluster"]);
    r1.continue_vm_service();
    assert_eq!((&report["level"], &report["findings"][0]["about"]), (&"critical".into(), &"r1".into()), "{report}");
    assert!(report["findings"][0]["message"].as_str().unwrap().contains("VM service is stopped"), "{report}");
}
