//! A site of libvirt VMs: a drill on two hosts, the loss of the site, failover and failback.
//!
//! `LANDFALL_DEBIAN` names a folder with Debian's cloud image and a guest agent as `debian.qcow2`, and a `seed.iso` that
//! gives it the address 192.168.10.5. That guest then takes the place of the first one.

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use landfall_kit::process::{Cluster, Node, eventually, pair_both_ways};
use landfall_kit::volume::Volume;
use serde_json::{Value, json};

use crate::guest::System;
use crate::machine::{Disk, Machine, image, path, xml};
use crate::site;
use crate::site::{Host, Site};
use crate::stage::{LONG, MAC, P_CAP, R_CAP, cluster_builder};

pub const AGENT: &str = "<channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>";
const SCREEN: &str = "<video><model type='vga'/></video>";

pub fn adapter(mac: &str) -> String {
    format!(
        "<interface type='bridge'><mac address='{mac}'/><source bridge='br0'/><model type='virtio'/><rom enabled='no'/></interface>"
    )
}

/// Starts the replica site and the primary site, paired both ways, with `testing` in each configuration file.
pub fn sites(site: &Site, testing: &str) -> (Cluster, Cluster) {
    let [r, p] = [("Away", R_CAP, "r"), ("Home", P_CAP, "p")]
        .map(|(name, cap, prefix)| cluster_builder(site, name, cap, prefix).with_testing(testing).start());
    pair_both_ways(&p, &r);
    (r, p)
}

/// Runs a command with piped text output, and prints the command and its output.
pub fn run_cli(node: &Node, line: &str) {
    let answer = node.call_within(5 * LONG, line.split(' '));
    println!("{}$ landfall {line}\n{}{}", node.name(), answer.stdout, answer.stderr);
    assert_eq!(answer.code, Some(0));
}

#[track_caller]
pub fn wait_for_output(node: &Node, line: &str, is_so: impl Fn(&Value) -> bool) -> Value {
    node.wait_for(2 * LONG, line, line.split(' '), is_so)
}

pub fn column(rows: &Value, field: &str) -> Value {
    rows.as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

pub fn wait_until_replicating(node: &Node, count: usize) {
    wait_for_output(node, "vm list", |vms| column(vms, "state") == json!(vec!["replicating"; count]));
}

/// The first VM: it has an agent, and the address 192.168.10.5.
fn dns<'a>(site: &Site, host: &'a Host, system: &System) -> Machine<'a> {
    let (machine, devices) = (Machine::at(site, host, "dns"), format!("{}{AGENT}{SCREEN}", adapter(MAC)));
    let Some(debian) = std::env::var_os("LANDFALL_DEBIAN") else {
        machine.boot(
            system,
            &[Disk::of("vda", &machine.image("vda", "8M"))],
            &devices,
            "landfall.address=192.168.10.5/24",
        );
        return machine;
    };
    let [disk, seed] = [("debian.qcow2", "vda.qcow2"), ("seed.iso", "seed.iso")].map(|(given, own)| {
        fs::copy(Path::new(&debian).join(given), machine.folder.join(own)).unwrap();
        machine.folder.join(own)
    });
    let devices = format!(
        "{devices}<serial type='pty'/><controller type='scsi' model='virtio-scsi'/><disk type='file' device='cdrom'>\
         <source file='{}'/><target dev='sda' bus='scsi'/></disk>",
        path(&seed)
    );
    let described = xml("dns", &[Disk::of("vda", &disk)], &devices).replace(">64<", ">512<");
    host.virsh(&["define", path(&machine.file("domain.xml", &described))]);
    host.virsh(&["start", "dns"]);
    machine
}

/// The second one has two disks, and opens port 80 once it reaches the first.
fn web<'a>(site: &Site, host: &'a Host, system: &System) -> Machine<'a> {
    let machine = Machine::at(site, host, "web");
    let images = ["vda", "vdb"].map(|disk| machine.image(disk, "8M"));
    let disks = [Disk::of("vda", &images[0]), Disk::of("vdb", &images[1])];
    machine.boot(
        system,
        &disks,
        &adapter("52:54:00:aa:bb:02"),
        "landfall.address=192.168.10.6/24 landfall.needs=192.168.10.5",
    );
    machine
}

fn protect(r: &Cluster, p: &Cluster, count: usize) {
    wait_for_output(p.first(), "site status", |site| {
        column(&site["unprotected"], "fault") == json!(vec![Value::Null; count])
    });
    run_cli(p.first(), "site protect");
    run_cli(p.first(), "vm set dns --order 1");
    wait_until_replicating(r.first(), count);
}

