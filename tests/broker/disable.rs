//! `vm disable` while the replica site is down: it takes effect there when that site returns.

use landfall_kit::process::{Node, VmFolder, eventually, pair_with_one_copy};
use serde_json::{Value, json};

use crate::stage::{LONG, WORK, enable, findings, found, newest, primaries, replicas, text, wait_for_new_points};

/// Returns the VMs for which `doctor` reports that the replica site has not been notified.
fn vms_with_pending_disable(node: &Node) -> Result<Vec<String>, String> {
    Ok(findings(node, &["replica_left"])?.iter().map(|finding| text(&finding["about"])).collect())
}

#[test]
fn disabling_replication_while_the_replica_site_is_down_completes_there_when_it_returns() {
    let r = replicas().node("r1").start();
    let p = primaries(&["p1"]).start();
    pair_with_one_copy(&p, &r);
    r.first().cli(["settings", "set", "keep_days=0"]);
    let (r1, p1) = (r.first(), p.first());
    let vm = VmFolder::new(WORK).disk("vda", 2 << 20, 1).writing(50);
    vm.create_in(&p1.vm_path()).unwrap();
    found(p1, WORK);
    enable(p1, WORK);
    wait_for_new_points(r1, WORK);

    r1.lose();
    let answer = p1.call(["vm", "disable", WORK]);
    assert_eq!(answer.code, Some(0), "replication is disabled here: {answer}");
    assert!(
        answer.stdout.contains("ends replication automatically") && answer.stdout.contains("landfall vm disable"),
        "{answer}"
    );
    assert_eq!(p1.cli(["vm", "show", WORK])["state"], "disabled");
    assert_eq!(vms_with_pending_disable(p1), Ok(vec![WORK.to_owned()]));
    // The request is committed, so it survives an agent restart.
    p1.restart_agent();
    r1.start_and_wait();
    eventually(LONG, "the replica to be ended", || match r1.try_cli(["vm", "show", WORK]) {
        Err(failure) if failure.code == "not_found" => Ok(()),
        other => Err(format!("{other:?}")),
    });
    eventually(LONG, "the end of the replica to be reported", || {
        let told = p1.events().iter().any(|event| event["kind"] == "replica_ended");
        if told && vms_with_pending_disable(p1)?.is_empty() { Ok(()) } else { Err("not yet") }.map_err(str::to_owned)
    });
    let files = r1.storage_path().join(vm.uuid().to_string());
    assert!(std::fs::read_dir(&files).unwrap().count() > 0, "no file is removed");

    // The earlier request must not disable the new replication, even after a change of leader.
    enable(p1, WORK);
    p1.restart_agent();
    let before = newest(r1, WORK).unwrap();
    assert!(wait_for_new_points(r1, WORK) > before);
    let ended = p1.cli(["vm", "disable", WORK]);
    assert_eq!((&ended["replica_left"], &ended["ends_by_itself"]), (&Value::Null, &json!(false)), "{ended}");
    assert_eq!(r1.try_cli(["vm", "show", WORK]).unwrap_err().exit, 4);
}
