//! UEFI variables survive a failover and a failback, whichever image format each site uses for them.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_kit::process::eventually;
use landfall_vm::libvirt::replicas::machine_disk;
use serde_json::json;

use crate::machine::{Disk, Machine, image, path, xml};
use crate::site::{Host, Site};
use crate::stage::{LONG, MAIL, allow_return, clusters, enable_replication, wait_for_new_points};
use crate::whole_site::{run_cli, wait_for_output};

const CODE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";
const TEMPLATE: &str = "/usr/share/OVMF/OVMF_VARS_4M.fd";

/// The offset of the first variable in OVMF's flash, and the size of each variable's header.
const FIRST_VARIABLE: usize = 100;
const HEADER_BYTES: usize = 60;
/// The start of a variable's header. The last byte is its state, which changes when the variable is deleted.
const LIVE_VARIABLE: [u8; 3] = [0xaa, 0x55, 0x3f];
/// The namespace of the variables that the UEFI specification defines.
const GLOBAL_NAMESPACE: uuid::Uuid = uuid::Uuid::from_u128(0x8be4_df61_93ca_11d2_aa0d_00e0_9803_2b8c);

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().chain([0]).flat_map(u16::to_le_bytes).collect()
}

/// Returns a boot entry that loads a file.
fn boot_entry(description: &str) -> Vec<u8> {
    let file = utf16("\\EFI\\mail.efi");
    let device_path = [vec![4, 4, 4 + file.len() as u8, 0], file, vec![0x7f, 0xff, 4, 0]].concat();
    [vec![1, 0, 0, 0, device_path.len() as u8, 0], utf16(description), device_path].concat()
}

/// The content of OVMF's variable flash.
#[derive(PartialEq)]
struct Flash(Vec<u8>);

impl Flash {
    /// Returns the offset of each variable, including deleted ones, followed by that of the free space.
    fn offsets(&self) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(FIRST_VARIABLE), move |&at| {
            let is_variable = self.0.get(at..at + HEADER_BYTES)?.starts_with(&LIVE_VARIABLE[..2]);
            is_variable.then(|| (at + HEADER_BYTES + self.number(at + 36) + self.number(at + 40)).next_multiple_of(4))
        })
    }

    fn number(&self, at: usize) -> usize {
        u32::from_le_bytes(self.0[at..at + 4].try_into().unwrap()) as usize
    }

    fn get(&self, name: &str) -> Option<Vec<u8>> {
        let name = utf16(name);
        self.offsets().find_map(|at| {
            let (header, rest) = self.0.get(at..)?.split_at_checked(HEADER_BYTES)?;
            let value = rest.strip_prefix(name.as_slice()).filter(|_| header.starts_with(&LIVE_VARIABLE))?;
            Some(value[..self.number(at + 40)].to_vec())
        })
    }

    fn add(&mut self, name: &str, value: &[u8]) {
        let name = utf16(name);
        let mut variable = LIVE_VARIABLE.to_vec();
        // Non-volatile, and visible both during and after the boot.
        variable.extend([0, 7]);
        variable.resize(36, 0);
        variable.extend([name.len() as u32, value.len() as u32].into_iter().flat_map(u32::to_le_bytes));
        variable.extend(GLOBAL_NAMESPACE.to_bytes_le());
        variable.extend(name);
        variable.extend(value);
        let at = self.offsets().last().unwrap();
        self.0[at..at + variable.len()].copy_from_slice(&variable);
    }
}

/// A file of UEFI variables, which QEMU may have open.
struct Store {
    file: PathBuf,
    format: &'static str,
    /// A temporary file for conversions.
    scratch: PathBuf,
}

impl Store {
    /// Returns the file that the VM's QEMU has open at `host`.
    fn in_use(host: &Host, scratch: &Path) -> Self {
        let question = r#"{"execute": "query-named-block-nodes", "arguments": {"flat": true}}"#;
        let answer =
            eventually(2 * LONG, "the VM to run", || host.try_virsh(&["qemu-monitor-command", MAIL, question]));
        let answer: serde_json::Value = serde_json::from_str(&answer).unwrap();
        let nodes = answer["return"].as_array().unwrap();
        let mut flash = nodes.iter().filter(|node| node["node-name"].to_string().contains("pflash1"));
        let file = flash.clone().next().unwrap()["file"].as_str().unwrap().into();
        let format = if flash.any(|node| node["drv"] == "qcow2") { "qcow2" } else { "raw" };
        Self { file, format, scratch: scratch.to_owned() }
    }

    fn read(&self, options: &[&str]) -> Flash {
        let files = [path(&self.file), path(&self.scratch)];
        image(&[&["convert", "-U", "-f", self.format, "-O", "raw"][..], options, &files[..]].concat());
        Flash(fs::read(&self.scratch).unwrap())
    }

