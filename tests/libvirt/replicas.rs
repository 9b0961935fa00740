//! The libvirt behavior that keeps a replica's domain from starting, and that limits a failed-over domain's definition.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use landfall_kit::process::eventually;

use crate::machine::{Disk, Machine, path, xml};
use crate::site;

#[test]
fn domain_with_missing_disks_is_listed_but_cannot_start() {
    let Some(site) = site("a domain whose disks do not exist is listed and cannot start", &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::at(&site, host, "replica");
    let nowhere = machine.folder.join("started-by-landfall-failover-only/vda");
    machine.define(&[Disk::of("vda", &nowhere)], "");
    assert!(host.virsh(&["list", "--all", "--name"]).contains("replica"));
    host.refuses(&["start", "replica"], "Cannot access storage file");
    host.virsh(&["undefine", "replica", "--remove-all-storage"]);
    assert_eq!(host.virsh(&["list", "--all", "--name"]), "");
}

#[test]
fn qemu_hook_blocks_a_start_only_after_libvirtd_has_loaded_it() {
    let Some(site) = site("a hook refuses a start once libvirtd has read it", &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::running(&site, host, "locked", &["vda"]);
    host.virsh(&["destroy", "locked"]);
    let hooks = host.folder().join("etc/hooks/qemu.d");
    fs::create_dir_all(&hooks).unwrap();
    let hook = hooks.join("landfall");
    let script = "#!/bin/sh\n[ \"$2\" != prepare ] || { echo \"$1 runs at the other site\" >&2; exit 1; }\n";
    fs::write(&hook, script).unwrap();
    fs::set_permissions(&hook, Permissions::from_mode(0o755)).unwrap();
    machine.start();
    host.virsh(&["destroy", "locked"]);
    host.reload_daemon();
    eventually(Duration::from_secs(20), "the hook to be read", || {
        match host.try_virsh(&["start", "locked", "--paused"]) {
            Err(said) if said.contains("locked runs at the other site") => Ok(()),
            Err(said) => panic!("{said}"),
            Ok(_) => Err(host.virsh(&["destroy", "locked"])),
        }
    });
}

#[test]
fn disconnected_network_adapter_joins_no_bridge() {
    let Some(site) = site("an adapter without a cable is in no bridge", &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::at(&site, host, "adapters");
    let adapter =
        |kind: &str, inside: &str| format!("<interface type='{kind}'>{inside}<model type='virtio'/></interface>");
    let in_bridge = || host.run("ip", &["-o", "link", "show", "master", "br0"]).lines().count();
    let alone = in_bridge();
    machine.define(&[], &adapter("bridge", "<source bridge='br0'/>"));
    machine.start();
    assert_eq!(in_bridge(), alone + 1);
    host.virsh(&["destroy", "adapters"]);
    machine.define(&[], &adapter("ethernet", "<link state='down'/>"));
    machine.start();
    assert_eq!(in_bridge(), alone);
    host.virsh(&["destroy", "adapters"]);
    machine.define(&[], &adapter("bridge", "<source bridge='br-none'/>"));
    host.refuses(&["start", "adapters"], "Cannot get interface MTU on 'br-none'");
}

#[test]
fn libvirt_refuses_an_unknown_machine_type_and_keeps_firmware_variables() {
    let test = "libvirt refuses an unknown machine type and keeps firmware variables";
    let Some(site) = site(test, &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::at(&site, host, "defined");
    let plain = xml("defined", &[], "");
    let define = |text: &str| host.try_virsh(&["define", path(&machine.file("changed.xml", text))]);
    let said = define(&plain.replace("machine='pc'", "machine='pc-q35-99.0'")).unwrap_err();
    assert!(said.contains("does not support machine type"), "{said}");

    let variables = machine.file("variables", "the guest's own");
    let firmware = format!(
        "<loader readonly='yes' type='pflash'>{}</loader><nvram>{}</nvram></os>",
        machine.file("firmware", "").display(),
        variables.display()
    );
    define(&plain.replace("</os>", &firmware)).unwrap();
    host.refuses(&["undefine", "defined"], "nvram");
    host.virsh(&["undefine", "defined", "--keep-nvram"]);
    assert!(Path::new(&variables).exists());
}
