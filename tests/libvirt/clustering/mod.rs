//! Fixtures for cluster software: a real Ceph, an iSCSI target, encrypted images, and a real Pacemaker.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use landfall_kit::process::eventually;

use crate::machine::{image, path, uuid};
use crate::site::{Host, Site, outcome};
use crate::stage::LONG;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/libvirt/clustering");
const PHRASE: &str = "secret,id=phrase,data=open";

/// Returns true if these Debian packages are installed; otherwise reports the test as skipped.
pub fn has_debian_packages(test: &str, packages: &[&str]) -> bool {
    let is_there = |package: &&&str| {
        outcome(Command::new("dpkg-query").args(["-W", "-f", "${Status}", package]))
            .is_ok_and(|is| is.ends_with(" installed"))
    };
    let missing = packages.iter().find(|package| !is_there(package));
    missing.inspect(|package| landfall_kit::say_skipped(test, &format!("it needs {package}"))).is_none()
}

/// Defines the secret `name` on `hosts`, and returns its XML element.
fn secret(hosts: &[Host], name: &str, (kind, usage): (&str, &str), value: &[&str]) -> String {
    for host in hosts {
        let file = host.folder().join("secret.xml");
        fs::write(&file, format!("<secret private='yes'><uuid>{}</uuid>{usage}</secret>", uuid(name))).unwrap();
        host.virsh(&["secret-define", path(&file)]);
        fs::write(&file, value[0]).unwrap();
        host.virsh(&[&["secret-set-value", &uuid(name), "--file", path(&file)], &value[1..]].concat());
    }
    format!("<secret type='{kind}' uuid='{}'/>", uuid(name))
}

pub fn disk(kind: &str, format: &str, source: &str, target: &str) -> String {
    format!(
        "<disk type='{kind}' device='disk'><driver name='qemu' type='{format}'/>{source}<target dev='{target}' \
         bus='virtio'/></disk>"
    )
}

/// A Ceph cluster on the first of the given hosts. All of them have its key.
pub struct Ceph<'a> {
    host: &'a Host,
    settings: PathBuf,
    secret: String,
}

impl<'a> Ceph<'a> {
    pub const PACKAGES: [&'static str; 5] =
        ["ceph-mon", "ceph-osd", "ceph-common", "qemu-block-extra", "libvirt-daemon-driver-secret"];

    pub fn start(site: &Site, hosts: &'a [Host]) -> Self {
        let (host, folder) = (&hosts[0], site.shared("ceph"));
        let key = host.run(&format!("{SCRIPTS}/ceph"), &[path(&folder), &host.address()]);
        let secret = secret(hosts, "ceph", ("ceph", "<usage type='ceph'><name>vms</name></usage>"), &[&key]);
        Self { host, settings: folder.join("ceph.conf"), secret }
    }

    /// Creates the volume `name` from a raw file, and returns its XML as the disk `target`.
    pub fn volume(&self, name: &str, content: &Path, target: &str) -> String {
        self.host.run("rbd", &["-c", path(&self.settings), "import", path(content), &format!("vms/{name}")]);
        self.disk(name, target)
    }

    /// Returns the XML of the volume `name` as the disk `target`.
    pub fn disk(&self, name: &str, target: &str) -> String {
        let source = format!(
            "<source protocol='rbd' name='vms/{name}'><host name='{}'/><auth username='qemu'>{}</auth></source>",
            self.host.address(),
            self.secret
        );
        disk("network", "raw", &source, target)
    }

    /// Runs a `qemu-io` command on a volume, bypassing libvirt.
    #[track_caller]
    pub fn io(&self, name: &str, command: &str) {
        let volume = format!("rbd:vms/{name}:conf={}", self.settings.display());
        let only_reads: &[&str] = if command.starts_with("read") { &["-r"] } else { &[] };
        self.host.run("qemu-io", &[only_reads, &["-f", "raw", "-c", command, &volume]].concat());
    }
}

/// Serves a raw file over iSCSI for the lifetime of `host`, and returns its XML as the disk `target`.
pub fn iscsi(host: &Host, file: &Path, target: &str) -> String {
    const NAME: &str = "iqn.2026-01.com.example:vms";
    host.run("/bin/sh", &["-c", "tgtd --foreground >\"$0/tgtd.log\" 2>&1 &", path(host.folder())]);
    let set =
        |words: &str| outcome(host.command("tgtadm").args(["--lld", "iscsi", "--tid", "1"]).args(words.split(' ')));
    eventually(LONG, "the target", || set(&format!("--mode target --op new --targetname {NAME}")));
    set(&format!("--mode logicalunit --op new --lun 1 --backing-store {}", file.display())).unwrap();
    set("--mode target --op bind --initiator-address ALL").unwrap();
    let source = format!("<source protocol='iscsi' name='{NAME}/1'><host name='{}'/></source>", host.address());
    disk("network", "raw", &source, target)
}

/// An image that QEMU encrypts.
pub struct Encrypted {
    pub file: PathBuf,
    /// The disk's XML element.
    pub disk: String,
    options: String,
}

impl Encrypted {
    /// Creates a `raw` or `qcow2` image of 4 MiB of zeroes, and defines its secret on `hosts`.
    pub fn new(hosts: &[Host], folder: &Path, format: &str, target: &str) -> Self {
        let made = Self::unwritten(hosts, folder, format, target);
        made.io("write -P 0 0 4M");
        made
    }

