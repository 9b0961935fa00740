//! A VM is not stopped for a host that cannot start it (R19), and the home site keeps the guest's writes (R15).

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use landfall_kit::process::{Node, eventually};
use serde_json::json;

use crate::machine::{Disk, Machine, path, xml};
use crate::site;
use crate::site::Host;
use crate::stage::{LONG, MAIL, allow_return, clusters, enable_replication, wait_for_new_points, wait_for_vm_show};
use crate::whole_site::{run_cli, wait_for_output};

/// Defines the VM with one disk and these `devices`, after applying the replacements to its XML.
fn define(machine: &Machine<'_>, devices: &str, replacements: &[(&str, &str)]) {
    let plain = xml(MAIL, &[Disk::of("vda", &machine.image("vda", "8M"))], devices);
    let changed = replacements.iter().fold(plain, |xml, (old, new)| xml.replace(old, new));
    machine.host.virsh(&["define", path(&machine.file("domain.xml", &changed))]);
}

#[track_caller]
fn says(node: &Node, line: &str, words: &str) {
    eventually(LONG, &format!("`{line}` to say {words:?}"), || {
        let said = node.call(line.split(' ')).to_string();
        if said.contains(words) { Ok(()) } else { Err(said) }
    });
}

/// More memory than a host has, but no more than QEMU can map. No guest uses it.
fn too_much_memory() -> String {
    let total: u64 = fs::read_to_string("/proc/meminfo").unwrap().split_whitespace().nth(1).unwrap().parse().unwrap();
    format!("'MiB'>{}", (total >> 10) * 92 / 100)
}

fn runs(host: &Host) -> bool {
    host.virsh(&["list", "--name"]).lines().any(|name| name == MAIL)
}

