//! Kept points: their default, and that a compromised primary cannot delete them.

use landfall_kit::process::eventually;
use serde_json::Value;

use crate::site::{sites, until};
use crate::stage::{LONG, P_CAP, R_CAP, WORK, enable, goes_on, records, records_of_point, run_images, runs, workload};

fn kept(points: &Value) -> Vec<u64> {
    points
        .as_array()
        .unwrap()
        .iter()
        .filter(|point| point["kept_at"].is_string())
        .map(|point| point["point"].as_u64().unwrap())
        .collect()
}

#[test]
fn primary_cannot_delete_long_term_recovery_points_and_the_replica_site_can_fail_over_to_one() {
    let (r, p) = sites(&["r1"], "point_interval_ms = 0\nday_ms = 5000");
    let (r1, p1, list) = (r.first(), p.first(), ["point", "list", WORK]);
    workload("").create_in(&p1.vm_path()).unwrap();
    runs(p1);
    r1.cli(["settings", "set", "keep_days=90"]);
    enable(&p, &["--timeout", "55s"]);
    // The oldest one stays for all 90 days.
    let points = until(r1, &list, "a kept point", |points| !kept(points).is_empty());
    let first = points.as_array().unwrap().iter().find(|point| point["kept_at"].is_string()).unwrap().clone();
    let (number, content) = (kept(&points)[0], records_of_point(&r, kept(&points)[0]));
    let stays = || assert_eq!(kept(&r1.cli(list))[0], number);

    // Send more retained change sets than a replica can hold, as claiming application consistency would.
    p1.cli(["vm", "set", WORK, "--recovery-points", "24"]);
    let flooded = until(r1, &list, "a flood", |points| {
        points.as_array().unwrap().last().unwrap()["point"].as_u64() > Some(number + 30)
    });
    assert!(flooded.as_array().unwrap().len() <= 25 + kept(&flooded).len(), "{flooded}");
    stays();

    p1.cli(["vm", "set", WORK, "--recovery-points", "0"]);
    until(r1, &list, "the other points to be pruned", |points| {
        points.as_array().unwrap().len() <= kept(points).len() + 1
    });
    stays();

    p1.cli(["vm", "disable", WORK]);
    stays();
    let doctor = r1.call(["doctor", "-o", "json"]).stdout;
    assert!(doctor.contains("replication_ended") && doctor.contains("kept_points_exposed"), "{doctor}");
    enable(&p, &["--timeout", "55s"]);
    goes_on(r1);
    stays();

    p1.lose();
    let before = first["kept_at"].as_str().unwrap();
    let night = r1.cli(["site", "failover", P_CAP, "--before", before, "--yes"]);
    assert_eq!(night["vms"][0]["point"], number, "{night}");
    r1.cli(["failover", "complete", WORK]);
    r1.cli(["vm", "stop", WORK]);
    assert!(records(r1, &run_images(r1, "run")[0]) >= content);
    assert!(kept(&r1.cli(list)).len() > 1, "the newer kept points outlive the completion");
}

#[test]
fn default_retention_keeps_daily_points_which_expire_without_an_alert_after_vm_disable() {
    let (r, p) = sites(&["r1"], "day_ms = 2000");
    let (r1, p1, list) = (r.first(), p.first(), ["point", "list", WORK]);
    workload("").create_in(&p1.vm_path()).unwrap();
    runs(p1);
    assert_eq!(p1.cli(["vm", "enable", WORK, "--to", R_CAP, "--frequency", "30"])["recovery_points"], 12);
    p1.cli(["vm", "set", WORK, "--recovery-points", "0"]);
    let first = kept(&until(r1, &list, "four kept points", |points| kept(points).len() >= 4))[0];

    p1.cli(["vm", "disable", WORK]);
    assert_eq!(kept(&r1.cli(list))[0], first);
    let uuid = r1.cli(["vm", "show", WORK])["uuid"].as_str().unwrap().to_owned();
    eventually(LONG, "the replica to expire", || {
        let doctor: Value = serde_json::from_str(&r1.call(["doctor", "-o", "json"]).stdout).unwrap();
        assert!(doctor["findings"].as_array().unwrap().iter().all(|finding| finding["about"] != WORK), "{doctor}");
        r1.cli(["vm", "list"]) == serde_json::json!([])
    });
    let left = r1.cli(["point", "list", &uuid]);
    assert!(left.as_array().unwrap().len() == 1 && left[0]["point"] != first, "{left}");
}
