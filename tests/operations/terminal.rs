//! Interactive use on an 80-column terminal, in normal operation and in a disaster.

use std::io::{Read, Write};
use std::process::{Child, Command, Stdio};

use landfall_kit::process::{Cluster, Node, eventually, pair_and_enable, quick};

use crate::stage::{
    LANDFALL, LONG, P_CAP, R_CAP, WORK, at_step, enable, goes_on, guests, is, paired, replicated, runs, workload,
};

fn terminal(node: &Node, line: &str) -> Child {
    let mut script = Command::new("script");
    script.args(["-qec", &format!("stty cols 80 -echo; exec '{LANDFALL}' {line}"), "/dev/null"]);
    script.env("LANDFALL_SOCKET", node.socket()).env("TZ", "Asia/Tokyo").env("SHELL", "/bin/sh");
    script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap()
}

/// What a command shows if `keys` are typed once it has shown `cue`. Every line must fit, unless it is one word or command.
fn run_with_input(node: &Node, line: &str, cue: &str, keys: &str) -> String {
    let (mut child, mut shown) = (terminal(node, line), Vec::new());
    let (mut input, mut output, mut byte) = (child.stdin.take().unwrap(), child.stdout.take().unwrap(), [0]);
    while !shown.ends_with(cue.as_bytes()) && output.read_exact(&mut byte).is_ok() {
        shown.extend(byte);
    }
    input.write_all(keys.as_bytes()).ok();
    shown.push(b'\n');
    output.read_to_end(&mut shown).unwrap();
    child.wait().unwrap();
    let shown = String::from_utf8(shown).unwrap().replace("\r\x1b[K", "\n").replace('\r', "").trim().to_owned();
    println!("$ landfall {line}\n{shown}");
    let fits = |row: &str| row.chars().count() <= 80 || !row.contains(' ') || row.starts_with('`');
    assert!(line.contains("--wide") || shown.lines().all(fits));
    shown
}

fn shows(node: &Node, line: &str) -> String {
    run_with_input(node, line, "", "")
}

/// `shown`, as an error unless it has all `parts`, wherever its lines end.
fn has(shown: String, parts: &[&str]) -> Result<String, String> {
    let flat = shown.split_whitespace().collect::<Vec<_>>().join(" ");
    if parts.iter().all(|part| flat.contains(part)) { Ok(shown) } else { Err(shown) }
}

/// The command with `words` that `shown` names.
fn named(shown: &str, words: &str) -> String {
    let mut commands = shown.split('`').filter_map(|part| part.strip_prefix("landfall "));
    let command = commands.find(|line| line.contains(words) && line.contains(WORK));
    command.unwrap_or_else(|| panic!("no `{words}` in: {shown}")).to_owned()
}

#[test]
fn routine_output_fits_80_columns_and_initial_replication_shows_progress() {
    let vm = workload("");
    let (r, p, _) = paired(&["r1"], &vm);
    let (r1, p1, uuid) = (r.first(), p.first(), vm.uuid().to_string());
    let waited = run_with_input(p1, &format!("vm enable {WORK} --to cluster-r --limit 2 --wait"), " left", "\x03");
    assert!(waited.contains("initial replication: ") && waited.contains("the agent continues"));
    has(shows(p1, "vm list"), &["/s, about"]).unwrap();
    p1.cli(["vm", "set", WORK, "--limit", "unlimited"]);
    goes_on(r1);
    assert!(shows(p1, &format!("vm set {WORK} --recovery-points 2 --yes")).lines().count() <= 2);
    eventually(LONG, "a rate", || has(shows(p1, &format!("vm show {WORK}")), &["bit/s on average"]));
    let tested = shows(r1, &format!("failover test {WORK} --wait"));
    eventually(LONG, "the test VM", || has(shows(r1, "status"), &["1 received, 0 not replicated, 1 on test"]));
    assert!(shows(r1, &(named(&tested, "--stop") + " --wait")).contains("has ended"));

    for line in
        ["node list", "peer list", "cluster status", "storage list", "settings history", "cluster upgrade --check"]
    {
        assert!(!shows(r1, line).contains("error"));
    }
    assert!(shows(r1, "status").lines().count() <= 10);
    assert!(shows(r1, &format!("point list {WORK}")).contains(" JST"));
    assert!(!shows(r1, "vm list").contains(&uuid) && shows(r1, "vm list --wide").contains(&uuid));
    assert!(r1.call(["vm", "list"]).stdout.contains(&uuid), "a pipe gets every column");
    assert!(shows(r1, "vm show virtualmachine_worklaod").contains(&format!("did you mean '{WORK}' ({})", &uuid[..8])));
    assert_eq!(r1.cli(["vm", "show", &uuid[..8]])["name"], WORK);
    assert_eq!(r1.try_cli(["vm", "show", &uuid[..7]]).unwrap_err().exit, 4);
}

