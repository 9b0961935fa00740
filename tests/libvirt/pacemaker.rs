//! VMs that a real Pacemaker runs on two hosts: Debian with a database from Ceph, and a small one from a block device.

use std::fs;

use landfall_kit::process::{Cluster, Node, eventually};
use landfall_kit::volume::Volume;
use landfall_vm::attach::{Remote, service_socket};
use landfall_vm::instant::Asked;
use landfall_vm::service::{HOLD_MAX, VmService};
use serde_json::json;

use crate::clustering::{Ceph, Pacemaker, has_debian_packages};
use crate::debian::{self, Purpose, Row};
use crate::machine::{Machine, uuid, xml};
use crate::site;
use crate::site::{Host, Site};
use crate::site_histories::files::blank;
use crate::stage::LONG;
use crate::whole_site::{column, run_cli, sites, wait_for_output, wait_until_replicating};

const VMS: [&str; 2] = ["db", "files"];

fn is_transient(host: &Host, vm: &str) -> bool {
    host.try_virsh(&["dominfo", vm])
        .is_ok_and(|said| said.lines().any(|line| line.split_whitespace().eq(["Persistent:", "no"])))
}

fn is_sent_by(node: &Node, vm: &str, host: &str, state: &str) {
    wait_for_output(node, &format!("vm show {vm}"), |shown| {
        let is_there = shown["primary_host"].as_str().is_some_and(|sender| sender.starts_with(host));
        is_there && shown["vm_state"] == state && shown["state"] == "replicating"
    });
}

/// Returns, for each boot that committed rows, whether its shutdown row exists.
fn shutdowns(rows: &[Row]) -> Vec<bool> {
    rows.chunk_by(|one, next| one.boot == next.boot).map(|boot| boot.last().unwrap().is_last).collect()
}

struct Scenario<'a> {
    site: &'a Site,
    pacemaker: Pacemaker<'a>,
    r: Cluster,
    p: Cluster,
    volume: Volume,
    /// The database rows at the last check.
    rows: Vec<Row>,
}