    /// As [`Encrypted::new`], but nothing has been written to the image.
    pub fn unwritten(hosts: &[Host], folder: &Path, format: &str, target: &str) -> Self {
        let file = folder.join(format!("{target}.luks"));
        let (driver, made, prefix) = match format {
            "raw" => ("luks", "", ""),
            _ => ("qcow2", "encrypt.format=luks,", "encrypt."),
        };
        let made = format!("{made}{prefix}key-secret=phrase,{prefix}iter-time=10");
        // QEMU fails if its CPU benchmark finishes too quickly to be timed.
        eventually(LONG, "an encrypted image", || {
            outcome(Command::new("qemu-img").args([
                "create",
                "--object",
                PHRASE,
                "-f",
                driver,
                "-o",
                &made,
                path(&file),
                "4M",
            ]))
        });
        let options = format!("driver={driver},{prefix}key-secret=phrase,file.filename={}", file.display());
        let usage = format!("<usage type='volume'><volume>{}</volume></usage>", file.display());
        let secret = secret(hosts, target, ("passphrase", &usage), &["open", "--plain"]);
        let source =
            format!("<source file='{}'><encryption format='luks'>{secret}</encryption></source>", file.display());
        Self { disk: disk("file", format, &source, target), file, options }
    }

    /// This qcow2 image as a disk whose backing file is the qcow2 image `below`.
    pub fn over(&self, below: &Self) -> String {
        let source = &below.disk[below.disk.find("<source").unwrap()..below.disk.find("</source>").unwrap()];
        let backing = format!("<format type='qcow2'/>{source}</source><backingStore/>");
        self.disk.replace("</source>", &format!("</source><backingStore type='file'>{backing}</backingStore>"))
    }

    /// Runs a `qemu-io` command on the decrypted content.
    #[track_caller]
    pub fn io(&self, command: &str) {
        let only_reads: &[&str] = if command.starts_with("read") { &["-U", "-r"] } else { &[] };
        let mut run = Command::new("qemu-io");
        outcome(run.args(only_reads).args(["--object", PHRASE, "-c", command, "--image-opts", &self.options])).unwrap();
        assert!(image(&["info", "-U", path(&self.file)]).contains("encrypted: yes"));
    }
}

/// A Pacemaker cluster without fencing.
pub struct Pacemaker<'a>(&'a [Host]);

