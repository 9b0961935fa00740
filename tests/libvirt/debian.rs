//! A real Debian guest, built by `guest/debian.sh`, with a guest agent, a web page, and a database that commits
//! numbered rows.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use landfall_kit::process::eventually;
use serde_json::{Value, json};

use crate::guest::PACKAGES;
use crate::machine::{Disk, Machine, image, path, xml};
use crate::site::{Host, outcome};
use crate::stage::LONG;
use crate::whole_site::AGENT;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/libvirt/guest/debian.sh");

/// The set of services that the guest starts.
#[derive(Clone, Copy)]
pub enum Purpose {
    /// Starts all network managers and the web server.
    Web,
    /// Only the database and the agent, without a network to wait for.
    Database,
}

/// Returns the directory with the guest's kernel, initrd and disk, which are built once per version of the script.
fn made() -> PathBuf {
    let version = blake3::hash(&fs::read(SCRIPT).unwrap()).to_hex();
    let folder = Path::new(PACKAGES).with_file_name(format!("debian-{}", &version[..8]));
    // Two tests may request the build concurrently.
    let lock = fs::File::create(folder.with_extension("lock")).unwrap();
    lock.lock().unwrap();
    if !folder.join("disk.qcow2").exists() {
        outcome(Command::new(SCRIPT).arg(&folder)).unwrap();
    }
    folder
}

/// A new system disk in the folder of `machine`, `raw` or `qcow2`.
pub fn disk(machine: &Machine<'_>, format: &str) -> PathBuf {
    let file = machine.folder.join(format!("disk.{format}"));
    image(&["convert", "-O", format, path(&made().join("disk.qcow2")), path(&file)]);
    file
}

/// Returns the domain XML. The system disk must be `vda`, in `disks` or `devices`.
pub fn described(machine: &Machine<'_>, purpose: Purpose, disks: &[Disk<'_>], devices: &str) -> String {
    let [kernel, initrd] = ["kernel", "initrd"].map(|name| {
        fs::copy(made().join(name), machine.folder.join(name)).unwrap();
        machine.folder.join(name).display().to_string()
    });
    let target = match purpose {
        Purpose::Web => "multi-user",
        Purpose::Database => "database",
    };
    let words = format!("root=/dev/vda rw quiet net.ifnames=0 mitigations=off systemd.unit={target}.target");
    let from = format!("<kernel>{kernel}</kernel><initrd>{initrd}</initrd><cmdline>{words}</cmdline></os>");
    xml(&machine.name, disks, &format!("{devices}{AGENT}")).replace(">64<", ">512<").replace("</os>", &from)
}

/// Defines the VM on a new qcow2 image, and starts it.
pub fn start(machine: &Machine<'_>, purpose: Purpose, devices: &str) {
    let described = described(machine, purpose, &[Disk::of("vda", &disk(machine, "qcow2"))], devices);
    machine.host.virsh(&["define", path(&machine.file("domain.xml", &described))]);
    machine.host.virsh(&["start", &machine.name]);
}

/// Starts the guest and waits for its agent. libvirt would miss an agent that starts during initial replication.
pub fn boot(machine: &Machine<'_>, purpose: Purpose) {
    start(machine, purpose, "");
    run(machine.host, &machine.name, "true");
}

/// Runs a script in the guest of `vm` once its agent answers, and returns the output.
pub fn run(host: &Host, vm: &str, script: &str) -> String {
    let ask = |command: &str, arguments: Value| {
        let question = json!({"execute": command, "arguments": arguments}).to_string();
        let answer =
            eventually(LONG, command, || host.try_virsh(&["qemu-agent-command", vm, "--timeout", "20", &question]));
        serde_json::from_str::<Value>(&answer).unwrap()["return"].clone()
    };
    let script = format!("exec 2>&1; {script}");
    let started = ask("guest-exec", json!({"path": "/bin/sh", "arg": ["-c", script], "capture-output": true}));
    let ended = eventually(LONG, "the script to end", || {
        Some(ask("guest-exec-status", started.clone())).filter(|one| one["exited"] == true)
    });
    host.run("/bin/sh", &["-c", "echo \"$0\" | base64 -d", ended["out-data"].as_str().unwrap_or_default()])
}

/// A row of the database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Row {
    pub number: usize,
    /// The boot that committed the row. A lost row's number is reused, but by a later boot.
    pub boot: String,
    /// Whether it was committed during a shutdown, as the last one of its boot.
    pub is_last: bool,
}

/// Returns all rows, after checking the database's integrity and that no row number is missing.
pub fn rows(host: &Host, vm: &str) -> Vec<Row> {
    let said = run(host, vm, "sql 'PRAGMA integrity_check; SELECT * FROM entries ORDER BY number'");
    assert_eq!(said.lines().next(), Some("ok"), "{said}");
    let row = |(number, line): (usize, &str)| match line.split('|').collect::<Vec<_>>()[..] {
        [found, boot, last] if found == number.to_string() => {
            Row { number, boot: boot.to_owned(), is_last: last == "1" }
        }
        _ => panic!("row {number} is {line:?}"),
    };
    said.lines().enumerate().skip(1).map(row).collect()
}

/// Waits until the current boot has added a row to `known`, and returns all rows. They must start with `known`.
#[track_caller]
pub fn rows_after(host: &Host, vm: &str, known: &[Row]) -> Vec<Row> {
    let boot = run(host, vm, "cat /proc/sys/kernel/random/boot_id");
    eventually(LONG, "a new row", || {
        let rows = rows(host, vm);
        assert!(rows.starts_with(known), "{vm} had {known:?}, and has {rows:?}");
        rows[known.len()..].last().is_some_and(|row| row.boot == boot).then_some(rows)
    })
}
