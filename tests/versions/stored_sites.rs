//! This version continues from pairs of sites that lost their power under a released version, in the middle of an operation.
//! All hosts are upgraded before they start again, and keep their configuration files.
//!
//! Each test has two functions: one is run once with the released program, and the other checks this version. To add an
//! archive, add a row to the table and run its test with `LANDFALL_STORE=1`.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

use landfall_kit::content::random_bytes;
use landfall_kit::process::{
    Cluster, MOUNTS, Node, NodeSpec, Stored, VmFolder, as_soon_as, eventually, pair_both_ways, stored_folder,
};
use serde_json::Value;

use crate::stage::{LEVEL, LONG, NEW, at_level};

macro_rules! stored_sites {
    ($($test:ident: $release:literal, $store:expr, $check:expr;)*) => {$(
        #[test]
        fn $test() {
            Stored { test: concat!("stored_sites::", stringify!($test)), release: $release }.run($store, $check);
        }
    )*};
}

stored_sites! {
    outage_at_level_1: "d2d4cea", store_outage, outage_ends;
    outage_at_level_3: "47ecfc9", store_outage, outage_ends;
    outage_at_level_4: "ca7d3703", store_outage, outage_ends;
    outage_at_level_5: "ab9dc564", store_outage, outage_ends;
    outage_at_level_6: "7ef381a8", store_outage, outage_ends;
    outage_at_level_7: "adde874c", store_outage, outage_ends;
    outage_at_level_8: "d9e327d9", store_outage, outage_ends;
    outage_at_level_9: "7cf8b2f8", store_outage, outage_ends;
    failback_at_level_4: "ca7d3703", store_failback, failback_finishes;
    failback_at_level_7: "adde874c", store_failback, failback_finishes;
    failback_at_level_9: "7cf8b2f8", store_failback, failback_finishes;
    restore_before_writing_at_level_7: "adde874c", |old| store_restore(old, Cut::BeforeWriting), || restore_finishes(true);
    restore_from_a_log_at_level_5: "ab9dc564", |old| store_restore(old, Cut::FromLog), || restore_finishes(false);
    restore_from_a_log_at_level_7: "adde874c", |old| store_restore(old, Cut::FromLog), || restore_finishes(true);
    restore_in_place_at_level_7: "adde874c", |old| store_restore(old, Cut::InPlace), || restore_finishes(true);
    restore_from_a_log_at_level_8: "d9e327d9", |old| store_restore(old, Cut::FromLog), || restore_finishes(false);
    restore_in_place_at_level_9: "7cf8b2f8", |old| store_restore(old, Cut::InPlace), || restore_finishes(false);
}

const MAIL: &str = "Mail";
const SHOP: &str = "Shop";
const SMALL: usize = 1 << 20;
/// Writing this much takes long enough to be interrupted.
const LARGE: usize = 16 << 20;
const THREE_HOSTS: &[&str] = &["r1", "r2", "r3"];

/// Returns a `version` of a disk. All its blocks differ from those of other versions, and it compresses well.
fn content(version: u8, bytes: usize) -> Vec<u8> {
    (0..bytes >> 16).flat_map(|leaf| [version << 6 | (leaf % 61) as u8; 1 << 16]).collect()
}

/// The second version of a small disk. Its random part shows in the size of a compressed spool.
fn changed() -> Vec<u8> {
    [random_bytes(1 << 13, 1), content(2, SMALL).split_off(1 << 13)].concat()
}

/// The primary site and the replica site.
struct Sites {
    p: Cluster,
    r: Cluster,
}

impl Sites {
    fn of(program: &Path, hosts: &[&str], adapt: fn(NodeSpec) -> NodeSpec) -> Self {
        let mut ports = (7001..).step_by(2);
        let mut site = |name: &str, hosts: &[&str]| {
            let specs = hosts.iter().zip(&mut ports).map(|(host, port)| {
                let mut spec = NodeSpec::new(host).with_testing("interval_ms = 2000\npoint_interval_ms = 0");
                spec.config.extend(["listen", "advertise"].map(|key| (key.into(), format!("127.0.0.1:{port}").into())));
                adapt(spec)
            });
            Cluster::named(program, name).specs(specs).create_in(stored_folder(name))
        };
        Self { p: site("p", &["p1"]), r: site("r", hosts) }
    }

