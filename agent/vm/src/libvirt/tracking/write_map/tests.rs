//! Checks the assumptions about the kernel, on loop devices.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::process::Command;

use landfall_kit::sim::SeededRandom;
use landfall_kit::{rounds, say_skipped, seed};
use rustix::fs::{FallocateFlags, fallocate};

use super::recording::Recording;
use super::*;

const MIB: u64 = 1 << 20;
const VM: &str = "6f1c2a52-0b0f-4c6e-9f2e-3a51d0a1c0e2";

/// Returns a volume if this process has a BPF file system of its own. Otherwise runs `test` again in such a process.
fn volume_for(test: &str, bytes: u64) -> Option<(landfall_kit::volume::Volume, File)> {
    const MOUNT: &str =
        "mount -t bpf bpf /sys/fs/bpf && { mountpoint -q $0 || mount -t tracefs tracefs $0; } && \"$@\"";
    if std::env::var_os("LANDFALL_HAS_BPFFS").is_some() {
        let volume = landfall_kit::volume::Volume::new(test, bytes)?;
        let file = File::options().write(true).open(&volume.device).unwrap();
        return Some((volume, file));
    }
    let unshared = || {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", MOUNT, "/sys/kernel/tracing"]).env("LANDFALL_HAS_BPFFS", "1");
        command
    };
    if !unshared().args(["test", "-e", "/sys/kernel/tracing/events/block"]).status().is_ok_and(|end| end.success()) {
        say_skipped(test, "it needs root and a kernel with BPF and tracing");
        return None;
    }
    let name = format!("{}::{test}", module_path!().split_once("::").unwrap().1);
    let run = unshared().arg(std::env::current_exe().unwrap()).args(["--exact", &name]).output().unwrap();
    let printed = String::from_utf8_lossy(&run.stdout);
    assert!(run.status.success() && printed.contains("1 passed"), "{printed}");
    None
}

fn covered(writes: Vec<recording::Write>, after: u64) -> Blocks {
    writes.into_iter().filter(|write| write.position > after).map(|write| write.bytes).collect()
}

#[test]
fn recording_has_every_write_and_discard_since_each_position() {
    let Some((volume, file)) = volume_for("recording_has_every_write_and_discard_since_each_position", (6 << 30) + 512)
    else {
        return;
    };
    let (path, random) = (Path::new(&volume.device), SeededRandom::new(seed()));
    let below = |bound: u64| u64::from_le_bytes(random.bytes()) % bound;
    let recording = Recording::start(Device::at(path).unwrap()).unwrap();
    for round in 0..rounds(20, 500) {
        let (position, mut expected, mut slack) = (recording.position().unwrap(), Blocks::default(), 0);
        for _ in 0..below(6) {
            let length = [512, 4096, 3 * MIB, 70 * MIB, 5 << 30][below(5) as usize];
            // The last sector is a cell of its own.
            let offset = if round == 0 { (6 << 30) + 512 - length } else { below(((6 << 30) - length) / 512) * 512 };
            match length <= 3 * MIB {
                // This stays in the page cache until the recording is read.
                true => file.write_all_at(&vec![1; length as usize], offset).unwrap(),
                false => {
                    fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length).unwrap()
                }
            }
            expected.insert(offset..offset + length);
            slack += if length <= 3 * MIB { 2 * MIB } else { 128 * MIB };
        }
        let recorded = covered(recording.writes(path).unwrap().1, position);
        assert_eq!(expected.bytes_outside(&recorded), 0, "seed {}, round {round}", seed());
        assert!(recorded.bytes_outside(&expected) <= slack, "seed {}, round {round}", seed());
    }
}

#[test]
fn recording_that_has_missed_a_write_is_rejected() {
    let Some((volume, file)) = volume_for("recording_that_has_missed_a_write_is_rejected", 8 * MIB) else { return };
    let (path, device) = (Path::new(&volume.device), Device::at(volume.device.as_ref()).unwrap());
    let replaced = Recording::start(device).unwrap();
    let recording = Recording::start(device).unwrap();
    assert!(replaced.writes(path).is_err());
    replaced.stop();
    file.write_all_at(&[1; 512], 0).unwrap();
    assert!(recording.writes(path).is_ok());

    fs::remove_file("/sys/fs/bpf/landfall/program-1").unwrap();
    // The kernel detaches the program a moment later.
    let error = std::iter::repeat_with(|| file.write_all_at(&[1; 512], 0).and_then(|()| recording.writes(path)))
        .take(100_000)
        .find_map(Result::err);
    assert!(error.unwrap().to_string().contains("differ from the kernel's count"));
}

#[test]
fn cold_start_follows_the_previous_segment_only_if_the_volume_is_as_it_was_left() {
    let test = "cold_start_follows_the_previous_segment_only_if_the_volume_is_as_it_was_left";
    let Some((device, file)) = volume_for(test, 64 * MIB) else { return };
    let folder = tempfile::tempdir().unwrap();
    let segments = Segments(folder.path().join(VM));
    let volume = Volume { target: "vda".parse().unwrap(), path: device.device.clone(), bytes: 64 * MIB };
    let hook = |operation: &str, mark: &str| {
        let words = [folder.path().to_str().unwrap(), VM, operation, "1", mark];
        assert_eq!(run_hook(&words.map(OsString::from)), ExitCode::SUCCESS);
        segments.list().unwrap().pop().unwrap().describe(&volume, &HostTime::now())
    };
    let mark = format!("{VM} 7 vda,0,{}\n", device.device);
    let write = |file: &File, offset| {
        file.write_all_at(&offset_as_data(offset), offset).and_then(|()| file.sync_all()).unwrap()
    };

    let first = hook("prepare", &mark);
    write(&file, 9 * MIB);
    hook("release", &mark);
    let since = MapPosition { segment: first.id, sectors: 0 };
    assert_eq!(
        covered(segments.writes(&volume, since, &HostTime::now()).unwrap(), 0),
        std::iter::once(9 * MIB..10 * MIB).collect()
    );
    assert_eq!(hook("prepare", &mark).follows, Some(first.id));

    hook("release", &mark);
    write(device.storage.as_file(), 9 * MIB + 4096);
    assert_eq!(hook("prepare", &mark).follows, None, "another host has written a chunk of the run before the last");
    hook("release", &mark);
    write(&file, 40 * MIB);
    assert_eq!(hook("prepare", &mark).follows, None, "this host has written");
    assert_eq!(hook("prepare", &mark).follows, None, "the previous segment was never closed");
    hook("release", &mark);
    hook("migrate", &mark);
    let incoming = hook("prepare", &mark);
    assert!(incoming.is_incoming && incoming.follows.is_none() && !hook("prepare", &mark).is_incoming);
    assert!(!hook("prepare", &mark.replace("c0e2", "c0e3")).is_recorded, "a clone records the original's volume");
}

fn offset_as_data(offset: u64) -> Vec<u8> {
    offset.to_le_bytes().repeat(512)
}
