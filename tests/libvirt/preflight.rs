//! The preflight check: the recovery host checks a definition during normal operation (R19).

use std::fs;

use landfall_kit::process::eventually;

use crate::machine::{Disk, Machine, path};
use crate::site;
use crate::stage::{LONG, MAIL, R_CAP, allow_return, clusters, enable_replication};

/// The output of `virt-install --print-xml`, with `FOLDER` as a placeholder for the disk's directory.
const DEFINITIONS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/libvirt/virt-install");

#[test]
fn unstartable_vm_definition_is_reported_early_and_blocks_planned_failover() {
    let Some(site) = site("a definition that does not start", &["p1", "r1"]) else { return };
    let (r, p) = clusters(&site);
    let machine = Machine::at(&site, &site.hosts()[0], MAIL);
    let image = machine.image("vda", "8M");
    let define = |model: &str| {
        let adapter = format!("<interface type='bridge'><source bridge='br0'/><model type='{model}'/></interface>");
        let uuid = machine.host.try_virsh(&["domuuid", MAIL]).map(|uuid| format!("<uuid>{}</uuid>", uuid.trim()));
        let xml = crate::machine::xml(MAIL, &[Disk::of("vda", &image)], &adapter);
        let xml = xml.replace("</name>", &format!("</name>{}", uuid.unwrap_or_default()));
        machine.host.virsh(&["define", path(&machine.file("domain.xml", &xml))]);
    };
    define("e9000");
    enable_replication(&r, &p);
    allow_return(&p);
    eventually(LONG, "doctor to name the adapter", || {
        let said = r.first().call(["doctor"]).stdout;
        if said.contains("does not start") && said.contains("e9000") { Ok(()) } else { Err(said) }
    });
    let refused = p.first().try_cli(["failover", "planned", MAIL, "--yes"]).unwrap_err();
    assert!(format!("{refused:?}").contains("trial_failed"), "{refused:?}");

    define("virtio");
    eventually(LONG, "the move", || p.first().try_cli(["failover", "planned", MAIL, "--yes", "--timeout", "2m"]));
    let listed = || site.hosts()[1].virsh(&["list", "--all", "--name"]);
    eventually(LONG, "the trial to leave no domain", || !listed().contains("landfall-trial"));
}

#[test]
fn virt_install_definitions_pass_preflight_and_start_after_failover() {
    let Some(site) = site("the definitions of virt-install", &["p1", "r1"]) else { return };
    let (r, p) = clusters(&site);
    allow_return(&p);
    for name in ["debian", "freebsd", "rhel", "windows"] {
        let machine = Machine::at(&site, &site.hosts()[0], name);
        let host = machine.host.virsh(&["domcapabilities", "--machine", "q35"]);
        if name == "windows" && !(host.contains("<value>emulator</value>") && host.contains("<value>efi</value>")) {
            return landfall_kit::say_skipped("the definition of Windows", "it needs swtpm and ovmf");
        }
        machine.image("disk", "8M");
        let xml =
            fs::read_to_string(format!("{DEFINITIONS}/{name}.xml")).unwrap().replace("FOLDER", path(&machine.folder));
        // These hosts have no KVM.
        let xml = xml.replace("\"kvm\"", "\"qemu\"").replace("host-passthrough", "maximum");
        // The home host must be able to define the VM, even with Debian 12's QEMU.
        let xml = xml.replace("pc-i440fx-10.0", "pc");
        machine.host.virsh(&["define", path(&machine.file("domain.xml", &xml))]);
        eventually(LONG, name, || p.first().try_cli(["vm", "enable", name, "--to", R_CAP, "--frequency", "30"]));
        eventually(LONG, name, || p.first().try_cli(["failover", "planned", name, "--yes", "--timeout", "2m"]));
        let said = r.first().call(["doctor"]).stdout;
        assert!(!said.contains("could not run the preflight check"), "{said}");
        site.hosts()[1].virsh(&["destroy", name]);
    }
}

#[test]
fn verdict_of_both_sites_warns_of_qemu_arguments_that_only_a_failover_can_try() {
    let Some(site) = site("trusted QEMU arguments", &["p1", "r1"]) else { return };
    let (r, p) = clusters(&site);
    r.first().cli(["authorization", "add", p.cap(), "--trusted"]);
    let machine = Machine::at(&site, &site.hosts()[0], MAIL);
    let image = machine.image("vda", "8M");
    let arguments = "<qemu:commandline xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'>\
                     <qemu:arg value='-smbios'/><qemu:arg value='type=11,value=a'/></qemu:commandline></domain>";
    let xml = crate::machine::xml(MAIL, &[Disk::of("vda", &image)], "").replace("</domain>", arguments);
    machine.host.virsh(&["define", path(&machine.file("domain.xml", &xml))]);
    enable_replication(&r, &p);
    for host in [r.first(), p.first()] {
        eventually(LONG, "the warning", || {
            let said = host.call(["status", "-o", "json"]).stdout;
            if said.contains("parts_untried") { Ok(()) } else { Err(said) }
        });
    }
}
