//! The warning about an unusual change, and the point that it holds.

use std::os::unix::fs::FileExt;

use landfall_kit::process::{Cluster, pair_both_ways};
use serde_json::{Value, json};

use crate::site::{spec, until};
use crate::site_views::get;
use crate::stage::{LANDFALL, P_CAP, R_CAP, WORK, enable, points, runs, workload};

const MIB: usize = 1 << 20;
/// A shortened hour lasts 166 ms, so every pause between two cycles counts as a gap of hours, by which the detector
/// divides the data that follows. With this floor the overwrite is still unusual after a pause of minutes.
const FLOOR_BYTES: usize = 1024;

#[test]
fn recovery_point_before_a_mass_overwrite_survives_pruning_alert_dismissal_and_disabling() {
    let mut replica_host = spec("r1", "point_interval_ms = 0\nday_ms = 4000");
    replica_host.environment.push(("LANDFALL_CHANGE_FLOOR".to_owned(), FLOOR_BYTES.to_string()));
    let r = Cluster::of(LANDFALL, "Away", R_CAP).spec(replica_host).start();
    let p = Cluster::of(LANDFALL, "Home", P_CAP).spec(spec("p1", "")).start();
    pair_both_ways(&p, &r);
    r.first().cli(["settings", "set", "keep_days=0"]);
    let (r1, p1, show) = (r.first(), p.first(), ["vm", "show", WORK]);
    // A guest that writes would raise the limit by an amount that depends on the load of this machine.
    let image = workload("exec sleep infinity").create_in(&p1.vm_path()).unwrap().join("vda.raw");
    runs(p1);
    enable(&p, &["--timeout", "55s"]);
    let notes = |shown: &Value| shown["notes"].to_string();
    until(r1, &show, "the first week", |shown| notes(shown).contains("is learning"));
    until(r1, &show, "the end of the first week", |shown| !notes(shown).contains("is learning"));
    assert!(!r1.call(["doctor", "-o", "json"]).stdout.contains("\"unusual_change\""));

    let original = std::fs::read(&image).unwrap();
    let file = std::fs::OpenOptions::new().write(true).open(&image).unwrap();
    file.write_all_at(&vec![0x5a; 8 * MIB], 4 << 20).unwrap();
    // An image that another process has open for writing is not replicated.
    drop(file);
    let shown = until(r1, &show, "the warning", |shown| notes(shown).contains("its previous maximum was"));
    assert!(r1.call(["doctor", "-o", "json"]).stdout.contains("\"unusual_change\""));
    assert!(p1.try_cli(["vm", "acknowledge", WORK]).is_err(), "the primary site can silence nothing");
    let warning = |node| get(node, "/v1/site/vms").unwrap()[0]["unusual_change"].clone();
    let figures = warning(r1);
    assert!(warning(p1).is_null(), "the primary site is not notified");
    let held = r1.cli(["vm", "acknowledge", WORK])["held_points"][0].as_u64().unwrap();
    assert_eq!(figures["point"], held, "{figures}");
    assert!(figures["bytes"].as_u64() > figures["previous_maximum_bytes"].as_u64(), "{figures}");
    assert!(warning(r1).is_null());
    assert!(notes(&shown).contains(&format!("--point {held}`")), "{shown}");
    assert!(!r1.call(["doctor", "-o", "json"]).stdout.contains("\"unusual_change\""));

    until(r1, &["point", "list", WORK], "the points around it to expire", |listed| {
        listed[1]["point"].as_u64() > Some(held + 4)
    });
    p1.cli(["vm", "disable", WORK]);
    assert_eq!(r1.try_cli(["vm", "disable", WORK]).unwrap_err().code, "unusual_change");
    let removed = r1.cli(["point", "remove", WORK, "--older-than", "1s", "--yes"]);
    assert_eq!(points(r1).unwrap()[0], held, "{removed}");

    let (to, number) = (r.folder().join("recovered"), held.to_string());
    r1.cli(["point", "export", WORK, "--point", &number, &to.display().to_string()]);
    assert!(std::fs::read(to.join("vda.raw")).unwrap()[5 * MIB..] == original[5 * MIB..], "the point is overwritten");
    assert_eq!(r1.cli(["point", "remove", WORK, "--point", &number, "--yes"])["points"], json!([held]));
    assert!(!notes(&r1.cli(show)).contains("is held"));
}