    /// Installs the released program, and replicates `vms` with the first version of their disks.
    fn install(old: &Path, hosts: &[&str], vms: &[&str], bytes: usize) -> Self {
        let sites = Self::of(old, hosts, NodeSpec::two_months_ago);
        sites.p.start_and_form();
        sites.r.start_and_form();
        pair_both_ways(&sites.p, &sites.r);
        for vm in vms {
            // All of the guest is in its command: a script in its folder would be missing after a failover.
            let guest =
                "while sleep 0.1; do [ ! -e $0 ] || { dd if=$0 of=vda.raw bs=1M conv=notrunc,fsync; rm $0; }; done";
            let request = format!("{MOUNTS}/{vm}");
            let folder = VmFolder::new(vm).disk("vda", 0, 0).command(["/bin/sh", "-c", guest, &request]);
            let staged = folder.create_in(sites.p.folder()).unwrap();
            fs::write(staged.join("vda.raw"), content(1, bytes)).unwrap();
            fs::rename(staged, sites.p.first().vm_path().join(vm)).unwrap();
            sites.p.first().wait_until_running(LONG, vm);
            let enable = ["vm", "enable", vm, "--to", sites.r.cap(), "--frequency", "30", "--recovery-points", "12"];
            eventually(LONG, "replication to be enabled", || sites.p.first().try_cli(enable));
            sites.r.first().wait_for_new_points(LONG, vm);
        }
        sites
    }

    fn upgrade(hosts: &[&str]) -> Self {
        Self::of(Path::new(NEW), hosts, |spec| spec)
    }

    fn image(&self, vm: &str) -> PathBuf {
        self.p.first().vm_path().join(vm).join("vda.raw")
    }

    /// Waits until the newest recovery point of `vm` has `expected`.
    fn wait_for_point(&self, vm: &str, expected: &[u8]) {
        eventually(LONG, &format!("a point of {vm} with the expected data"), || {
            let folder = tempfile::tempdir().unwrap();
            let host = self.r.first().try_cli(["vm", "locate", vm]).map_err(|failure| failure.to_string())?;
            let export = ["point", "export", vm, folder.path().to_str().unwrap()];
            self.r.node(host["node"].as_str().unwrap()).try_cli(export).map_err(|failure| failure.to_string())?;
            (fs::read(folder.path().join("vda.raw")).unwrap() == expected).then_some(()).ok_or("other data".to_owned())
        });
    }

    /// Checks that `vm` is at home with `expected`, and is protected again.
    fn assert_at_home(&self, vm: &str, expected: &[u8]) {
        self.p.first().wait_for_role(LONG, vm, "primary");
        self.p.first().wait_until_running(LONG, vm);
        assert!(fs::read(self.image(vm)).unwrap() == expected, "{vm} has other data at home");
        let next = content(3, expected.len());
        write(vm, &next);
        self.wait_for_point(vm, &next);
    }

    /// Cuts the power of both sites as soon as `is_due`. It spins, because the moment lasts milliseconds.
    fn cut_power_when(&self, is_due: impl Fn() -> bool) {
        let started = Instant::now();
        while !is_due() {
            assert!(started.elapsed() < LONG, "the moment of the power cut has not come");
        }
        self.p.first().stop_agent();
        self.p.nodes().iter().chain(self.r.nodes()).for_each(Node::lose);
    }
}

/// Has the guest of `vm` overwrite its disk, wherever it runs.
fn write(vm: &str, bytes: &[u8]) {
    let request = Path::new(MOUNTS).join(vm);
    fs::write(request.with_extension("new"), bytes).unwrap();
    fs::rename(request.with_extension("new"), &request).unwrap();
    as_soon_as(LONG, &format!("the guest of {vm} to write"), || !request.exists());
}

