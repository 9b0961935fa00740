//! Planned failover hands over the right to run a VM without losing data.

use std::path::Path;

use landfall_kit::process::{Cluster, NodeSpec, Port, Relay, eventually, pair_and_enable, quick};

use crate::data_preservation::attach;
use crate::stage::{
    LANDFALL, LONG, P_CAP, R_CAP, WORK, at_step, begin_to_stop, enable, failover, goes_on, guests, insist, lingering,
    records, refused, replicated, run_images, runs, status,
};

#[test]
fn planned_failover_loses_no_writes_and_cancel_restarts_the_vm_at_the_primary() {
    let (r, p, folder) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    refused(p1, &["planned", WORK], "not_confirmed");
    let plan = failover(p1, &["planned", WORK, "--dry-run"]).unwrap();
    assert_eq!((&plan["loss_seconds"], plan["steps"].as_array().unwrap().len()), (&0.into(), 4), "{plan}");
    let handed = failover(p1, &["planned", WORK, "--yes", "--timeout", "55s"]).unwrap();
    assert_eq!((handed["step"].as_str(), handed["right_to_run"].as_bool()), (Some("departed"), Some(false)));
    assert_eq!(guests(p1), 0);
    let last = records(p1, &folder);
    let running = at_step(r1, "running");
    assert_eq!((running["kind"].as_str(), running["right_to_run"].as_bool()), (Some("planned"), Some(true)));
    assert_eq!((running["loss_seconds"].as_u64(), guests(r1)), (Some(0), 1));
    assert_eq!(p1.cli(["vm", "show", WORK])["state"], "prepared_for_failover");

    // Neither the restarted VM service nor the agent may start the VM at the old site.
    p1.lose();
    p1.start_and_wait();
    p1.wait_for(LONG, "p1 to see its VM again", ["vm", "show", WORK], |shown| shown["vm_state"] == "stopped");
    assert_eq!((guests(p1), records(p1, &folder)), (0, last));
    refused(p1, &["cancel", WORK], "departed");
    let disabled = p1.try_cli(["vm", "disable", WORK]).unwrap_err();
    assert_eq!((disabled.exit, disabled.code.as_str()), (3, "failing_over"));

    let images = run_images(r1, "run");
    assert_eq!(r1.kill_with_argument("write"), 1);
    assert!(records(r1, &images[0]) >= last, "the newest record that was written there is here");

    // The site that runs the VM cancels. The old primary learns of it and resumes.
    failover(r1, &["cancel", WORK, "--yes", "--timeout", "50s"]).unwrap();
    runs(p1);
    assert_eq!((status(p1)["right_to_run"].as_bool(), guests(r1)), (Some(true), 0));
    goes_on(r1);
}

#[test]
fn planned_failover_and_its_cancel_survive_agent_kills() {
    let (r, p, folder) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    failover(p1, &["planned", WORK, "--yes"]).unwrap();
    p1.restart_agent();
    eventually(LONG, "the release", || {
        let step = p1.try_cli(["failover", "status", WORK]).map_err(|failure| failure.to_string())?;
        let step = step["step"].as_str().unwrap_or_default().to_owned();
        if ["released", "departed"].contains(&step.as_str()) { Ok(()) } else { Err(step) }
    });
    r1.restart_agent();
    p1.restart_agent();
    at_step(p1, "departed");
    r1.restart_agent();
    runs(r1);
    assert_eq!((guests(p1), guests(r1)), (0, 1));
    let last = records(p1, &folder);
    assert_eq!(r1.kill_with_argument("write"), 1);
    assert!(records(r1, &run_images(r1, "run")[0]) >= last);

    // Kill the agents during the cancellation too.
    std::thread::scope(|scope| {
        scope.spawn(|| insist(r1, &["cancel", WORK, "--yes"], &["no_failover"]));
        for node in [r1, p1, r1, p1] {
            node.restart_agent();
            // Count at the destination first: once the VM runs there, it cannot return to the source.
            assert!(guests(p1) + guests(r1) <= 1, "both sides run it");
        }
    });
    runs(p1);
    assert_eq!((guests(p1), guests(r1)), (1, 0));
    goes_on(r1);
}

