//! A VM's definition: how the recovery site adapts it, what is reported missing there, and that failback restores it.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use landfall_kit::process::{Node, eventually};
use landfall_vm::libvirt::replicas::definition::tree::Element;

use crate::machine::{Disk, Machine, path, xml};
use crate::site;
use crate::site::Host;
use crate::stage::{
    LONG, MAC, MAIL, P_CAP, allow_return, clusters, enable_replication, wait_for_new_points, wait_for_role,
    wait_for_vm_show,
};

/// The VM's definition at `host`, without Landfall's metadata and without the paths of its disks and TPM.
fn definition(host: &Host) -> String {
    let mut domain = Element::domain(&host.virsh(&["dumpxml", "--inactive", "--security-info", MAIL])).unwrap();
    domain.remove(&["metadata"]);
    let disks = domain.all_mut("devices/disk").into_iter().filter(|disk| disk.is("device", &["disk"]));
    disks.for_each(|disk| disk.remove(&["source", "backingStore"]));
    domain.all_mut("devices/tpm/backend").into_iter().for_each(|backend| backend.remove(&["source"]));
    domain.to_string()
}

/// Waits until the output of `doctor` at `node` contains `words`, or until it no longer does.
fn doctor(node: &Node, words: &str, has: bool) {
    eventually(LONG, &format!("doctor at {} to have {words:?}: {has}", node.name()), || {
        let said = node.call(["doctor"]).stdout;
        if said.contains(words) == has { Ok(()) } else { Err(said) }
    });
}

/// Fails the VM over and stops it at the destination: it has no guest OS, and would only waste CPU time.
fn hand_over(from: &Node, here: &Host, there: &Host) {
    drop(here.try_virsh(&["destroy", MAIL]));
    eventually(LONG, "the planned failover", || {
        from.try_cli(["failover", "planned", MAIL, "--yes", "--timeout", "2m"])
    });
    there.virsh(&["suspend", MAIL]);
}

/// Defines a VM with many devices, on one bridge that only the home site has and two that both sites have.
fn define(machine: &Machine<'_>) {
    let file = |name: &str, bytes: usize| path(&machine.file(name, &"\u{1}".repeat(bytes))).to_owned();
    let (kernel, seed, ignition) = (file("kernel", 20_000), file("seed.iso", 65_536), file("ignition", 9 << 20));
    // QEMU's user writes the logs.
    fs::set_permissions(&machine.folder, Permissions::from_mode(0o777)).unwrap();
    let logs = path(&machine.folder);
    // libvirt supports a custom file for the TPM state since 10.9.
    let has_tpm = machine.host.virsh(&["domcapabilities"]).contains("<value>emulator</value>")
        && fs::read_to_string("/usr/share/libvirt/schemas/domaincommon.rng")
            .is_ok_and(|it| it.contains("tpm-backend-emulator-source"));
    let tpm = format!(
        "<tpm model='tpm-tis'><backend type='emulator' version='2.0'><source type='file' path='{logs}/tpm'/></backend></tpm>"
    );
    let tpm = if has_tpm { tpm.as_str() } else { "" };
    let adapters = ["br0", "staff"].map(|bridge| {
        format!("<interface type='bridge'><source bridge='{bridge}'/><model type='virtio'/></interface>")
    });
    let adapters = adapters.concat();
    let devices = format!(
        "<disk type='file' device='cdrom'><source file='{seed}'/><target dev='hdc'/></disk>\
         <interface type='bridge'><mac address='{MAC}'/><source bridge='office'/><model type='virtio'/></interface>\
         {adapters}<serial type='file'><source path='{logs}/serial.log'/></serial><graphics type='vnc' port='5977' autoport='no'/>\
         {tpm}<channel type='file'><source path='{logs}/channel.log'/><target type='virtio' name='log'/></channel>"
    );
    let more = format!(
        "<kernel>{kernel}</kernel></os><sysinfo type='fwcfg'><entry name='opt/a/b' file='{ignition}'/></sysinfo>"
    );
    let described = xml(MAIL, &[Disk::of("vda", &machine.image("vda", "8M"))], &devices).replace("</os>", &more);
    let described = described.replace("type='qcow2'", "type='qcow2' cache='writethrough'");
    machine.host.virsh(&["define", path(&machine.file("domain.xml", &described))]);
}

