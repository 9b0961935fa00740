//! Restoring single files from a recovery point.

use std::fs;
use std::process::Command;

use landfall_kit::process::{VmFolder, eventually};

use crate::site::sites;
use crate::stage::{LONG, R_CAP};

#[test]
fn single_files_are_restored_from_a_recovery_point_without_overwriting_existing_files() {
    let test = "a file comes back from a point";
    let (r, p) = sites(&["r1"], "");
    let (r1, p1, scratch) = (r.first(), p.first(), tempfile::tempdir().unwrap());
    let (files, back) = (scratch.path().join("files"), scratch.path().join("back"));
    fs::create_dir_all(files.join("mail")).unwrap();
    fs::write(files.join("mail/a \"b\" | c"), "hello\n").unwrap();
    std::os::unix::fs::symlink("/mail", files.join("post")).unwrap();
    let set = rustix::fs::setxattr(files.join("mail"), "user.kept", b"yes", rustix::fs::XattrFlags::empty());
    let image = VmFolder::new("mail").disk("vda", 8 << 20, 1).create_in(&p1.vm_path()).unwrap().join("vda.raw");
    let made = Command::new("/sbin/mke2fs").args(["-q", "-F", "-t", "ext4", "-d"]).args([&files, &image]).status();
    if !made.is_ok_and(|status| status.success()) {
        return landfall_kit::say_skipped(test, "it needs mke2fs");
    }
    eventually(LONG, "a first point", || p1.try_cli(["vm", "enable", "mail", "--to", R_CAP, "--wait"]));
    // At three points per second, new points would pile up while one is being read.
    p1.cli(["vm", "pause", "mail"]);
    eventually(LONG, "the pause", || p1.cli(["vm", "show", "mail"])["activity"] == "paused");
    let ask = |words: &[&str]| r1.call_within(5 * LONG, [&["point", "files", "mail"], words].concat());

    let without_root = ask(&["/mail"]).stderr;
    if Command::new("guestfish").arg("--version").output().is_err() {
        assert!(without_root.contains("apt install guestfish"), "{without_root}");
        return landfall_kit::say_skipped(test, "it needs guestfish");
    }
    assert!(without_root.contains("--file-system (found /dev/sda: ext4"), "{without_root}");
    let listed = ask(&["C:\\POST", "--file-system", "/dev/sda"]);
    assert!(listed.stdout.contains("a \"b\" | c"), "{listed}");
    let copy = ["/mail/a \"b\" | c", back.to_str().unwrap(), "--file-system", "/dev/sda"];
    let copied = ask(&copy);
    assert_eq!(fs::read_to_string(back.join("a \"b\" | c")).ok().as_deref(), Some("hello\n"), "{copied}");
    let again = ask(&copy);
    assert!(again.stderr.contains("file_exists"), "{again}");
    let folder = ask(&["/post", copy[1], "--file-system", "/dev/sda"]);
    let archive = String::from_utf8_lossy(&fs::read(back.join("post.tar")).unwrap_or_default()).into_owned();
    assert!(archive.contains("hello") && (set.is_err() || archive.contains("user.kept=yes")), "{folder}");

    let mut command = Command::new(r1.program());
    let mut asking = command.env("LANDFALL_SOCKET", r1.socket()).args(["point", "files", "mail", "/"]).spawn().unwrap();
    let inspectors = || r1.family().with_argument("--inspector").len();
    eventually(LONG, "guestfish", || inspectors() > 0);
    // Suspend it, so that it cannot exit by itself.
    let stopped = r1.family().with_argument("--inspector").iter().map(ToString::to_string).collect::<Vec<_>>();
    Command::new("/bin/sh").args(["-c", "kill -s STOP \"$@\"", "sh"]).args(stopped.first()).status().unwrap();
    asking.kill().unwrap();
    asking.wait().unwrap();
    eventually(LONG, "guestfish to end with the command", || inspectors() == 0);
    assert_eq!(r1.call(["point", "verify", "mail"]).code, Some(0));
}
