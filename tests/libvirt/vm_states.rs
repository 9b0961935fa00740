//! Each command in each VM state either works, or is refused up front with a remedy that works. libvirtd runs with
//! translated error messages throughout.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_kit::process::{Cluster, Node, eventually, pair_both_ways};

use crate::machine::{Disk, Machine, image, path, uuid, xml};
use crate::site;
use crate::site::{Host, Site};
use crate::stage::{LANDFALL, LONG, P_CAP, R_CAP, node};

struct Row {
    /// The VM's name.
    vm: &'static str,
    /// The shell commands that bring a running VM `$0` into the state, and what `domstate --reason` says then.
    enter: &'static str,
    state: &'static str,
    /// The error code with which `planned` is refused. The first command of its remedy must fix the problem.
    refused: Option<&'static str>,
    /// Whether `cancel` and `reverse` are also tested on a failed-over VM in this state.
    away: bool,
}

const fn works(vm: &'static str, enter: &'static str, state: &'static str) -> Row {
    Row { vm, enter, state, refused: None, away: true }
}

/// One panic at a time, and between two jobs: each one that meets a job holds up the events of all VMs for 30 s.
const PANIC: &str = "virsh domjobinfo $0 | grep None; virsh qemu-monitor-command $0 --hmp 'o /b 0x505 1'; \
                     timeout 40 sh -c 'until virsh domstate $0 | grep crashed; do sleep 0.2; done' $0";

const TABLE: [Row; 9] = [
    works("paused", "virsh suspend $0", "paused (user)"),
    works("restored", "virsh suspend $0; virsh managedsave $0; virsh start $0", "paused (migrating)"),
    works("asleep", "virsh qemu-monitor-command $0 --hmp 'o /h 0x604 0x2400'", "pmsuspended"),
    works("off", "virsh destroy $0", "shut off (destroyed)"),
    works("killed", "kill -9 $(cat /run/libvirt/qemu/$0.pid)", "shut off (crashed)"),
    Row { away: false, ..works("panicked", PANIC, "crashed") },
    Row { refused: Some("vm_saved"), ..works("saved", "virsh managedsave $0", "shut off (saved)") },
    Row { refused: Some("vm_transient"), away: false, ..works("transient", "virsh undefine $0", "running") },
    Row {
        refused: Some("disk_not_defined"),
        away: false,
        ..works("edited", "virsh dumpxml $0 >$1/live.xml; virsh detach-disk $0 vdb --config", "running")
    },
];

/// A guest that only powers off when its power button is pressed. It uses the ACPI ports as SeaBIOS assigns them.
const GUEST: &[&[u8]] = &[
    &[0xb8, 0x00, 0x01, 0xba, 0x02, 0x06, 0xef], // out 0x602, 0x100: enable the button
    &[0xb2, 0x00, 0xfb],                         // dx = 0x600; sti
    &[0xf4, 0xed, 0xd0, 0xec, 0x73, 0xfa],       // hlt, until bit 8 of that port is set
    &[0xb2, 0x04, 0xb8, 0x00, 0x20, 0xef],       // out 0x604, 0x2000: power off
    &[0xeb, 0xf1],
];

/// Restarts the daemon with a message catalog that translates the errors on which a decision might depend.
fn translate(host: &Host) {
    let mut words = [
        "",
        "Domain not found: %1$s",
        "Domain not found: %s",
        "checkpoint inconsistent: %1$s",
        "checkpoint inconsistent: %s",
        "domain is not running",
        "no domain backup job present",
        "no job is active on the domain",
    ];
    words.sort_unstable();
    let translated =
        words.map(|words| if words.is_empty() { "Content-Type: text/plain; charset=UTF-8\n" } else { "nein" });
    let count = words.len() as u32;
    let (mut numbers, mut texts) = (vec![0x9504_12de, 0, count, 28, 28 + 8 * count, 0, 0], String::new());
    for text in words.iter().chain(&translated) {
        numbers.extend([text.len() as u32, 28 + 16 * count + texts.len() as u32]);
        texts += &format!("{text}\0");
    }
    let (messages, locales) = (host.folder().join("messages"), host.folder().join("locales"));
    [messages.join("de/LC_MESSAGES"), locales.clone()].iter().for_each(|folder| fs::create_dir_all(folder).unwrap());
    let catalogue: Vec<u8> = numbers.into_iter().flat_map(u32::to_le_bytes).chain(texts.bytes()).collect();
    fs::write(messages.join("de/LC_MESSAGES/libvirt.mo"), catalogue).unwrap();
    host.run("cp", &["-r", "/usr/lib/locale/C.utf8", path(&locales.join("de_DE.UTF-8"))]);
    host.run("mount", &["--bind", path(&messages), "/usr/share/locale"]);
    host.kill_daemon();
    host.start_daemon_with(&[("LC_ALL", "de_DE.UTF-8"), ("LANGUAGE", "de"), ("LOCPATH", path(&locales))]);
    host.wait_ready();
}