impl<'a> Pacemaker<'a> {
    pub const PACKAGES: [&'static str; 4] = ["pacemaker", "pacemaker-cli-utils", "corosync", "resource-agents"];

    pub fn start(hosts: &'a [Host]) -> Self {
        let members: Vec<String> = hosts.iter().map(|host| format!("{}={}", host.name(), host.address())).collect();
        for host in hosts {
            let mut start = host.command(&format!("{SCRIPTS}/pacemaker"));
            outcome(start.arg(host.folder().join("pacemaker")).args(&members)).unwrap();
        }
        let this = Self(hosts);
        let set = |name, value| outcome(hosts[0].command("crm_attribute").args(["-n", name, "-v", value]));
        eventually(LONG, "its hosts", || this.status().matches(r#" online="true""#).count() == hosts.len());
        // Wait until now, because a host that is still joining may never receive the change.
        eventually(LONG, "Pacemaker to take a setting", || set("stonith-enabled", "false"));
        this
    }

    /// Adds the VM that `file` describes as a resource that starts on the first host. A guest gets `seconds` to shut
    /// down.
    pub fn add(&self, name: &str, file: &Path, seconds: u32) {
        let site = self.0[0].folder().parent().unwrap().display();
        let there = format!("qemu+unix:///system?socket={site}/%n/run/libvirt/libvirt-sock");
        let pairs = |set: &str, pairs: &[(&str, &str)]| {
            let pair =
                |(key, value): &(&str, &str)| format!("<nvpair id='{name}-{key}' name='{key}' value='{value}'/>");
            format!("<{set} id='{name}-{set}'>{}</{set}>", pairs.iter().map(pair).collect::<String>())
        };
        let parameters = [("config", path(file)), ("remoteuri", &there), ("migrate_options", "--unsafe")];
        let times = [("monitor", 2, 60), ("start", 0, 90), ("stop", 0, seconds + 5), ("migrate_to", 0, 90)];
        let operations = times.map(|(verb, every, most)| {
            format!("<op id='{name}-{verb}' name='{verb}' interval='{every}s' timeout='{most}s'/>")
        });
        let resource = format!(
            "<primitive id='{name}' class='ocf' provider='heartbeat' type='VirtualDomain'>{}{}<operations>{}</operations>\
             </primitive>",
            pairs("instance_attributes", &parameters),
            pairs(
                "meta_attributes",
                &[("allow-migrate", "true"), ("resource-stickiness", "100"), ("target-role", "Stopped")]
            ),
            operations.concat()
        );
        self.0[0].run("cibadmin", &["--create", "--scope", "resources", "--xml-text", &resource]);
        let first = format!("<rsc_location id='{name}-at' rsc='{name}' node='{}' score='10'/>", self.0[0].name());
        self.0[0].run("cibadmin", &["--create", "--scope", "constraints", "--xml-text", &first]);
        self.enable(name);
        self.runs(name, Some(self.0[0].name()));
    }

    pub fn change(&self, name: &str, words: &[&str]) -> String {
        self.0[0].run("crm_resource", &[&["--resource", name], words].concat())
    }

    pub fn enable(&self, name: &str) {
        self.change(name, &["--meta", "-p", "target-role", "-v", "Started"]);
    }

    fn status(&self) -> String {
        outcome(self.0[0].command("crm_mon").args(["--output-as=xml", "--inactive", "--failcounts"]))
            .unwrap_or_default()
    }

    /// Waits until Pacemaker manages the VM `name` without failures, and either runs it on `host` or keeps it stopped.
    #[track_caller]
    pub fn runs(&self, name: &str, host: Option<&str>) {
        eventually(LONG, &format!("Pacemaker to have {name} on {host:?}"), || {
            let status = self.status();
            let (_, from) = status.split_once(&format!("<resource id=\"{name}\"")).ok_or(status.clone())?;
            let own = from.split("resource").take_while(|part| !part.starts_with(" id=") && !part.starts_with('s'));
            let own = own.collect::<String>();
            let is_placed = match host {
                Some(host) => {
                    own.contains(" role=\"Started\"")
                        && !own.contains("target_role=\"Stopped\"")
                        && own.contains(&format!("name=\"{host}\""))
                }
                None => own.contains(" role=\"Stopped\" target_role=\"Stopped\""),
            };
            let is_well =
                own.contains("managed=\"true\"") && !status.contains("<failure ") && !status.contains("fail-count");
            if is_placed && is_well { Ok(()) } else { Err(status) }
        });
    }
}
