//! `site failback` with a third site, a new home site, or an adopted VM.

use std::path::PathBuf;

use landfall_kit::process::{Cluster, Node, eventually, pair_both_ways};
use serde_json::{Value, json};

use crate::site::{are_sent, column, findings, make, running, sites, spec, until};
use crate::stage::{LANDFALL, LONG, P_CAP, R_CAP, records};

const TESTING: &str = "minute_ms = 20000";
const S_CAP: &str = "s-broker-cap.contoso.test";
const DB: (&str, &str) = ("db", "20011");

fn third(name: &str, cap: &str, with: &Cluster) -> Cluster {
    let site = Cluster::of(LANDFALL, name, cap).spec(spec("s1", TESTING)).start();
    pair_both_ways(with, &site);
    site
}

/// `db` is protected in order 2.
fn protected() -> (Cluster, Cluster, PathBuf) {
    let (r, p) = sites(&["r1"], TESTING);
    let folder = make(p.first(), DB, &[]);
    eventually(LONG, "`db` to be protected", || {
        p.first().try_cli(["vm", "enable", "db", "--to", R_CAP, "--frequency", "30"])
    });
    p.first().cli(["vm", "set", "db", "--order", "2"]);
    are_sent(r.first(), 1);
    (r, p, folder)
}

fn disaster(lost: &Cluster, other: &Cluster) {
    lost.first().lose();
    eventually(LONG, "the failover", || other.first().try_cli(["site", "failover", lost.cap(), "--yes"]));
    assert_eq!(running(other, DB.1), 1);
}

fn revive(node: &Node) {
    node.start_and_wait();
}

fn is_barred(node: &Node) {
    until(node, &["vm", "show", "db"], "the old copy to be known as one", |shown| shown["phase"] == "branched");
    assert_eq!(node.try_cli(["vm", "start", "db"]).unwrap_err().code, "vm_locked");
}

fn failback(node: &Node, more: &[&str]) -> Value {
    let words = [&["site", "failback"], more].concat();
    until(node, &[&words[..], &["--dry-run"]].concat(), "a failback to be possible", |plan| {
        plan["blockers"] == json!([])
    });
    node.cli([&words[..], &["--yes"]].concat())
}

fn advises_no_failback(node: &Node) {
    until(node, &["site", "status"], "the advice to disappear", |site| site["next"]["action"] != "failback");
}

#[test]
fn failed_over_vm_replicated_to_a_third_site_fails_back_to_its_original_images() {
    let (r, p, folder) = protected();
    let s = third("Spare", S_CAP, &r);
    disaster(&p, &r);
    assert_eq!(
        column(&json!({"vms": r.first().cli(["site", "protect", "--to", "Spare"])["enabled"]}), "name"),
        json!(["db"])
    );
    are_sent(s.first(), 1);
    revive(p.first());
    is_barred(p.first());

    let home = failback(r.first(), &[]);
    assert_eq!((&home["to"], column(&home, "notes")), (&json!(P_CAP), json!([[]])));
    assert_eq!([&p, &r].map(|site| running(site, DB.1)), [1, 0]);
    assert_eq!(p.first().cli(["vm", "show", "db"])["disks"][0]["path"], json!(folder.join("vda.raw")));
    until(s.first(), &["vm", "list"], "the spare replica to end", |vms| vms[0]["state"] == "disabled");
    p.first().cli(["vm", "stop", "db"]);
    assert!(records(p.first(), &folder) > 0);
    advises_no_failback(p.first());
}

#[test]
fn after_a_second_failover_the_original_site_is_fenced_and_is_the_failback_target() {
    let (r, p, _) = protected();
    let s = third("Spare", S_CAP, &r);
    pair_both_ways(&p, &s);
    disaster(&p, &r);
    r.first().cli(["site", "protect", "--to", "Spare"]);
    are_sent(s.first(), 1);
    until(s.first(), &["vm", "show", "db"], "its plan to arrive", |shown| shown["order"] == 2);
    disaster(&r, &s);
    revive(p.first());
    is_barred(p.first());

    assert_eq!(failback(s.first(), &[])["to"], P_CAP);
    assert_eq!([&p, &s].map(|site| running(site, DB.1)), [1, 0]);
    are_sent(s.first(), 1);
    // The intermediate site now has an old copy, which the home site reports to it.
    revive(r.first());
    is_barred(r.first());
}

