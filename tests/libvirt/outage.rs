//! A long outage on real hosts: a failed-over VM gets recovery points, survives the loss of its host, and fails back
//! with all writes.

use std::os::unix::fs::MetadataExt;

use landfall_kit::process::{Cluster, Node, NodeSpec, eventually, pair};
use landfall_kit::volume::Volume;
use landfall_replica::image::room::STATE_BYTES;
use serde_json::json;

use crate::debian::{self, Purpose};
use crate::machine::{Machine, image, path};
use crate::proportions::one_host;
use crate::site;
use crate::site::Site;
use crate::stage::{
    LANDFALL, LONG, MAIL, P_CAP, R_CAP, allow_return, clusters, goes_on, listed, node, now, reading, replicated, shows,
};
use crate::volumes::block;
use crate::whole_site::{are_sent, typed, until};

/// Two hosts and a witness, so that the site keeps its majority when a host dies.
fn away(site: &Site) -> Cluster {
    let [_, first, second, witness] = site.hosts() else { panic!("four hosts") };
    let mut witness = NodeSpec { witness: true, ..node(site, witness) };
    witness.config.remove("vm_service");
    Cluster::of(LANDFALL, "Away", R_CAP).spec(node(site, first)).spec(node(site, second)).spec(witness).start()
}

fn has_two_copies(node: &Node) -> String {
    let shown = shows(node, "two copies", |shown| shown["in_sync"] == json!(["r1", "r2"]));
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
    listed(p1);
    p1.cli(["vm", "enable", MAIL, "--to", R_CAP, "--frequency", "5"]);
    let at_home = debian::rows_after(home, MAIL, &[]);
    goes_on(r.first());
    has_two_copies(r.first());

    p1.lose();
    home.kill_qemu(MAIL);
    typed(r.first(), &format!("site failover {P_CAP} --yes"));
    let first = has_two_copies(r.first());
    let second = if first == "r1" { "r2" } else { "r1" };
    let (survivor, second) = (r.node(second), host(second));
    let on_first = debian::rows_after(host(&first), MAIL, &at_home);
    goes_on(survivor);
    until(survivor, "site status", |site| site["host_loss"]["verdict"] == "ready");
    typed(survivor, "status");

    r.node(&first).lose();
    host(&first).kill_qemu(MAIL);
    let line = format!("site failover --lost-host {first}");
    until(survivor, &format!("{line} --dry-run"), |plan| plan["blockers"] == json!([]));
    typed(survivor, &format!("{line} --yes"));
    let on_second = debian::rows_after(second, MAIL, &on_first);
    until(survivor, "site status", |site| site["host_loss"]["reasons"][0]["code"] == "single_copy");

    goes_on(survivor);
    let time = now();
    debian::run(second, MAIL, "sql 'DROP TABLE entries'");
    goes_on(survivor);
    typed(survivor, &format!("vm restore {MAIL} --before {time} --yes"));
    let restored = debian::rows_after(second, MAIL, &on_second);

    p1.start();
    until(survivor, "site failback --dry-run", |plan| plan["blockers"] == json!([]));
    typed(survivor, "site failback --yes");
    debian::rows_after(home, MAIL, &restored);
    assert!(home.virsh(&["domblklist", MAIL]).contains(&volume.device));
    are_sent(p1, 1);
}

#[test]
fn failed_over_vm_is_tracked_from_its_start_and_keeps_autostart_after_a_restore() {
    let Some(site) = site("a failed-over VM's first cycle", &["p1", "r1"]) else { return };
    let (r, p) = clusters(&site);
    let [home, away] = site.hosts() else { panic!("two hosts") };
    Machine::running(&site, home, MAIL, &["vda"]).write("vda", 1, "0 4M");
    home.virsh(&["autostart", MAIL]);
    replicated(&r, &p);
    p.first().lose();
    home.kill_qemu(MAIL);

    typed(r.first(), "site failover Cluster-P --yes");
    let shown = shows(r.first(), "its first cycle", |shown| reading(shown, "vda").is_some());
    assert!(shown["compared"].is_null() && shown["reading"]["read_whole"].is_null(), "read whole: {shown}");

    let point = r.first().cli(["point", "create", MAIL])["point"].to_string();
    typed(r.first(), &format!("vm restore {MAIL} --point {point} --yes"));
    typed(r.first(), "site adopt --yes");
    eventually(LONG, "its autostart", || away.virsh(&["list", "--autostart", "--name"]).contains(MAIL));
}
