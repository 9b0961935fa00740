//! `landfall demo --libvirt`, which checks its own steps, and the error on a host without libvirt.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

use landfall_kit::process::eventually;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::guest::{PACKAGES, System};
use crate::site::outcome;
use crate::stage::LANDFALL;

/// Interrupts a demo when it is dropped, so that a failed test leaves no guests running.
struct Interrupt(Pid);

impl Drop for Interrupt {
    fn drop(&mut self) {
        _ = kill_process(self.0, Signal::INT);
    }
}

#[test]
fn demo_passes_with_a_real_guest_and_cleans_up() {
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
fn web_demo_with_real_guests_shows_boot_evidence_and_survives_a_site_outage() {
    let test = "the pages of real guests";
    if System::made(test).is_none() || !crate::can_run(test) {
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let mut demo = Command::new(LANDFALL);
    demo.args(["demo", "--libvirt", "--web"]).env("TMPDIR", folder.path()).env("LANDFALL_GUEST_SYSTEM", PACKAGES);
    let mut demo = demo.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let interrupt = Interrupt(Pid::from_child(&demo));
    let mut lines = BufReader::new(demo.stdout.take().unwrap()).lines().map_while(Result::ok);
    let mut says = |words: &str| lines.by_ref().inspect(|line| println!("{line}")).any(|line| line.contains(words));
    let is_up = says("(port 80)") && says("Enter cuts the power");

    let span_at = |host: &str, words: &[&str]| {
        let sockets = folder.path().read_dir().unwrap().map(|own| own.unwrap().path().join(host).join("landfall.sock"));
        outcome(Command::new(LANDFALL).arg("--socket").args(sockets).args(words))
    };
    let report = span_at("r1", &["site", "report"]);
    assert!(is_up, "the demo exited before its web UI was up");
    for host in ["p1", "r1"] {
        eventually(Duration::from_secs(120), "a ready site without findings", || {
            let status: Value = serde_json::from_str(&span_at(host, &["-o", "json", "site", "status"])?).unwrap();
            if status["readiness"][0]["verdict"] == "ready" {
                span_at(host, &["doctor"])
            } else {
                Err(status.to_string())
            }
        });
    }
    let is_back = demo.stdin.as_mut().unwrap().write_all(b"\n\n").is_ok() && says("Home is down") && says("Enter cuts");
    drop(interrupt);
    assert!(demo.wait().unwrap().success() && is_back);
    assert_eq!(report.unwrap().matches("data:image/png;base64,iVBOR").count(), 3);
    assert_eq!(crate::hosts::processes_of(crate::machine::path(folder.path())), [""; 0]);
}

#[test]
fn missing_libvirt_error_names_the_packages_to_install() {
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
