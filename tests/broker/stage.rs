//! Shared setup: paired sites, VMs with a writing guest, and helpers that inspect them.
//!
//! The replica site keeps one copy. `tests/copies` covers two.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_kit::process::{Cluster, ClusterBuilder, Failure, Node, VmFolder, eventually, pair_with_one_copy};
use serde_json::Value;

/// The deadline for quick events, such as a report, an applied entry or a small change set. It allows for a tenfold
/// overload.
pub const SOON: Duration = Duration::from_secs(60);
/// The deadline for an election, a host's loss or an initial replication on such a machine, including one retry.
pub const LONG: Duration = Duration::from_secs(120);

/// The extra delay allowed on a busy machine.
pub const SLACK: Duration = Duration::from_secs(5);

/// The CAP of the replicas.
pub const R_CAP: &str = "r-broker-cap.contoso.test";
/// The primaries' CAP.
pub const P_CAP: &str = "p-broker-cap.contoso.test";

/// The workload's name.
pub const WORK: &str = "VirtualMachine_Workload";

/// Where the guest writes: in the hole that the harness leaves in the second MiB of every disk.
const GUEST_OFFSET: u64 = 1 << 20;
/// How much of each disk it writes, over and over. It is small because each change set carries all of it, so
/// a limit on the bytes sent would otherwise depend on timing.
const GUEST_LENGTH: u64 = 16 << 10;
/// The disks' sizes. The second is not a multiple of any block size in use.
pub const DISKS: [(&str, u64); 2] = [("vda", 64 << 20), ("vdb", (4 << 20) + 3 * 512)];

/// The program under test.
pub const LANDFALL: &str = env!("CARGO_BIN_EXE_landfall");

/// The replica site, without nodes.
pub fn replicas() -> ClusterBuilder {
    Cluster::of(LANDFALL, "Cluster-R", R_CAP)
}

/// The primary site, whose nodes replicate at short intervals.
pub fn primaries(nodes: &[&str]) -> ClusterBuilder {
    named_primaries("Cluster-P", P_CAP, nodes)
}

/// As [`primaries`], under another name.
pub fn named_primaries(name: &str, cap: &str, nodes: &[&str]) -> ClusterBuilder {
    Cluster::of(LANDFALL, name, cap).quick_nodes(nodes)
}

/// Replicates the workload between two single-host sites. Returns the primary site and the replica site.
pub fn one_to_one() -> (Cluster, Cluster) {
    let r = replicas().node("r1").start();
    (one_to(&r), r)
}

/// Starts a single-host site that replicates the workload to `r`, and waits for the first point.
pub fn one_to(r: &Cluster) -> Cluster {
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, r);
    put(&workload(WORK), p.first());
    enable(p.first(), WORK);
    p
}

/// A VM with two disks and a guest that writes records over both of them.
pub fn workload(name: &str) -> VmFolder {
    let vm =
        DISKS.iter().zip(1..).fold(VmFolder::new(name), |vm, ((target, bytes), seed)| vm.disk(target, *bytes, seed));
    let (offset, length) = (GUEST_OFFSET.to_string(), GUEST_LENGTH.to_string());
    let mut command = vec![LANDFALL, "guest", "write", "--offset", &offset, "--length", &length];
    command.extend(["--disk", "vda.raw", "--disk", "vdb.raw"]);
    vm.adapter("eth0", "synthetic", "52:54:00:aa:bb:01").command(command)
}

/// Puts `vm` on `node` and waits until it runs there.
pub fn put(vm: &VmFolder, node: &Node) -> PathBuf {
    let folder = vm.create_in(&node.vm_path()).expect("the VM path can be written");
    runs_at(node, vm.name());
    folder
}

/// Waits until the VM service of some node of `node`'s cluster has found `vm` and looked at its images.
#[track_caller]
pub fn found(node: &Node, vm: &str) {
    node.wait_for(SOON, &format!("{vm} to be found"), ["vm", "show", vm], |shown| shown["fault"].is_null());
}