fn roots(node: &Node, vm: &str) -> Result<Value, String> {
    let points = node.try_cli(["point", "list", vm]).map_err(|failure| failure.to_string())?;
    Ok(points.as_array().unwrap().iter().map(|point| point["root"].clone()).collect())
}

/// Returns the version of the byte at `offset` of `image`.
fn version_at(image: &Path, offset: usize) -> Option<u8> {
    let mut byte = [0];
    File::open(image).ok()?.read_exact_at(&mut byte, offset as u64).ok().map(|()| byte[0] >> 6)
}

/// Starts a VM that the power cut has stopped.
fn start(node: &Node, vm: &str) {
    eventually(LONG, &format!("{vm} to be started"), || node.try_cli(["vm", "start", vm]));
    node.wait_until_running(LONG, vm);
}

fn wait_for_success(node: &Node) {
    let run = node.wait_for(LONG, "the run to end", ["site", "status", "last"], |run| run["state"] != "running");
    assert_eq!(run["state"], "succeeded", "{run}");
}

/// Three replica hosts have a snapshot and later log entries, and run one VM that has written since its failover. The
/// primary host has the indexes of both VMs, and a spool with the last write of the other one.
fn store_outage(old: &Path) {
    let sites = Sites::install(old, THREE_HOSTS, &[SHOP, MAIL], SMALL);
    let (p1, r1) = (sites.p.first(), sites.r.first());
    for number in 0..landfall_store::limits::SNAPSHOT_EVERY {
        r1.cli(["authorization", "add", "other.example.test", "--trust-group", &format!("T{}", number % 2)]);
    }
    // The next cycle then finds the write, and a session that still seems to be open.
    r1.wait_for_new_points(LONG, MAIL);
    sites.r.nodes().iter().for_each(Node::freeze);
    write(MAIL, &changed());
    let spool = p1.data_dir().join(format!("senders/{}/spool", VmFolder::new(MAIL).uuid()));
    eventually(LONG, "the write to be spooled", || spool.metadata().is_ok_and(|file| file.len() > 1 << 13));
    sites.cut_power_when(|| true);

    sites.r.start_agents();
    eventually(LONG, "the failover", || r1.try_cli(["failover", "unplanned", SHOP, "--yes"]));
    r1.wait_until_running(LONG, SHOP);
    write(SHOP, &changed());
    let roots = eventually(LONG, "the points", || roots(r1, MAIL));
    fs::write(sites.r.folder().join("points.json"), roots.to_string()).unwrap();
}

fn outage_ends() {
    let sites = Sites::upgrade(THREE_HOSTS);
    let (p1, r1) = (sites.p.first(), sites.r.first());
    sites.r.start_agents();
    for host in sites.r.nodes() {
        at_level(host, LEVEL);
        assert_eq!(host.cli(["authorization", "list"]).as_array().map(Vec::len), Some(2));
    }
    let stored = fs::read_to_string(sites.r.folder().join("points.json")).unwrap();
    assert_eq!(eventually(LONG, "the points", || roots(r1, MAIL)).to_string(), stored);
    let proof = eventually(LONG, "the check", || r1.try_cli(["point", "verify", MAIL, "--timeout", "55s"]));
    assert!(proof["damage"].is_null(), "{proof}");
    sites.wait_for_point(MAIL, &content(1, SMALL));
    // Trust is the upgrade step of sites from before level 4, which ran each other's commands without it.
    r1.authorize(sites.p.cap());
    start(r1, SHOP);

    // The kernel dated the image by the real clock, so a host that records its VMs' runs would see two more months of work.
    if p1.data_dir().join("vm-runs.json").exists() {
        let image = File::open(sites.image(SHOP)).unwrap();
        image
            .set_modified(image.metadata().unwrap().modified().unwrap() - std::time::Duration::from_hours(60 * 24))
            .unwrap();
    }
    p1.start_and_wait();
    sites.wait_for_point(MAIL, &changed());
    p1.authorize(sites.r.cap());
    eventually(LONG, "the failback to begin", || r1.try_cli(["site", "failback", "--yes", "--no-wait"]));
    wait_for_success(r1);
    sites.assert_at_home(SHOP, &changed());
}