#[test]
fn failback_to_a_new_site_copies_all_vms_including_one_created_during_the_outage() {
    let (r, p, _) = protected();
    disaster(&p, &r);
    let (r1, new) = (r.first(), ("wiki", "20012"));
    make(r1, new, &[]);
    eventually(LONG, "`doctor` to name it", || findings(r1).contains("behind without a replica: wiki"));
    r1.cli(["peer", "remove", P_CAP, "--yes"]);
    let s = third("New", S_CAP, &r);
    assert!(r1.try_cli(["site", "failback", "--yes"]).unwrap_err().remedy.unwrap().contains("--to"));
    assert!(r1.cli(["site", "failback", "--to", "New", "--dry-run"])["warnings"].to_string().contains("--with"));
    assert_eq!(s.first().cli(["vm", "list"]), json!([]), "a plan places nothing");

    assert_eq!(column(&failback(r1, &["--to", "New", "--with", "wiki"]), "name"), json!(["db", "wiki"]));
    assert_eq!([DB.1, new.1].map(|pause| [&s, &r].map(|site| running(site, pause))), [[1, 0]; 2]);
    assert_eq!(s.first().cli(["vm", "show", "db"])["order"], 2);
    [s.first(), r1].into_iter().for_each(advises_no_failback);
}

#[test]
fn vm_made_permanent_at_the_recovery_site_stays_there_and_the_original_vm_cannot_start() {
    let (r, p, _) = protected();
    let r1 = r.first();
    assert_eq!(r1.try_cli(["site", "adopt", "--yes"]).unwrap_err().code, "nothing_to_adopt");
    disaster(&p, &r);
    assert_eq!(r1.try_cli(["site", "adopt"]).unwrap_err().code, "not_confirmed");
    assert_eq!(r1.cli(["site", "adopt", "--name", "Home"])["vms"][0]["name"], "db");
    advises_no_failback(r1);
    let s = third("Spare", S_CAP, &r);
    eventually(LONG, "`db` to be protected", || r1.cli(["site", "protect", "--to", "Spare"])["replicated"] == 1);
    are_sent(s.first(), 1);
    assert_eq!(r1.cli(["vm", "show", "db"])["order"], 2);
    revive(p.first());
    is_barred(p.first());
    assert!(p.first().try_cli(["site", "failback", "--yes"]).is_err());
    assert_eq!(running(&r, DB.1), 1);
}

#[test]
fn failback_of_vms_already_at_their_original_site_restores_image_paths_and_replication() {
    let (r, p, folder) = protected();
    p.first().cli(["site", "failover", "Home", "--yes"]);
    disaster(&r, &p);
    revive(r.first());
    until(p.first(), &["site", "status"], "the advice", |site| {
        site["next"]["need"] == "due" && site["next"]["action"] == "failback"
    });
    eventually(LONG, "the other site to name home", || {
        r.first()
            .try_cli(["site", "failback", "--yes"])
            .is_err_and(|why| why.remedy.is_some_and(|remedy| remedy.contains(P_CAP)))
    });
    // Before its start time the failback can be cancelled, and the VM keeps running.
    failback(p.first(), &["--start", "+1h", "--no-wait"]);
    until(p.first(), &["site", "status", "last"], "its images", |run| run["vms"][0]["step"] == "prepared");
    p.first().cli(["site", "cancel", "--yes"]);
    assert_eq!(running(&p, DB.1), 1);

    let done = failback(p.first(), &[]);
    assert_eq!((&done["state"], column(&done, "notes")), (&json!("succeeded"), json!([[]])));
    are_sent(r.first(), 1);
    assert_eq!([&p, &r].map(|site| running(site, DB.1)), [1, 0]);
    assert_eq!(p.first().cli(["vm", "show", "db"])["disks"][0]["path"], json!(folder.join("vda.raw")));
    p.first().cli(["vm", "stop", "db"]);
    assert!(records(p.first(), &folder) > 0);
    advises_no_failback(p.first());
}

#[test]
fn protecting_a_failed_over_vm_at_another_site_keeps_its_earlier_points() {
    let (r, p) = sites(&["r1"], "point_interval_ms = 2000");
    make(p.first(), DB, &[]);
    eventually(LONG, "`db` to be protected", || p.first().try_cli(["vm", "enable", "db", "--to", R_CAP]));
    let (r1, s, list) = (r.first(), third("Spare", S_CAP, &r), ["point", "list", "db"]);
    until(r1, &list, "hourly points", |points| points.as_array().unwrap().len() > 5);
    p.first().cli(["vm", "pause", "db", "--wait"]);
    let numbers = |points: Value| column(&json!({ "vms": points }), "point").as_array().unwrap().clone();
    let earlier = numbers(r1.cli(list));
    disaster(&p, &r);

    r1.cli(["site", "protect", "--to", "Spare"]);
    are_sent(s.first(), 1);
    until(r1, &["vm", "show", "db"], "the failover to end", |shown| shown["phase"] == "sending");
    s.first().wait_for_new_points(LONG, "db");
    let uuid = r1.cli(["vm", "show", "db"])["uuid"].as_str().unwrap().to_owned();
    for point in earlier {
        let to = r.folder().join(format!("export-{point}"));
        r1.cli(["point", "export", &uuid, "--point", &point.to_string(), &to.to_string_lossy()]);
    }
}
