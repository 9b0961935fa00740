//! Operations that may take hours or days: exports, seeds, merges, and a forgotten test failover.

use std::fs;
use std::path::Path;

use landfall_kit::content::random_bytes;
use landfall_kit::power::PowerDisk;
use landfall_kit::process::{Node, VmFolder, eventually};
use serde_json::json;

use crate::data_preservation::{make, protect};
use crate::site::{sites, until};
use crate::stage::{LONG, R_CAP, WORK, twice};

fn names(folder: &Path) -> Vec<String> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries.map(|entry| entry.file_name().into_string().unwrap()).collect();
    names.sort();
    names
}

/// Runs `command` on a disk that hangs for longer than its wait. Returns what `folder` has once the work has ended.
fn run_past_timeout(node: &Node, command: &str, disk: &PowerDisk, folder: &str, stops: bool) -> Vec<String> {
    let folder = disk.path().join(folder);
    let call = || node.try_cli(command.split(' ').chain(["db", folder.to_str().unwrap(), "--timeout", "3s"]));
    disk.hang(true);
    let answers = [call(), call()];
    let listed = node.try_cli(["vm", "exports", "db"].into_iter().chain(stops.then_some("--stop")));
    disk.hang(false);
    assert_eq!(answers.map(|answer| answer.unwrap_err().code), ["timed_out", "export_under_way"]);
    assert_eq!(listed.unwrap()["exports"][0]["command"], command);
    until(node, &["vm", "exports", "db"], "its end", |all| all["exports"] == json!([]) && all["silent"] == json!([]));
    names(&folder)
}

#[test]
fn seed_transfers_and_disk_exports_continue_after_the_command_times_out_and_can_be_stopped() {
    let Some(disk) = PowerDisk::mount_or_skip("exports to a disk that hangs") else { return };
    let (r, p) = sites(&["r1", "r2"], "");
    let home = p.first();
    make(home, "db");
    eventually(LONG, "a replica", || home.try_cli(["vm", "enable", "db", "--to", R_CAP, "--start", "+1h"]));
    assert_eq!(run_past_timeout(home, "vm seed export", &disk, "seed", true), [""; 0]);
    assert_eq!(run_past_timeout(home, "vm seed export", &disk, "seed", false), ["seed", "vda.raw", "vdb.raw"]);
    let imports = || r.nodes().iter().flat_map(Node::events).filter(|event| event["kind"] == "seed_imported").count();
    run_past_timeout(r.first(), "vm seed import", &disk, "seed", true);
    assert_eq!(imports(), 0);
    run_past_timeout(r.first(), "vm seed import", &disk, "seed", false);
    assert_eq!(imports(), 1);
    home.cli(["vm", "resume", "db"]);
    for node in r.nodes() {
        until(node, &["point", "list", "db"], "a point", |points| points[0].is_object());
        assert_eq!(run_past_timeout(node, "point export", &disk, node.name(), true), [""; 0]);
        assert_eq!(run_past_timeout(node, "point export", &disk, node.name(), false), ["vda.raw", "vdb.raw"]);
    }
}

#[test]
fn both_replica_copies_merge_a_large_change_into_the_base_image_in_the_background() {
    const BYTES: usize = 48 << 20;
    let (r, p) = sites(&["r1", "r2"], "point_interval_ms = 0");
    let home = p.first();
    let folder = VmFolder::new(WORK).disk("vda", BYTES as _, 1).create_in(&home.vm_path()).unwrap();
    let enable = ["vm", "enable", WORK, "--to", R_CAP, "--frequency", "30", "--recovery-points", "1"];
    eventually(LONG, "a replica", || home.try_cli(enable));
    twice(r.first());
    let uuid = home.cli(["vm", "show", WORK])["uuid"].as_str().unwrap().to_owned();
    let mut content = random_bytes(BYTES + (1 << 20), 2);
    for _ in 0..2 {
        let before = r.first().cli(["point", "list", WORK]).as_array().unwrap().last().unwrap()["root"].clone();
        content[0] ^= 1;
        fs::write(folder.join("next"), &content).unwrap();
        fs::rename(folder.join("next"), folder.join("vda.raw")).unwrap();
        until(r.first(), &["point", "list", WORK], "the change", |points| {
            points.as_array().unwrap().last().is_some_and(|newest| newest["root"] != before)
        });
    }
    // The points of the replaced images are held.
    let points = r.first().cli(["point", "list", WORK]);
    let newest_root = &points.as_array().unwrap().last().unwrap()["root"];
    for point in points.as_array().unwrap().iter().filter(|point| point["root"] != *newest_root) {
        // Retention may have removed the point meanwhile.
        _ = r.first().try_cli(["point", "remove", WORK, "--point", &point["point"].to_string(), "--yes"]);
    }
    for node in r.nodes() {
        let replica = node.storage_path().join(&uuid);
        let is_large = |name: &&String| fs::metadata(replica.join(name)).is_ok_and(|file| file.len() >= BYTES as u64);
        eventually(LONG, "one large file", || match names(&replica) {
            files if files.iter().filter(is_large).count() == 1 => Ok(()),
            files => Err(format!("{files:?}")),
        });
    }
    let out = r.folder().join("out");
    r.first().cli(["point", "export", WORK, out.to_str().unwrap()]);
    assert!(fs::read(out.join("vda.raw")).unwrap() == content);
    assert!(!r.nodes().iter().flat_map(Node::events).any(|event| event["kind"] == "copy_lost"));
}

#[test]
fn diagnostics_report_a_test_failover_that_has_run_for_a_day() {
    let (r, p) = sites(&["r1"], "day_ms = 15000");
    let away = r.first();
    make(p.first(), "db");
    protect(p.first());
    let is_named = || away.call(["doctor"]).stdout.contains("test_forgotten");
    away.cli(["failover", "test", "db"]);
    assert!(!is_named());
    eventually(LONG, "the test to be named", || is_named().then_some(()).ok_or("no finding"));
    away.cli(["failover", "test", "db", "--stop"]);
    assert!(!is_named());
}
