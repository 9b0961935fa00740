//! `site selftest` on real libvirt: it passes, names the step that is broken, and leaves nothing behind.
//!
//! Logical volumes need device-mapper, so the hosts with their own kernels test those (`tests/operations/hosts/story`).

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};

use landfall_kit::process::{Cluster, as_soon_as, eventually};
use serde_json::{Value, json};

use crate::clustering::{Ceph, has_debian_packages};
use crate::image_pool::{POOL, in_pool};
use crate::machine::{Disk, Machine, path, uuid};
use crate::site;
use crate::site::{Host, Site};
use crate::stage::{LANDFALL, LONG};
use crate::whole_site::{column, sites};

const STEPS: [&str; 8] = ["hook", "create", "replicate", "restart", "restore", "failover", "failback", "remove"];
/// The start of every self-test VM's UUID.
const UUID_PREFIX: &str = "1a9dfa11-5e1f";
/// The VM that `--like` names.
const MODEL: &str = "model";
/// Provides libvirt's storage driver, and its backend for Ceph.
const POOL_DRIVER: &str = "libvirt-daemon-driver-storage-rbd";
/// A timeout per step that is long enough for an overloaded machine.
const PATIENT: [&str; 2] = ["--timeout", "8m"];

/// Two paired sites of one host each.
struct Pair<'a> {
    home: &'a Host,
    away: &'a Host,
    p: Cluster,
    r: Cluster,
}

impl<'a> Pair<'a> {
    fn new(site: &'a Site) -> Self {
        let [home, away] = site.hosts() else { panic!("two hosts") };
        // With the real interval, so that the self-test must request its cycles.
        let (r, p) = sites(site, "");
        in_pool(home, "chmod 711 .");
        Self { home, away, p, r }
    }

    fn command(&self, options: &[&str]) -> Command {
        let mut command = self.home.command(LANDFALL);
        command.env("LANDFALL_SOCKET", self.p.first().socket());
        command.args(["site", "selftest", "--config"]).arg(self.p.first().config_file()).args(options);
        command
    }

    /// Runs `command`, and returns its exit code, its JSON output and its errors.
    fn outcome(mut command: Command) -> (Option<i32>, Value, String) {
        let output = command.args(["-o", "json"]).output().unwrap();
        let errors = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or_default(), errors)
    }

    /// Returns the report of a self-test that must pass and leave nothing behind.
    fn passes(&self, mut command: Command) -> Value {
        let before = self.inventory();
        command.args(PATIENT);
        let (code, report, errors) = Self::outcome(command);
        assert_eq!(code, Some(0), "{report}\n{errors}");
        assert_eq!((&report["passed"], column(&report["steps"], "step")), (&json!(true), json!(STEPS)));
        self.returns_to(&before);
        report
    }

    /// Runs a self-test that must fail in `step` with `cause`, and leave nothing behind.
    fn fails(&self, step: &str, cause: &str) {
        let before = self.inventory();
        let (code, report, errors) = Self::outcome(self.command(&["--timeout", "2m"]));
        assert_eq!((code, &report["passed"]), (Some(1), &json!(false)), "{report}\n{errors}");
        let failed: Vec<&Value> =
            report["steps"].as_array().unwrap().iter().filter(|row| !row["error"].is_null()).collect();
        assert!(failed.len() == 1 && failed[0]["step"] == step && failed[0]["error"]["remedy"].is_string(), "{report}");
        assert!(errors.contains(&format!("in the step '{step}'")) && errors.contains(cause), "{errors}");
        self.returns_to(&before);
    }

    fn vm_service_folder(host: &Host) -> PathBuf {
        host.folder().with_file_name(format!("vms-{}", host.name()))
    }

    /// Lists the domains and images of both hosts, and everything that their agents keep about a self-test.
    fn inventory(&self) -> Vec<String> {
        let mut items = Vec::new();
        for (host, cluster) in [(self.home, &self.p), (self.away, &self.r)] {
            let service = Self::vm_service_folder(host);
            let node = cluster.first();
            let search = format!(
                "find {POOL} -type f; find {} {} -name '*{UUID_PREFIX}*' -o -path '*/selftest/*'; true",
                path(node.folder()),
                path(&service)
            );
            let files = host.run("sh", &["-c", &search]);
            let vms = column(&node.cli(["vm", "list"]), "uuid").to_string();
            let found = host.domains(&["--all", "--uuid"]).into_iter().chain(files.lines().map(str::to_owned));
            let found = found.chain(vms.contains(UUID_PREFIX).then(|| "a row in `vm list`".to_owned()));
            items.extend(found.map(|item| format!("{}: {item}", host.name())));
        }
        items.sort();
        items
    }

    /// Waits until the inventory is as it was. The other site deletes its files shortly after it has confirmed.
    fn returns_to(&self, before: &[String]) {
        eventually(LONG, "the hosts to be as before the self-test", || {
            let now = self.inventory();
            if now == before { Ok(()) } else { Err(format!("{now:#?} instead of {before:#?}")) }
        });
    }

    /// Starts a self-test, and returns its process once `step` is in progress.
    fn start_until(&self, step: &str) -> Child {
        let file = self.p.folder().join("selftest.out");
        let output = File::create(&file).unwrap();
        let mut child = self.command(&PATIENT).stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap();
        let position = STEPS.iter().position(|name| *name == step).unwrap();
        let lists_it = |host: &Host, options: &[&str]| host.virsh(options).contains(UUID_PREFIX);
        let has_bar = || {
            let folder = Self::vm_service_folder(self.home).join(".landfall/replicas/locked");
            fs::read_dir(folder).unwrap().flatten().any(|file| path(&file.path()).contains(UUID_PREFIX))
        };
        as_soon_as(4 * LONG, &format!("the step {step}"), || {
            let has_ended = child.try_wait().unwrap().is_some();
            let printed = fs::read_to_string(&file).unwrap();
            let passed = printed.lines().filter(|line| line.starts_with("ok ")).count();
            assert!(!printed.contains("FAILED") && (!has_ended || passed == STEPS.len()), "{printed}");
            let has_effect = || match step {
                "create" => lists_it(self.home, &["list", "--all", "--uuid"]),
                "replicate" => self.r.first().cli(["vm", "list"]).to_string().contains(UUID_PREFIX),
                "restart" | "restore" => !lists_it(self.home, &["list", "--uuid"]),
                "failover" => has_bar(),
                "failback" => !lists_it(self.away, &["list", "--uuid"]),
                _ => true,
            };
            passed > position || (passed == position && has_effect())
        });
        child
    }
}