    /// Writes the flash of a paused VM. All clusters are allocated, so QEMU's cached tables stay valid.
    fn write(&self, flash: &Flash) {
        fs::write(&self.scratch, &flash.0).unwrap();
        let target = format!("driver={},file.filename={},file.locking=off", self.format, path(&self.file));
        image(&["convert", "-n", "-f", "raw", "--target-image-opts", path(&self.scratch), &target]);
    }
}

/// Makes qcow2 files the only UEFI firmware of `host`, as on RHEL.
fn install_qcow2_firmware(site: &Site, host: &Host) {
    let folder = site.shared("firmware");
    let [code, template] = [(CODE, "code.qcow2"), (TEMPLATE, "template.qcow2")].map(|(raw, name)| {
        image(&["convert", "-f", "raw", "-O", "qcow2", raw, path(&folder.join(name))]);
        json!({ "filename": path(&folder.join(name)), "format": "qcow2" })
    });
    let descriptor = json!({
        "description": "OVMF in qcow2",
        "interface-types": ["uefi"],
        "mapping": { "device": "flash", "executable": code, "nvram-template": template },
        "targets": [{ "architecture": "x86_64", "machines": ["pc-i440fx-*"] }],
        "features": [],
        "tags": [],
    });
    let descriptors = site.shared("descriptors");
    fs::write(descriptors.join("50-ovmf.json"), descriptor.to_string()).unwrap();
    host.run("mount", &["--bind", path(&descriptors), "/usr/share/qemu/firmware"]);
}

/// Starts the VM paused, with the variables `flash` in `store`.
fn start_with_variables(machine: &Machine<'_>, store: &Store, flash: &Flash) {
    let format = store.format;
    let template = machine.folder.join("template");
    image(&["convert", "-f", "raw", "-O", format, TEMPLATE, path(&template)]);
    fs::copy(&template, &store.file).unwrap();
    store.write(flash);
    if format == "qcow2" {
        image(&["snapshot", "-c", "before", path(&store.file)]);
    }
    let os = format!(
        "<loader readonly='yes' type='pflash' format='raw'>{CODE}</loader>\
         <nvram template='{}' templateFormat='{format}' format='{format}'>{}</nvram></os>",
        path(&template),
        path(&store.file)
    );
    let domain = xml(MAIL, &[Disk::of("vda", &machine.image("vda", "8M"))], "");
    let domain = domain.replace("</os>", &os).replace("'MiB'>64", "'MiB'>128");
    machine.host.virsh(&["define", path(&machine.file("domain.xml", &domain))]);
    machine.start();
}

