//! What the write map saves after a restart, and what it costs a VM's start and its writes.

use std::fs::File;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::time::Instant;

use landfall_kit::table::{Aim, Row, Unit};
use landfall_kit::volume::Volume;
use rustix::fs::OFlags;

use super::disks::{GIB, MIB};
use super::sites::Sites;
use crate::machine::{path, uuid};
use crate::product::{Sample, setting};
use crate::stage::{LANDFALL, reading};

const NAME: &str = "the rows of the write map";
/// The guest changes this many runs of 1 MiB before each restart.
const RUNS: u64 = 100;
const VOLUMES: usize = 100;
const REQUESTS: u64 = 20_000;
const TURNS: usize = 15;

/// The rows of the write map.
pub fn rows() -> Vec<Row> {
    let Some(sites) = Sites::start(None, None) else { return Vec::new() };
    // A volume counts as full, so the replica site needs this much free space.
    let gib = setting("LANDFALL_VOLUME_GIB", 20).max(10);
    let restarts = [gib / 10, gib].into_iter().flat_map(|gib| after_restart(&sites, gib).unwrap_or_default());
    restarts.chain(request_cost(&sites)).collect()
}

fn after_restart(sites: &Sites, gib: u64) -> Option<Vec<Row>> {
    let (volume, machine) = (Volume::new(NAME, gib * GIB)?, sites.machine(&format!("volume-{gib}")));
    let source = format!("<driver name='qemu' type='raw' cache='none'/><source dev='{}'/>", volume.device);
    machine.define(&[], &format!("<disk type='block'>{source}<target dev='vda' bus='virtio'/></disk>"));
    let (mut plain, mut mapped) = (Sample::default(), Sample::default());
    let restart = |times: &mut Sample| {
        _ = machine.host.try_virsh(&["destroy", &machine.name, "--graceful"]);
        let begun = Instant::now();
        machine.start();
        times.time(begun.elapsed());
    };
    (0..5).for_each(|_| restart(&mut plain));
    sites.first_copy(&machine.name);
    let (_, cycle) = sites.change_unflushed(&machine, || {
        // Each run straddles two cells of the map.
        let offset = |run: u64| run * (gib * GIB / RUNS / MIB) * MIB + MIB / 2;
        (0..RUNS).for_each(|run| machine.write("vda", run as u8 + 1, &format!("{} 1M", offset(run))));
        (0..5).for_each(|_| restart(&mut mapped));
    });
    let (_, read) = reading(&sites.p.first().cli(["vm", "show", &machine.name]), "vda")?;
    sites.p.first().cli(["vm", "disable", &machine.name]);
    machine.host.virsh(&["destroy", &machine.name]);
    let name = |what: &str| format!("a volume of {gib} GiB with 100 MiB of changes: {what}");
    Some(vec![
        Row::figure(&name("read before the first point after a restart"), Unit::Mib, (read / MIB) as f64)
            .aim(Aim::Value(1024.0)),
        Row::figure(&name("time of that cycle"), Unit::Micros, cycle.took.as_secs_f64() * 1e6),
        Row::figure(&name("`virsh start` (floor: not replicated)"), Unit::Micros, mapped.p50()).over(plain.p50()),
    ])
}

/// The time of a direct write of 4 KiB while 100 volumes are recorded, and while the program is not loaded.
fn request_cost(sites: &Sites) -> Option<Row> {
    let volumes: Vec<Volume> = (0..VOLUMES).map(|_| Volume::new(NAME, GIB)).collect::<Option<_>>()?;
    let (host, vm) = (sites.home(), uuid("many"));
    let disks: String =
        volumes.iter().enumerate().map(|(number, volume)| format!(" d{number},0,{}", volume.device)).collect();
    let (program, maps) =
        (std::env::var("LANDFALL_MEASURED").unwrap_or_else(|_| LANDFALL.to_owned()), host.folder().join("maps"));
    let direct = OFlags::DIRECT.bits().cast_signed();
    let device = File::options().write(true).custom_flags(direct).open(&volumes[0].device).expect("the volume");
    let buffer = vec![1; 8192];
    let block = &buffer[buffer.as_ptr().align_offset(4096)..][..4096];
    let write = |times: &mut Sample| {
        let begun = Instant::now();
        (0..REQUESTS).for_each(|request| device.write_all_at(block, request % 1024 * MIB).expect("the volume"));
        times.0.push(begun.elapsed().as_secs_f64() * 1e6 / REQUESTS as f64);
    };
    let (mut plain, mut mapped) = (Sample::default(), Sample::default());
    for _ in 0..TURNS {
        host.run("rm", &["-rf", "/sys/fs/bpf/landfall"]);
        write(&mut plain);
        host.run(&program, &["vm-hook", path(&maps), &vm, "prepare", "1", &format!("{vm} 1{disks}")]);
        write(&mut mapped);
    }
    let name = "a direct write of 4 KiB with 100 recorded volumes: p50 (floor: no write map)";
    Some(Row::figure(name, Unit::Micros, mapped.p50()).over(plain.p50()).aim(Aim::TimesFloor(1.05)))
}
