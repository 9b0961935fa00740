//! A member whose consensus store is gone or damaged: its agent ends and says what to do, and that works.

use std::fs;
use std::process::Command;

use landfall_kit::process::{Cluster, Node, eventually};

use crate::stage::{LONG, SOON, owner, put, replicas, runs_at, text, workload};

const GUEST: &str = "guest";

/// The founder could take an empty log for a cluster that is still to be founded, and own the CAP a second time.
#[test]
fn a_founder_without_its_store_founds_nothing_and_joins_anew_as_it_is_told() {
    let r = replicas().node("r1").node("r2").node("r3").start();
    let (founder, other) = (r.first(), r.node("r2"));
    put(&workload(GUEST), founder);
    runs_at(founder, GUEST);
    founder.cli(["settings", "set", "apply_vm_limit=7"]);

    founder.end_agent();
    let (store, away) = (founder.data_dir().join("store"), founder.data_dir().join("away"));
    fs::rename(&store, &away).unwrap();
    let told = ends(founder, "store_missing");
    assert!(told.contains(&*store.to_string_lossy()), "{told}");
    assert!(!store.exists(), "nothing is made in its place");
    // A hand-over to the third host does not wait for this one.
    eventually(SOON, "another owner", || owner(other) != founder.name());

    fs::rename(&away, &store).unwrap();
    founder.start();
    founder.wait_ready();
    r.wait_formed();

    founder.end_agent();
    for file in ["db", "journal"].map(|file| store.join(file)) {
        let length = fs::metadata(&file).unwrap().len() as usize;
        fs::write(&file, vec![7; length]).unwrap();
    }
    let told = ends(founder, "store_damaged");
    as_told(&r, founder, other, &told);
    assert_eq!(founder.cli(["settings", "show"]), other.cli(["settings", "show"]));
    runs_at(founder, GUEST);
}

/// Starts the agent, which must end with 1, and returns its last words, which have `code`.
fn ends(node: &Node, code: &str) -> String {
    let before = node.log().len();
    node.start();
    let status = eventually(SOON, "the agent to end by itself", || node.exit_status());
    let told = node.log().split_off(before);
    assert_eq!(status.code(), Some(1), "{told}");
    assert!(told.contains(code), "{told}");
    told
}

/// Does what `told` says, at `node` and at `other`.
fn as_told(r: &Cluster, node: &Node, other: &Node, told: &str) {
    let commands: Vec<&str> = told.split('`').skip(1).step_by(2).collect();
    let [aside, token, join, ..] = commands[..] else { panic!("three commands: {told}") };
    assert!(Command::new("sh").args(["-c", aside]).status().unwrap().success(), "{aside}");
    node.start();
    node.wait_ready();
    let words = |command: &str| command.split(' ').skip(1).map(str::to_owned).collect::<Vec<_>>();
    let made = other.cli(words(token).iter().map(String::as_str));
    let join = words(&join.replace("TOKEN", &text(&made["token"])));
    node.cli(join.iter().map(String::as_str));
    r.wait_formed();
    eventually(LONG, "the host to vote again", || {
        let status = node.try_cli(["cluster", "status"]).map_err(|failure| failure.to_string())?;
        if status["role"] == "voter" { Ok(()) } else { Err(status.to_string()) }
    });
}
