//! A point that must be held after an unusual change, while its site cannot commit the hold.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use landfall_kit::process::{Cluster, VmFolder, eventually, pair_and_enable};
use landfall_replica::folder::Manifest;
use serde_json::{Value, json};

use crate::site::{spec, until};
use crate::stage::{LANDFALL, LONG, P_CAP, R_CAP, WORK};

const MIB: usize = 1 << 20;
/// The detector divides data that follows a gap by the gap's length in hours, which are shortened here. This size is
/// therefore over 1,000 times both the floor and the limit that results from the small writes.
const OVERWRITE_BYTES: usize = 40 * MIB;

#[test]
fn recovery_point_before_a_mass_overwrite_is_protected_without_quorum_and_after_it_returns() {
    // The hold lasts 70 seconds, which must cover several cycles and an election.
    let mut replica_host = spec("r1", "point_interval_ms = 0\nday_ms = 10000");
    replica_host.environment.push(("LANDFALL_CHANGE_FLOOR".to_owned(), "32768".to_owned()));
    let r = Cluster::of(LANDFALL, "Away", R_CAP).spec(replica_host).witness("rw").start();
    let p = Cluster::of(LANDFALL, "Home", P_CAP).spec(spec("p1", "")).start();
    pair_and_enable(&p, &r);
    r.first().cli(["settings", "set", "keep_days=0"]);
    let (r1, witness, show) = (r.first(), r.node("rw"), ["vm", "show", WORK]);
    // If the VM were off, every write would replace a point, which is held for another reason.
    let vm =
        VmFolder::new(WORK).command(["/bin/sh", "-c", "exec sleep 3600 3<>\"$0\"", "vda.raw"]).disk("vda", 1 << 20, 1);
    let image = vm.create_in(&p.first().vm_path()).unwrap().join("vda.raw");
    // Opened for each write, because an image that another process has open for writing is not replicated.
    let open = || File::options().write(true).open(&image).unwrap();
    open().set_len((MIB + OVERWRITE_BYTES) as u64).unwrap();
    let enable = ["vm", "enable", WORK, "--to", R_CAP, "--frequency", "30", "--recovery-points", "2"];
    eventually(LONG, "the VM to be found and enabled", || p.first().try_cli(enable));
    until(r1, &["point", "list", WORK], "a point of the running VM", |points| {
        points.as_array().unwrap().last().is_some_and(|newest| newest["consistency"] == "crash")
    });

    let manifest = r1.storage_path().join(vm.uuid().to_string()).join("manifest");
    let listed = || -> Vec<u64> {
        let points = Manifest::load(&manifest).unwrap().into_iter().flat_map(|manifest| manifest.points);
        points.map(|point| point.sequence).collect()
    };
    let newest = || listed().last().copied().unwrap_or(0);
    let replicate_small_write = || {
        let before = newest();
        open().write_all_at(&before.to_le_bytes(), 0).unwrap();
        eventually(LONG, "a newer point", || newest() > before);
    };
    let notes = |shown: &Value| shown["notes"].to_string();
    until(r1, &show, "the first week", |shown| notes(shown).contains("is learning"));
    eventually(2 * LONG, "the end of the first week", || {
        replicate_small_write();
        !notes(&r1.cli(show)).contains("is learning")
    });

    witness.lose();
    until(r1, &["cluster", "status"], "the loss of quorum", |status| status["quorate"] == false);
    replicate_small_write();
    open().write_all_at(&vec![0x5a; OVERWRITE_BYTES], MIB as u64).unwrap();
    // One more point may already be on its way, but the next has the overwrite.
    let overwritten = newest() + 2;
    eventually(LONG, "a point after the overwrite to expire", || {
        replicate_small_write();
        newest() > overwritten && !listed().contains(&overwritten)
    });
    let held = listed()[0];
    assert!(held < overwritten, "retention has deleted every point before the overwrite: {:?}", listed());

    witness.start();
    until(r1, &show, "the committed hold", |shown| notes(shown).contains(&format!("point {held}, from")));
    assert_eq!(eventually(LONG, "quorum", || r1.try_cli(["vm", "acknowledge", WORK]))["held_points"], json!([held]));
    let to = r.folder().join("recovered");
    r1.cli(["point", "export", WORK, "--point", &held.to_string(), &to.display().to_string()]);
    assert!(fs::read(to.join("vda.raw")).unwrap()[MIB..] == vec![0; OVERWRITE_BYTES], "the point is overwritten");
}