/// The home site has begun to overwrite the VM's image.
fn store_failback(old: &Path) {
    let sites = Sites::install(old, &["r1"], &[SHOP], LARGE);
    let (p1, r1) = (sites.p.first(), sites.r.first());
    p1.lose();
    eventually(LONG, "the failover", || r1.try_cli(["site", "failover", sites.p.cap(), "--yes"]));
    write(SHOP, &content(2, LARGE));
    p1.start_and_wait();
    eventually(LONG, "the failback to begin", || r1.try_cli(["site", "failback", "--yes", "--no-wait"]));
    let image = sites.image(SHOP);
    sites.cut_power_when(|| version_at(&image, 0) == Some(2));
}

fn failback_finishes() {
    let sites = Sites::upgrade(&["r1"]);
    sites.p.start_agents();
    sites.r.start_agents();
    wait_for_success(sites.r.first());
    start(sites.p.first(), SHOP);
    sites.assert_at_home(SHOP, &content(2, LARGE));
}

/// When the power fails during a restore.
#[derive(Clone, Copy, PartialEq)]
enum Cut {
    BeforeWriting,
    /// The image is half written, from a log that has all changes.
    FromLog,
    /// The image is half written, and the disk has only had space for a part of the changes.
    InPlace,
}

fn store_restore(old: &Path, cut: Cut) {
    let sites = Sites::install(old, &["r1"], &[MAIL], LARGE);
    let (p1, image) = (sites.p.first(), sites.image(MAIL));
    let target = sites.r.first().wait_for_new_points(LONG, MAIL).to_string();
    write(MAIL, &content(2, LARGE));
    sites.wait_for_point(MAIL, &content(2, LARGE));
    let mut restore = vec!["vm", "restore", MAIL, "--point", &target, "--yes", "--no-wait"];
    let ballast = sites.p.folder().join("ballast");
    if cut == Cut::InPlace {
        restore.push("--in-place");
        // A restore leaves a fiftieth of the file system free.
        let space = rustix::fs::statvfs(sites.p.folder()).unwrap();
        let bytes = (space.f_bavail - space.f_blocks / 50) * space.f_frsize - LARGE as u64 / 2;
        rustix::fs::fallocate(File::create(&ballast).unwrap(), rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    }
    p1.cli(restore);
    let record = p1.data_dir().join(format!("restore-{}/restore.json", VmFolder::new(MAIL).uuid()));
    sites.cut_power_when(|| match cut {
        Cut::BeforeWriting => record.exists(),
        Cut::FromLog => version_at(&image, 0) == Some(1),
        Cut::InPlace => version_at(&image, LARGE / 2) == Some(1),
    });
    assert_eq!(version_at(&image, LARGE - 1), Some(2), "the power cut has come too late");
    _ = fs::remove_file(ballast);
}

/// With `has_cuts`, the power fails again as soon as the plan is in today's format, and twice while the image is written.
fn restore_finishes(has_cuts: bool) {
    let sites = Sites::upgrade(&["r1"]);
    let (p1, image) = (sites.p.first(), sites.image(MAIL));
    let plan = p1.data_dir().join(format!("restore-{}/plan.json", VmFolder::new(MAIL).uuid()));
    let is_restored = |offset| version_at(&image, offset) == Some(1);
    let moments: [&dyn Fn() -> bool; 3] =
        [&|| plan.exists() || is_restored(LARGE - 1), &|| is_restored(LARGE / 4 * 3), &|| is_restored(LARGE - 1)];
    for moment in moments.into_iter().filter(|_| has_cuts) {
        sites.r.start_agents();
        p1.start();
        sites.cut_power_when(moment);
    }
    sites.p.start_agents();
    sites.r.start_agents();
    wait_for_success(p1);
    // Otherwise, the restore itself must start the VM that it has shut down.
    if has_cuts {
        start(p1, MAIL);
    }
    sites.assert_at_home(MAIL, &content(1, LARGE));
}