#[test]
fn planned_failover_to_an_unreachable_site_keeps_the_vm_running_and_can_be_cancelled() {
    let (r, p, _) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    r1.lose();
    failover(p1, &["planned", WORK, "--yes"]).unwrap();
    eventually(LONG, "the failover to say why it waits", || !status(p1)["fault"].is_null());
    assert_eq!(at_step(p1, "stopping")["right_to_run"], true);
    assert_eq!(guests(p1), 1, "no VM is stopped for a site that has not admitted it");
    refused(p1, &["planned", WORK, "--yes"], "failing_over");
    failover(p1, &["cancel", WORK, "--timeout", "50s"]).unwrap();
    runs(p1);
    r1.start_and_wait();
    goes_on(r1);
    assert_eq!(guests(r1), 0);
}

/// Returns two sites with a replicated VM, and a relay in front of the replica host's control port. The VM does not
/// stop until the file `gate` exists.
fn replicated_behind_a_relay(gate: &Path) -> (Cluster, Cluster, Relay) {
    let mut spec = quick("r1");
    let relay = Relay::before(Port::Control, &mut spec);
    let r = Cluster::of(LANDFALL, "Cluster-R", R_CAP).spec(spec).create();
    relay.lead_to(r.first());
    r.start_and_form();
    // A call back through the connection of r1 would bypass the relay.
    let p1 = NodeSpec::new("p1").with_testing("interval_ms = 300\nnever_call_back = true");
    let p = Cluster::of(LANDFALL, "Cluster-P", P_CAP).spec(p1).start();
    pair_and_enable(&p, &r);
    lingering(gate).create_in(&p.first().vm_path()).unwrap();
    runs(p.first());
    enable(&p, &["--timeout", "55s"]);
    goes_on(r.first());
    (r, p, relay)
}

#[test]
fn cancel_racing_a_planned_failover_with_lost_messages_leaves_the_vm_at_one_site() {
    let folder = tempfile::tempdir().unwrap();
    let gate = folder.path().join("may-stop");
    let (r, p, relay) = replicated_behind_a_relay(&gate);
    let (r1, p1) = (r.first(), p.first());

    // R accepts the handover but its answer is lost, so P shows the VM as released.
    begin_to_stop(p1, &gate);
    relay.leave_unanswered(p1);
    std::fs::write(&gate, "").unwrap();
    at_step(r1, "running");
    assert_eq!((status(p1)["step"].as_str(), guests(p1), guests(r1)), (Some("released"), 0, 1));
    failover(p1, &["cancel", WORK]).unwrap();
    assert_eq!((at_step(p1, "recalling")["right_to_run"].as_bool(), guests(p1)), (Some(false), 0));
    relay.heal();
    at_step(p1, "departed");
    assert_eq!((guests(p1), guests(r1)), (0, 1), "the cancel came too late, and says so");
    std::fs::remove_file(&gate).unwrap();
    failover(r1, &["cancel", WORK, "--yes", "--timeout", "50s"]).unwrap();
    runs(p1);
    goes_on(r1);

    // The release never reaches R, which P cannot know until R has declined it.
    begin_to_stop(p1, &gate);
    relay.lose_from(p1);
    relay.lose_to(p1);
    std::fs::write(&gate, "").unwrap();
    at_step(p1, "released");
    failover(p1, &["cancel", WORK]).unwrap();
    at_step(p1, "recalling");
    assert_eq!((guests(p1), guests(r1)), (0, 0), "a site that is unsure does not run the VM");
    // Otherwise the release that is still on its way may arrive after all, as above.
    p1.restart_agent();
    relay.heal();
    runs(p1);
    assert_eq!((guests(p1), guests(r1)), (1, 0));
    goes_on(r1);
}

#[test]
fn planned_failover_waits_until_a_new_disk_is_replicated() {
    let (r, p, folder) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    // The other site cannot learn of the new disk before the failover has begun.
    r1.lose();
    let content = vec![7; 1 << 20];
    std::fs::write(folder.join("vdc.raw"), &content).unwrap();
    attach(&folder, "vdc", "vdc.raw".as_ref());
    eventually(LONG, "the disk to be seen", || p1.events().iter().any(|event| event["kind"] == "disks_not_followed"));
    failover(p1, &["planned", WORK, "--yes"]).unwrap();
    eventually(LONG, "the failover to wait for it", || status(p1)["fault"].to_string().contains("disk vdc"));
    assert_eq!(guests(p1), 1, "the VM runs meanwhile");

    r1.start_and_wait();
    at_step(r1, "running");
    let exported = r.folder().join("arrived");
    r1.cli(["point", "export", WORK, &exported.display().to_string()]);
    assert!(std::fs::read(exported.join("vdc.raw")).unwrap() == content);
}
