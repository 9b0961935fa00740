//! Checks that protect an operator from stopping, powering off or addressing the wrong thing.

use landfall_kit::process::{Cluster, NodeSpec, eventually, pair_with_one_copy, quick};
use serde_json::Value;

use crate::stage::{
    DISKS, LANDFALL, LONG, P_CAP, R_CAP, SOON, WORK, enable, one_to_one, primaries, put, replicas, text,
    wait_for_new_points, workload,
};

#[test]
fn drained_host_may_be_powered_off_once_the_other_host_has_every_copy() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    let r1 = r.first();
    r1.cli(["settings", "set", "copies=2"]);
    put(&workload(WORK), p.first());
    enable(p.first(), WORK);
    r1.wait_for(LONG, "both copies", ["vm", "show", WORK], |shown| {
        shown["in_sync"].as_array().map(Vec::len) == Some(2)
    });
    let drained = r1.cli(["node", "drain", "r2", "--timeout", "90s"]);
    assert_eq!(
        (&drained["may_be_off"], &drained["remaining"][0]["kept_by"]),
        (&true.into(), &"r1".into()),
        "{drained}"
    );
    let told = r1.call(["node", "drain", "r2", "--timeout", "90s", "-o", "table"]);
    assert!(told.code == Some(0), "{told}");
    assert!(told.stdout.ends_with("r2 may be switched off: every VM has a copy on r1.\n"), "{told}");
    // Check that the host really is not needed.
    r.node("r2").lose();
    wait_for_new_points(r1, WORK);
}

#[test]
fn recreated_vm_with_the_name_of_a_replicated_vm_makes_the_name_ambiguous() {
    let (p, r) = one_to_one();
    let p1 = p.first();
    let old = text(&p1.cli(["vm", "show", WORK])["uuid"]);
    std::fs::remove_dir_all(p1.vm_path().join(WORK)).unwrap();
    p1.wait_for(SOON, "the old VM to be gone", ["vm", "show", &old], |shown| shown["vm_state"].is_null());
    let anew = workload("Anew");
    let (folder, new) = (anew.create_in(&p1.vm_path()).unwrap(), anew.uuid().to_string());
    let described = std::fs::read_to_string(folder.join("vm.toml")).unwrap();
    std::fs::write(folder.join("renamed"), described.replace("\"Anew\"", &format!("\"{WORK}\""))).unwrap();
    std::fs::rename(folder.join("renamed"), folder.join("vm.toml")).unwrap();
    p1.wait_for(SOON, "the new VM to have the old name", ["vm", "show", &new], |shown| {
        shown["name"] == WORK && shown["fault"].is_null()
    });
    for command in [
        &["vm", "show", WORK][..],
        &["vm", "enable", WORK, "--to", R_CAP],
        &["vm", "pause", WORK],
        &["vm", "disable", WORK],
        &["failover", "planned", WORK, "--yes"],
    ] {
        let refused = p1.try_cli(command.iter().copied()).unwrap_err();
        assert_eq!((refused.exit, refused.code.as_str()), (2, "ambiguous_name"), "{command:?}: {refused}");
        assert!(refused.message.contains(&old) && refused.message.contains(&new), "{refused}");
        let remedy = refused.remedy.unwrap();
        assert!(remedy.contains(&format!("{old} replicates to {R_CAP}")), "{remedy}");
        assert!(remedy.contains(&format!("{new} on p1, is not replicated")), "{remedy}");
    }
    p1.cli(["vm", "disable", &old]);
    // The replica remains for its daily points until its own site disables it too.
    r.first().cli(["vm", "disable", &old]);
    // The name is unambiguous again.
    enable(p1, WORK);
    left_files_are_listed_and_removed(&r, &old, &new);
}