#[test]
fn planned_failover_requires_storage_that_qemu_can_access_and_enough_memory() {
    let Some(site) = site("a move is admitted", &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let machine = Machine::at(&site, home, MAIL);
    // Only a qcow2 disk supports this.
    let cache = "type='qcow2'><metadata_cache><max_size>4194304</max_size></metadata_cache></driver>";
    define(&machine, "", &[("type='qcow2'/>", cache), ("'MiB'>64", &too_much_memory())]);
    machine.start();
    let (r, p) = clusters(&site);
    let storage = r.first().storage_path();
    // Set the mode first: the VM service grants QEMU access to a location with mode 0710 and another group.
    fs::set_permissions(&storage, Permissions::from_mode(0o750)).unwrap();
    std::os::unix::fs::chown(&storage, None, Some(0)).unwrap();
    enable_replication(&r, &p);
    allow_return(&p);
    let moves = ["failover planned mail --yes", "site failover Cluster-P --yes"];

    says(r.first(), "doctor", &format!("setfacl -m u:{}:x", away.qemu_uid()));
    for line in moves {
        says(p.first(), &format!("{line} --overcommit"), "trial_failed");
    }
    fs::set_permissions(&storage, Permissions::from_mode(0o711)).unwrap();
    for line in moves {
        says(p.first(), line, "no_memory");
    }
    says(r.first(), "failover unplanned mail --dry-run", "of memory, but only");
    assert_eq!(home.virsh(&["domstate", MAIL]), "paused");

    home.kill_qemu(MAIL);
    run_cli(p.first(), "failover planned mail --yes --overcommit --timeout 2m");
    assert!(runs(away) && !storage.join("landfall-trial").exists());
}

#[test]
fn failed_over_vm_is_not_moved_to_a_host_that_fails_hook_network_or_memory_checks() {
    let Some(site) = site("a restart is admitted", &["p1", "r1", "r2"]) else { return };
    let [home, first, second] = site.hosts() else { panic!("three hosts") };
    let add_bridge = |host: &Host| host.run("ip", &["link", "add", "office", "up", "type", "bridge"]);
    add_bridge(first);
    let adapter = "<interface type='bridge'><source bridge='office'/><model type='virtio'/></interface>";
    define(&Machine::at(&site, home, MAIL), adapter, &[("'MiB'>64", &too_much_memory())]);
    let (r, p) = clusters(&site);
    let r1 = r.first();
    let hook = second.folder().join("etc/hooks/qemu.d/site-rule");
    fs::create_dir_all(hook.parent().unwrap()).unwrap();
    fs::write(&hook, "#!/bin/sh\nif [ $2 = prepare ] && grep -q qcow2; then echo 'no images here' >&2; exit 1; fi\n")
        .unwrap();
    fs::set_permissions(&hook, Permissions::from_mode(0o755)).unwrap();
    enable_replication(&r, &p);
    if !wait_for_vm_show(r1, "two copies", |shown| shown["in_sync"] == json!(["r1", "r2"]))["replica_host"]
        .to_string()
        .contains("r1")
    {
        run_cli(r1, "vm move mail --to r1 --timeout 2m");
    }
    p.first().lose();
    eventually(LONG, "the failover", || r1.try_cli("failover unplanned mail --yes --force --timeout 2m".split(' ')));
    first.virsh(&["suspend", MAIL]);
    wait_for_new_points(r1);

    says(r1, "doctor", "no images here");
    says(r1, "node drain r1 --restart", "trial_failed");
    fs::remove_file(hook).unwrap();
    says(r1, "vm move mail --to r2 --restart", "no network 'office'");
    add_bridge(second);
    says(r1, "node drain r1 --restart", "no_memory");
    assert_eq!(first.virsh(&["domstate", MAIL]), "paused");

    first.kill_qemu(MAIL);
    run_cli(r1, "vm move mail --to r2 --restart --overcommit --timeout 2m");
}

#[test]
fn failback_restores_uefi_variables_and_omits_a_missing_host_device() {
    let test = "a VM comes home to its own UEFI variables";
    let Some(site) = site(test, &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    if !home.virsh(&["domcapabilities"]).contains("<value>efi</value>") {
        return landfall_kit::say_skipped(test, "it needs ovmf");
    }
    // A firmware image whose size matches no packaged firmware. Its code consists of `hlt` instructions.
    let machine = Machine::at(&site, home, MAIL);
    let code = machine.folder.join("code");
    fs::write(&code, vec![0xf4; 192 << 10]).unwrap();
    let content = "v".repeat(64 << 10);
    let variables = machine.file("variables", &content);
    let os = format!(
        "<loader readonly='yes' type='pflash'>{}</loader><nvram>{}</nvram></os>",
        path(&code),
        path(&variables)
    );
    define(&machine, "", &[("</os>", &os), ("type='usb' model='none'", "type='usb'")]);
    machine.start();
    let dongle = "<hostdev type='usb'><source><vendor id='0x1d6b'/><product id='0x7e57'/></source></hostdev>";
    home.virsh(&["attach-device", MAIL, path(&machine.file("dongle.xml", dongle)), "--config"]);
    let (r, p) = clusters(&site);
    enable_replication(&r, &p);
    allow_return(&p);
    says(r.first(), "doctor", "boot entries");

    p.first().lose();
    home.kill_qemu(MAIL);
    run_cli(r.first(), "site failover Cluster-P --yes --force");
    away.virsh(&["suspend", MAIL]);
    p.first().start();
    wait_for_output(r.first(), "site failback --dry-run", |plan| {
        plan["blockers"] == json!([]) && plan.to_string().contains("USB 1d6b:7e57")
    });
    run_cli(r.first(), "site failback --yes --no-wait");
    wait_for_output(r.first(), "failover status mail", |status| status["step"] == "stopping");
    away.virsh(&["destroy", MAIL]);
    eventually(2 * LONG, "the VM to run at home", || runs(home) && !home.virsh(&["dumpxml", MAIL]).contains("hostdev"));
    assert!(home.virsh(&["dumpxml", MAIL]).contains(path(&variables)));
    assert!(fs::read(&variables).unwrap() == content.as_bytes());
}