/// Returns the findings of `doctor` at `node` that have one of `codes`.
pub fn findings(node: &Node, codes: &[&str]) -> Result<Vec<Value>, String> {
    let answer = node.call(["doctor", "-o", "json"]);
    // It exits with 1 if a finding is critical.
    let report: Value = serde_json::from_str(&answer.stdout).map_err(|_| answer.to_string())?;
    let all = report["findings"].as_array().into_iter().flatten();
    Ok(all.filter(|finding| codes.contains(&finding["code"].as_str().unwrap_or_default())).cloned().collect())
}

/// Waits until `vm` is listed at `node` and runs.
#[track_caller]
pub fn runs_at(node: &Node, vm: &str) {
    node.wait_for(SOON, &format!("{vm} to run at {}", node.name()), ["vm", "show", vm], |shown| {
        shown["vm_state"] == "running" && shown["fault"].is_null()
    });
}

/// Replicates `vm` from `p` to `r`, with four older points, and waits for the first point.
pub fn enable(p: &Node, vm: &str) -> Value {
    p.cli(["vm", "enable", vm, "--to", R_CAP, "--frequency", "30", "--recovery-points", "4", "--timeout", "120s"])
}

/// The number of the newest point that `node`'s cluster lists for `vm` and can restore.
pub fn newest(node: &Node, vm: &str) -> Result<u64, String> {
    let points = node.try_cli(["point", "list", vm]).map_err(|failure| failure.to_string())?;
    let listed = points.as_array().into_iter().flatten().filter(|point| point["state"] == "listed");
    let newest = listed.filter_map(|point| point["point"].as_u64()).max();
    newest.ok_or_else(|| format!("no listed point: {points}"))
}

/// Waits for two successive new points, because the first may already have been in flight.
#[track_caller]
pub fn wait_for_new_points(node: &Node, vm: &str) -> u64 {
    node.wait_for_new_points(LONG, vm)
}

/// Returns the replica host of `vm`, according to `node`.
pub fn replica_host(node: &Node, vm: &str) -> String {
    text(&node.cli(["vm", "locate", vm])["node"])
}

/// Exports a point (by default the newest) to `to`, and returns the command's result.
pub fn export(node: &Node, vm: &str, point: Option<u64>, to: &Path) -> Result<Value, Failure> {
    let (to, point) = (to.display().to_string(), point.map(|point| point.to_string()));
    let mut arguments = vec!["point", "export", vm, &to];
    if let Some(point) = &point {
        arguments.extend(["--point", point]);
    }
    node.try_cli(arguments)
}

/// Returns the number of records on the guest's disks in `folder`. Panics if the disks are inconsistent.
pub fn check(node: &Node, folder: &Path) -> u64 {
    let disks: Vec<String> =
        DISKS.iter().map(|(target, _)| folder.join(format!("{target}.raw")).display().to_string()).collect();
    let (offset, length) = (GUEST_OFFSET.to_string(), GUEST_LENGTH.to_string());
    let mut arguments = vec!["guest", "check", "--offset", &offset, "--length", &length];
    disks.iter().for_each(|disk| arguments.extend(["--disk", disk]));
    let answer = node.call(arguments);
    assert_eq!(answer.code, Some(0), "{answer}");
    answer.stdout.trim().parse().expect("a number of records")
}

/// The BLAKE3 of every disk in `folder`.
pub fn hashes(folder: &Path) -> BTreeMap<&'static str, String> {
    let hash = |target: &str| {
        let bytes = fs::read(folder.join(format!("{target}.raw"))).expect("a disk");
        blake3::hash(&bytes).to_string()
    };
    DISKS.iter().map(|(target, _)| (*target, hash(target))).collect()
}

/// A field's text.
#[track_caller]
pub fn text(value: &Value) -> String {
    value.as_str().unwrap_or_else(|| panic!("no text: {value}")).to_owned()
}

/// A field's number.
#[track_caller]
pub fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("no number: {value}"))
}

