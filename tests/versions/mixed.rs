//! Paired clusters of different versions, and nodes that are too old for their cluster.

use std::path::Path;

use landfall_kit::process::{Cluster, Node, eventually};

use crate::stage::{LAST, LEVEL, LONG, NEW, WORK, at_level, change, quick, release, replicate, wait_for_new_points};

fn one(program: &Path, cluster: &str, cap: &str, node: &str) -> Cluster {
    Cluster::of(program, cluster, cap).spec(quick(node)).start()
}

#[test]
fn sites_of_different_versions_replicate_fail_over_and_fail_back() {
    let Some(old) = release(LAST, "paired sites of different versions") else { return };
    for (p_program, r_program) in [(old.as_path(), Path::new(NEW)), (Path::new(NEW), old.as_path())] {
        println!("from {} to {}", p_program.display(), r_program.display());
        let r = one(r_program, "Cluster-R", "r.example.test", "r1");
        let p = one(p_program, "Cluster-P", "p.example.test", "p1");
        replicate(&p, &r);
        let (r1, p1) = (r.first(), p.first());
        p1.accept_replicas_from(r.cap());
        p1.cli(["failover", "planned", WORK, "--yes", "--timeout", "55s"]);
        r1.wait_until_running(LONG, WORK);
        r1.cli(["failover", "reverse", WORK, "--timeout", "55s"]);
        wait_for_new_points(p1);
        r1.cli(["failover", "planned", WORK, "--yes", "--timeout", "55s"]);
        p1.wait_until_running(LONG, WORK);
    }
}

#[test]
fn site_fails_back_between_versions_and_across_an_upgrade() {
    let Some(old) = release(LAST, "a failback between versions") else { return };
    for is_home_older in [true, false] {
        let program = |is_older| if is_older { old.as_path() } else { Path::new(NEW) };
        let r = one(program(!is_home_older), "Cluster-R", "r.example.test", "r1");
        let p = one(program(is_home_older), "Cluster-P", "p.example.test", "p1");
        replicate(&p, &r);
        let (r1, p1) = (r.first(), p.first());
        p1.accept_replicas_from(r.cap());
        for is_upgraded in [false, true] {
            p1.lose();
            eventually(LONG, "the failover", || r1.try_cli(["site", "failover", p.cap(), "--yes"]));
            wait_for_new_points(r1);
            p1.start_and_wait();
            eventually(LONG, "the failback to begin", || r1.try_cli(["site", "failback", "--yes", "--no-wait"]));
            if is_upgraded {
                change(if is_home_older { p1 } else { r1 }, NEW);
            }
            let state = || Some(r1.try_cli(["site", "status", "last"]).ok()?["state"].clone());
            let ended = eventually(LONG, "its end", || state().filter(|state| state != "running").ok_or("it runs"));
            assert_eq!(ended, "succeeded", "{}", r1.cli(["site", "status", "last"]));
            p1.wait_until_running(LONG, WORK);
            wait_for_new_points(r1);
        }
    }
}

#[test]
fn outdated_host_is_refused_at_join_and_receives_no_data_it_cannot_read() {
    let Some(old) = &release(LAST, "hosts that are too old") else { return };
    let r = Cluster::of(NEW, "Cluster-R", "r.example.test").spec(quick("r1")).spec(quick("r2")).start();
    let (r1, r2) = (r.node("r1"), r.node("r2"));
    at_level(r1, LEVEL);
    at_level(r2, LEVEL);
    let token = r1.create_token(&[]);
    let stranger = Cluster::of(old, "none", "none.example.test").spec(quick("r3")).create();
    stranger.start_agents();
    let refused = stranger.first().try_cli(["cluster", "join", &token]).unwrap_err();
    assert_eq!((refused.exit, refused.code.as_str()), (3, "older_version"), "{refused}");

    // After the level was raised, the older program refuses to start and leaves its data unchanged.
    r2.end_agent();
    r2.install(old);
    r2.start();
    r1.wait_for(LONG, "r1 to see that r2 takes no part", ["cluster", "status"], |status| status["quorate"] == false);
    if r2.agent_id().is_some() {
        r2.kill_agent();
    }
    change_back(r2);
    r.wait_formed();
    r1.cli(["settings", "set", "replication_enabled=true"]);
}

fn change_back(node: &Node) {
    node.kill_with_argument("vm-service");
    node.install(Path::new(NEW));
    node.start_and_wait();
}
