//! Shared setup: two paired sites, a VM whose guest writes to two disks, and helpers that inspect a failover.

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_kit::process::{Cluster, Failure, Node, VmFolder, eventually, pair_and_enable, quick};
use serde_json::Value;

/// The deadline for an election, a host's loss or an initial replication on a busy machine.
pub const LONG: Duration = Duration::from_secs(120);

/// The workload's name.
pub const WORK: &str = "VirtualMachine_Workload";
/// The program under test.
pub const LANDFALL: &str = env!("CARGO_BIN_EXE_landfall");

pub const R_CAP: &str = "r-broker-cap.contoso.test";
pub const P_CAP: &str = "p-broker-cap.contoso.test";
/// Where the guest writes on each disk.
pub const GUEST_OFFSET: &str = "1048576";
/// The size of the range that it keeps overwriting. It is small because each change set carries all of it, so a limit
/// on the bytes sent would otherwise depend on timing.
pub const GUEST_LENGTH: &str = "16384";
/// The bytes of all disks.
pub const DISKS_BYTES: u64 = (20 << 20) + 3 * 512;
/// The disks and their sizes.
const DISKS: [(&str, u64); 2] = [("vda", 16 << 20), ("vdb", (4 << 20) + 3 * 512)];

/// A [`workload`] that does not stop before the file `gate` exists.
pub fn lingering(gate: &Path) -> VmFolder {
    let gate = gate.display();
    workload(&format!("sh -c 'trap \": >{gate}.asked\" TERM; until [ -e {gate} ]; do sleep 0.05; done' & true"))
}

/// Starts the planned failover of a [`lingering`] VM. Returns once the other site has accepted it and the VM was asked
/// to stop.
pub fn begin_to_stop(node: &Node, gate: &Path) {
    failover(node, &["planned", WORK, "--yes"]).unwrap();
    eventually(LONG, "the shutdown", || std::fs::remove_file(gate.with_extension("asked")).is_ok());
}

/// A VM whose guest writes to two disks. A shell runs `script` before the guest starts.
pub fn workload(script: &str) -> VmFolder {
    let started = format!("{script}; exec \"$@\"");
    let guest = guest(LANDFALL);
    let command = match script {
        "" => guest,
        _ => [vec!["/bin/sh", "-c", &started, "sh"], guest].concat(),
    };
    machine().command(command)
}

/// The same, started by `program`.
pub fn workload_by(program: &str) -> VmFolder {
    machine().command(guest(program))
}

fn machine() -> VmFolder {
    let vm =
        DISKS.iter().zip(1..).fold(VmFolder::new(WORK), |vm, ((target, bytes), seed)| vm.disk(target, *bytes, seed));
    vm.adapter("eth0", "synthetic", "52:54:00:aa:bb:01")
}

fn guest(program: &str) -> Vec<&str> {
    let mut guest = vec![program, "guest", "write", "--offset", GUEST_OFFSET, "--length", GUEST_LENGTH];
    guest.extend(["--disk", "vda.raw", "--disk", "vdb.raw"]);
    guest
}

/// The replica's cluster and the primary's, paired.
pub fn clusters(r_nodes: &[&str]) -> (Cluster, Cluster) {
    let r = Cluster::of(LANDFALL, "Cluster-R", R_CAP).quick_nodes(r_nodes).start();
    let p = Cluster::of(LANDFALL, "Cluster-P", P_CAP).spec(quick("p1")).start();
    pair_and_enable(&p, &r);
    (r, p)
}

/// As [`clusters`]; the VM runs at p1 and is not replicated.
pub fn paired(r_nodes: &[&str], vm: &VmFolder) -> (Cluster, Cluster, PathBuf) {
    let (r, p) = clusters(r_nodes);
    let folder = vm.create_in(&p.first().vm_path()).expect("the VM path can be written");
    runs(p.first());
    (r, p, folder)
}

/// Replicates the VM to the other cluster.
pub fn enable(p: &Cluster, more: &[&str]) {
    let arguments = ["vm", "enable", WORK, "--to", R_CAP, "--frequency", "30", "--recovery-points", "4"];
    p.first().cli(arguments.into_iter().chain(more.iter().copied()).collect::<Vec<_>>());
}

/// As [`paired`]; the VM has been replicated for a while.
pub fn replicated(r_nodes: &[&str]) -> (Cluster, Cluster, PathBuf) {
    replicated_vm(r_nodes, &workload(""))
}

/// As [`replicated`], with the given VM.
pub fn replicated_vm(r_nodes: &[&str], vm: &VmFolder) -> (Cluster, Cluster, PathBuf) {
    let (r, p, folder) = paired(r_nodes, vm);
    enable(&p, &["--timeout", "55s"]);
    goes_on(r.first());
    (r, p, folder)
}

/// Waits until the workload runs at some node of `node`'s cluster.
#[track_caller]
pub fn runs(node: &Node) {
    node.wait_until_running(LONG, WORK);
}