/// A site of one host. Its cycles are rare, so that all rows can run at the same time.
fn cluster(site: &Site, host: &Host, name: &str, cap: &str) -> Cluster {
    translate(host);
    let mut spec = node(site, host);
    spec.config["testing"]["interval_ms"] = 8000.into();
    Cluster::of(LANDFALL, name, cap).spec(spec).start()
}

/// One site, and the row's VM there.
#[derive(Clone, Copy)]
struct Place<'a> {
    row: &'a Row,
    host: &'a Host,
    node: &'a Node,
    folder: &'a Path,
}

impl Place<'_> {
    fn shell(self, commands: &str) -> Result<String, String> {
        site::outcome(self.host.command("sh").args(["-ec", commands, self.row.vm, path(self.folder)]))
    }

    #[track_caller]
    fn is(self, state: &str) {
        eventually(LONG, &format!("{} to be {state} at {}", self.row.vm, self.host.name()), || {
            let found = self.host.try_virsh(&["domstate", self.row.vm, "--reason"])?;
            if found.starts_with(state) { Ok(()) } else { Err(found) }
        });
    }

    /// Boots the guest until it handles the power button, writes to its disk, and puts it into the row's state.
    fn enter(self, pattern: u8) {
        let vm = self.row.vm;
        self.host.try_virsh(&["start", vm]).ok();
        eventually(LONG, "the guest to start", || {
            self.shell("virsh qemu-monitor-command $0 --hmp 'i /h 0x602'").is_ok_and(|port| port.ends_with("0x0100"))
        });
        let machine = Machine { host: self.host, name: vm.to_owned(), folder: self.folder.to_owned() };
        machine.write("vda", pattern, "-f 1M 4k");
        // libvirt refuses some of these commands while a point is being read.
        eventually(LONG, self.row.enter, || self.shell(self.row.enter));
        self.is(self.row.state);
    }

    #[track_caller]
    fn failover(self, verb: &str, more: &[&str]) {
        self.node.cli([&["failover", verb, self.row.vm, "--timeout", "150s"], more].concat());
    }

    /// Waits for a point with what was written when the state was entered.
    #[track_caller]
    fn receives(self, pattern: u8) {
        let mut checked = serde_json::Value::Null;
        eventually(LONG, &format!("a point of {} with {pattern}", self.row.vm), || {
            let points = self.node.try_cli(["point", "list", self.row.vm]).map_err(|failure| failure.to_string())?;
            if std::mem::replace(&mut checked, points.clone()) == points {
                std::thread::sleep(std::time::Duration::from_millis(500));
                return Err(points.to_string());
            }
            let folder = tempfile::tempdir_in(self.folder).unwrap();
            let exported = self.node.try_cli(["point", "export", self.row.vm, path(folder.path())]);
            exported.map_err(|failure| failure.to_string())?;
            let found = fs::read(folder.path().join("vda.raw")).unwrap()[1 << 20];
            if found == pattern { Ok(()) } else { Err(found.to_string()) }
        });
    }
}