impl Scenario<'_> {
    /// Checks that the database continues at `host` with every row, including those of its `stops` shutdowns.
    #[track_caller]
    fn has_every_row(&mut self, host: &Host, stops: usize) {
        self.rows = debian::rows_after(host, "db", &self.rows);
        println!("{} rows at {}", self.rows.len(), host.name());
        assert_eq!(shutdowns(&self.rows), [vec![true; stops], vec![false]].concat());
    }

    fn write(&self, host: &Host, pattern: u8) {
        Machine::at(self.site, host, "files").write("vda", pattern, &format!("-f {}k 4k", 4 * pattern));
    }

    /// Checks that Pacemaker runs both VMs from their original volumes, and that `files` has the writes up to `last`.
    fn are_home(&self, last: u8) {
        let first = &self.site.hosts()[0];
        for (vm, source) in VMS.into_iter().zip(["vms/db", &self.volume.device]) {
            self.pacemaker.runs(vm, Some("p1"));
            eventually(LONG, "it to be transient again", || is_transient(first, vm));
            assert_eq!(Vec::from_iter(first.virsh(&["domblklist", vm]).split_whitespace()), ["vda", source]);
        }
        for pattern in 1..=last {
            let read = format!("read -P {pattern} {}k 4k", 4 * pattern);
            first.run("qemu-io", &["-U", "-r", "-f", "raw", "-c", &read, &self.volume.device]);
        }
        wait_until_replicating(self.r.first(), 2);
    }

    fn protect_and_migrate(&mut self) {
        let [first, second, _] = self.site.hosts() else { panic!("three hosts") };
        self.has_every_row(first, 0);
        wait_for_output(self.p.first(), "site protect", |done| done["replicated"] == 2);
        wait_until_replicating(self.r.first(), 2);
        for (vm, host) in [("files", "p2"), ("db", "p2"), ("files", "p1")] {
            self.pacemaker.change(vm, &["--move", "--node", host]);
            self.pacemaker.runs(vm, Some(host));
            self.pacemaker.change(vm, &["--clear"]);
            is_sent_by(self.p.first(), vm, host, "running");
        }
        self.has_every_row(second, 0);

        let p1 = self.p.first();
        run_cli(p1, "vm stop db");
        self.pacemaker.runs("db", None);
        is_sent_by(p1, "db", "p2", "stopped");
        run_cli(p1, "vm start db");
        self.pacemaker.runs("db", Some("p1"));
        eventually(LONG, "no domain to stay behind", || second.try_virsh(&["domstate", "db"]).is_err());
        is_sent_by(p1, "db", "p1", "running");
        self.has_every_row(first, 1);
    }

    fn move_away_and_home(&mut self) {
        let [first, second, away] = self.site.hosts() else { panic!("three hosts") };
        self.write(first, 1);
        run_cli(self.p.first(), "site failover Home --yes");
        self.has_every_row(away, 2);
        self.write(away, 2);
        away.virsh(&["setmaxmem", "db", "640M", "--config"]);
        // An operator who is unaware of the failover.
        self.pacemaker.enable("files");
        VMS.into_iter().for_each(|vm| self.pacemaker.runs(vm, None));
        assert!([first, second].iter().all(|host| host.domains(&["--name"]).is_empty()));

        wait_for_output(self.r.first(), "site failback --dry-run", |plan| {
            plan.to_string().contains("not in Pacemaker's file")
        });
        run_cli(self.r.first(), "site failback --yes");
        self.are_home(2);
        self.has_every_row(first, 3);
    }

    /// Causes split brain: the link is cut, and both sites run the VMs. Then an old copy stops, and Pacemaker does not
    /// restart it.
    fn split_brain_and_fail_back(&self) {
        let [first, second, away] = self.site.hosts() else { panic!("three hosts") };
        let p1 = self.p.first();
        self.p.nodes().iter().for_each(Node::kill_agent);
        eventually(LONG, "the failover", || self.r.first().try_cli(["site", "failover", "Home", "--yes", "--no-wait"]));
        wait_for_output(self.r.first(), "site status last", |run| run["state"] == "succeeded");
        // Only rows of the last boot may be lost.
        let safe = self.rows.iter().rposition(|row| row.is_last).unwrap();
        let rows = debian::rows_after(away, "db", &self.rows[..=safe]);
        self.write(away, 3);
        self.p.start_agents();
        wait_for_output(p1, "vm list", |vms| column(vms, "phase") == json!(["branched", "branched"]));
        let file = format!("{}/domain.xml", self.site.shared("files").display());
        let create = ["create", &file, "--paused", "--autodestroy"];
        eventually(LONG, "the lock", || second.try_virsh(&create).is_err_and(|said| said.contains("has the right")));
        first.kill_qemu("files");
        self.pacemaker.runs("files", None);
        run_cli(p1, "site resolve --keep Away --yes");
        wait_for_output(p1, "site failback --dry-run", |plan| plan["blockers"] == json!([]));
        run_cli(p1, "site failback --yes");
        self.are_home(3);
        assert_eq!(shutdowns(&debian::rows_after(first, "db", &rows)[rows.len()..]), [true, false]);
    }
}