/// `ended` is a VM whose replication has ended, `replicated` one with the same name whose replica is kept.
fn left_files_are_listed_and_removed(r: &Cluster, ended: &str, replicated: &str) {
    let r1 = r.first();
    let row = |uuid: &str| -> Result<Value, String> {
        let list = r1.try_cli(["storage", "list"]).map_err(|failure| failure.to_string())?;
        let rows = list["replicas"].as_array().cloned().unwrap_or_default();
        rows.into_iter().find(|row| row["uuid"] == uuid).ok_or_else(|| list.to_string())
    };
    let left = eventually(SOON, "the files to have no owner", || match row(ended) {
        Ok(row) if row["state"] == "ended" => Ok(row),
        other => Err(format!("{other:?}")),
    });
    assert_eq!(left["name"], WORK, "{left}");
    assert!(left["bytes"].as_u64().unwrap() > DISKS[1].1 && left["unchanged_since"].is_string(), "{left}");
    let findings = crate::stage::findings(r1, &["files_left"]).unwrap();
    assert_eq!(findings.len(), 1, "{findings:?}");

    let refused = r1.try_cli(["storage", "remove", replicated]).unwrap_err();
    assert_eq!((refused.exit, refused.code.as_str()), (3, "in_use"), "{refused}");
    let removed = r1.cli(["storage", "remove", ended]);
    assert!(removed["freed_bytes"].as_u64().unwrap() > DISKS[1].1, "{removed}");
    assert!(row(ended).is_err() && !r1.storage_path().join(ended).exists());
    assert_eq!(crate::stage::findings(r1, &["files_left"]).unwrap(), Vec::<Value>::new());
    wait_for_new_points(r1, replicated);
}

#[test]
fn authorization_removal_lists_affected_vms_and_unknown_storage_is_rejected() {
    let (p, r) = one_to_one();
    let r1 = r.first();
    let would_stop = r1.cli(["authorization", "remove", P_CAP, "--dry-run"]);
    assert_eq!(would_stop["stopped"][0]["name"], WORK, "{would_stop}");
    wait_for_new_points(r1, WORK);
    // Another entry allows the same VM.
    r1.cli(["authorization", "add", "*.contoso.test"]);
    assert_eq!(r1.cli(["authorization", "remove", P_CAP, "--dry-run"])["stopped"], Value::Array(vec![]));
    r1.cli(["authorization", "remove", "*.contoso.test"]);
    let unknown = r1.try_cli(["authorization", "remove", "q.contoso.test", "--dry-run"]).unwrap_err();
    assert_eq!((unknown.exit, unknown.code.as_str()), (4, "not_found"), "{unknown}");

    let refused = r1.try_cli(["authorization", "add", "q.contoso.test", "--storage", "defualt"]).unwrap_err();
    assert_eq!((refused.exit, refused.field.as_deref()), (2, Some("storage")), "{refused}");
    assert!(refused.remedy.unwrap().ends_with("storage locations: default"));
    let refused = r1.try_cli(["settings", "set", "default_storage_location=defualt"]).unwrap_err();
    assert_eq!((refused.exit, refused.field.as_deref()), (2, Some("default_storage_location")), "{refused}");
    // A non-interactive call needs no confirmation.
    assert_eq!(r1.cli(["authorization", "remove", P_CAP])["stopped"][0]["name"], WORK);
    drop(p);
}

#[test]
fn enabling_replication_is_refused_and_creates_no_replica_if_the_data_port_is_closed() {
    let mut spec = quick("r1");
    spec.config.insert("data_advertise".to_owned(), "127.0.0.1:9".into());
    let r = Cluster::of(LANDFALL, "Cluster-R", R_CAP).spec(spec).start();
    // Disable callbacks, which would bypass the closed port through a connection of r1.
    let p = primaries(&[]).spec(NodeSpec::new("p1").with_testing("never_call_back = true")).start();
    pair_with_one_copy(&p, &r);
    let p1 = p.first();
    put(&workload(WORK), p1);
    let refused = p1.try_cli(["vm", "enable", WORK, "--to", R_CAP]).unwrap_err();
    assert_eq!((refused.exit, refused.code.as_str()), (5, "data_port_closed"), "{refused}");
    assert!(refused.message.contains("127.0.0.1:9 (r1)"), "{refused}");
    assert!(refused.remedy.unwrap().starts_with("allow UDP from p1 to 127.0.0.1:9"));
    assert_eq!(r.first().cli(["vm", "list"]), Value::Array(vec![]), "nothing was placed there");
}

#[test]
fn replication_can_be_enabled_right_after_pairing_with_a_site_that_accepts_no_connections() {
    let mut spec = quick("r1");
    spec.config.extend(toml::toml! { advertise = "127.0.0.1:9" data_advertise = "127.0.0.1:10" });
    let (r, p) = (replicas().spec(spec).start(), primaries(&["p1"]).start());
    let (r1, p1) = (r.first(), p.first());
    r1.cli(["settings", "set", "replication_enabled=true", "copies=1"]);
    r1.authorize(P_CAP);
    put(&workload(WORK), p1);
    r1.cli(["peer", "accept", p1.invite().as_str()]);
    enable(p1, WORK);
    wait_for_new_points(r1, WORK);
}
