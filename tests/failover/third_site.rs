//! A third site on real processes: what `--extend-to` refuses, how it ends, and what `storage import` restores of it.

use landfall_kit::process::{Cluster, Node, eventually, pair_again, pair_as_third_site, pair_both_ways, reinstall};
use landfall_proto::level::Level;
use serde_json::{Value, json};

use crate::imports::{kept_point, newest_stored, wait_for_record};
use crate::site::{column, findings, spec, until};
use crate::stage::{LANDFALL, LONG, P_CAP, R_CAP, WORK, enable, goes_on, records_of_newest, runs, workload};

const FAR_CAP: &str = "f-broker-cap.contoso.test";
const OTHER_CAP: &str = "o-broker-cap.contoso.test";

fn start_site(name: &str, cap: &str, host: &str) -> Cluster {
    // With this minute, the sites exchange their claims every second.
    let site = Cluster::of(LANDFALL, name, cap).spec(spec(host, "minute_ms = 3000")).start();
    until(site.first(), &["cluster", "status"], "the current level", |status| status["level"] == Level::OWN.0);
    site
}

/// Starts Home with the workload, Near and Far. Only Home and Near are paired.
fn start_sites() -> [Cluster; 3] {
    let [home, near, far] = [("Home", P_CAP, "p1"), ("Near", R_CAP, "r1"), ("Far", FAR_CAP, "f1")]
        .map(|(name, cap, host)| start_site(name, cap, host));
    workload("").create_in(&home.first().vm_path()).unwrap();
    pair_both_ways(&home, &near);
    runs(home.first());
    [home, near, far]
}

/// Returns Home, Near and Far once the workload is forwarded, and both replica sites have a kept point.
fn extended() -> [Cluster; 3] {
    let [home, near, far] = start_sites();
    pair_as_third_site(&home, &near, &far);
    for site in [&near, &far] {
        site.first().cli(["settings", "set", "keep_days=35"]);
    }
    enable(&home, &["--timeout", "55s"]);
    home.first().cli(extend_to("Far"));
    goes_on(far.first());
    for site in [&near, &far] {
        eventually(LONG, "a kept point", || kept_point(site.first()));
    }
    [home, near, far]
}

fn extend_to(site: &str) -> [&str; 5] {
    ["vm", "set", WORK, "--extend-to", site]
}

#[track_caller]
fn assert_refused(node: &Node, command: &[&str], (exit, code): (i32, &str), remedy: &str) {
    let refused = node.try_cli(command.iter().copied()).expect_err("a refusal");
    assert_eq!((refused.exit, refused.code.as_str()), (exit, code), "{refused}");
    assert!(refused.remedy.as_ref().is_some_and(|advice| advice.contains(remedy)), "{refused:?}");
}

fn has_ended(site: &Cluster) -> bool {
    findings(site.first()).contains("replication_ended")
}

/// Reinstalls `site` and imports its replica. Returns the third site as the new installation records it.
fn reinstall_and_import(site: &Cluster) -> Value {
    let before = wait_for_record(site.first(), WORK, |record| record["extension"].is_object());
    reinstall(site);
    let result = site.first().cli(["storage", "import", "--trusted"]);
    assert_eq!(column(&result, "outcome"), json!(["imported"]), "{result}");
    wait_for_record(site.first(), WORK, |record| record["installation"] != before["installation"])["extension"].clone()
}

fn cascade(state: &str) -> Value {
    json!({"home": P_CAP, "near": R_CAP, "far": FAR_CAP, "state": state})
}

#[test]
fn extending_is_refused_without_changes_until_all_sites_are_paired_and_authorized() {
    let [home, near, far] = start_sites();
    let (p1, r1, f1) = (home.first(), near.first(), far.first());
    let protect = ["site", "protect", "--to", "Near", "--extend-to", "Far", "--yes"];
    let assert_unchanged = |code: &str, remedy: &str| {
        assert_refused(p1, &protect, (3, code), remedy);
        assert_eq!(p1.cli(["site", "status"])["protection"], Value::Null);
        assert_eq!([r1, f1].map(|host| host.cli(["vm", "list"])), [json!([]), json!([])]);
    };
    pair_both_ways(&home, &far);
    assert_unchanged("unknown_peer", &format!("`landfall peer accept CODE` at {FAR_CAP}"));
    r1.cli(["peer", "accept", f1.invite().as_str()]);
    for (host, site, primary) in [(f1, FAR_CAP, P_CAP), (p1, P_CAP, FAR_CAP)] {
        host.cli(["authorization", "remove", primary, "--yes"]);
        assert_unchanged("unauthorized_primary", &format!("authorization add {primary} --storage NAME` at {site}"));
        host.accept_replicas_from(primary);
    }

    until(p1, &["site", "status"], "the VM to be measured", |site| {
        site["unprotected"][0]["name"] == WORK && site["unprotected"][0]["fault"].is_null()
    });
    f1.cli(["settings", "set", "keep_days=0"]);
    let done = p1.cli(protect);
    assert_eq!(json!([done["third_site"], done["extended"]]), json!([FAR_CAP, [WORK]]), "{done}");
    assert!(done["warnings"].to_string().contains("keep_days"), "{done}");
    goes_on(f1);
}

