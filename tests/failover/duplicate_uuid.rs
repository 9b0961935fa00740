//! Two VMs with the same UUID, such as clones of a template, must not share a replica.

use landfall_kit::process::{Cluster, eventually, pair, quick};

use crate::stage::{
    LANDFALL, LONG, R_CAP, WORK, goes_on, points, records_of_newest, records_of_point, replicated, runs, workload,
};

const Q_CAP: &str = "q-broker-cap.contoso.test";

#[test]
fn vm_with_a_duplicate_uuid_takes_over_a_replica_only_after_the_first_is_paused() {
    let (r, p, _) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    r1.cli(["settings", "set", "keep_days=0"]);
    let q = Cluster::of(LANDFALL, "Cluster-Q", Q_CAP).spec(quick("q1")).start();
    pair(&q, &r);
    r1.accept_replicas_from(Q_CAP);
    workload("").create_in(&q.first().vm_path()).unwrap();
    runs(q.first());
    let enable = ["vm", "enable", WORK, "--to", R_CAP, "--frequency", "30"];

    let before = r1.cli(["vm", "show", WORK]);
    let failure = q.first().try_cli(enable).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (3, "other_primary"), "{failure}");
    assert!(!failure.to_string().contains(p.cap()), "one site learns of another: {failure}");
    let remedy = failure.remedy.unwrap();
    assert!(remedy.contains("UUID") && remedy.contains("--take-over"), "{remedy}");
    assert_eq!(q.first().cli(["vm", "show", WORK])["state"], "disabled", "nothing is left behind there");
    let after = r1.cli(["vm", "show", WORK]);
    for field in ["connection_point", "epoch", "replica_host"] {
        assert_eq!(after[field], before[field], "{field}");
    }
    goes_on(r1);
    assert!(records_of_newest(&r) > 0, "the first one's disks are restored");
    goes_on(r1);

    // If the VM has moved, the remedy works and the existing points are kept.
    let takes_over =
        |more: &[&'static str]| q.first().try_cli(enable.iter().chain(&["--take-over"]).chain(more).copied());
    let failure = takes_over(&["--recovery-points", "4"]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (3, "primary_still_sends"), "{failure}");
    assert!(!failure.message.contains(p.cap()) && failure.remedy.unwrap().contains("landfall vm pause"));
    r1.pause_replica(WORK, p1);
    let failure = takes_over(&["--recovery-points", "3"]).unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (3, "fewer_points"), "{failure}");
    let kept = points(r1).unwrap();
    let last = *kept.last().unwrap();
    takes_over(&["--recovery-points", "4"]).unwrap();
    assert_eq!((points(r1).unwrap(), &r1.cli(["vm", "show", WORK])["connection_point"]), (kept, &Q_CAP.into()));
    r1.cli(["vm", "resume", WORK]);
    goes_on(r1);
    // Until its sender tries again, it is critical because of the pause.
    eventually(LONG, "the first site to be notified", || {
        let shown = p1.cli(["vm", "show", WORK]);
        assert!(!shown.to_string().contains(Q_CAP), "one site learns of another: {shown}");
        let is_told = shown["health"] == "critical" && shown["health_reasons"].to_string().contains("another site");
        if is_told { Ok(()) } else { Err(shown.to_string()) }
    });

    q.first().cli(["vm", "set", WORK, "--recovery-points", "0"]);
    eventually(LONG, "the first VM's last point to be the only older point", || match points(r1) {
        Ok(points) if points.len() == 2 && points[0] == last => Ok(()),
        other => Err(format!("{last}: {other:?}")),
    });
    assert!(records_of_point(&r, last) > 0);
}

#[test]
fn shared_trust_group_allows_takeover_while_the_first_primary_still_replicates() {
    let (r, p, _) = replicated(&["r1"]);
    let q = Cluster::of(LANDFALL, "Cluster-Q", Q_CAP).spec(quick("q1")).start();
    pair(&q, &r);
    let vm = landfall_kit::process::VmFolder::new("moved").disk("vda", 1 << 20, 3);
    let enable = ["vm", "enable", "moved", "--to", R_CAP, "--frequency", "30"];
    for (cluster, more) in [(&p, None), (&q, Some("--take-over"))] {
        r.first().cli(["authorization", "add", cluster.cap(), "--trust-group", "ours"]);
        vm.create_in(&cluster.first().vm_path()).unwrap();
        eventually(LONG, "the VM to be found", || {
            cluster.first().try_cli(["vm", "show", "moved"]).is_ok_and(|shown| shown["fault"].is_null())
        });
        cluster.first().cli(enable.into_iter().chain(more));
        assert_eq!(r.first().cli(["vm", "show", "moved"])["connection_point"], cluster.cap());
    }
}