/// Waits until `node` has a quorum and a leader, and returns the leader.
pub fn owner(node: &Node) -> String {
    eventually(LONG, &format!("{} to know a leader", node.name()), || {
        let status = node.try_cli(["cluster", "status"]).map_err(|failure| failure.to_string())?;
        match (status["quorate"].as_bool(), status["owner"].as_str()) {
            (Some(true), Some(owner)) => Ok(owner.to_owned()),
            _ => Err(status.to_string()),
        }
    })
}

/// Waits until the state file of `node`'s VM service shows that `revision` is applied.
pub fn service_has(node: &Node, revision: u64) {
    let file = node.vm_path().join(".landfall").join("settings.json");
    eventually(SOON, &format!("the VM service of {} to have revision {revision}", node.name()), || {
        let text = fs::read_to_string(&file).map_err(|error| error.to_string())?;
        let found: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
        if found["revision"].as_u64() == Some(revision) { Ok(()) } else { Err(found["revision"].to_string()) }
    });
}

/// Flips a bit of `vda` in a file of the replica, where the guest never writes.
pub fn flip(node: &Node) {
    flip_at_once(&[node]);
}

/// Flips the same bit in the copies on all `nodes`. Their agents are suspended, so that none repairs from a copy that
/// is still intact.
pub fn flip_at_once(nodes: &[&Node]) {
    let shown = nodes[0].cli(["vm", "show", WORK]);
    let folder = |node: &Node| node.storage_path().join(text(&shown["uuid"]));
    // The harness fills the disk except for its second MiB.
    let to = nodes[0].folder().join("before-the-flip");
    let _ = fs::remove_dir_all(&to);
    export(nodes[0], WORK, None, &to).unwrap();
    let content = fs::read(to.join("vda.raw")).unwrap()[5000..5064].to_vec();
    // A change set in flight may still be merged into the base, which renames the base.
    eventually(SOON, "the base images to exist", || {
        let places: Vec<Place> =
            nodes.iter().map(|node| Place::of(&folder(node), &content)).collect::<Result<_, _>>()?;
        nodes.iter().for_each(|node| node.stop_agent());
        let flipped = match places.iter().all(|place| place.still_has(&content)) {
            true => places.iter().try_for_each(|place| place.write(content[0] ^ 1)),
            false => Err(std::io::ErrorKind::NotFound.into()),
        };
        nodes.iter().for_each(|node| node.continue_agent());
        flipped
    });
}

/// The location of some content of `vda` in a replica's base.
struct Place {
    base: PathBuf,
    at: u64,
}

impl Place {
    fn of(folder: &Path, content: &[u8]) -> std::io::Result<Self> {
        let mut files = Vec::new();
        for entry in fs::read_dir(folder)? {
            let file = entry?.path();
            let name = file.file_name().unwrap_or_default().to_string_lossy().into_owned();
            if name.starts_with(DISKS[0].0) && name.ends_with(".qcow2") {
                files.push(file);
            }
        }
        files.sort();
        let base = files.first().cloned().ok_or(std::io::ErrorKind::NotFound)?;
        let bytes = fs::read(&base)?;
        let at = bytes.windows(content.len()).position(|window| window == content);
        Ok(Self { base, at: at.ok_or(std::io::ErrorKind::NotFound)? as u64 })
    }

    fn still_has(&self, content: &[u8]) -> bool {
        let mut bytes = vec![0; content.len()];
        let read = fs::File::open(&self.base).and_then(|file| file.read_exact_at(&mut bytes, self.at));
        read.is_ok() && bytes == content
    }

    fn write(&self, byte: u8) -> std::io::Result<()> {
        let mut mode = fs::metadata(&self.base)?.permissions();
        std::os::unix::fs::PermissionsExt::set_mode(&mut mode, 0o644);
        fs::set_permissions(&self.base, mode)?;
        fs::File::options().write(true).open(&self.base)?.write_all_at(&[byte], self.at)
    }
}