/// Returns the number of tap devices on a host, and of guests in its bridge table and its neighbour table.
fn traces(host: &Host) -> String {
    host.run(
        "/bin/sh",
        &["-c", "ip -o link | grep -c vnet; bridge fdb | grep -c 52:54:00:aa:bb; ip neigh | grep -c 192.168.10; true"],
    )
}

#[test]
fn scheduled_dr_drill_on_two_hosts_distinguishes_booted_from_unbootable_guests() {
    let test = "a scheduled drill on two hosts";
    let Some(system) = System::made(test).filter(System::has_agent) else { return };
    let Some(site) = site(test, &["p1", "r1", "r2"]) else { return };
    let [home, first, second] = site.hosts() else { panic!("three hosts") };
    let is_debian = std::env::var_os("LANDFALL_DEBIAN").is_some();
    let (r, p) = sites(&site, if is_debian { "minute_ms = 12000" } else { "minute_ms = 6000" });
    let (r1, p1) = (r.first(), p.first());
    let (_dns, web, broken) =
        (dns(&site, home, &system), web(&site, home, &system), Machine::at(&site, home, "broken"));
    broken.define(&[Disk::of("vda", &broken.image("vda", "8M"))], &format!("{}{SCREEN}", adapter("52:54:00:aa:bb:03")));
    broken.start();
    web.writes_past(0);
    eventually(3 * LONG, "the agent", || home.try_virsh(&["guestinfo", "dns", "--os"]));
    protect(&r, &p, 3);
    run_cli(p1, "vm set web --port 80");
    run_cli(p1, "vm set broken --port 443 --order 1");
    // From here on these VMs only use CPU time, and their frames must not be mistaken for the drill's.
    ["dns", "web", "broken"].into_iter().for_each(|vm| home.kill_qemu(vm));
    for (vm, node) in [("dns", "r1"), ("web", "r2")] {
        wait_for_output(r1, &format!("vm show {vm}"), |shown| shown["in_sync"] == json!(["r1", "r2"]));
        r1.cli(["vm", "move", vm, "--to", node, "--wait"]);
    }
    for host in [first, second] {
        // The bridge drops the entries of the dead guests, and then keeps every address that it sees.
        let forgets_after =
            |time| host.run("/bin/sh", &["-c", &format!("ip link set br0 type bridge ageing_time {time}")]);
        forgets_after(100);
        eventually(LONG, "the bridge to forget", || traces(host) == "0\n0\n0");
        forgets_after(100_000);
    }

    let minute = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs().saturating_add(10).div_ceil(60);
    run_cli(
        r1,
        &format!("settings set time_zone=UTC recovery_target=10m drill={:02}:{:02}", minute / 60 % 24, minute % 60),
    );
    let drill = wait_for_output(r1, "site status last", |run| {
        assert!([first, second].map(traces) == ["0\n0\n0"; 2], "a frame has left the test network");
        run["state"] != "running"
    });
    println!("r1$ landfall site status\n{}", r1.call(["site", "status"]).stdout);
    assert_eq!(
        (column(&drill["vms"], "result"), &drill["by"]),
        (json!(["failed", "booted", "booted"]), &json!("the schedule")),
        "{drill}"
    );
    assert_eq!(column(&drill["vms"], "node").as_array().unwrap()[1..], ["r1", "r2"]);
    assert!(
        drill["vms"][1]["proof"].as_str().unwrap().starts_with("guest agent") && drill["vms"][2]["proof"] == "port 80"
    );

    assert!(r1.call(["doctor"]).stdout.contains("the last drill failed for broken"));
    assert!(r1.call(["metrics"]).stdout.contains(&format!("landfall_drill_failed{{peer=\"{P_CAP}\"}} 1")));
    wait_for_output(p1, "vm show web", |shown| shown["proven_at"].is_string());
    let report = r.node("r2").call(["site", "report"]).stdout;
    assert!(
        report.contains("Failed: broken.") && report.matches("data:image/png;base64,iVBOR").count() == 2,
        "{report}"
    );
    assert!(report.contains("the target of 10m for all VMs was missed"), "{report}");
    fs::write(concat!(env!("CARGO_TARGET_TMPDIR"), "/libvirt/drill.html"), report).unwrap();
    eventually(LONG, "the copies to go", || {
        [first, second].iter().all(|host| host.virsh(&["list", "--name"]).is_empty())
    });

    let tested = r1.call_within(LONG, ["failover", "test", "dns", "--wait"]).stdout;
    assert!(tested.contains("The test copy has booted (guest agent") && tested.contains("virsh console"), "{tested}");
}

