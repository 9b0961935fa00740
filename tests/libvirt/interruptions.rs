//! Operations during which QEMU may stop recording a VM's writes.

use landfall_kit::process::eventually;

use crate::machine::{Machine, path};
use crate::site::Host;
use crate::stage::{LONG, MAIL};

impl<'a> Machine<'a> {
    /// After a save or a migration, QEMU reactivates the images of a paused VM only when it is resumed.
    fn activate_images(&self) {
        for verb in ["resume", "suspend"] {
            eventually(LONG, verb, || self.host.try_virsh(&[verb, MAIL]));
        }
    }

    /// Repeats a command until it fails for a reason other than the job of a cycle.
    fn fail(&self, command: &[&str]) {
        eventually(LONG, command[0], || match self.host.try_virsh(command).unwrap_err() {
            busy if busy.contains("lock") || busy.contains("block job") => Err(busy),
            _ => Ok(()),
        });
        self.activate_images();
    }

    /// Saves the VM's memory to a file system that fills up.
    pub fn fail_save(&self) {
        let folder = self.folder.join("small");
        std::fs::create_dir_all(&folder).unwrap();
        self.host.run("mount", &["-t", "tmpfs", "-o", "size=100k", "tmpfs", path(&folder)]);
        self.fail(&["save", MAIL, path(&folder.join("memory"))]);
        self.host.run("umount", &["--lazy", path(&folder)]);
    }

    /// Migrates the VM to a QEMU that gives its disks another PCI class, and so rejects the end of the stream.
    pub fn fail_migration(&self, to: &Host) {
        let namespace = "xmlns:qemu='http://libvirt.org/schemas/domain/qemu/1.0'";
        let arguments = "<qemu:arg value='-global'/><qemu:arg value='virtio-blk-pci.class=0x180'/>";
        let changed = format!("<qemu:commandline {namespace}>{arguments}</qemu:commandline></domain>");
        let definition = self.host.virsh(&["dumpxml", "--migratable", MAIL]).replace("</domain>", &changed);
        self.fail(&[
            "migrate",
            MAIL,
            &to.uri(),
            "--live",
            "--unsafe",
            "--xml",
            path(&self.file("unlike.xml", &definition)),
        ]);
    }

    /// Stops the VM, runs it on `other` while `work` executes, and starts it here again.
    pub fn stay_on(&mut self, other: &'a Host, work: impl FnOnce(&Self)) {
        let definition = self.file("elsewhere.xml", &self.host.virsh(&["dumpxml", "--inactive", MAIL]));
        let stop = |host: &Host| eventually(LONG, "the stop", || host.try_virsh(&["destroy", MAIL, "--graceful"]));
        let home = std::mem::replace(&mut self.host, other);
        stop(home);
        eventually(LONG, "the start", || other.try_virsh(&["create", path(&definition), "--paused"]));
        work(self);
        stop(other);
        self.host = home;
        self.start();
    }
}
