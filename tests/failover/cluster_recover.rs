//! `cluster recover` during a failover: the VM never runs at both sites, and finally runs at one.

use std::time::{Duration, Instant};

use landfall_kit::process::{Cluster, Node, NodeSpec, eventually, pair_with_one_copy, quick};

use crate::stage::{
    LANDFALL, LONG, P_CAP, R_CAP, WORK, at_step, begin_to_stop, enable, failover, goes_on, guests, lingering, records,
    refused, run_images, runs, status,
};

/// The number of attempts to reach the release before the replica site notices that it has lost quorum.
const TRIES: usize = 10;

/// The replica's cluster and the primary's, each with a second voter; the VM has been replicated for a while.
fn replicated(second: &str) -> (Cluster, Cluster, std::path::PathBuf) {
    let spec = if second.ends_with('w') { NodeSpec::witness(second) } else { quick(second) };
    let (r, p) = (Cluster::of(LANDFALL, "Cluster-R", R_CAP), Cluster::of(LANDFALL, "Cluster-P", P_CAP));
    let (r, p) = (r.spec(quick("r1")), p.spec(quick("p1")));
    let (r, p) = if second.starts_with('r') { (r.spec(spec), p) } else { (r, p.spec(spec)) };
    let (r, p) = (r.start(), p.start());
    pair_with_one_copy(&p, &r);
    let folder = lingering(&gate(p.first())).create_in(&p.first().vm_path()).unwrap();
    runs(p.first());
    enable(&p, &["--timeout", "55s"]);
    goes_on(r.first());
    (r, p, folder)
}

/// The VM does not stop until this file exists.
fn gate(p1: &Node) -> std::path::PathBuf {
    p1.vm_path().with_file_name("may-stop")
}

/// Kills the other voter `gone`, and runs `cluster recover` at `left`.
fn recover(left: &Node, gone: &Node) {
    gone.lose();
    eventually(LONG, "the next life", || {
        left.try_cli(["cluster", "recover", "--yes"]).map_err(|failure| failure.to_string())
    });
}

/// After this time without quorum a replica host's acknowledgements no longer count: two leases and one session.
const CONFIRMED_FOR: Duration = Duration::from_secs(10);

/// Reaches the state in which P has released the VM, but R has lost `gone` and cannot commit the handover. This works
/// because the replica host `left` still acknowledges for a few seconds.
fn released(p1: &Node, left: &Node, gone: &Node) {
    for tried in 0..TRIES {
        println!("attempt {tried} with the replica host {}", left.name());
        // In the opposite order, P would first wait for an answer from the lost host.
        begin_to_stop(p1, &gate(p1));
        gone.lose();
        std::fs::write(gate(p1), "").unwrap();
        let begun = Instant::now();
        let step = eventually(LONG, "the release, or the end of valid acknowledgements", || {
            let step = status(p1)["step"].as_str().unwrap_or_default().to_owned();
            let unconfirmed = step == "sending" && begun.elapsed() > CONFIRMED_FOR;
            if step == "released" || unconfirmed { Ok(step) } else { Err(step) }
        });
        if step == "released" {
            return;
        }
        std::fs::remove_file(gate(p1)).unwrap();
        failover(p1, &["cancel", WORK, "--timeout", "50s"]).unwrap();
        gone.start_and_wait();
        // R lists points even without quorum. The next attempt needs one whose acknowledgement P accepts.
        let counted = || p1.cli(["vm", "show", WORK])["last_point_at"].clone();
        let before = counted();
        eventually(LONG, "a point with a valid acknowledgement", || {
            if counted() == before { Err(before.to_string()) } else { Ok(()) }
        });
        goes_on(left);
    }
    panic!("never released within {TRIES} tries");
}

