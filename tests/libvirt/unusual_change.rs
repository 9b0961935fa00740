//! The point that is held after an unusual change, on real libvirt.

use std::fs;

use landfall_kit::process::{Cluster, pair_and_enable};
use serde_json::Value;

use crate::machine::{Machine, path};
use crate::site;
use crate::stage::{LANDFALL, MAIL, P_CAP, R_CAP, node, wait_until_listed};
use crate::whole_site::wait_for_output;

const MIB: usize = 1 << 20;
/// An hour of the shortened day lasts 166 ms, so every pause between two cycles counts as hours without data, and the
/// next change is averaged over them. With this floor the overwrite is still unusual after a pause of minutes.
const FLOOR_BYTES: usize = 1024;

#[test]
fn recovery_point_before_a_mass_overwrite_outlives_retention_and_disabling_replication() {
    let Some(site) = site("an unusual change", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let testing = "interval_ms = 500\npoint_interval_ms = 0\nday_ms = 4000";
    let [r, p] = [("Away", R_CAP, away), ("Home", P_CAP, home)].map(|(name, cap, host)| {
        let mut spec = node(&site, host).with_testing(testing);
        spec.environment.push(("LANDFALL_CHANGE_FLOOR".to_owned(), FLOOR_BYTES.to_string()));
        Cluster::of(LANDFALL, name, cap).spec(spec).start()
    });
    pair_and_enable(&p, &r);
    r.first().cli(["settings", "set", "keep_days=0"]);
    let (r1, p1, show) = (r.first(), p.first(), format!("vm show {MAIL}"));
    let machine = Machine::running(&site, home, MAIL, &["vda"]);
    machine.write("vda", 1, "0 4M");
    wait_until_listed(p1);
    p1.cli(["vm", "enable", MAIL, "--to", R_CAP, "--frequency", "30", "--recovery-points", "4"]);
    let says = |shown: &Value, text: &str| shown["notes"].to_string().contains(text);
    wait_for_output(r1, &show, |shown| says(shown, "is learning"));
    wait_for_output(r1, &show, |shown| !says(shown, "is learning"));

    machine.write("vda", 2, "0 4M");
    wait_for_output(r1, &show, |shown| says(shown, "its previous maximum was"));
    let held = r1.cli(["vm", "acknowledge", MAIL])["held_points"][0].as_u64().unwrap();
    wait_for_output(r1, &format!("point list {MAIL}"), |points| points[1]["point"].as_u64() > Some(held + 4));
    p1.cli(["vm", "disable", MAIL]);

    let recovered = r.folder().join("recovered");
    r1.cli(["point", "export", MAIL, "--point", &held.to_string(), path(&recovered)]);
    let disk = fs::read(recovered.join("vda.raw")).unwrap();
    assert!(disk[..4 * MIB].iter().all(|byte| *byte == 1), "the held point is overwritten");
}