/// Checks the last run, which is a failback of `vms`.
fn each_branch_is_named_once(home: &Node, vms: &[&str]) {
    let said = home.call(["site", "status", "last"]).stdout;
    let failback = home.cli(["site", "status", "last"]);
    assert_eq!(column(&failback["vms"], "name"), json!(vms));
    for vm in failback["vms"].as_array().unwrap() {
        let branch = vm["branch"].as_str().unwrap();
        assert_eq!(
            vm["notes"],
            json!([format!(
                "the data that the VM's old copy wrote at the home site is kept at {R_CAP} as branch {branch}"
            )])
        );
        assert_eq!(said.matches(branch).count(), 1, "{said}");
    }
}

#[test]
fn lost_site_fails_over_and_fails_back_to_its_original_definitions() {
    let test = "a lost site of libvirt VMs comes home";
    let Some(system) = System::made(test).filter(System::has_agent) else { return };
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let Some(volume) = Volume::new(test, 8 << 20) else { return };
    let (home, (r, p)) = (&site.hosts()[0], sites(&site, "minute_ms = 30000"));
    let (r1, p1) = (r.first(), p.first());
    let [off, db, files] = ["off", "db", "files"].map(|name| Machine::at(&site, home, name));
    let old = off.image("vda", "8M");
    fs::File::open(&old).unwrap().set_modified(UNIX_EPOCH).unwrap();
    off.define(&[Disk::of("vda", &old)], "");
    let block = format!("<disk type='block'><source dev='{}'/><target dev='vda' bus='virtio'/></disk>", volume.device);
    db.boot(&system, &[], &block, "");
    let scratch = files.image("vdb", "8M");
    files.boot(
        &system,
        &[
            Disk::of("vda", &files.image("vda", "8M")),
            Disk { further: "<serial>files</serial>", ..Disk::of("vdb", &scratch) },
        ],
        "",
        "",
    );
    let (_dns, web) = (dns(&site, home, &system), web(&site, home, &system));
    let names = ["dns", "db", "files", "off", "web"];
    let definitions = || names.map(|vm| home.virsh(&["dumpxml", "--inactive", vm]));
    let originals = definitions();
    [&db, &web].into_iter().for_each(|machine| _ = machine.writes_past(0));
    eventually(3 * LONG, "the agent", || home.try_virsh(&["guestinfo", "dns", "--os"]));
    eventually(LONG, "one VM without a disk", || {
        p1.try_cli(["vm", "enable", "files", "--to", R_CAP, "--exclude", "vdb"])
    });
    wait_for_output(p1, "site status", |site| column(&site["unprotected"], "fault") == json!(vec![Value::Null; 4]));
    run_cli(p1, "site protect");
    run_cli(p1, "vm set dns --order 1");
    wait_until_replicating(r1, 5);
    wait_for_output(r1, "site drill --dry-run", |plan| plan["vms"][3]["result"] == "off");

    p1.lose();
    ["dns", "db", "files", "web"].into_iter().for_each(|vm| home.kill_qemu(vm));
    run_cli(r1, "site failover Home --dry-run");
    run_cli(r1, "site failover Home --yes");
    let night = r1.cli(["site", "status", "last"]);
    assert_eq!(column(&night["vms"], "result"), json!(["booted", "unproven", "unproven", "off", "unproven"]));
    let counted = crate::stage::wait_for_console_line(&site.hosts()[1], "db", "RECORDS begun");

    p1.start_and_wait();
    let plan = wait_for_output(p1, "site failback --dry-run", |plan| plan["blockers"] == json!([]));
    let notes: Vec<String> = serde_json::from_value(plan["vms"][2]["notes"].clone()).unwrap();
    let [target, versions @ ..] = &notes[..] else { panic!("no notes: {plan}") };
    assert_eq!(*target, format!("the VM's disks will be written back to {}/vda.qcow2 on p1", path(&files.folder)));
    assert!(versions.len() == 2 && versions.iter().all(|note| note.starts_with("the version at ")), "{notes:?}");
    run_cli(p1, "site failback --dry-run");
    run_cli(p1, "site failback --yes");
    each_branch_is_named_once(p1, &["dns", "db", "files", "web"]);
    assert_eq!(names.map(|vm| home.virsh(&["domstate", vm])), ["running", "running", "running", "shut off", "running"]);
    db.writes_past(crate::stage::number_after(&counted, "begun at"));
    assert_eq!(p1.cli(["vm", "show", "files"])["excluded_disks"], json!(["vdb"]));
    // Landfall's replication metadata is not part of the VM's definition.
    let own = |definition: &String| {
        definition
            .split_once("  <metadata>")
            .map_or(definition.clone(), |(head, rest)| head.to_owned() + rest.split_once("</metadata>\n").unwrap().1)
    };
    assert_eq!(definitions().each_ref().map(own), originals);
    assert!(!image(&["info", "-U", path(&web.folder.join("vda.qcow2"))]).contains("backing file"));
    wait_until_replicating(r1, 5);
    run_cli(p1, "site status");
}
