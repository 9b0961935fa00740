//! An unplanned failover starts the VM first if verification is slow, and verifies the point in the background.

use std::process::Command;

use landfall_kit::process::{Node, eventually};

use crate::stage::{LONG, P_CAP, R_CAP, WORK, clusters, enable, failover, goes_on, points, status};

const HOLD: &str = "hold_read_back = true\n";

fn restart_with(node: &Node, change: impl Fn(String) -> String) {
    let text = std::fs::read_to_string(node.config_file()).unwrap();
    std::fs::write(node.config_file(), change(text)).unwrap();
    node.kill_agent();
    node.start_and_wait();
}

#[test]
fn failover_starts_before_disk_verification_but_reverse_replication_waits_for_it() {
    let (r, p) = clusters(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    let (folder, image) = (p.folder().join("made"), p.folder().join("made/disk.qcow2"));
    std::fs::create_dir(&folder).unwrap();
    if Command::new("qemu-img").args(["create", "-qf", "qcow2"]).arg(image).arg("8M").status().is_err() {
        return landfall_kit::say_skipped("a start before the verification", "it needs qemu-img");
    }
    let vm = format!(
        "uuid = \"6f1c2a52-0b0f-4c6e-9f2e-000000000032\"\nname = \"{WORK}\"\ncommand = [\"sleep\", \"900\"]\n\
         [[disk]]\ntarget = \"vda\"\npath = \"disk.qcow2\"\nformat = \"qcow2\"\n"
    );
    std::fs::write(folder.join("vm.toml"), vm).unwrap();
    std::fs::rename(folder, p1.vm_path().join(WORK)).unwrap();
    eventually(LONG, "the VM to be off", || p1.try_cli(["vm", "stop", WORK]));
    r1.accept_replicas_from(P_CAP);
    p1.accept_replicas_from(R_CAP);
    restart_with(r1, |text| text.replace("[testing]\n", &format!("[testing]\n{HOLD}")));
    enable(&p, &["--timeout", "55s"]);
    goes_on(r1);
    p1.cli(["vm", "pause", WORK]);

    let refused = failover(r1, &["unplanned", WORK, "--yes", "--verify-first", "--timeout", "1s"]).unwrap_err();
    assert_eq!((refused.code.as_str(), &status(r1)["step"]), ("timed_out", &"none".into()));
    let begun = failover(r1, &["unplanned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    assert_eq!(begun["step"], "running");
    assert!(begun["point_verified_at"].is_null() && begun["verified_percent"].as_u64() < Some(100), "{begun}");

    failover(r1, &["complete", WORK]).unwrap();
    failover(r1, &["reverse", WORK]).unwrap();
    eventually(LONG, "the reversal to wait for the verification", || {
        let status = status(r1);
        status["next"]["sentence"]
            .as_str()
            .is_some_and(|next| next.contains("being verified"))
            .then_some(())
            .ok_or(status)
    });
    assert_eq!(p1.cli(["vm", "show", WORK])["role"], "primary");
    assert!(points(r1).unwrap().len() > 1, "the older points stay");

    // Verification restarts after a crash.
    restart_with(r1, |text| text.replace(HOLD, ""));
    crate::stage::is(p1, "replica");
    assert!(r1.events().iter().any(|event| event["kind"] == "point_verified"));
}