#[test]
fn pacemaker_vms_are_replicated_failed_over_and_failed_back_under_pacemaker() {
    let test = "Pacemaker's VMs";
    let is_possible = has_debian_packages(test, &[&Ceph::PACKAGES[..], &Pacemaker::PACKAGES, &["mmdebstrap"]].concat());
    let Some(site) = is_possible.then(|| site(test, &["p1", "p2", "r1"])).flatten() else { return };
    let Some(volume) = Volume::new(test, blank().len() as u64) else { return };
    let hosts = &site.hosts()[..2];
    let [db, files] = VMS.map(|vm| Machine::at(&site, &hosts[0], vm));
    let system = debian::disk(&db, "raw");
    let pacemaker = Pacemaker::start(hosts);
    let on_ceph = Ceph::start(&site, hosts).volume("db", &system, "vda");
    fs::write(&volume.device, blank()).unwrap();
    let block = format!("<disk type='block'><source dev='{}'/><target dev='vda' bus='virtio'/></disk>", volume.device);
    let domains = [debian::described(&db, Purpose::Database, &[], &on_ceph), xml("files", &[], &block)];
    for (vm, described) in [db, files].iter().zip(domains) {
        // The resource agent finds the name only on a line of its own.
        let described = described.replace("<name>", "\n<name>").replace("</name>", "</name>\n");
        pacemaker.add(&vm.name, &vm.file("domain.xml", &described), 110);
    }
    let (r, p) = sites(&site, "interval_ms = 5000\nminute_ms = 30000");
    let mut story = Scenario { site: &site, pacemaker, r, p, volume, rows: Vec::new() };
    story.protect_and_migrate();
    story.move_away_and_home();
    story.split_brain_and_fail_back();
}

#[test]
fn volume_is_closed_before_pacemaker_stops_the_storage_resource_in_the_vms_group() {
    let test = "a group of Pacemaker's";
    let Some(site) = has_debian_packages(test, &Pacemaker::PACKAGES).then(|| site(test, &["p1", "p2", "r1"])).flatten()
    else {
        return;
    };
    let Some(volume) = Volume::new(test, blank().len() as u64) else { return };
    let (host, pacemaker) = (&site.hosts()[0], Pacemaker::start(&site.hosts()[..2]));
    let block = format!("<disk type='block'><source dev='{}'/><target dev='vda' bus='virtio'/></disk>", volume.device);
    let described = xml("files", &[], &block).replace("<name>", "\n<name>").replace("</name>", "</name>\n");
    pacemaker.add("files", &Machine::at(&site, host, "files").file("domain.xml", &described), 5);
    // The storage resource never finishes stopping.
    let member = |name: &str| {
        format!(
            "<primitive id='{name}' class='ocf' provider='heartbeat' type='Delay'><instance_attributes id='{name}-all'>\
             <nvpair id='{name}-1' name='startdelay' value='0'/><nvpair id='{name}-2' name='mondelay' value='0'/>\
             <nvpair id='{name}-3' name='stopdelay' value='{}'/></instance_attributes><operations>\
             <op id='{name}-stop' name='stop' interval='0' timeout='600s'/></operations></primitive>",
            if name == "storage" { 500 } else { 0 }
        )
    };
    let all = host.run("cibadmin", &["--query", "--xpath", "//primitive"]);
    let all = format!("<resources><group id='all'>{all}{}</group>{}</resources>", member("proxy"), member("storage"));
    host.run("cibadmin", &["--replace", "--scope", "resources", "--xml-text", &all]);
    let (r, p) = sites(&site, "interval_ms = 1000\nminute_ms = 3000");
    let p1 = p.first();
    wait_for_output(p1, "site protect", |done| done["replicated"] == 1);
    wait_until_replicating(r.first(), 1);
    for line in ["failover planned files --dry-run", "site failover Home --dry-run"] {
        wait_for_output(p1, line, |plan| plan.to_string().contains("members of its resource group: proxy"));
    }

    run_cli(p1, "vm stop files");
    run_cli(p1, "vm pause files");
    let service = Remote::new(service_socket(&site.vm_service_path(host)));
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let vm = uuid("files").parse().unwrap();
    let instant = eventually(LONG, "an instant", || runtime.block_on(service.instant(vm, HOLD_MAX, &Asked::default())));
    let socket = &instant.views[0].socket;
    assert!(socket.exists());
    pacemaker.change("storage", &["--meta", "-p", "target-role", "-v", "Stopped"]);
    eventually(LONG, "the volume to be closed", || !socket.exists());
}