#[test]
fn planned_failover_pending_during_quorum_recovery_of_the_replica_site_leaves_one_running_vm() {
    let (r, p, folder) = replicated("rw");
    let (r1, p1) = (r.first(), p.first());
    released(p1, r1, r.node("rw"));
    let last = records(p1, &folder);
    recover(r1, r.node("rw"));
    // Whether R's log has the uncommitted handover depends on which host was leader. If not, nothing starts
    // automatically, because P knows only that it released the VM.
    let open = eventually(LONG, "the handover to be reported as pending or accepted", || {
        let status = status(p1);
        match (status["step"].as_str(), status["fault"]["code"].as_str()) {
            (Some("departed"), _) => Ok(false),
            (Some("released"), Some("right_unknown")) => Ok(true),
            _ => Err(status.to_string()),
        }
    });
    if open {
        assert_eq!((status(r1)["step"].as_str(), guests(r1), guests(p1)), (Some("unknown"), 0, 0));
        refused(r1, &["unplanned", WORK, "--yes"], "right_unknown");
        refused(r1, &["resolve", WORK, "--keep", "here"], "not_confirmed");
        failover(r1, &["resolve", WORK, "--keep", "here", "--yes"]).unwrap();
    }
    println!("the hand-over was {}", if open { "open" } else { "in the survivor's log" });
    at_step(r1, "running");
    at_step(p1, "departed");
    assert_eq!((guests(r1), guests(p1)), (1, 0));
    assert_eq!(r1.kill_with_argument("write"), 1);
    assert!(records(r1, &run_images(r1, "run")[0]) >= last, "nothing is lost by it");
}

#[test]
fn site_that_lost_its_record_of_a_planned_failover_in_quorum_recovery_waits_for_an_operator() {
    let (r, p, folder) = replicated("r2");
    let p1 = p.first();
    let host = r.node(r.first().cli(["vm", "locate", WORK])["node"].as_str().unwrap());
    let left = r.nodes().iter().find(|node| node.name() != host.name()).unwrap();
    released(p1, host, left);
    let last = records(p1, &folder);
    host.lose();
    left.start_and_wait();
    recover(left, host);
    at_step(left, "unknown");
    let open = eventually(LONG, "P to learn that R does not know", || {
        let status = status(p1);
        if status["fault"]["code"] == "right_unknown" { Ok(status) } else { Err(status.to_string()) }
    });
    assert_eq!((open["step"].as_str(), guests(left), guests(p1)), (Some("released"), 0, 0));
    // The survivor has no point to start from.
    refused(left, &["resolve", WORK, "--keep", "here", "--yes"], "no_point");
    let plan = failover(left, &["resolve", WORK, "--keep", "there", "--dry-run"]).unwrap();
    assert!(plan["steps"].to_string().contains("decline"), "{plan}");
    failover(left, &["resolve", WORK, "--keep", "there", "--yes"]).unwrap();
    // The resolution completes even if both agents are killed.
    left.restart_agent();
    p1.restart_agent();
    runs(p1);
    assert_eq!((status(p1)["right_to_run"].as_bool(), guests(left)), (Some(true), 0));
    // The data that the survivor lacked is sent again.
    goes_on(left);
    assert_eq!(p1.kill_with_argument("write"), 1);
    assert!(records(p1, &folder) >= last);
}

#[test]
fn primary_site_recovered_from_quorum_loss_learns_that_its_vm_has_failed_over() {
    let (r, p, folder) = replicated("pw");
    let (r1, p1) = (r.first(), p.first());
    std::fs::write(gate(p1), "").unwrap();
    failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    at_step(r1, "running");
    let last = records(p1, &folder);
    recover(p1, p.node("pw"));
    at_step(p1, "departed");
    assert_eq!((guests(r1), guests(p1), records(p1, &folder)), (1, 0, last));
    failover(r1, &["cancel", WORK, "--yes", "--timeout", "50s"]).unwrap();
    runs(p1);
    assert_eq!(guests(r1), 0);
    goes_on(r1);
}

#[test]
fn replica_site_recovered_from_quorum_loss_keeps_running_its_failed_over_vm() {
    let (r, p, _) = replicated("rw");
    let (r1, p1) = (r.first(), p.first());
    std::fs::write(gate(p1), "").unwrap();
    failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    at_step(r1, "running");
    p1.freeze();
    recover(r1, r.node("rw"));
    assert_eq!(at_step(r1, "unknown")["right_to_run"], false);
    assert_eq!(guests(r1), 1, "the running VM keeps running");
    p1.thaw();
    let known = at_step(r1, "running");
    assert_eq!((known["right_to_run"].as_bool(), guests(r1), guests(p1)), (Some(true), 1, 0));
}
