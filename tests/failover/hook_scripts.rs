//! Hook scripts in each kind of site run.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use landfall_kit::process::{Node, eventually};
use serde_json::{Value, json};

use crate::site::{are_sent, findings, make, running, sites, until};
use crate::stage::{LONG, P_CAP, R_CAP};

/// The guest's sleep argument, which identifies its process.
const GUEST: &str = "20011";
/// A name as a hostile primary might choose it.
const NAME: &str = "$(touch x) `y` <b>";

/// Installs a hook script that records its calls in `folder`, then runs the file there that is named for the event.
fn install(node: &Node, folder: &Path) {
    let steps = node.config_file().with_file_name("steps.d");
    fs::create_dir_all(&steps).unwrap();
    let script = format!(
        "#!/bin/sh\ncd {}\nprintf '%s %s %s\\n' $1 $2 \"$(cat)\" >>calls\n[ ! -e $1 ] || . ./$1\n",
        folder.display()
    );
    fs::write(steps.join("10-record"), script).unwrap();
    for path in [steps.join("10-record"), steps] {
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
}

/// Returns the arguments and the input of each hook call since the last query.
fn calls(folder: &Path) -> (Vec<String>, Vec<Value>) {
    let text = fs::read_to_string(folder.join("calls")).unwrap();
    fs::remove_file(folder.join("calls")).unwrap();
    let call = |line: &str| line.split_at(line.find(" {").unwrap()).0.to_owned();
    text.lines().map(|line| (call(line), serde_json::from_str::<Value>(&line[call(line).len()..]).unwrap())).unzip()
}

#[test]
fn failing_hook_blocks_planned_but_not_unplanned_failover_and_reruns_after_a_crash() {
    let (r, p) = sites(&["r1", "r2"], "minute_ms = 20000");
    let (r1, p1, scratch) = (r.first(), p.first(), tempfile::tempdir().unwrap());
    let folder = scratch.path();
    let at = |moment: &str, script: &str| fs::write(folder.join(moment), script).unwrap();
    make(p1, (NAME, GUEST), &[]);
    eventually(LONG, "the guest", || running(&p, GUEST) == 1);
    until(p1, &["site", "status"], "the VM", |site| site["unprotected"][0]["name"] == NAME);
    p1.cli(["site", "protect"]);
    are_sent(r1, 1);
    install(r1, folder);
    assert!(findings(r1).contains("hook scripts differ from those on r1: '10-record'"));
    install(r.node("r2"), folder);
    assert!(!findings(r1).contains("steps_differ"));

    at("begin", "echo 'the <gate> is shut' >&2; exit 7");
    let refused = p1.call_within(LONG, ["site", "failover", "Home", "--yes"]);
    let says = "the hook script '10-record' exited with status 7 at begin: the <gate> is shut";
    assert!(refused.code == Some(1) && format!("{refused}").contains(says), "{refused}");
    assert_eq!((running(&p, GUEST), running(&r, GUEST)), (1, 0));
    let report = eventually(LONG, "its hook scripts to finish", || {
        Some(r1.call(["site", "report"]).stdout).filter(|report| report.contains("10-record at end"))
    });
    assert!(report.contains("exit code 7") && report.contains("the &lt;gate&gt; is shut"), "{report}");
    let (arguments, inputs) = calls(folder);
    assert_eq!(arguments, ["begin move", "end move"]);
    assert_eq!(json!(["from", "to", "result"].map(|key| &inputs[1][key])), json!([P_CAP, R_CAP, "failed"]));

    at("begin", "while [ ! -e go ]; do sleep 0.1; done; exit 7");
    p1.lose();
    eventually(LONG, "the home site to be unreachable", || {
        r1.cli(["site", "status"])["peers"][0]["silent_since"].is_string()
    });
    r1.cli(["site", "failover", "Home", "--yes", "--no-wait"]);
    eventually(LONG, "the VM to run while the hook script hangs", || {
        running(&r, GUEST) == 1 && folder.join("calls").exists()
    });
    r.nodes().iter().for_each(Node::restart_agent);
    eventually(LONG, "the hook script to run again", || {
        fs::read_to_string(folder.join("calls")).unwrap().lines().count() > 1
    });
    at("go", "");
    let night = until(r1, &["site", "status", "last"], "its end", |run| run["state"] != "running");
    assert_eq!((&night["state"], &night["vms"][0]["step"]), (&json!("failed"), &json!("done")), "{night}");
    assert!(night["summary"].as_str().unwrap().contains("1 of 1 VM came up here"), "{night}");
    let (mut arguments, inputs) = calls(folder);
    arguments.dedup();
    assert_eq!(arguments, ["begin failover", "vm-ready failover", "end failover"]);
    assert!(inputs.iter().any(|input| input["vm"]["name"] == NAME && input["result"] == "failed"), "{inputs:?}");

    // Hook scripts run at the site where the VMs start.
    at("begin", "");
    at("end", "exit 3");
    install(p1, folder);
    p1.start_and_wait();
    until(p1, &["site", "failback", "--dry-run"], "a failback to be possible", |plan| plan["blockers"] == json!([]));
    let home = p1.call_within(2 * LONG, ["site", "failback", "--yes"]);
    assert!(home.code == Some(1) && format!("{home}").contains("exited with status 3 at end"), "{home}");
    assert_eq!(calls(folder).0, ["begin failback", "vm-ready failback", "end failback"]);
    assert_eq!((running(&p, GUEST), running(&r, GUEST)), (1, 0));
}
