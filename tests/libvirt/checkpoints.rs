//! Checkpoints and their dirty bitmaps: which events preserve them, which lose them, and how they are read.

use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use landfall_kit::process::eventually;

use crate::job::{Job, changed};
use crate::machine::{Machine, path};
use crate::site;

#[test]
fn checkpoint_bitmap_survives_a_vm_stop_but_not_a_killed_qemu() {
    let Some(site) = site("a mark outlives a stop and not a killed QEMU", &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::running(&site, host, "marked", &["vda"]);
    machine.mark(&["vda"], "m1");
    machine.write("vda", 1, "1M 64k");
    host.virsh(&["destroy", "marked"]);
    host.refuses(&["undefine", "marked"], "cannot delete inactive domain with 1 checkpoints");
    machine.start();
    assert_eq!(machine.changed_since("m1", "vda"), [(1024, 64)]);

    host.kill_qemu("marked");
    machine.start();
    let said = machine.try_begin(&Job::of(&["vda"]).since("m1")).unwrap_err();
    assert!(said.contains("checkpoint inconsistent"), "{said}");
    host.virsh(&["checkpoint-delete", "marked", "m1"]);
    machine.mark(&["vda"], "m1");
    // This leaves the bitmap, so the name cannot be reused.
    host.virsh(&["checkpoint-delete", "marked", "m1", "--metadata"]);
    let said = machine.try_begin(&Job::of(&["vda"]).mark("m1")).unwrap_err();
    assert!(said.contains("Bitmap already exists"), "{said}");
}

/// An NBD server for the image of a stopped VM.
struct Server(Child);

impl Server {
    fn of(image: &Path, socket: &Path, bitmap: &str) -> Self {
        // The server must not prevent the VM from starting.
        let image = format!("driver=qcow2,force-share=on,file.driver=file,file.filename={}", image.display());
        let mut command = Command::new("qemu-nbd");
        command.args([
            "--persistent",
            "--read-only",
            "--export-name",
            "vda",
            "--bitmap",
            bitmap,
            "--image-opts",
            &image,
        ]);
        let server = Self(command.arg("--socket").arg(socket).spawn().expect("qemu-nbd"));
        eventually(Duration::from_secs(20), "qemu-nbd to listen", || std::os::unix::net::UnixStream::connect(socket));
        server
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.0.kill().ok();
        self.0.wait().ok();
    }
}

#[test]
fn changes_are_readable_from_a_stopped_vms_image_without_blocking_its_start() {
    let Some(site) = site("the image of a VM that is off tells its changes and may be started", &["h1"]) else {
        return;
    };
    let host = &site.hosts()[0];
    let machine = Machine::running(&site, host, "off", &["vda"]);
    machine.mark(&["vda"], "m1");
    machine.write("vda", 1, "1M 64k");
    host.virsh(&["destroy", "off"]);
    let said = machine.try_begin(&Job::of(&["vda"])).unwrap_err();
    assert!(said.contains("inactive domain"), "{said}");
    let socket = machine.folder.join("off");
    let server = Server::of(&machine.folder.join("vda.qcow2"), &socket, "m1");
    assert_eq!(changed(&socket, "vda", "m1"), [(1024, 64)]);
    machine.start();
    drop(server);
}

#[test]
fn hot_plugged_disk_is_read_in_full_while_other_disks_are_incremental() {
    let Some(site) = site("a disk that was plugged in is read whole beside the others", &["h1"]) else { return };
    let machine = Machine::running(&site, &site.hosts()[0], "plugged", &["vda"]);
    machine.mark(&["vda"], "m1");
    let image = machine.image("vdb", "64M");
    let disk = ["vdb", "--subdriver", "qcow2", "--targetbus", "virtio"];
    machine.host.virsh(&[&["attach-disk", "plugged", path(&image)], &disk[..]].concat());
    machine.write("vda", 1, "1M 64k");
    let both = Job::of(&["vda", "vdb"]).since("m1");
    let said = machine.try_begin(&both).unwrap_err();
    assert!(said.contains("missing or broken bitmap"), "{said}");
    machine.begin(&both.whole(&["vdb"]).mark("m2"));
    assert_eq!(machine.changed("vda"), [(1024, 64)]);
    machine.end();
    machine.write("vdb", 1, "2M 64k");
    assert_eq!(machine.changed_since("m2", "vdb"), [(2048, 64)]);
}
