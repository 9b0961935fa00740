//! `landfall demo --libvirt`, which checks its own steps, and what a host without libvirt is told.

use std::process::Command;

use crate::guest::{PACKAGES, System};
use crate::site::outcome;
use crate::stage::LANDFALL;

#[test]
fn the_demo_holds_with_a_real_guest_and_leaves_nothing_behind() {
    let test = "the demo holds with a real guest";
    if System::made(test).is_none() || !crate::can_run(test) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let mut demo = Command::new(LANDFALL);
    demo.args(["demo", "--libvirt"]).env("TMPDIR", folder.path()).env("LANDFALL_GUEST_SYSTEM", PACKAGES);
    let told = outcome(&mut demo).unwrap_or_else(|said| panic!("{said}"));
    println!("{told}");
    assert!(told.contains("bytes from 10.77.0.60") && told.contains("\n4. "));
    assert_eq!(folder.path().read_dir().unwrap().count(), 0);
    assert_eq!(crate::hosts::processes_of(crate::machine::path(folder.path())), [""; 0]);
}

#[test]
fn without_libvirt_the_packages_are_named() {
    let folder = tempfile::tempdir().unwrap();
    let node = "node='a'\ndata_dir='/none/data'\nlisten='127.0.0.1:7443'\nsocket='/none/socket'\n\
                [vm_service]\nkind='libvirt'\npath='/none/vms'\n[[storage]]\nname='default'\npath='/none/replicas'";
    std::fs::write(folder.path().join("node.toml"), node).unwrap();
    for words in [&["demo", "--libvirt"][..], &["config", "check", "node.toml"]] {
        let said =
            outcome(Command::new(LANDFALL).args(words).current_dir(&folder).env("PATH", folder.path())).unwrap_err();
        assert!(["apt install", "libvirt-clients", "qemu-utils"].iter().all(|word| said.contains(word)), "{said}");
    }
}
