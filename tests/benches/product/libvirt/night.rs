//! Site failover: the time until fifty VMs without an operating system run on two hosts of the recovery site.

use std::time::Instant;

use landfall_kit::process::{as_soon_as, pair_and_enable};
use landfall_kit::table::{Aim, Row, Unit};
use serde_json::Value;

use super::sites::LONG;
use crate::guest::System;
use crate::machine::{Disk, Machine};
use crate::site::{Site, Users};
use crate::stage::{P_CAP, R_CAP, cluster_builder};

const VMS: usize = 50;

/// The time of `site protect` and of `site failover`.
pub fn rows() -> Vec<Row> {
    let Some(_) = System::made("the rows of libvirt") else { return Vec::new() };
    let site = Site::of(&["p1", "r1", "r2"], Users::Qemu);
    let [p, r] = [("Home", P_CAP, "p"), ("Away", R_CAP, "r")].map(|(name, cap, prefix)| {
        cluster_builder(&site, name, cap, prefix).each(|spec| drop(spec.config.remove("testing"))).start()
    });
    pair_and_enable(&p, &r);
    let vms: Vec<_> = (0..VMS).map(|number| Machine::at(&site, &site.hosts()[0], &format!("vm{number}"))).collect();
    for vm in &vms {
        vm.define(&[Disk::of("vda", &vm.image("vda", "128M"))], "");
        vm.start();
    }
    let all = |list: &Value, is_so: fn(&Value) -> bool| {
        list.as_array().into_iter().flatten().filter(|vm| is_so(vm)).count() == VMS
    };
    as_soon_as(LONG, "the VMs", || all(&p.first().cli(["site", "status"])["unprotected"], |vm| vm["fault"].is_null()));

    let begun = Instant::now();
    assert_eq!(p.first().call_within(LONG, ["site", "protect"]).code, Some(0));
    as_soon_as(LONG, "two copies of each", || {
        all(&r.first().cli(["vm", "list"]), |vm| vm["last_point_at"].is_string() && vm["in_sync"][1].is_string())
    });
    let protecting = begun.elapsed();

    p.first().lose();
    vms.iter().for_each(|vm| vm.host.kill_qemu(&vm.name));
    let begun = Instant::now();
    let night = r.first().call_within(LONG, ["site", "failover", "Home", "--yes"]);
    let starting = begun.elapsed();
    let running: usize = site.hosts()[1..].iter().map(|host| host.virsh(&["list", "--name"]).lines().count()).sum();
    assert!(night.code == Some(0) && running == VMS, "{night}");

    let row = |what: &str, seconds: f64| Row::figure(&format!("{VMS} VMs: {what}"), Unit::Micros, seconds * 1e6);
    vec![
        row("`site protect`, until each has two copies", protecting.as_secs_f64()),
        row("`site failover`, until all run at two nodes", starting.as_secs_f64()).aim(Aim::Value(60e6)),
    ]
}