/// Defines a VM of the machine type `pc` with a qcow2 disk. No self-test may change it.
fn bystander<'a>(site: &Site, host: &'a Host) -> Machine<'a> {
    let machine = Machine::at(site, host, MODEL);
    machine.define(&[Disk::of("vda", &machine.image("vda", "4M"))], "");
    machine
}

#[test]
fn selftest_passes_on_qcow2_without_a_pool_and_cleans_up() {
    let Some(site) = site("a self-test", &["p1", "r1"]) else { return };
    let pair = Pair::new(&site);
    let report = pair.passes(pair.command(&[]));
    let (home, other, vm) = (&report["home"], &report["other"], &report["vm"]);
    assert_eq!(json!([home["host"], other["host"]]), json!(["p1", "r1"]));
    assert_eq!(json!([home["hypervisor"], other["hypervisor"]]), json!(["emulation", "emulation"]));
    assert!(["landfall", "libvirt", "qemu"].iter().all(|program| home[*program].is_string()), "{home}");
    assert_eq!(json!([vm["machine_type"], vm["format"], vm["storage"]]), json!(["q35", "qcow2", {"directory": POOL}]));

    let (code, cleaned, _) = Pair::outcome(pair.command(&["--clean"]));
    assert_eq!((code, cleaned), (Some(0), json!({"removed": null})));
    for (options, exit) in [(["--pool", "<none>"], None), (["--like", "none"], None), (["--clean", POOL], Some(2))] {
        let (code, report, errors) = Pair::outcome(pair.command(&options));
        assert!(code != Some(0) && (exit.is_none() || code == exit) && report.is_null(), "{options:?}: {errors}");
    }
}

#[test]
fn selftest_copies_machine_type_and_storage_location_from_a_given_existing_vm() {
    let test = "a self-test in a directory pool";
    let Some(site) = site(test, &["p1", "r1"]).filter(|_| has_debian_packages(test, &[POOL_DRIVER])) else { return };
    let pair = Pair::new(&site);
    let model = bystander(&site, pair.home);
    let definition = pair.home.virsh(&["dumpxml", MODEL]);
    let vm = pair.passes(pair.command(&["--like", MODEL]))["vm"].clone();
    assert!(vm["machine_type"].as_str().unwrap().starts_with("pc-i440fx"), "{vm}");
    assert_eq!(vm["storage"], json!({"directory": path(&model.folder)}));
    assert_eq!(fs::read_dir(&model.folder).unwrap().count(), 2, "only its image and its XML file");
    assert_eq!(pair.home.virsh(&["dumpxml", MODEL]), definition);

    pair.home.virsh(&["pool-create-as", "default", "dir", "--target", POOL]);
    assert_eq!(pair.passes(pair.command(&[]))["vm"]["storage"], json!({"pool": "default"}));
}