#[test]
fn failover_messages_name_the_next_command_and_the_site_to_run_it_at() {
    let r = Cluster::of(LANDFALL, "Cluster-R", R_CAP).node("r1").start();
    let p = Cluster::of(LANDFALL, "Cluster-P", P_CAP).spec(quick("p1")).node("p2").start();
    pair_and_enable(&p, &r);
    let (r1, p1, p2) = (r.first(), p.first(), p.node("p2"));
    workload("").create_in(&p1.vm_path()).unwrap();
    runs(p1);
    enable(&p, &["--timeout", "55s"]);
    assert_eq!((&p2.cli(["vm", "stop", WORK])[0]["node"], guests(p1)), (&"p1".into(), 0));
    assert_eq!((&p2.cli(["vm", "start", WORK])[0]["vm_state"], guests(p1)), (&"running".into(), 1));

    let command = format!("failover unplanned {WORK} --wait");
    let all_name_it = |node: &Node, more: &[&str]| {
        for line in ["vm list", "vm show VM", "doctor"].iter().chain(more) {
            eventually(LONG, line, || {
                has(shows(node, &line.replace("VM", WORK)), &[&format!("`landfall {command}`"), &format!("({R_CAP})")])
            });
        }
    };
    p1.lose();
    all_name_it(p2, &["status", "failover unplanned VM", "failover planned VM --dry-run", "failover planned VM --yes"]);
    p2.lose();
    eventually(LONG, "the silence", || r1.cli(["vm", "show", WORK])["health"] == "critical");
    all_name_it(r1, &["failover planned VM", "vm start VM"]);
    let whole_site = format!("`landfall site failover {P_CAP}`");
    eventually(LONG, "status", || has(shows(r1, "status"), &[&whole_site, &format!("({R_CAP})")]));
    assert!(run_with_input(r1, &command, "): ", "yes\n").contains("not 'yes'") && guests(r1) == 0);
    assert!(run_with_input(r1, &command, "): ", &format!("{WORK}\n")).contains("has written after") && guests(r1) == 1);
}

#[test]
fn each_failback_step_prints_the_command_for_the_next_step() {
    let (r, p, _) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    shows(p1, "settings set replication_enabled=true");
    assert!(shows(p1, "authorization add Cluster-R --trusted").starts_with(R_CAP));
    let confirmed = |node: &Node, line: &str| run_with_input(node, line, "): ", &format!("{WORK}\n"));
    let advised = |node: &Node, line: &str, words: &str| {
        named(&eventually(LONG, words, || has(shows(node, line), &[words])), words)
    };

    // Only the agent is lost, so the old copy keeps running and the operator must choose a version.
    p1.kill_agent();
    let started = confirmed(r1, &format!("failover unplanned {WORK} --wait"));
    assert!(shows(r1, "status").contains("0 received, 0 not replicated, 1 failed over"));
    has(shows(r1, &named(&started, "complete")), &["is final", "does not answer"]).unwrap();
    p1.start_and_wait();
    at_step(p1, "branched");
    // The advice changes once the old copy has outlasted the failover by some seconds, so wait for that.
    let choice = format!("site resolve --keep {R_CAP}");
    eventually(LONG, &choice, || has(shows(r1, &format!("failover status {WORK}")), &[&choice]));
    let resolved = confirmed(p1, &format!("failover resolve {WORK} --keep there --wait"));
    has(resolved, &["The other site keeps", &format!("the other site ({R_CAP})")]).unwrap();
    has(shows(p1, "status"), &["0 sent"]).unwrap();
    let reversed = shows(r1, &advised(r1, &format!("failover status {WORK}"), "failover reverse"));
    assert!(reversed.contains("is protected again"), "{reversed}");
    is(p1, "replica");
    goes_on(p1);

    let left = confirmed(r1, &named(&reversed, "planned"));
    assert!(left.contains(&format!("({P_CAP})")));
    at_step(p1, "running");
    assert_eq!(advised(p1, &format!("failover status {WORK}"), "failover reverse"), named(&left, "reverse"));
    shows(p1, &named(&left, "reverse"));
    is(p1, "primary");
    assert_eq!((guests(p1), guests(r1)), (1, 0));
}

#[test]
fn lowering_a_retention_on_a_terminal_counts_the_points_and_needs_confirmation() {
    let (r, p, _) = replicated(&["r1"]);
    let (r1, p1) = (r.first(), p.first());
    let points = || r1.cli(["point", "list", WORK]).as_array().unwrap().len();
    // One kept point, four hourly ones and the newest.
    eventually(LONG, "every point", || points() == 6);
    r1.cli(["settings", "set", "rewind=1h"]);
    goes_on(r1);
    p1.cli(["vm", "pause", WORK, "--wait"]);
    let settings = r1.cli(["settings", "show"]);
    let declined = |node: &Node, line: &str, words: &str| {
        has(run_with_input(node, line, "[y/N] ", "n\n"), &[words, "nothing was changed"]).unwrap();
    };
    declined(r1, "settings set keep_days=0", &format!("This deletes 1 recovery point of {WORK}."));
    declined(r1, "settings set rewind=off", &format!("rewind points of {WORK}."));
    declined(p1, &format!("vm set {WORK} --recovery-points 0"), "recovery points of");
    assert_eq!((r1.cli(["settings", "show"]), &p1.cli(["vm", "show", WORK])["recovery_points"]), (settings, &4.into()));

    has(shows(r1, "settings set keep_days=7 rewind=2h"), &["Saved"]).unwrap();
    has(run_with_input(r1, "settings set keep_days=0", "[y/N] ", "y\n"), &["keep_days = 0"]).unwrap();
    assert!(r1.cli(["settings", "set", "rewind=off"])["settings"]["rewind"].is_null(), "a script is not asked");
}