fn define(site: &Site, host: &Host, vm: &str) -> PathBuf {
    let machine = Machine::at(site, host, vm);
    let (raw, images) = (machine.folder.join("guest.raw"), ["vda", "vdb"].map(|disk| machine.image(disk, "2M")));
    let mut content = GUEST.concat();
    content.resize(2 << 20, 0);
    content[510..512].copy_from_slice(&[0x55, 0xaa]);
    fs::write(&raw, content).unwrap();
    image(&["convert", "-f", "raw", "-O", "qcow2", path(&raw), path(&images[0])]);
    let xml = xml(vm, &[Disk::of("vda", &images[0]), Disk::of("vdb", &images[1])], "<panic model='isa'/>");
    let file = machine.file("domain.xml", &xml.replace("<devices>", "<on_crash>preserve</on_crash><devices>"));
    host.virsh(&["define", path(&file)]);
    host.refuses(&["domjobinfo", vm], "nein");
    host.virsh(&["start", vm]);
    machine.folder
}

/// `planned` is refused and changes nothing; then its remedy is followed.
fn refused(home: Place<'_>, code: &str) {
    let row = home.row;
    let refusal = home.node.try_cli(["failover", "planned", row.vm, "--yes"]).unwrap_err();
    let remedy = refusal.remedy.clone().unwrap();
    assert!(refusal.code == code && !remedy.contains("unplanned"), "{refusal:?}");
    home.is(row.state);
    let command = remedy.split('`').nth(1).unwrap();
    assert!(command.contains(&uuid(row.vm)), "{remedy}");
    // A substitute for an interactive editor.
    home.shell(if remedy.contains("virsh edit") { "virsh define $1/live.xml" } else { command }).unwrap();
    home.node.wait_for(LONG, "the remedy to help", ["failover", "planned", row.vm, "--dry-run"], |plan| {
        plan["blockers"] == serde_json::json!([])
    });
}

fn every_verb(home: Place<'_>, away: Place<'_>) {
    let row = home.row;
    let enter_away = |pattern| if row.away { away.enter(pattern) } else { away.is("running") };
    eventually(LONG, "the VM to be listed", || home.node.try_cli(["vm", "show", row.vm]));
    home.node.cli(["vm", "enable", row.vm, "--to", R_CAP, "--frequency", "30", "--timeout", "150s"]);

    home.enter(1);
    away.receives(1);
    row.refused.into_iter().for_each(|code| refused(home, code));
    let ran = home.host.virsh(&["domid", row.vm]) != "-";
    home.failover("planned", &["--yes"]);
    home.is("shut off");

    enter_away(2);
    away.failover("cancel", &["--yes"]);
    away.is("shut off");
    home.is(if ran { "running" } else { "shut off" });
    eventually(LONG, "the lock to go", || home.shell("virsh start $0 || virsh domstate $0 | grep running"));

    home.enter(3);
    away.receives(3);
    away.failover("unplanned", &["--yes", "--force"]);
    eventually(LONG, "the branch to be known", || {
        home.node.cli(["vm", "show", row.vm]).to_string().contains("branched")
    });
    home.failover("resolve", &["--keep", "there", "--yes"]);
    home.is("shut off");

    enter_away(4);
    away.node.cli(["failover", "complete", row.vm]);
    away.failover("reverse", &[]);
    home.receives(if row.away { 4 } else { 3 });
    if row.vm == "saved" {
        // The saved state records that the VM is failed over.
        away.host.virsh(&["start", row.vm]);
        away.enter(5);
        home.receives(5);
    }
}

#[test]
fn every_command_in_every_vm_state_succeeds_or_is_refused_up_front() {
    let Some(site) = site("every verb works in every state or is refused beforehand", &["p1", "r1"]) else { return };
    let [here, there] = site.hosts() else { panic!("two hosts") };
    let (r, p) = (cluster(&site, there, "Cluster-R", R_CAP), cluster(&site, here, "Cluster-P", P_CAP));
    pair_both_ways(&p, &r);
    std::thread::scope(|scope| {
        for row in &TABLE {
            let (folder, p1, r1) = (define(&site, here, row.vm), p.first(), r.first());
            let verbs = move || {
                let home = Place { row, host: here, node: p1, folder: &folder };
                every_verb(home, Place { host: there, node: r1, ..home });
            };
            std::thread::Builder::new().name(row.vm.to_owned()).spawn_scoped(scope, verbs).unwrap();
        }
    });
}
