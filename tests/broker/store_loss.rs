//! A host whose consensus store is missing or damaged exits and prints recovery steps that work.

use std::fs;
use std::path::PathBuf;

use landfall_kit::process::{Cluster, Failure, Node, eventually};
use serde_json::Value;

use crate::stage::{LONG, R_CAP, SOON, owner, put, replicas, runs_at, text, workload};

const GUEST: &str = "guest";

/// With an empty log the founder could otherwise found the site again, and become a second leader.
#[test]
fn first_host_with_a_missing_or_damaged_raft_store_exits_and_rejoins_by_the_printed_commands() {
    let r = replicas().node("r1").node("r2").node("r3").start();
    let (founder, other) = (r.first(), r.node("r2"));
    put(&workload(GUEST), founder);
    runs_at(founder, GUEST);
    founder.cli(["settings", "set", "apply_vm_limit=7"]);

    founder.end_agent();
    let (store, away) = (founder.data_dir().join("store"), founder.data_dir().join("away"));
    fs::rename(&store, &away).unwrap();
    let told = start_and_expect_exit(founder, "store_missing");
    assert!(told.contains(&*store.to_string_lossy()), "{told}");
    assert!(!store.exists(), "nothing is made in its place");
    // A hand-over to the third host does not wait for this one.
    eventually(SOON, "another owner", || owner(other) != founder.name());

    fs::rename(&away, &store).unwrap();
    founder.start_and_wait();
    r.wait_formed();

    founder.end_agent();
    for file in ["db", "journal"].map(|file| store.join(file)) {
        let length = fs::metadata(&file).unwrap().len() as usize;
        fs::write(&file, vec![7; length]).unwrap();
    }
    let told = start_and_expect_exit(founder, "store_damaged");
    run_printed_recovery_steps(&r, founder, other, &told);
    assert_eq!(founder.cli(["settings", "show"]), other.cli(["settings", "show"]));
    runs_at(founder, GUEST);
}

#[test]
fn cluster_reset_is_refused_while_the_agent_runs_and_archives_only_its_state() {
    let r = replicas().node("r1").start();
    let r1 = r.first();
    let refused = reset(r1).unwrap_err();
    assert_eq!((refused.exit, refused.code.as_str()), (3, "socket_in_use"), "{refused}");
    assert!(r1.data_dir().join("enrolment").exists());

    r1.end_agent();
    let others = [r1.data_dir().join("other-file"), r1.storage_path().join("other-file")];
    others.iter().for_each(|file| fs::write(file, "stays").unwrap());
    for file in ["enrolment", "enrolment.copy"] {
        fs::write(r1.data_dir().join(file), "damaged").unwrap();
    }
    assert!(start_and_expect_exit(r1, "data_folder").contains("landfall cluster reset"));
    let done = reset(r1).unwrap();
    let archive = PathBuf::from(text(&done["set_aside"]));
    assert_eq!(fs::read_to_string(archive.join("enrolment")).unwrap(), "damaged");
    assert!(archive.join("store").join("db").exists() && others.iter().all(|file| file.exists()));
    assert!(done["next"].to_string().contains("landfall storage import"), "{done}");
    assert!(reset(r1).unwrap()["set_aside"].is_null(), "nothing is left to move");

    r1.start_and_wait();
    r1.cli(["cluster", "init", "--name", "Again", "--cap", R_CAP]);
}

fn reset(node: &Node) -> Result<Value, Failure> {
    node.try_cli(["cluster", "reset", "--config", &*node.config_file().to_string_lossy()])
}

/// Starts the agent, asserts that it exits with status 1 and logs `code`, and returns its new log text.
fn start_and_expect_exit(node: &Node, code: &str) -> String {
    let before = node.log().len();
    node.start();
    let status = eventually(SOON, "the agent to exit", || node.exit_status());
    let told = node.log().split_off(before);
    assert_eq!(status.code(), Some(1), "{told}");
    assert!(told.contains(code), "{told}");
    told
}

/// Runs the commands that `told` quotes, at `node` and at `other`.
fn run_printed_recovery_steps(r: &Cluster, node: &Node, other: &Node, told: &str) {
    let commands: Vec<&str> = told.split('`').skip(1).step_by(2).collect();
    let [first, token, join, ..] = commands[..] else { panic!("three commands: {told}") };
    assert_eq!(first, "landfall cluster reset");
    reset(node).unwrap();
    node.start_and_wait();
    let words = |command: &str| command.split(' ').skip(1).map(str::to_owned).collect::<Vec<_>>();
    let made = other.cli(words(token).iter().map(String::as_str));
    let join = words(&join.replace("TOKEN", &text(&made["token"])));
    node.cli(join.iter().map(String::as_str));
    r.wait_formed();
    node.wait_for(LONG, "the host to vote again", ["cluster", "status"], |status| status["role"] == "voter");
}