/// How many guests run at a node.
pub fn guests(node: &Node) -> usize {
    node.family().with_argument("write").len()
}

/// The points that can be restored, oldest first.
pub fn points(node: &Node) -> Result<Vec<u64>, String> {
    let points = node.try_cli(["point", "list", WORK]).map_err(|failure| failure.to_string())?;
    let listed = points.as_array().into_iter().flatten().filter(|point| point["state"] == "listed");
    Ok(listed.filter_map(|point| point["point"].as_u64()).collect())
}

/// Waits for two successive new points, because the first may already have been in flight.
#[track_caller]
pub fn goes_on(node: &Node) -> u64 {
    node.wait_for_new_points(LONG, WORK)
}

/// `failover status` at a node.
pub fn status(node: &Node) -> Value {
    node.cli(["failover", "status", WORK])
}

/// Waits until a failover is at `step`, as `node` sees it.
#[track_caller]
pub fn at_step(node: &Node, step: &str) -> Value {
    node.wait_for(
        LONG,
        &format!("the failover at {} to be {step}", node.name()),
        ["failover", "status", WORK],
        |status| status["step"] == step,
    )
}

/// Runs a subcommand of `failover`.
pub fn failover<'a>(node: &Node, verb: &[&'a str]) -> Result<Value, Failure> {
    node.try_cli(["failover"].into_iter().chain(verb.iter().copied()).collect::<Vec<&'a str>>())
}

/// Asserts that the subcommand is refused with exit status 3, `code` and a remedy.
#[track_caller]
pub fn refused(node: &Node, verb: &[&str], code: &str) {
    let failure = failover(node, verb).expect_err("a refusal");
    assert_eq!((failure.exit, failure.code.as_str()), (3, code), "{failure}");
    assert!(failure.remedy.is_some(), "{failure}");
}

/// Returns the number of records on the disks in `folder`. Panics if the disks are inconsistent.
pub fn records(node: &Node, folder: &Path) -> u64 {
    let disks: Vec<String> =
        DISKS.iter().map(|(target, _)| folder.join(format!("{target}.raw")).display().to_string()).collect();
    let mut arguments = vec!["guest", "check", "--offset", GUEST_OFFSET, "--length", GUEST_LENGTH];
    disks.iter().for_each(|disk| arguments.extend(["--disk", disk]));
    let answer = node.call(arguments);
    assert_eq!(answer.code, Some(0), "{answer}");
    answer.stdout.trim().parse().expect("a number of records")
}

/// Exports a point into the cluster's folder, and returns its number of records.
pub fn records_of_point(cluster: &Cluster, point: u64) -> u64 {
    let to = cluster.folder().join(format!("point-{point}"));
    cluster.first().cli(["point", "export", WORK, "--point", &point.to_string(), &to.display().to_string()]);
    records(cluster.first(), &to)
}

/// Like [`records_of_point`] for the newest point. A point given by number could be pruned before the export.
pub fn records_of_newest(cluster: &Cluster) -> u64 {
    let to = cluster.folder().join("point-newest");
    cluster.first().cli(["point", "export", WORK, &to.display().to_string()]);
    records(cluster.first(), &to)
}

/// Returns the images of the runs of one kind (`test` or `run`) in the replica's folder on a node.
pub fn run_images(node: &Node, kind: &str) -> Vec<PathBuf> {
    let replicas = std::fs::read_dir(node.storage_path()).into_iter().flatten().flatten();
    let folders = replicas.flat_map(|replica| std::fs::read_dir(replica.path()).into_iter().flatten().flatten());
    let named = folders.filter(|entry| entry.file_name().to_string_lossy().starts_with(&format!("{kind}-")));
    named.map(|entry| entry.path().join("images")).collect()
}

/// The node of a cluster that a failover names.
pub fn node_of<'a>(cluster: &'a Cluster, status: &Value) -> &'a Node {
    cluster.node(status["node"].as_str().expect("a host"))
}

/// Waits until the VM has `role` at the site of `node`.
#[track_caller]
pub fn is(node: &Node, role: &str) -> Value {
    node.wait_for_role(LONG, WORK, role)
}

/// Retries the subcommand until it succeeds, or fails with a code in `taken`, which means that an earlier attempt
/// succeeded.
pub fn insist(node: &Node, verb: &[&str], taken: &[&str]) {
    eventually(LONG, &format!("{} to take {verb:?}", node.name()), || match failover(node, verb) {
        Ok(_) => Ok(()),
        Err(failure) if taken.contains(&failure.code.as_str()) => Ok(()),
        Err(failure) => Err(failure.to_string()),
    });
}

/// Waits until both nodes of the cluster of `node` have every acknowledged byte.
#[track_caller]
pub fn twice(node: &Node) {
    node.wait_for(LONG, "two copies", ["vm", "show", WORK], |shown| {
        shown["in_sync"].as_array().map(Vec::len) == Some(2)
    });
}