#[test]
fn failover_carries_boot_files_and_failback_to_another_host_keeps_the_definition() {
    let test = "a VM arrives with its boot files and comes home as it was";
    let Some(site) = site(test, &["p1", "p2", "r1"]) else { return };
    let [home, other, away] = site.hosts() else { panic!("three hosts") };
    for host in [home, other] {
        host.run("ip", &["link", "add", "office", "up", "type", "bridge"]);
    }
    for host in site.hosts() {
        host.run("ip", &["link", "add", "staff", "up", "type", "bridge"]);
        // Keep swtpm's logs and state private to each host.
        host.run(
            "sh",
            &["-c", "for it in /var/log/swtpm /var/lib/swtpm-*; do [ ! -d $it ] || mount -t tmpfs none $it; done"],
        );
    }
    let machine = Machine::at(&site, home, MAIL);
    define(&machine);
    let original = definition(home);
    machine.start();
    let (r, p) = clusters(&site);
    let (r1, p1) = (r.first(), p.first());
    enable_replication(&r, &p);

    // A file that is too large to replicate is reported at both sites, and the VM is not stopped needlessly.
    for node in [r1, p1] {
        doctor(node, "fwcfg 'opt/a/b' is not in the recovery point", true);
    }
    let refused = p1.try_cli(["failover", "planned", MAIL, "--yes"]).unwrap_err().to_string();
    assert!(refused.contains("opt/a/b") && home.virsh(&["domstate", MAIL]) == "paused", "{refused}");
    machine.file("ignition", "{}");
    doctor(p1, "opt/a/b", false);
    doctor(r1, &format!("landfall authorization add {P_CAP} --trusted"), true);
    for (node, verb) in [(p1, "planned"), (r1, "unplanned")] {
        // The warnings are omitted while the replica host's VM service is slow.
        eventually(LONG, "the rehearsal's warnings", || {
            let warnings = node.call(["failover", verb, MAIL, "--dry-run"]).stdout;
            let has_both = warnings.contains("no network 'office'") && warnings.contains("devices/channel");
            if has_both { Ok(()) } else { Err(warnings) }
        });
    }

    // A test failover includes a disk that was only hot-plugged, and reports why it does not start.
    home.virsh(&["attach-disk", MAIL, path(&machine.image("vdb", "4M")), "vdb", "--subdriver", "qcow2"]);
    wait_for_vm_show(r1, "the new disk", |shown| shown["disks"].to_string().contains("vdb"));
    wait_for_new_points(r1);
    let hook = away.folder().join("etc/hooks/qemu.d/site-rule");
    fs::write(&hook, "#!/bin/sh\ncase $1:$2 in mail*:prepare) echo 'no room here' >&2; exit 1;; esac\n").unwrap();
    fs::set_permissions(&hook, Permissions::from_mode(0o755)).unwrap();
    let failed = r1.try_cli(["failover", "test", MAIL, "--timeout", "10m"]).unwrap_err().to_string();
    assert!(failed.contains("no room here"), "{failed}");
    assert!(away.virsh(&["domblklist", &format!("{MAIL} - Test")]).contains("vdb"));
    r1.cli(["failover", "test", MAIL, "--stop", "--timeout", "1m"]);
    fs::remove_file(hook).unwrap();
    home.virsh(&["destroy", MAIL]);
    wait_for_vm_show(r1, "the disk to go", |shown| !shown["disks"].to_string().contains("vdb"));

    r1.cli(["authorization", "add", P_CAP, "--networks", "br0"]);
    doctor(r1, "are not authorized to use network 'staff'", true);
    hand_over(p1, home, away);
    let guests_on = |bridge| away.run("ip", &["-o", "link", "show", "master", bridge]).matches(": vnet").count();
    assert_eq!(["br0", "staff"].map(guests_on), [1, 0]);
    let there = Element::domain(&away.virsh(&["dumpxml", "--inactive", MAIL])).unwrap();
    assert!(!there.to_string().contains(path(&machine.folder)), "{there}");
    let copies = [&there.all("os/kernel")[0].text, there.all("sysinfo/entry")[0].get("file").unwrap()];
    assert_eq!(copies.map(|copy| fs::read(copy).unwrap().len()), [20_000, 2]);
    assert!(away.virsh(&["domblklist", MAIL]).contains("machine.medium-"));

    // The operator edits the VM at the recovery site, and it fails back to a different host than it left.
    away.virsh(&["setmaxmem", MAIL, "96M", "--config"]);
    allow_return(&p);
    eventually(LONG, "the reversal", || r1.try_cli(["failover", "reverse", MAIL, "--timeout", "2m"]));
    wait_for_role(r1, "primary");
    wait_for_new_points(p1);
    eventually(LONG, "the replica to move", || p1.try_cli(["vm", "move", MAIL, "--to", "p2", "--timeout", "2m"]));
    hand_over(r1, away, other);
    assert_eq!(definition(other), original.replace("<memory unit='KiB'>65536", "<memory unit='KiB'>98304"));
}