fn fail_over_and_back(home_format: &'static str, away_format: &str) {
    let test = format!("{home_format} UEFI variables fail over to {away_format} firmware and back");
    let Some(site) = crate::site(&test, &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let Ok(template) = fs::read(TEMPLATE) else { return landfall_kit::say_skipped(&test, "it needs Debian's ovmf") };
    if away_format == "qcow2" {
        install_qcow2_firmware(&site, away);
    }
    let machine = Machine::at(&site, home, MAIL);
    let scratch = machine.folder.join("scratch");
    let original = Store { file: machine.folder.join("variables"), format: home_format, scratch: scratch.clone() };
    let mut initial = Flash(template);
    initial.add("Boot0042", &boot_entry("added at home"));
    initial.add("BootNext", &[0x42, 0]);
    start_with_variables(&machine, &original, &initial);
    let (r, p) = clusters(&site);
    enable_replication(&r, &p);
    allow_return(&p);

    p.first().lose();
    home.kill_qemu(MAIL);
    run_cli(r.first(), "site failover Cluster-P --yes --force");
    let copy = Store::in_use(away, &scratch);
    assert_eq!(copy.format, away_format);
    // The firmware deletes `BootNext` when it tries that entry, which proves that it can read and write the variables.
    eventually(2 * LONG, "the firmware to try the boot entry", || {
        let flash = copy.read(&[]);
        flash.get("BootOrder").is_some() && flash.get("BootNext").is_none()
    });
    away.virsh(&["suspend", MAIL]);
    let mut changed = copy.read(&[]);
    assert_eq!(changed.get("Boot0042"), Some(boot_entry("added at home")));
    changed.add("Boot0043", &boot_entry("added at the other site"));
    copy.write(&changed);

    p.first().start();
    wait_for_output(r.first(), "site failback --dry-run", |plan| plan["blockers"] == json!([]));
    run_cli(r.first(), "site failback --yes --no-wait");
    wait_for_output(r.first(), "failover status mail", |status| status["step"] == "stopping");
    away.virsh(&["destroy", MAIL]);
    let returned = Store::in_use(home, &scratch);
    assert_eq!((&returned.file, returned.format), (&original.file, home_format));
    let flash = returned.read(&[]);
    assert_eq!(flash.get("Boot0042"), Some(boot_entry("added at home")));
    assert_eq!(flash.get("Boot0043"), Some(boot_entry("added at the other site")));
    if home_format == "qcow2" {
        assert!(returned.read(&["-l", "snapshot.name=before"]) == initial, "the internal snapshot has changed");
    }
}

#[test]
fn boot_entries_in_raw_uefi_nvram_survive_a_failover_and_a_failback() {
    fail_over_and_back("raw", "raw");
}

#[test]
fn boot_entries_and_snapshots_in_qcow2_uefi_nvram_survive_a_failover_to_raw_firmware() {
    fail_over_and_back("qcow2", "raw");
}

#[test]
fn boot_entries_in_raw_uefi_nvram_survive_a_failover_to_qcow2_firmware() {
    fail_over_and_back("raw", "qcow2");
}

#[test]
fn failover_to_the_original_host_leaves_the_uefi_nvram_of_another_vm_alone() {
    let test = "another VM has taken the file of the UEFI variables";
    let Some(site) = crate::site(test, &["p1", "r1"]) else { return };
    let [home, away] = site.hosts() else { panic!("two hosts") };
    let Ok(template) = fs::read(TEMPLATE) else { return landfall_kit::say_skipped(test, "it needs Debian's ovmf") };
    let machine = Machine::at(&site, home, MAIL);
    let scratch = machine.folder.join("scratch");
    let original = Store { file: machine.folder.join("variables"), format: "raw", scratch: scratch.clone() };
    let mut flash = Flash(template.clone());
    flash.add("Boot0042", &boot_entry("of the VM that moves"));
    start_with_variables(&machine, &original, &flash);
    let (r, p) = clusters(&site);
    enable_replication(&r, &p);
    allow_return(&p);
    run_cli(p.first(), "failover planned mail --yes");
    wait_for_output(p.first(), "failover status mail", |status| status["step"] == "stopping");
    home.virsh(&["destroy", MAIL, "--graceful"]);
    Store::in_use(away, &scratch);
    run_cli(r.first(), "failover reverse mail --wait");
    wait_for_new_points(p.first());
    away.virsh(&["destroy", MAIL]);

    let os =
        format!("<loader readonly='yes' type='pflash'>{CODE}</loader><nvram>{}</nvram></os>", path(&original.file));
    home.virsh(&["define", path(&machine.file("other.xml", &xml("other", &[], "").replace("</os>", &os)))]);
    fs::write(&original.file, &template).unwrap();
    eventually(LONG, "the failover", || {
        p.first().try_cli("failover unplanned mail --yes --force --wait".split(' ')).map_err(|why| why.to_string())
    });
    assert_eq!(Store::in_use(home, &scratch).read(&[]).get("Boot0042"), flash.get("Boot0042"));
    assert!(fs::read(&original.file).unwrap() == template, "the other VM's variables were overwritten");
}

#[test]
fn qcow2_uefi_nvram_written_after_an_internal_snapshot_reaches_the_recovery_point() {
    let test = "qcow2 UEFI variables are flushed before they are read";
    let Some(site) = crate::site(test, &["p1", "r1"]) else { return };
    let [home, _] = site.hosts() else { panic!("two hosts") };
    let Ok(template) = fs::read(TEMPLATE) else { return landfall_kit::say_skipped(test, "it needs Debian's ovmf") };
    let machine = Machine::at(&site, home, MAIL);
    let store =
        |name| Store { file: machine.folder.join(name), format: "qcow2", scratch: machine.folder.join("scratch") };
    let original = store("variables");
    let mut flash = Flash(template);
    start_with_variables(&machine, &original, &flash);
    // The snapshot shares this cluster, so QEMU allocates a new one and changes only its cached table.
    home.virsh(&["qemu-monitor-command", MAIL, "--hmp", "qemu-io libvirt-pflash1-format \"write -P 90 4096 512\""]);
    assert!(original.read(&[]) == flash, "QEMU has already flushed the write");
    flash.0[4096..4608].fill(90);

    let (r, p) = clusters(&site);
    enable_replication(&r, &p);
    let folder = r.folder().join("exported");
    r.first().cli(["point", "export", MAIL, path(&folder)]);
    let replicated = store("replicated");
    fs::write(&replicated.file, machine_disk::read(&folder.join("machine.raw")).unwrap().variables.unwrap()).unwrap();
    assert!(replicated.read(&[]) == flash, "the recovery point has stale variables");
}
