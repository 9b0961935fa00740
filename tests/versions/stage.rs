//! Clusters whose nodes run one program or the other.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use landfall_kit::process::{Cluster, Node, NodeSpec, VmFolder, eventually};
use landfall_kit::say_skipped;
use landfall_proto::level::Level;
use serde_json::Value;

/// The timeout for steps that include an election or initial replication on a busy machine.
pub const LONG: Duration = Duration::from_secs(120);
/// This version.
pub const NEW: &str = env!("CARGO_BIN_EXE_landfall");
/// The VM that is replicated all the while.
pub const WORK: &str = "Workload";

/// The older programs, newest last. Reports the test as skipped if there are none.
pub fn released(test: &str) -> Vec<PathBuf> {
    let named = std::env::var_os("LANDFALL_RELEASED").unwrap_or_default();
    let mut programs: Vec<PathBuf> =
        std::env::split_paths(&named).filter(|path| !path.as_os_str().is_empty()).collect();
    if programs.is_empty() {
        say_skipped(test, "there is no older program: tests/versions/build makes them");
    }
    programs.sort_by_cached_key(|program| version(program));
    programs
}

/// The program of version 0.`minor`. Reports the test as skipped if it is missing.
pub fn release(minor: u32, test: &str) -> Option<PathBuf> {
    let found = released(test).into_iter().rfind(|program| version(program)[..2] == [0, minor]);
    if found.is_none() {
        say_skipped(test, &format!("LANDFALL_RELEASED names no program of version 0.{minor}"));
    }
    found
}

/// The minor version of the last release, which works beside this version.
pub const LAST: u32 = 7;

/// The version that a program prints.
fn version(program: &Path) -> Vec<u32> {
    let printed = Command::new(program).arg("--version").output().unwrap().stdout;
    let printed = String::from_utf8(printed).unwrap();
    printed.split_whitespace().nth(1).expect(&printed).split('.').map(|part| part.parse().expect(&printed)).collect()
}

/// A node that sends a change set every 500 ms, and keeps points a second apart.
pub fn quick(node: &str) -> NodeSpec {
    NodeSpec::new(node).with_testing("interval_ms = 500\npoint_interval_ms = 1000")
}

/// A VM that never stops writing, replicated from `p` to `r`.
pub fn replicate(p: &Cluster, r: &Cluster) {
    landfall_kit::process::pair_and_enable(p, r);
    // All of the guest is in its command: a script in its folder would be missing after a failover.
    let guest = "n=0; while :; do n=$((n + 1)); printf %0512d $n | \
                 dd of=\"$1\" bs=512 seek=$((n * 7919 % 2048)) conv=notrunc 2>/dev/null; sleep 0.1; done";
    let vm = VmFolder::new(WORK).disk("vda", 1 << 20, 1).command(["/bin/sh", "-c", guest, "guest", "vda.raw"]);
    vm.create_in(&p.first().vm_path()).unwrap();
    p.first().wait_until_running(LONG, WORK);
    let points = ["--frequency", "30", "--recovery-points", "3"];
    p.first().cli(["vm", "enable", WORK, "--to", r.cap(), "--timeout", "55s"].into_iter().chain(points));
    wait_for_new_points(r.first());
}

/// Waits for two points that are newer than those listed now: the first may have been on its way.
#[track_caller]
pub fn wait_for_new_points(node: &Node) {
    node.wait_for_new_points(LONG, WORK);
}

/// Cleanly stops a node's agent and VM service, and restarts them with `program`. Its guests keep running.
pub fn change(node: &Node, program: impl Into<PathBuf>) {
    node.end_agent();
    node.kill_with_argument("vm-service");
    node.install(&program.into());
    node.start_and_wait();
}

/// `cluster status` at a node once its level is `level`.
#[track_caller]
pub fn at_level(node: &Node, level: u64) -> Value {
    node.wait_for(LONG, &format!("{} to see level {level}", node.name()), ["cluster", "status"], |status| {
        status["level"] == level
    })
}

/// The level of a cluster whose nodes all run one program, once it has risen to theirs.
pub fn settled_level(node: &Node) -> u64 {
    // The first release does not say its level.
    node.cli(["cluster", "status"])["level"].as_u64().map_or(1, |_| {
        let of = |status: &Value| status["members"][0]["level"].as_u64().filter(|own| status["level"] == *own);
        eventually(LONG, "the older level", || of(&node.cli(["cluster", "status"])).ok_or("it is still rising"))
    })
}

/// The level of this program.
pub const LEVEL: u64 = Level::OWN.0 as u64;
