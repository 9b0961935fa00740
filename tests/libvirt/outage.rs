//! A long outage on real hosts: a failed-over VM gets recovery points, survives the loss of its host, and fails back
//! with all writes.

use std::os::unix::fs::MetadataExt;

use landfall_kit::process::{Cluster, Node, NodeSpec, eventually, pair};
use landfall_kit::volume::Volume;
use landfall_replica::image::space::STATE_BYTES;
use serde_json::json;

use crate::debian::{self, Purpose};
use crate::machine::{Machine, image, path};
use crate::scaling::one_host;
use crate::site;
use crate::site::Site;
use crate::stage::{
    LANDFALL, LONG, MAIL, P_CAP, R_CAP, allow_return, clusters, enable_replication, node, now, reading,
    wait_for_new_points, wait_for_vm_show, wait_until_listed,
};
use crate::volumes::block;
use crate::whole_site::{run_cli, wait_for_output, wait_until_replicating};

/// Two hosts and a witness, so that the site keeps its majority when a host dies.
fn away(site: &Site) -> Cluster {
    let [_, first, second, witness] = site.hosts() else { panic!("four hosts") };
    let mut witness = NodeSpec { witness: true, ..node(site, witness) };
    witness.config.remove("vm_service");
    Cluster::of(LANDFALL, "Away", R_CAP).spec(node(site, first)).spec(node(site, second)).spec(witness).start()
}

fn has_two_copies(node: &Node) -> String {
    let shown = wait_for_vm_show(node, "two copies", |shown| shown["in_sync"] == json!(["r1", "r2"]));
    shown["replica_host"].as_str().unwrap().split('.').next().unwrap().to_owned()
}

#[test]
fn debian_database_survives_loss_of_recovery_host_and_fails_back_to_its_volume() {
    let Some(site) = site("a failed-over Debian outlives its host", &["p1", "r1", "r2", "rw"]) else { return };
    let host = |name: &str| site.hosts().iter().find(|host| host.name() == name).unwrap();
    let home = host("p1");
    let machine = Machine::at(&site, home, MAIL);
    let disk = debian::disk(&machine, "raw");
    let file = disk.metadata().unwrap();
    let Some(volume) = Volume::new("a failed-over Debian outlives its host", file.len()) else { return };
    image(&["convert", "-n", "-t", "none", "-f", "raw", "-O", "raw", path(&disk), &volume.device]);
    // Its `data_dir` and its storage together have a quarter of the guest's data.
    let quarter = file.blocks() * 512 / 4;
    let of_root = quarter / 8;
    let (r, p) = (away(&site), one_host(&site, home, P_CAP, [STATE_BYTES + of_root, quarter - of_root]));
    let p1 = p.first();
    pair(&p, &r);
    allow_return(&p);
    r.first().cli(["settings", "set", "replication_enabled=true", "rewind=24h"]);
    let described = debian::described(&machine, Purpose::Database, &[], &block(&volume, "raw"));
    home.virsh(&["define", path(&machine.file("domain.xml", &described))]);
    home.virsh(&["start", MAIL]);
    debian::run(home, MAIL, "true");
    wait_until_listed(p1);
    p1.cli(["vm", "enable", MAIL, "--to", R_CAP, "--frequency", "5"]);
    let at_home = debian::rows_after(home, MAIL, &[]);
    wait_for_new_points(r.first());
    has_two_copies(r.first());

    p1.lose();
    home.kill_qemu(MAIL);
    run_cli(r.first(), &format!("site failover {P_CAP} --yes"));
    let first = has_two_copies(r.first());
    let second = if first == "r1" { "r2" } else { "r1" };
    let (survivor, second) = (r.node(second), host(second));
    let on_first = debian::rows_after(host(&first), MAIL, &at_home);
    wait_for_new_points(survivor);
    wait_for_output(survivor, "site status", |site| site["host_loss"]["verdict"] == "ready");
    run_cli(survivor, "status");

    r.node(&first).lose();
    host(&first).kill_qemu(MAIL);
    let line = format!("site failover --lost-host {first}");
    wait_for_output(survivor, &format!("{line} --dry-run"), |plan| plan["blockers"] == json!([]));
    run_cli(survivor, &format!("{line} --yes"));
    let on_second = debian::rows_after(second, MAIL, &on_first);
    wait_for_output(survivor, "site status", |site| site["host_loss"]["reasons"][0]["code"] == "single_copy");

    wait_for_new_points(survivor);
    let time = now();
    debian::run(second, MAIL, "sql 'DROP TABLE entries'");
    wait_for_new_points(survivor);
    run_cli(survivor, &format!("vm restore {MAIL} --before {time} --yes"));
    let restored = debian::rows_after(second, MAIL, &on_second);

    p1.start();
    wait_for_output(survivor, "site failback --dry-run", |plan| plan["blockers"] == json!([]));
    run_cli(survivor, "site failback --yes");
    debian::rows_after(home, MAIL, &restored);
    assert!(home.virsh(&["domblklist", MAIL]).contains(&volume.device));
    wait_until_replicating(p1, 1);
}

#[test]
fn failed_over_vm_needs_no_full_disk_read_and_keeps_autostart_after_a_restore() {
    let Some(site) = site("a failed-over VM's first cycle", &["p1", "r1"]) else { return };
    let (r, p) = clusters(&site);
    let [home, away] = site.hosts() else { panic!("two hosts") };
    Machine::running(&site, home, MAIL, &["vda"]).write("vda", 1, "0 4M");
    home.virsh(&["autostart", MAIL]);
    enable_replication(&r, &p);
    p.first().lose();
    home.kill_qemu(MAIL);

    run_cli(r.first(), "site failover Cluster-P --yes");
    let shown = wait_for_vm_show(r.first(), "its first cycle", |shown| reading(shown, "vda").is_some());
    assert!(shown["compared"].is_null() && shown["reading"]["read_whole"].is_null(), "read in full: {shown}");

    let point = r.first().cli(["point", "create", MAIL])["point"].to_string();
    run_cli(r.first(), &format!("vm restore {MAIL} --point {point} --yes"));
    run_cli(r.first(), "site adopt --yes");
    eventually(LONG, "its autostart", || away.virsh(&["list", "--autostart", "--name"]).contains(MAIL));
}
