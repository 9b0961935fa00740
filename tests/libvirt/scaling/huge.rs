//! A small cycle costs the same on a huge thin disk as on a small disk, and a failover preserves the data at the disk's
//! end.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use landfall_kit::process::{eventually, pair_and_enable};
use landfall_replica::folder::Manifest;
use landfall_replica::image::zeroes::ZeroFile;

use super::costs::{Metered, Spent};
use super::one_host;
use crate::machine::{Disk, Machine, image, path, uuid};
use crate::stage::{LANDFALL, LONG, P_CAP, R_CAP};

const TEST: &str = "a huge disk";
const VM: &str = super::VMS[1];
const GIB: u64 = 1 << 30;
/// The number of measured cycles. The same number of warm-up cycles precedes them.
const CYCLES: u8 = 4;

/// What a cycle has cost at home and at the other site, in MiB.
#[derive(Debug)]
struct CycleCost {
    read: [u64; 2],
    memory: [u64; 2],
}

/// The table of zeroes takes minutes for each TiB, so it is kept between runs.
fn zeroes(bytes: u64) -> PathBuf {
    let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join("zeroes");
    ZeroFile::open(&path).unwrap().grow(bytes, &|| true).unwrap();
    path
}

fn protect_and_fail_over(bytes: u64) -> Option<CycleCost> {
    let site = crate::site(TEST, &["p1", "r1"])?;
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let r = one_host(&site, away, R_CAP, [GIB, 64 * GIB]);
    let p = one_host(&site, home, P_CAP, [GIB, GIB]);
    let metered = [Metered { host: home, node: p.first() }, Metered { host: away, node: r.first() }];
    metered.iter().for_each(|host| _ = fs::copy(zeroes(bytes), host.folders()[0].join("zeroes")).unwrap());
    pair_and_enable(&p, &r);

    let machine = Machine::at(&site, home, VM);
    let file = machine.image("vda", &bytes.to_string());
    machine.define(&[Disk::of("vda", &file)], "");
    machine.start();
    machine.write("vda", 0xee, &format!("{} 1M", bytes - (1 << 20)));
    let enable = ["vm", "enable", VM, "--to", R_CAP, "--recovery-points", "1"];
    eventually(LONG, "a replica", || p.first().try_cli(enable));
    eventually(LONG, "the first point", || p.first().cli(["vm", "show", VM])["last_point_at"].is_string());

    let sent = || r.first().cli(["vm", "show", VM])["sent_bytes"].as_u64().unwrap();
    let newest = || p.first().cli(["vm", "show", VM])["last_point_at"].clone();
    let cycle = |number: u8| {
        let before = sent();
        machine.write("vda", number + 1, &format!("{} 4k", bytes / 8 * u64::from(number) + 4096));
        eventually(LONG, "one block", || sent() == before + 4096);
        let point = newest();
        eventually(LONG, "its point", || newest() != point);
    };
    (0..CYCLES).for_each(cycle);
    metered.iter().for_each(|host| _ = host.take_peak_memory());
    let mut at_home = Spent::default();
    let at_away = metered[1].spend(|| at_home = metered[0].spend(|| (CYCLES..2 * CYCLES).for_each(cycle)));
    let read = [at_home, at_away].map(|spent| spent.read / u64::from(CYCLES));
    let cost = CycleCost { read, memory: metered.map(|host| host.take_peak_memory()) };
    println!("{} GiB: {cost:?}", bytes / GIB);

    p.first().lose();
    home.virsh(&["destroy", VM, "--graceful"]);
    r.first().cli(["failover", "unplanned", VM, "--yes", "--force", "--wait"]);
    assert_eq!(away.virsh(&["domstate", VM]), "running");
    let disks = away.virsh(&["domblklist", VM]);
    let overlay = disks.split_whitespace().skip_while(|word| *word != "vda").nth(1).unwrap();
    // `qemu-img` fails if any byte differs.
    image(&["compare", "-U", path(&file), path(&away.root().join(&overlay[1..]))]);
    Some(cost)
}

fn costs_as_a_small_one(bytes: u64) {
    let [Some(small), Some(huge)] = [GIB, bytes].map(protect_and_fail_over) else { return };
    // The first table of each overlay has up to 256 KiB, and the hashes of sections take up to 100 KiB for each TiB.
    assert!((0..2).all(|host| huge.read[host] <= small.read[host] + 2 + (bytes >> 42)), "{huge:?} against {small:?}");
    assert!((0..2).all(|host| huge.memory[host] <= small.memory[host] + 16), "{huge:?} against {small:?}");
}

#[test]
fn cycle_of_an_8_tib_thin_disk_costs_the_same_as_a_small_disk() {
    costs_as_a_small_one(std::env::var("LANDFALL_THIN_GIB").map_or(8192, |gib| gib.parse().unwrap()) * GIB);
}

#[test]
fn oversized_disk_is_refused_and_vm_list_shows_replica_host_preparing_for_a_64_tib_disk() {
    let Some(site) = crate::site(TEST, &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let r = one_host(&site, away, R_CAP, [GIB, 64 * GIB]);
    let p = one_host(&site, home, P_CAP, [GIB, GIB]);
    pair_and_enable(&p, &r);
    let machine = Machine::at(&site, home, VM);
    machine.define(&[Disk::of("vda", &machine.image("vda", "64M")), Disk::of("vdb", &machine.image("vdb", "65T"))], "");
    machine.start();
    let until_said = |line: &str, words: &str| {
        eventually(LONG, words, || {
            // The remarks are only for a terminal.
            let mut terminal = Command::new("script");
            terminal
                .args(["-qc", &format!("stty cols 500; '{LANDFALL}' {line}"), "/dev/null"])
                .env("LANDFALL_SOCKET", p.first().socket());
            let said = String::from_utf8(terminal.output().unwrap().stdout)
                .unwrap()
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ");
            if said.contains(words) { Ok(()) } else { Err(said) }
        });
    };
    until_said(
        &format!("vm enable {VM} --to {R_CAP}"),
        "disk vdb is 65.0 TiB, but a replicated disk must be 64 KiB to 64 TiB",
    );
    assert_eq!(r.first().cli(["vm", "list"]), serde_json::json!([]));
    eventually(LONG, "a replica", || p.first().try_cli(["vm", "enable", VM, "--to", R_CAP, "--exclude", "vdb"]));

    // libvirt refuses these while the job of a cycle is open.
    let virsh = |words: &[&str]| eventually(LONG, words[0], || home.try_virsh(words));
    virsh(&["attach-disk", VM, path(&machine.image("vdc", "65T")), "vdc", "--subdriver", "qcow2", "--persistent"]);
    until_said("vm list", "a new disk is not in the recovery points: disk vdc is 65.0 TiB");
    virsh(&["blockresize", VM, "vda", "128M"]);
    let manifest = Metered { host: away, node: r.first() }.folders()[1].join(uuid(VM)).join("manifest");
    eventually(LONG, "a point of the grown disk", || {
        let newest = Manifest::load(&manifest).unwrap().and_then(|mut manifest| manifest.points.pop());
        newest.is_some_and(|point| point.disks.iter().any(|disk| disk.bytes == 128 << 20))
    });

    virsh(&["blockresize", VM, "vda", "64T"]);
    until_said("vm list", "r1 is preparing for the large disk vda: ");
}