#[test]
fn selftest_passes_on_ceph_with_both_machine_types() {
    let test = "a self-test on Ceph";
    let has_packages =
        |_: &Site| has_debian_packages(test, &Ceph::PACKAGES) && has_debian_packages(test, &[POOL_DRIVER]);
    let Some(site) = site(test, &["p1", "r1"]).filter(has_packages) else { return };
    let ceph = Ceph::start(&site, &site.hosts()[..1]);
    let pair = Pair::new(&site);
    let (home, folder) = (pair.home, site.shared("ceph"));
    let model = Machine::at(&site, home, MODEL);
    let create_pool = |secret: &str| {
        let xml = format!(
            "<pool type='rbd'><name>shared</name><source><name>vms</name><host name='{}'/><auth type='ceph' \
             username='qemu'><secret {secret}/></auth></source></pool>",
            home.address()
        );
        home.virsh(&["pool-create", path(&model.file("pool.xml", &xml))]);
    };
    let images = || home.run("rbd", &["-c", path(&folder.join("ceph.conf")), "ls", "vms"]);

    // The key comes from libvirt.
    let key = home.run("ceph-authtool", &[path(&folder.join("keys")), "--print-key", "--name", "client.qemu"]);
    let secret = format!("<secret><uuid>{}</uuid><usage type='ceph'><name>open</name></usage></secret>", uuid("open"));
    home.virsh(&["secret-define", path(&model.file("secret.xml", &secret))]);
    home.virsh(&["secret-set-value", &uuid("open"), "--file", path(&model.file("key", &key))]);
    create_pool("usage='open'");
    let vm = pair.passes(pair.command(&["--pool", "shared"]))["vm"].clone();
    assert_eq!(json!([vm["machine_type"], vm["format"]]), json!(["q35", "raw"]));
    assert_eq!(images(), "");

    // The secret is private, so the key comes from Ceph's keyring.
    home.virsh(&["pool-destroy", "shared"]);
    model.define(&[], &ceph.volume("model", &model.file("model.raw", &"x".repeat(1 << 20)), "vda"));
    create_pool(&format!("uuid='{}'", uuid("ceph")));
    let mut command = pair.command(&["--like", MODEL]);
    command.env("CEPH_CONF", folder.join("ceph.conf"));
    let vm = pair.passes(command)["vm"].clone();
    assert!(vm["machine_type"].as_str().unwrap().starts_with("pc-i440fx") && vm["storage"]["pool"] == "shared", "{vm}");
    assert_eq!(images(), "model");
}

#[test]
fn selftest_reports_a_read_only_pool_small_scratch_directory_or_unexecutable_qemu_hook() {
    const HOOKS: &str = "/etc/libvirt/hooks/qemu.d";
    let Some(site) = site("a self-test on a broken host", &["p1", "r1"]) else { return };
    let pair = Pair::new(&site);
    let home = pair.home;
    eventually(LONG, "the hook", || home.folder().join("etc/hooks/qemu.d/landfall").exists());

    home.run("mount", &["-t", "tmpfs", "-o", "ro", "none", POOL]);
    pair.fails("create", "Read-only file system");
    home.run("umount", &[POOL]);

    let scratch = Pair::vm_service_folder(home).join(".landfall/scratch");
    home.run("mount", &["-t", "tmpfs", "-o", "size=1M,mode=711", "none", path(&scratch)]);
    pair.fails("replicate", "scratch space");
    home.run("umount", &[path(&scratch)]);

    home.run("mount", &["-t", "tmpfs", "-o", "noexec,mode=755", "none", HOOKS]);
    eventually(LONG, "the VM service to notice", || {
        let findings = pair.p.first().call(["doctor"]).stdout;
        ["hook_forbidden", "lock_without_effect"].iter().any(|code| findings.contains(code))
    });
    pair.fails("hook", "qemu.d/landfall");
}

/// Kills a self-test in each of `steps`. `--clean` must then restore both hosts.
fn kill_and_clean(steps: &[&str]) {
    let Some(site) = site("a killed self-test", &["p1", "r1"]) else { return };
    let pair = Pair::new(&site);
    let model = bystander(&site, pair.home);
    let before = pair.inventory();
    for step in steps {
        let mut child = pair.start_until(step);
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(*step == "remove" || pair.inventory() != before, "nothing was created before the step {step}");
        let (code, cleaned, errors) = Pair::outcome(pair.command(&["--clean", PATIENT[0], PATIENT[1]]));
        assert_eq!(code, Some(0), "{step}: {cleaned}\n{errors}");
        pair.returns_to(&before);
    }
    assert!(model.folder.join("vda.qcow2").exists());
}

#[test]
fn selftest_cleanup_removes_leftovers_of_a_selftest_killed_before_failover() {
    kill_and_clean(&STEPS[1..5]);
}

#[test]
fn selftest_cleanup_removes_leftovers_of_a_selftest_killed_during_or_after_failover() {
    kill_and_clean(&STEPS[5..]);
}

#[test]
fn concurrent_selftest_is_refused_and_ctrl_c_cleans_up_the_first() {
    let Some(site) = site("an interrupted self-test", &["p1", "r1"]) else { return };
    let pair = Pair::new(&site);
    let before = pair.inventory();
    let mut child = pair.start_until("restart");
    let (code, _, errors) = Pair::outcome(pair.command(&["--clean"]));
    assert!(code == Some(3) && errors.contains("selftest_locked"), "{errors}");
    pair.home.run("/bin/sh", &["-c", "kill -s INT \"$0\"", &child.id().to_string()]);
    assert_eq!(child.wait().unwrap().code(), Some(130));
    pair.returns_to(&before);
}