#[test]
fn another_third_site_is_refused_until_the_replica_at_the_first_is_gone() {
    let [home, near, far] = extended();
    let (p1, other) = (home.first(), start_site("Other", OTHER_CAP, "o1"));
    pair_as_third_site(&home, &near, &other);
    let move_to_other = ["site", "protect", "--to", "Other", "--move", "--yes"];
    assert_refused(p1, &move_to_other, (2, "already_extended"), &format!("`--extend-to {FAR_CAP}`"));
    assert_refused(p1, &extend_to("Other"), (3, "already_extended"), "--extend-to off");

    p1.cli(extend_to("off"));
    eventually(LONG, "Far to be notified", || has_ended(&far));
    assert_refused(p1, &extend_to("Other"), (3, "already_extended"), &format!("at {FAR_CAP} if it retains"));
    assert_eq!(other.first().cli(["vm", "list"]), json!([]));

    far.first().cli(["vm", "disable", WORK]);
    p1.cli(extend_to("Other"));
    goes_on(other.first());
}

#[test]
fn ending_the_third_site_or_the_replication_notifies_the_sites_which_keep_their_retained_points() {
    let [home, near, far] = extended();
    let kept_roots = || [&near, &far].map(|site| kept_point(site.first()).expect("a kept point")["root"].clone());
    let (p1, kept) = (home.first(), kept_roots());

    p1.cli(extend_to("off"));
    eventually(LONG, "Far to be notified", || has_ended(&far));
    goes_on(near.first());
    assert!(!has_ended(&near), "the first hop has ended too");
    assert_eq!(kept_roots(), kept);

    p1.cli(extend_to("Far"));
    goes_on(far.first());
    assert!(!has_ended(&far));

    p1.cli(["vm", "disable", WORK]);
    eventually(LONG, "both sites to be notified", || has_ended(&near) && has_ended(&far));
    assert_eq!(kept_roots(), kept);
    assert!(records_of_newest(&far) > 0);
}

#[test]
fn import_during_an_outage_restores_the_mark_at_both_replica_sites_so_that_home_cannot_replace_the_data() {
    let [home, near, far] = extended();
    home.first().lose();
    eventually(LONG, "the failover", || near.first().try_cli(["failover", "unplanned", WORK, "--yes", "--wait"]));
    let marked = wait_for_record(far.first(), WORK, |record| record["extension"]["mark"].is_object());
    let mark = &marked["extension"]["mark"];
    wait_for_record(near.first(), WORK, |record| record["extension"]["marked"] == json!([mark["failover"]]));
    goes_on(far.first());
    near.first().lose();

    let at_far = reinstall_and_import(&far);
    assert_eq!((&at_far["chain"], &at_far["mark"]), (&cascade("active"), mark));
    let newest = newest_stored(far.first(), WORK);
    home.first().start_and_wait();
    pair_again(&home, &far);
    eventually(LONG, "the mark to refuse Home", || {
        let answer = home.first().call(["site", "protect", "--to", FAR_CAP, "--move", "--yes", "-o", "json"]);
        if answer.to_string().contains("outage_marked") { Ok(()) } else { Err(answer) }
    });
    assert_eq!(newest_stored(far.first(), WORK), newest);

    // Near can clear only the marks that it remembers.
    let at_near = reinstall_and_import(&near);
    assert_eq!((&at_near["chain"], &at_near["marked"]), (&cascade("inactive"), &json!([mark["failover"]])));
}

#[test]
fn import_at_a_reinstalled_forwarding_site_restores_an_inactive_chain_that_home_activates_again() {
    let [home, near, far] = extended();
    let kept = kept_point(far.first()).unwrap();
    assert_eq!(reinstall_and_import(&near)["chain"], cascade("inactive"));
    let forwarded = records_of_newest(&far);

    pair_again(&home, &near);
    far.first().cli(["peer", "remove", R_CAP, "--yes"]);
    near.first().cli(["peer", "accept", far.first().invite().as_str()]);
    wait_for_record(near.first(), WORK, |record| record["extension"]["chain"] == cascade("active"));
    goes_on(near.first());
    goes_on(far.first());
    std::fs::remove_dir_all(far.folder().join("point-newest")).unwrap();
    assert!(records_of_newest(&far) > forwarded);
    assert_eq!(kept_point(far.first()).unwrap()["root"], kept["root"]);
}
