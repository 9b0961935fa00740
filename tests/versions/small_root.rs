//! A sender with little disk space, whose replica host accepts no batches until it is upgraded.

use std::fs::{self, File};
use std::io::Write;

use landfall_kit::content::random_bytes;
use landfall_kit::process::{Cluster, VmFolder, eventually, pair_and_enable};
use landfall_kit::say_skipped;
use landfall_proto::feature;

use crate::stage::{LONG, NEW, WORK, change, partners_below, quick, wait_for_new_points};

const TEST: &str = "an older holder and a small root";
/// Twice the sender's free space.
const BYTES: usize = 24 << 20;

#[test]
fn old_version_replica_host_gets_initial_sync_but_oversized_changes_wait_for_its_upgrade() {
    let Some(old) = partners_below(feature::PARTS, TEST).pop() else { return };
    if !std::process::Command::new("unshare").args(["--mount", "true"]).status().is_ok_and(|status| status.success()) {
        return say_skipped(TEST, "only root can mount a small file system");
    }
    let r = Cluster::of(old, "Cluster-R", "r.example.test").spec(quick("r1")).start();
    let work = tempfile::tempdir().unwrap();
    let work_dir = work.path().to_str().unwrap();
    let mut spec = quick("p1");
    let mount = "mount -t tmpfs -o size=12m,mode=700 none \"$0\" && exec \"$@\"";
    spec.within = ["unshare", "--mount", "sh", "-c", mount, work_dir].map(str::to_owned).into();
    spec.config.insert("work_dir".to_owned(), work_dir.into());
    let p = Cluster::of(NEW, "Cluster-P", "p.example.test").spec(spec).start();
    pair_and_enable(&p, &r);
    let disk =
        VmFolder::new(WORK).disk("vda", BYTES as u64, 1).create_in(&p.first().vm_path()).unwrap().join("vda.raw");
    let write = |seed| File::options().write(true).open(&disk).unwrap().write_all(&random_bytes(BYTES, seed)).unwrap();
    write(2);
    eventually(LONG, "the VM to be enabled", || p.first().try_cli(["vm", "enable", WORK, "--to", r.cap()]));
    wait_for_new_points(r.first());

    p.first().cli(["vm", "pause", WORK]);
    eventually(LONG, "the pause", || p.first().cli(["vm", "show", WORK])["activity"] == "paused");
    write(3);
    p.first().cli(["vm", "resume", WORK]);
    eventually(LONG, "the upgrade to be named", || {
        let fault = p.first().cli(["vm", "show", WORK])["fault"].to_string();
        if fault.contains("upgrade every host of r.example.test") { Ok(()) } else { Err(fault) }
    });
    change(r.first(), NEW);
    wait_for_new_points(r.first());
    let exported = r.folder().join("exported");
    r.first().cli(["point", "export", WORK, exported.to_str().unwrap()]);
    assert!(fs::read(exported.join("vda.raw")).unwrap() == fs::read(&disk).unwrap());
}
