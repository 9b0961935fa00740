//! Images that move within a host, large images, and `storage list`.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use landfall_kit::process::{Node, VmFolder, entry, eventually, pair_with_one_copy};
use serde_json::Value;

use crate::stage::{
    DISKS, LONG, SOON, WORK, check, enable, export, newest, number, one_to, one_to_one, primaries, replica_host,
    replicas, runs_at, text, wait_for_new_points,
};

/// The memory that an agent may take for reading or receiving a disk of any size.
const MEMORY_MAX: u64 = 64 << 20;
/// A disk size whose block hashes alone, 32 bytes per 4 KiB, would reach that limit.
const LARGE: u64 = 8 << 30;
/// How much of it is written; the rest is a hole.
const WRITTEN: u64 = 256 << 20;

#[test]
fn images_moved_within_a_host_are_resynced_without_a_full_copy() {
    let (p, r) = one_to_one();
    let (p1, r1) = (p.first(), r.first());
    let before = wait_for_new_points(r1, WORK);
    let sent = || number(&p1.cli(["vm", "show", WORK])["sent_bytes"]);
    let first_copy = sent();

    // Do as an administrator would: remove the VM from the host, move its images to another disk, and add it again.
    let (folder, aside) = (p1.vm_path().join(WORK), p1.folder().join("aside"));
    fs::rename(&folder, &aside).unwrap();
    p1.wait_for(SOON, "the VM to be off", ["vm", "show", WORK], |shown| shown["vm_state"] != "running");
    let elsewhere = p1.folder().join("other-disk");
    fs::create_dir(&elsewhere).unwrap();
    let file = aside.join("vm.toml");
    let mut text = fs::read_to_string(&file).unwrap();
    for (target, _) in DISKS {
        let (name, to) = (format!("{target}.raw"), elsewhere.join(format!("{target}.raw")));
        // Copy instead of renaming, so that the file has new timestamps and a new inode.
        fs::copy(aside.join(&name), &to).unwrap();
        fs::remove_file(aside.join(&name)).unwrap();
        text = text.replace(&format!("\"{name}\""), &format!("\"{}\"", to.display()));
    }
    fs::write(&file, text).unwrap();
    fs::rename(&aside, &folder).unwrap();
    runs_at(p1, WORK);
    assert!(wait_for_new_points(r1, WORK) > before);
    let resent = sent().saturating_sub(first_copy);
    assert!(resent < DISKS[0].1 / 50, "{resent} bytes were sent after the images had moved");
    let exported = r.folder().join("after-the-move");
    export(r1, WORK, None, &exported).unwrap();
    check(r1, &exported);
}

#[test]
fn large_disk_is_replicated_and_resynced_in_bounded_memory() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    let (p1, r1) = (p.first(), r.first());
    // Create it elsewhere, so that the agent never sees it before it has its full size.
    let aside = p1.folder().join("aside");
    let made = VmFolder::new("large").disk("vda", WRITTEN, 7).create_in(&aside).unwrap();
    fs::File::options().write(true).open(made.join("vda.raw")).and_then(|image| image.set_len(LARGE)).unwrap();
    fs::rename(made, p1.vm_path().join("large")).unwrap();
    crate::stage::found(p1, "large");
    let (done, peaks) = (AtomicBool::new(false), [AtomicU64::new(0), AtomicU64::new(0)]);
    std::thread::scope(|scope| {
        for (node, peak) in [p1, r1].into_iter().zip(&peaks) {
            let done = &done;
            scope.spawn(move || {
                while !done.load(Ordering::Relaxed) {
                    peak.fetch_max(memory(node).unwrap_or_default(), Ordering::Relaxed);
                    std::thread::yield_now();
                }
            });
        }
        let told = Ended(&done);
        enable(p1, "large");
        let first = eventually(LONG, "the first copy", || newest(r1, "large"));
        // Both sides read the whole disk again.
        p1.cli(["vm", "resync", "large"]);
        eventually(LONG, "a point after the resync", || match newest(r1, "large") {
            Ok(point) if point > first && p1.log().contains("compared") => Ok(()),
            other => Err(format!("{other:?}")),
        });
        drop(told);
    });
    for (node, peak) in ["p1", "r1"].iter().zip(peaks) {
        let peak = peak.into_inner();
        assert!(peak > 0, "the memory of {node} was never read");
        assert!(peak < MEMORY_MAX, "the agent of {node} took {} MiB", peak >> 20);
    }
    assert_eq!(replica_host(r1, "large"), "r1");
}

#[test]
fn storage_list_shows_replicas_on_other_hosts_and_names_unreachable_hosts() {
    let r = replicas().node("r1").node("r2").witness("rw").start();
    let _p = one_to(&r);
    let at = replica_host(r.first(), WORK);
    let other = r.data_nodes().find(|node| node.name() != at).unwrap();
    let list = other.cli(["storage", "list"]);
    let row = &list["replicas"][0];
    let folder = r.node(&at).storage_path().join(text(&row["uuid"]));
    assert_eq!((text(&row["node"]), text(&row["path"])), (at.clone(), folder.display().to_string()), "{list}");
    assert_eq!((&list["not_asked"], text(&row["state"])), (&Value::Array(vec![]), "in_use".to_owned()), "{list}");
    let shown = other.cli(["vm", "show", WORK]);
    assert_eq!(shown["replica_folders"][0]["node"], at, "{shown}");
    assert_eq!(shown["replica_folder"], Value::Null, "the host that answers has none: {shown}");

    r.node(&at).stop_agent();
    let list = other.wait_for(LONG, "the unreachable host to be named", ["storage", "list"], |list| {
        list["not_asked"] == Value::from(vec![at.clone()])
    });
    assert_eq!(list["silent_nodes"][0]["reason"], "does not answer", "{list}");
    assert!(list["replicas"].as_array().is_some_and(Vec::is_empty), "{list}");
    // The command does not wait for a host that is known to be down.
    other.wait_for(SOON, "the loss of the host to be detected", ["node", "list"], |nodes| {
        entry(nodes, &at)["state"] != "up"
    });
    let begun = Instant::now();
    other.cli(["storage", "list"]);
    assert!(begun.elapsed() < Duration::from_secs(4), "{:?}", begun.elapsed());
    r.node(&at).continue_agent();
}

/// Stops the sampling threads when dropped, even if the test fails.
struct Ended<'a>(&'a AtomicBool);

impl Drop for Ended<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the agent's anonymous resident memory in bytes.
fn memory(node: &Node) -> Option<u64> {
    let status = fs::read_to_string(Path::new("/proc").join(node.agent_id()?.to_string()).join("status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"))?;
    Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
}
