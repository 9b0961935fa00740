//! Two sites whose hosts each run their own libvirtd, and a guest that writes on one of them.

use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use landfall_api::shapes::Utc;
use landfall_kit::process::{Cluster, ClusterBuilder, Node, NodeSpec, pair_and_enable};
use landfall_proto::id::UnixMillis;
use serde_json::Value;

use crate::guest::{BOOT_MAX, System, instant_of};
use crate::machine::{Disk, Machine, image, path};
use crate::site::{Host, Site};

pub const LANDFALL: &str = env!("CARGO_BIN_EXE_landfall");
/// The timeout for steps that include initial replication or a guest boot on a busy machine.
pub const LONG: Duration = BOOT_MAX;
/// The name of the test VM.
pub const MAIL: &str = "mail";
/// The MAC address of the VM's adapter, by which cloud-init would match it.
pub const MAC: &str = "52:54:00:aa:bb:01";
/// Its address at home.
pub const HOME: &str = "10.77.0.50";
pub const P_CAP: &str = "p-broker-cap.contoso.test";
pub const R_CAP: &str = "r-broker-cap.contoso.test";
/// The VM's disks and their size. They hold random data, so that resending them would be noticed.
pub const DISKS: [&str; 2] = ["vda", "vdb"];
pub const DISK_BYTES: u64 = 64 << 20;
const PORT: u16 = 7443;

/// A node that runs in the namespaces of `host` and protects its domains.
pub fn node(site: &Site, host: &Host) -> NodeSpec {
    let mut spec = NodeSpec::new(host.name()).with_testing("interval_ms = 1000\npoint_interval_ms = 0");
    // With the umask of the package's unit.
    let wrapper = ["/bin/sh", "-c", "umask 066; exec nsenter \"$@\"", "sh"].map(str::to_owned);
    spec.within = [&wrapper[..], &host.nsenter_args()].concat();
    spec.has_installed_storage = true;
    let vms = site.vm_service_path(host);
    let mut service = toml::Table::new();
    service.insert("kind".to_owned(), "libvirt".into());
    service.insert("path".to_owned(), path(&vms).into());
    spec.config.insert("vm_service".to_owned(), service.into());
    spec.config.insert("listen".to_owned(), format!("0.0.0.0:{PORT}").into());
    spec.config.insert("advertise".to_owned(), format!("{}:{PORT}", host.address()).into());
    // Where `trap` puts its `virsh`.
    let programs = format!("{}/trap:{}", host.folder().display(), std::env::var("PATH").expect("a PATH"));
    spec.environment.push(("PATH".to_owned(), programs));
    spec
}

/// Describes a cluster of the hosts whose names begin with `prefix`.
pub fn cluster_builder(site: &Site, name: &str, cap: &str, prefix: &str) -> ClusterBuilder {
    let hosts = site.hosts().iter().filter(|host| host.name().starts_with(prefix));
    Cluster::of(LANDFALL, name, cap).specs(hosts.map(|host| node(site, host)))
}

/// Starts a cluster of the hosts whose names begin with `prefix`.
pub fn cluster(site: &Site, name: &str, cap: &str, prefix: &str) -> Cluster {
    cluster_builder(site, name, cap, prefix).start()
}

/// Starts and pairs the replica site and the primary site, and returns them in that order.
pub fn clusters(site: &Site) -> (Cluster, Cluster) {
    let r = cluster(site, "Cluster-R", R_CAP, "r");
    let p = cluster(site, "Cluster-P", P_CAP, "p");
    pair_and_enable(&p, &r);

    (r, p)
}

/// Boots the writing guest at `host`. It mounts `files.raw` from its directory, if that exists.
pub fn boot_mail_guest<'a>(site: &Site, host: &'a Host, system: &System) -> Machine<'a> {
    let machine = Machine::at(site, host, MAIL);
    let images = DISKS.map(|disk| random_image(&machine, disk));
    let disks: Vec<Disk<'_>> = DISKS.iter().zip(&images).map(|(target, file)| Disk::of(target, file)).collect();
    let files = machine.folder.join("files.raw");
    let has_files = files.exists().then_some(Disk {
        target: "vdc",
        format: "raw",
        file: &files,
        further: "<serial>files</serial>",
    });
    let disks: Vec<Disk<'_>> = disks.into_iter().chain(has_files).collect();
    let devices = format!(
        "<interface type='bridge'><mac address='{MAC}'/><source bridge='br0'/><model type='virtio'/><rom enabled='no'/></interface>\
         <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>"
    );
    machine.boot(system, &disks, &devices, &format!("landfall.address={HOME}/24"));
    machine.writes_past(0);
    machine
}

/// Creates a disk of random bytes, except where the guest keeps its records.
pub fn random_image(machine: &Machine<'_>, disk: &str) -> PathBuf {
    let raw = machine.folder.join(format!("{disk}.raw"));
    let mut bytes = vec![0; DISK_BYTES as usize];
    blake3::Hasher::new().update(disk.as_bytes()).finalize_xof().fill(&mut bytes[8 << 20..]);
    std::fs::write(&raw, bytes).expect("test directory I/O");
    let file = machine.folder.join(format!("{disk}.qcow2"));
    image(&["convert", "-f", "raw", "-O", "qcow2", path(&raw), path(&file)]);
    std::fs::remove_file(raw).expect("test directory I/O");
    file
}

