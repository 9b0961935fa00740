//! Replication, failover and reversal of other hypervisors' image formats and of a block device.

use std::fs;
use std::path::Path;
use std::process::Command;

use landfall_kit::process::{Cluster, eventually};
use landfall_kit::volume::Volume;

use crate::stage::{LONG, R_CAP, WORK, clusters, enable, failover, runs};

const FORMATS: [&str; 5] = ["vmdk", "vhdx", "vpc", "vdi", "qed"];
const DESCRIPTION: &str = "uuid = '6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0f0'\nname = 'VirtualMachine_Workload'\n";

fn create(folder: &Path, format: &str, options: &[&str]) -> bool {
    let mut create = Command::new("qemu-img");
    create.args(["create", "-q", "-f", format]).args(options).args([&format!("disk.{format}"), "8M"]);
    create.current_dir(folder).status().inspect(|status| assert!(status.success())).is_ok()
}

/// Waits for a point in which each of `disks` has these bytes in its first blocks, and zeroes after them.
fn wait_for_blocks(at: &Cluster, disks: usize, blocks: &[u8]) {
    let wanted: Vec<u8> = blocks.iter().flat_map(|byte| [*byte; 4096]).collect();
    eventually(LONG, &format!("blocks {blocks:?}"), || {
        let folder = tempfile::tempdir().unwrap();
        at.first()
            .try_cli(["point", "export", WORK, folder.path().to_str().unwrap()])
            .map_err(|failure| failure.to_string())?;
        let is_wrong = |letter: &char| {
            let disk = fs::read(folder.path().join(format!("vd{letter}.raw"))).unwrap();
            disk.len() < 8 << 20
                || !disk.starts_with(&wanted)
                || disk[wanted.len()..] != vec![0; disk.len() - wanted.len()]
        };
        ('a'..).take(disks).find(is_wrong).map_or(Ok(()), |letter| Err(format!("vd{letter}")))
    });
}

#[test]
fn every_image_format_replicates_fails_over_and_replicates_back() {
    let test = "every format is replicated";
    let (r, p) = clusters(&["r1"]);
    let (folder, turn) = (p.first().vm_path().join(WORK), p.folder().join("turn"));
    fs::create_dir_all(&folder).unwrap();
    if !FORMATS.iter().all(|format| create(&folder, format, &[])) {
        return landfall_kit::say_skipped(test, "it needs qemu-img");
    }
    let volume = Volume::new(test, 8 << 20);
    let mut disks = Vec::from(FORMATS.map(|format| (format, format!("disk.{format}"))));
    disks.extend(volume.iter().map(|volume| ("raw", volume.device.clone())));
    // The guest performs the write described in the file `turn` whenever that file appears.
    let (mut writes, mut sections) = (String::new(), String::new());
    for ((format, path), letter) in disks.iter().zip('a'..) {
        writes += &format!("qemu-io -f {format} -c \"$what\" {path} ; ");
        sections += &format!("[[disk]]\ntarget = 'vd{letter}'\npath = '{path}'\nformat = '{format}'\n");
    }
    let script = format!("while sleep 0.1; do [ -s $0 ] || continue; what=$(cat $0); rm $0; {writes}done");
    let command = format!("command = ['/bin/sh', '-c', '{script}', '{}']\n", turn.display());
    fs::write(folder.join("vm.toml"), format!("{DESCRIPTION}{command}{sections}")).unwrap();
    runs(p.first());
    enable(&p, &["--timeout", "55s"]);
    fs::write(&turn, "write -P 1 0 8k").unwrap();
    wait_for_blocks(&r, disks.len(), &[1, 1]);

    failover(p.first(), &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    p.first().accept_replicas_from(R_CAP);
    failover(r.first(), &["reverse", WORK, "--timeout", "55s"]).unwrap();
    fs::write(&turn, "write -P 2 4k 8k").unwrap();
    wait_for_blocks(&p, disks.len(), &[1, 2, 2]);
}

#[test]
fn multi_file_image_or_wrongly_declared_format_is_refused() {
    let (_r, p) = clusters(&["r1"]);
    let folder = p.first().vm_path().join(WORK);
    fs::create_dir_all(&folder).unwrap();
    if !create(&folder, "vmdk", &["-o", "subformat=monolithicFlat"]) {
        return landfall_kit::say_skipped("an image of several files", "it needs qemu-img");
    }
    for (format, words) in
        [("", "does not declare"), ("format = 'VMDK'", "disk-flat.vmdk"), ("format = 'vhd'", "read as vpc")]
    {
        fs::write(
            folder.join("vm.toml"),
            format!("{DESCRIPTION}[[disk]]\ntarget = 'vda'\npath = 'disk.vmdk'\n{format}"),
        )
        .unwrap();
        eventually(LONG, words, || {
            let refused = p.first().try_cli(["vm", "enable", WORK, "--to", R_CAP]).unwrap_err();
            if refused.message.contains(words) { Ok(()) } else { Err(refused.message) }
        });
    }
}
