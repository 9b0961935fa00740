//! Old points in every failover phase, and an untrusted site that tries to stop the VM recovered from it.

use landfall_kit::process::{Cluster, eventually};
use serde_json::Value;

use crate::site::{sites, until};
use crate::stage::{
    LONG, P_CAP, R_CAP, WORK, at_step, enable, failover, goes_on, guests, is, points, records_of_point, refused,
    run_images, runs, status, workload,
};

/// Both sites with the workload replicated, and its first point, which is kept.
fn with_kept_point() -> (Cluster, Cluster, Value) {
    let (r, p) = sites(&["r1"], "minute_ms = 20000");
    workload("").create_in(&p.first().vm_path()).unwrap();
    runs(p.first());
    r.first().cli(["settings", "set", "keep_days=35"]);
    enable(&p, &["--timeout", "55s"]);
    let kept = |points: &Value| points.as_array().unwrap().iter().find(|one| one["kept_at"].is_string()).cloned();
    let listed = until(r.first(), &["point", "list", WORK], "a kept point", |points| kept(points).is_some());
    goes_on(r.first());
    (r, p, kept(&listed).unwrap())
}

#[test]
fn recovery_point_from_before_a_planned_failover_can_be_exported_tested_and_failed_over_to() {
    let (r, p, kept) = with_kept_point();
    let (r1, p1) = (r.first(), p.first());
    let (number, before) = (kept["point"].as_u64().unwrap(), kept["kept_at"].as_str().unwrap());
    let (point, content) = (number.to_string(), records_of_point(&r, number));
    std::fs::remove_dir_all(r.folder().join(format!("point-{number}"))).unwrap();
    p1.cli(["site", "failover", P_CAP, "--yes"]);
    is(r1, "primary");
    until(r1, &["site", "status", "last"], "the move to end", |run| run["state"] == "succeeded");

    assert!(points(r1).unwrap().contains(&number));
    assert_eq!(records_of_point(&r, number), content);
    assert!(r1.cli(["point", "verify", WORK, "--point", &point, "--wait"])["verified_at"].is_string());
    assert_eq!(r1.try_cli(["point", "verify", WORK]).unwrap_err().code, "no_replica", "its newest point is old");

    assert_eq!(failover(r1, &["test", WORK, "--point", &point, "--timeout", "50s"]).unwrap()["point"], number);
    failover(r1, &["test", WORK, "--stop", "--timeout", "50s"]).unwrap();
    assert_eq!(r1.try_cli(["site", "drill", "--before", before]).unwrap_err().code, "nothing_proven");
    assert_eq!(r1.cli(["site", "status", "last"])["vms"][0]["point"], number);
    eventually(LONG, "the test failovers to be cleaned up", || run_images(r1, "test").is_empty() && guests(r1) == 1);

    refused(r1, &["unplanned", WORK, "--point", &point, "--yes"], "runs_here");
    let night = ["site", "failover", P_CAP, "--before", before, "--yes"];
    let plan = r1.call([&night[..], &["--dry-run"]].concat());
    assert!(plan.stdout.contains("it is stopped first"), "{plan}");
    assert_eq!(r1.cli(night)["vms"][0]["point"], number);
    let begun = status(r1);
    assert_eq!((&begun["point"], &begun["right_to_run"]), (&kept["point"], &true.into()), "{begun}");
    assert_eq!(begun["branches"].as_array().unwrap().len(), 1, "what it had written is kept");
    let again = ["unplanned", WORK, "--point", &point, "--force", "--yes", "--timeout", "55s"];
    refused(r1, &again, "failed_over");

    // Once it is recovered, the same command does not undo its work.
    failover(r1, &["reverse", WORK, "--timeout", "50s"]).unwrap();
    goes_on(p1);
    let repeated = r1.call(night);
    assert!(
        repeated.code == Some(1) && format!("{repeated}").contains(&format!("--point {number} --force")),
        "{repeated}"
    );
    assert_eq!(failover(r1, &again).unwrap()["point"], number);
    assert_eq!((guests(r1), guests(p1)), (1, 0));

    eventually(LONG, "home to be refused", || {
        p1.try_cli(["site", "failback", "--yes"]).unwrap_err().code == "only_from_away"
    });
    // Home advises only what it is allowed to do.
    let step = until(p1, &["site", "status"], "advice for the other site", |is| is["next"]["advice"]["site"] == R_CAP);
    assert!(step["next"]["sentence"].as_str().unwrap().contains(&format!("` at {R_CAP}")), "{step}");
    assert_eq!(step["headlines"][0]["next"], step["next"]["advice"]);
    r1.cli(["site", "failback", "--yes"]);
    is(p1, "primary");
    goes_on(r1);
    assert_eq!((guests(r1), guests(p1)), (0, 1));
}

#[test]
fn untrusted_site_cannot_stop_the_failed_over_vm_before_or_after_replication_is_reversed() {
    let (r, p, kept) = with_kept_point();
    let (r1, p1) = (r.first(), p.first());
    let keep_here = ["resolve", WORK, "--keep", "here", "--yes", "--timeout", "50s"];
    failover(r1, &["unplanned", WORK, "--force", "--yes", "--timeout", "50s"]).unwrap();
    failover(r1, &["complete", WORK]).unwrap();
    at_step(p1, "branched");
    let guest = r1.family().with_argument("write");
    refused(p1, &keep_here, "only_from_away");
    until(p1, &["failover", "status", WORK], "advice that works", |is| {
        is["next"]["sentence"].as_str().is_some_and(|text| text.ends_with(&format!("--keep there --wait` at {R_CAP}")))
    });

    // The old site decides while it cannot receive the refusal, and its agent sends the request later.
    r1.kill_agent();
    failover(p1, &keep_here[..5]).unwrap();
    r1.start_and_wait();
    until(p1, &["failover", "status", WORK], "its choice to be open again", |is| is["branch"]["keep"].is_null());

    // An older point can be tested beside the VM.
    failover(r1, &["test", WORK, "--point", &kept["point"].to_string(), "--timeout", "50s"]).unwrap();
    failover(r1, &["test", WORK, "--stop", "--timeout", "50s"]).unwrap();

    failover(r1, &keep_here).unwrap();
    failover(r1, &["reverse", WORK, "--timeout", "50s"]).unwrap();
    goes_on(p1);
    failover(p1, &["unplanned", WORK, "--force", "--yes", "--timeout", "50s"]).unwrap();
    at_step(r1, "branched");
    refused(p1, &keep_here, "only_from_away");
    failover(p1, &["complete", WORK]).unwrap();
    refused(p1, &["reverse", WORK], "only_from_away");
    assert!(status(r1)["branch"]["keep"].is_null());
    eventually(LONG, "only the original process runs", || r1.family().with_argument("write") == guest);
}