/// Replicates the VM to the other cluster, and waits for consecutive points.
pub fn enable_replication(r: &Cluster, p: &Cluster) {
    wait_until_listed(p.first());
    p.first().cli(["vm", "enable", MAIL, "--to", R_CAP, "--frequency", "30", "--recovery-points", "24"]);
    wait_for_new_points(r.first());
}

/// Waits until the VM is in the list of VMs.
#[track_caller]
pub fn wait_until_listed(node: &Node) {
    node.wait_for(LONG, &format!("{MAIL} to be listed at {}", node.name()), ["vm", "list"], |listed| {
        listed.as_array().into_iter().flatten().any(|vm| vm["name"] == MAIL)
    });
}

/// Waits until the VM runs on `host` and is replicated from there.
#[track_caller]
pub fn wait_until_sent_by(node: &Node, host: &str) {
    node.wait_for(LONG, &format!("{MAIL} to be sent by {host}"), ["vm", "show", MAIL], |shown| {
        let sends = shown["primary_host"].as_str().is_some_and(|sender| sender.starts_with(host));
        sends && shown["vm_state"] == "running"
    });
}

/// Waits for two new points, since the first may already have been in transit.
#[track_caller]
pub fn wait_for_new_points(node: &Node) -> u64 {
    node.wait_for_new_points(LONG, MAIL)
}

/// Exports the newest point to a new directory `name`, and returns the record that the guest was writing at that time.
pub fn exported_record(cluster: &Cluster, name: &str) -> u64 {
    let folder = cluster.folder().join(name);
    cluster.first().cli(["point", "export", MAIL, path(&folder)]);
    instant_of(&DISKS.map(|disk| folder.join(format!("{disk}.raw"))))
}

/// How much of the disks has been sent so far.
pub fn sent_bytes(node: &Node) -> u64 {
    node.cli(["vm", "show", MAIL])["sent_bytes"].as_u64().expect("a number")
}

/// Waits until the VM has `role` at the site of `node`.
#[track_caller]
pub fn wait_for_role(node: &Node, role: &str) {
    node.wait_for_role(LONG, MAIL, role);
}

/// Waits for a line with `words` on a failed-over domain's console, which is a pseudoterminal and keeps no history.
pub fn wait_for_console_line(host: &Host, vm: &str, words: &str) -> String {
    let console = host.virsh(&["ttyconsole", vm]);
    let mut reader = host.command("timeout");
    reader.args([&LONG.as_secs().to_string(), "grep", "-a", "-m", "1", words, console.as_str()]);
    crate::site::outcome(&mut reader).unwrap_or_else(|said| panic!("{vm} did not print {words:?}: {said}"))
}

/// Parses the number after `words` in a guest's output.
pub fn number_after(told: &str, words: &str) -> u64 {
    let rest = told.split_once(words).unwrap_or_else(|| panic!("no {words:?} in {told:?}")).1;
    let digits: String = rest.trim_start().chars().take_while(char::is_ascii_digit).collect();
    digits.parse().unwrap_or_else(|_| panic!("no number after {words:?} in {told:?}"))
}

/// Waits until the output of `vm show` at `node` satisfies `is_so`.
#[track_caller]
pub fn wait_for_vm_show(node: &Node, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
    node.wait_for(LONG, what, ["vm", "show", MAIL], is_so)
}

/// How `disk` was read in the last cycle: whether incrementally, and how many bytes.
pub fn reading(shown: &Value, disk: &str) -> Option<(bool, u64)> {
    let found = shown["reading"]["disks"].as_array()?.iter().find(|found| found["target"] == disk)?;
    found["tracked"].as_bool().zip(found["read_bytes"].as_u64())
}

/// Migrates the VM live.
pub fn migrate(from: &Host, to: &Host) {
    from.virsh(&["migrate", "--live", "--persistent", "--undefinesource", "--unsafe", MAIL, &to.uri()]);
}

/// Lets the primary's cluster keep the replica after a failover.
pub fn allow_return(p: &Cluster) {
    p.first().accept_replicas_from(R_CAP);
}

/// Runs `work` while replication is paused and no backup job of the VM service is active or about to start.
pub fn while_paused<T>(node: &Node, work: impl FnOnce() -> T) -> T {
    node.cli(["vm", "pause", MAIL, "--wait"]);
    let done = work();
    node.cli(["vm", "resume", MAIL]);
    done
}

/// Returns the current time in the format of `--before`.
pub fn now() -> String {
    ago(Duration::ZERO)
}

/// As [`now`], for an earlier time.
pub fn ago(time: Duration) -> String {
    Utc(UnixMillis((UNIX_EPOCH.elapsed().expect("a clock") - time).as_millis() as u64)).to_string()
}
