//! Two primary sites share a replica site, and one exceeds its quota.

use std::os::unix::fs::FileExt;

use landfall_kit::content::random_bytes;
use landfall_kit::process::{Node, VmFolder, eventually, pair_with_one_copy};
use serde_json::json;

use crate::stage::{LONG, R_CAP, WORK, export, found, named_primaries, newest, one_to_one, wait_for_new_points};

const BIG: &str = "big";

/// Waits until `node` reports that the VM is blocked by its quota of `size`, and how to raise it.
fn says_over_quota(node: &Node, size: &str) {
    eventually(LONG, &format!("{} to name the quota", node.name()), || {
        let shown = node.cli(["vm", "show", BIG]);
        let text = shown.to_string();
        let is_said = text.contains(&format!("quota of {size}")) && text.contains("q.contoso.test --quota");
        if is_said && shown["health"] == "critical" { Ok(()) } else { Err(text) }
    });
}

#[test]
fn site_over_its_quota_waits_without_blocking_others_until_the_quota_is_raised() {
    let (_p, r) = one_to_one();
    let q = named_primaries("Cluster-Q", "q.contoso.test", &["q1"]).start();
    pair_with_one_copy(&q, &r);
    let (r1, q1) = (r.first(), q.first());
    let quota = |size| r1.try_cli(["authorization", "add", q.cap(), "--quota", size, "--networks", "br1, br0"]);
    // A new site reaches its feature level within seconds.
    let entry = eventually(LONG, "a quota", || quota("2M"));
    assert_eq!((&entry["quota_bytes"], &entry["networks"]), (&json!(2 << 20), &json!(["br0", "br1"])));
    let table = r1.call(["authorization", "list", "-o", "table"]).stdout;
    assert!(table.contains("2.0 MiB") && table.contains("br0,br1") && table.contains("unlimited"), "{table}");

    // Its initial replication has 4 MiB of data.
    let disk = VmFolder::new(BIG).disk("vda", 8 << 20, 5).create_in(&q1.vm_path()).unwrap().join("vda.raw");
    found(q1, BIG);
    q1.cli(["vm", "enable", BIG, "--to", R_CAP, "--frequency", "30"]);
    says_over_quota(q1, "2.0 MiB");
    quota("9m").unwrap();
    eventually(LONG, "the first point", || newest(r1, BIG));

    let usage = || {
        let peers = r1.cli(["site", "status"])["peers"].as_array().unwrap().clone();
        assert_eq!(peers.iter().filter(|peer| !peer["quota"].is_null()).count(), 1, "{peers:?}");
        peers.into_iter().find(|peer| peer["cap"] == q.cap()).unwrap()["quota"]["used_bytes"].as_u64().unwrap()
    };
    let is_warned = || r1.call(["doctor", "-o", "json"]).stdout.contains("quota_low");
    eventually(LONG, "the use of the quota", || (4 << 20..5 << 20).contains(&usage()) && !is_warned());
    assert!(r1.call(["authorization", "list", "-o", "table"]).stdout.contains("% used)"));
    quota("5M").unwrap();
    eventually(LONG, "the warning", is_warned);
    quota("9m").unwrap();

    let content = random_bytes(8 << 20, 6);
    q1.cli(["vm", "pause", BIG, "--wait"]);
    std::fs::File::options().write(true).open(&disk).unwrap().write_all_at(&content, 0).unwrap();
    q1.cli(["vm", "resume", BIG]);
    says_over_quota(q1, "9.0 MiB");
    says_over_quota(r1, "9.0 MiB");
    wait_for_new_points(r1, WORK);
    let folder = r1.storage_path().join(VmFolder::new(BIG).uuid().to_string());
    let files = std::fs::read_dir(folder).unwrap().map(|file| file.unwrap().metadata().unwrap());
    let taken: u64 = files.map(|file| std::os::unix::fs::MetadataExt::blocks(&file) * 512).sum();
    assert!(taken < 5 << 20, "{taken} bytes: the change set that does not fit is still staged");

    assert!(quota("unlimited").unwrap()["quota_bytes"].is_null());
    wait_for_new_points(r1, BIG);
    let restored = tempfile::tempdir().unwrap();
    export(r1, BIG, None, restored.path()).unwrap();
    assert!(std::fs::read(restored.path().join("vda.raw")).unwrap() == content);
    assert!(!r1.cli(["vm", "show", BIG]).to_string().contains("quota"));
}
