//! Rewind points: `--before` in every command, labelled points, and restores that are undone, cancelled or killed.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::{SystemTime, UNIX_EPOCH};

use landfall_api::shapes::Utc;
use landfall_kit::content::random_bytes;
use landfall_kit::process::{Cluster, Node, VmFolder, as_soon_as, eventually};
use landfall_kit::sim::SeededRandom;
use landfall_kit::{rounds, seed};
use landfall_proto::id::UnixMillis;
use serde_json::{Value, json};

use crate::site::{findings, make, sites, until};
use crate::stage::{LONG, P_CAP, R_CAP, WORK, goes_on, guests, points, records, run_images, runs, twice, workload};

/// The range of the first disk that holds the test data. The guest does not write there.
const TABLE: std::ops::Range<usize> = 4 << 20..6 << 20;

struct Story {
    r: Cluster,
    p: Cluster,
    folder: PathBuf,
}

fn now() -> String {
    Utc(UnixMillis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64)).to_string()
}

#[track_caller]
fn has_table(folder: &std::path::Path, version: u64) {
    let found = fs::read(folder.join("vda.raw")).unwrap();
    assert!(found[TABLE] == random_bytes(TABLE.len(), version), "{} lacks version {version}", folder.display());
}

/// Runs a command line that must succeed, and returns its output. `VM` stands for the workload's name.
#[track_caller]
fn run_command(node: &Node, line: &str) -> String {
    let answer = node.call_within(LONG, line.split(' ').map(|word| if word == "VM" { WORK } else { word }));
    println!("{}$ landfall {line}\n{}{}", node.name(), answer.stdout, answer.stderr);
    assert_eq!(answer.code, Some(0));
    answer.stdout
}

impl Story {
    fn new(r_nodes: &[&str], testing: &str, script: &str) -> Self {
        let (r, p) = sites(r_nodes, testing);
        let folder = workload(script).create_in(&p.first().vm_path()).unwrap();
        runs(p.first());
        run_command(r.first(), "settings set rewind=1h keep_days=0");
        run_command(p.first(), &format!("vm enable VM --to {R_CAP} --recovery-points 0 --wait"));
        Self { r, p, folder }
    }

    /// Writes a `version` of the table, and returns a time by which it has arrived.
    fn write(&self, version: u64) -> String {
        let disk = fs::File::options().write(true).open(self.folder.join("vda.raw")).unwrap();
        disk.write_all_at(&random_bytes(TABLE.len(), version), TABLE.start as u64).unwrap();
        drop(disk);
        goes_on(self.r.first());
        now()
    }

    #[track_caller]
    fn exports(&self, node: &Node, options: &str, version: u64) {
        let to = tempfile::tempdir().unwrap();
        run_command(node, format!("point export VM {} {options}", to.path().display()).trim_end());
        has_table(to.path(), version);
        records(node, to.path());
    }

    /// Asserts that the VM runs only at the primary site, and that its disk and its newest point have `version`.
    #[track_caller]
    fn runs_with(&self, version: u64) {
        eventually(LONG, "the VM to run", || guests(self.p.first()) == 1);
        has_table(&self.folder, version);
        self.exports(self.r.first(), "", version);
        assert!(self.r.nodes().iter().all(|node| run_images(node, "run").is_empty()));
        let mut files = fs::read_dir(self.p.first().data_dir()).unwrap();
        assert!(!files.any(|file| file.unwrap().file_name().to_string_lossy().starts_with("restore-")));
    }

    fn last_run(&self, is_so: impl Fn(&Value) -> bool) -> Value {
        until(self.p.first(), &["site", "status", "last"], "the restore to make progress", is_so)
    }
}

fn rewind_points(node: &Node, to: &str) -> Value {
    eventually(LONG, "the ticks", || node.try_cli(["point", "list", WORK, "--to", to]))
}

#[test]
fn journal_recovery_points_work_in_every_command_even_after_a_replica_move_and_host_loss() {
    let story = Story::new(&["r1", "r2", "r3"], "minute_ms = 5000", "");
    let (r1, p1) = (story.r.first(), story.p.first());
    twice(r1);
    let times = [1, 2, 3, 4, 5].map(|version| story.write(version));
    assert_eq!(points(r1).unwrap().len(), 2, "the base of the rewind journal, and the newest point");
    let listed = rewind_points(r1, &times[3]);
    let changed: u64 = listed["rows"].as_array().unwrap()[1..].iter().map(|row| row["bytes"].as_u64().unwrap()).sum();
    assert!(changed >= 4 * TABLE.len() as u64 && rewind_points(p1, &times[3])["rows"] == listed["rows"], "{listed}");
    for line in ["point list VM", "vm show VM", "point list VM --from 1m"] {
        assert!([r1, p1].iter().all(|node| run_command(node, line).contains(" points in ")), "{line}");
    }
    story.exports(r1, &format!("--before {}", times[0]), 1);
    assert_eq!(r1.try_cli(["failover", "test", WORK, "--before", "2d ago"]).unwrap_err().code, "no_point");
    run_command(r1, &format!("failover test VM --before {} --wait", times[1]));
    let host = story.r.node(listed["node"].as_str().unwrap());
    has_table(&run_images(host, "test")[0], 2);
    run_command(r1, "failover test VM --stop --wait");
    assert!(run_images(host, "test").is_empty());
    run_command(r1, &format!("site drill --before {} --keep --no-wait", times[3]));
    let drills = |node: &&Node| guests(node) == 1;
    has_table(&run_images(eventually(LONG, "the drill", || story.r.nodes().iter().find(drills)), "test")[0], 4);
    run_command(r1, "site cancel --yes --wait");

    let in_sync = r1.cli(["vm", "show", WORK])["in_sync"].to_string();
    let third = story.r.nodes().iter().find(|node| !in_sync.contains(node.name())).unwrap();
    run_command(r1, &format!("vm move VM --to {} --wait", third.name()));
    let moved = rewind_points(r1, &times[3]);
    assert_eq!((&moved["node"], &moved["rows"]), (&json!(third.name()), &listed["rows"]));
    story.exports(r1, &format!("--point {}", listed["rows"].as_array().unwrap().last().unwrap()["point"]), 4);
    twice(r1);
    let later = story.write(6);
    goes_on(r1);
    let listed = rewind_points(r1, &later);

    third.lose();
    assert_eq!(
        rewind_points(host, &later)["rows"],
        listed["rows"],
        "the second copy has the replica host's timestamps"
    );
    p1.lose();
    eventually(LONG, "the failover", || host.try_cli(["site", "failover", P_CAP, "--before", &times[2], "--yes"]));
    has_table(&story.r.nodes().iter().flat_map(|node| run_images(node, "run")).next().unwrap(), 3);
    run_command(host, "failover complete VM");
    story.exports(host, &format!("--before {}", times[4]), 5);
    run_command(host, &format!("failover unplanned VM --before {} --force --yes --wait", times[0]));
    has_table(&story.r.nodes().iter().flat_map(|node| run_images(node, "run")).next().unwrap(), 1);
}

#[test]
fn in_place_restore_overwrites_the_vms_images_and_can_be_undone() {
    let story = Story::new(&["r1"], "minute_ms = 20000", "");
    let (r1, p1) = (story.r.first(), story.p.first());
    story.write(1);
    let labelled = p1.cli(["point", "create", WORK, "--label", "before the <update>"])["point"].to_string();
    let [good, _] = [2, 3].map(|version| story.write(version));
    let restore = ["vm", "restore", WORK, "--before", &good];
    let refused = r1.try_cli([&restore[..], &["--yes"]].concat()).unwrap_err();
    assert!(refused.code == "vm_is_replica" && refused.remedy.unwrap().contains(P_CAP));
    assert_eq!(p1.try_cli(restore).unwrap_err().code, "not_confirmed");
    assert!(
        run_command(p1, &format!("vm restore VM --before {good} --dry-run")).contains("vda.raw will be overwritten")
    );
    story.runs_with(3);

    let said = run_command(p1, &format!("vm restore VM --before {good} --yes"));
    story.runs_with(2);
    let undo = said.split('`').find_map(|command| command.strip_prefix("landfall ")).unwrap();
    run_command(p1, &format!("{undo} --yes"));
    story.runs_with(3);

    // Labelled points need no rewind journal. A stopped VM stays stopped.
    run_command(r1, "settings set rewind=");
    until(r1, &["point", "list", WORK, "--from", "1h"], "the rewind journal to be deleted", |journal| {
        journal["ticks"] == 0
    });
    r1.restart_agent();
    goes_on(r1);
    assert!(run_command(p1, "point list VM").contains("before the <update>"));
    run_command(p1, "vm stop VM");
    run_command(p1, &format!("vm restore VM --point {labelled} --name VM"));
    assert!(guests(p1) == 0 && records(p1, &story.folder) > 0);
    run_command(p1, "vm start VM");
    story.runs_with(1);

    (0..4).for_each(|_| drop(run_command(p1, "point create VM --keep 2h")));
    assert_eq!(p1.try_cli(["vm", "restore", WORK, "--point", &labelled, "--yes"]).unwrap_err().code, "too_many_labels");
    run_command(r1, &format!("point remove VM --point {labelled} --yes"));
    run_command(p1, "point create VM");
    run_command(p1, "vm pause VM");
    assert!(
        p1.try_cli(["vm", "restore", WORK, "--before", "1s", "--yes"]).unwrap_err().remedy.unwrap().contains("resume")
    );
}

#[test]
fn restore_that_is_cancelled_or_loses_the_link_leaves_the_vm_running_unchanged() {
    // The guest's shutdown blocks until the test releases it.
    let slow = "trap 'touch asked; while [ -e asked ]; do sleep 0.1; done; exit' TERM; \"$@\" & wait";
    let story = Story::new(&["r1"], "minute_ms = 1000", slow);
    let (r1, p1, asked) = (story.r.first(), story.p.first(), story.folder.join("asked"));
    let [good, _] = [1, 2].map(|version| story.write(version));
    for end in ["cancelled", "failed"] {
        run_command(p1, &format!("vm restore VM --before {good} --yes --no-wait"));
        eventually(LONG, "the guest to get the shutdown request", || asked.exists());
        r1.kill_agent();
        fs::remove_file(&asked).unwrap();
        assert_eq!(p1.try_cli(["vm", "restore", WORK, "--point", "1", "--yes"]).unwrap_err().code, "other_options");
        if end == "cancelled" {
            run_command(p1, "site cancel");
        }
        let run = story.last_run(|run| run["state"] == end);
        assert!(run["summary"].as_str().unwrap().contains("its images are unchanged"), "{run}");
        eventually(LONG, "the shell and its guest", || guests(p1) == 2);
        has_table(&story.folder, 2);
        r1.start();
        goes_on(r1);
    }
}

#[test]
fn restore_succeeds_when_any_process_is_killed_at_any_step() {
    let (story, random) = (Story::new(&["r1"], "minute_ms = 20000", ""), SeededRandom::new(seed()));
    let (r1, p1) = (story.r.first(), story.p.first());
    let times = [0, 1, 2].map(|version| story.write(version));
    let steps = ["waiting", "stopping", "stopped", "released", "starting"];
    let drawn =
        (0..rounds(0, 100)).map(|_| random.bytes::<2>().map(usize::from)).map(|[step, who]| (step % 5, who % 4));
    for (round, (step, victim)) in [(1, 1), (2, 2), (2, 0), (3, 3)].into_iter().chain(drawn).enumerate() {
        println!("seed {}, round {round}: {victim} at {}", seed(), steps[step]);
        run_command(p1, &format!("vm restore VM --before {} --yes --no-wait", times[round % 3]));
        as_soon_as(LONG, steps[step], || {
            let run = p1.try_cli(["site", "status", "last"]);
            run.is_ok_and(|run| !steps[..step].contains(&run["vms"][0]["step"].as_str().unwrap()))
        });
        match victim {
            0 => p1.restart_agent(),
            1 => _ = p1.kill_with_argument("vm-service"),
            2 => r1.restart_agent(),
            _ => {
                // Once the restore may start writing, it no longer needs the other site.
                r1.kill_agent();
                p1.restart_agent();
                eventually(LONG, "the VM to run", || step < 3 || guests(p1) == 1);
                r1.start();
            }
        }
        let run = story.last_run(|run| run["id"] == round + 1 && run["state"] != "running");
        assert_eq!(run["state"], "succeeded", "{run}");
        goes_on(r1);
        story.runs_with(round as u64 % 3);
        let labels = rewind_points(r1, &now())["labels"].clone();
        assert_eq!(labels.as_array().unwrap().len(), 1, "{labels}");
        story.exports(r1, &format!("--point {}", labels[0]["point"]), (round as u64 + 2) % 3);
        eventually(LONG, "its removal", || {
            r1.try_cli(["point", "remove", WORK, "--point", &labels[0]["point"].to_string(), "--yes"])
        });
    }
}

#[test]
fn recovery_journal_is_pruned_to_meet_quota_and_free_space_reserve_and_diagnostics_report_it() {
    let story = Story::new(&["r1"], "minute_ms = 3000", "");
    let (r1, p1) = (story.r.first(), story.p.first());
    let first = story.write(0);
    let labelled = p1.cli(["point", "create", WORK])["point"].clone();
    // The primary cannot delete the rewind journal by disabling replication.
    run_command(p1, "vm disable VM");
    story.exports(r1, &format!("--before {first}"), 0);
    run_command(p1, &format!("vm enable VM --to {R_CAP} --recovery-points 0 --wait"));
    assert!(!findings(r1).contains("trail_short"));

    run_command(r1, &format!("authorization add {P_CAP} --quota 40M"));
    // Their logs alone are over the quota, however many cycles they take.
    (1..=20).for_each(|version| drop(story.write(version)));
    eventually(LONG, "the finding", || findings(r1).contains("trail_short"));
    assert!(run_command(r1, "vm show VM").contains("removed early") && rewind_points(r1, &first)["rows"] == json!([]));
    assert!(r1.events().iter().all(|event| event["kind"] != "replica_waits"));

    // The last write may have evicted the whole rewind journal, and the reserve check needs a journal to prune.
    run_command(r1, &format!("authorization add {P_CAP} --quota unlimited"));
    (21..=22).for_each(|version| drop(story.write(version)));
    run_command(r1, "settings set failover_reserve=100000");
    until(r1, &["point", "list", WORK, "--from", "1h"], "the rewind journal to be deleted", |journal| {
        journal["ticks"].as_u64() < Some(2)
    });
    story.exports(r1, &format!("--point {labelled}"), 0);
}

#[test]
fn recovery_journal_is_not_pruned_if_that_frees_too_little_space_for_pending_changes() {
    let story = Story::new(&["r1"], "minute_ms = 3000", "");
    let (r1, p1) = (story.r.first(), story.p.first());
    let count = |kind: &str| r1.events().iter().filter(|event| event["kind"] == kind).count();
    run_command(r1, &format!("authorization add {P_CAP} --quota 30M"));
    run_command(p1, "vm pause VM --wait");
    let disk = fs::File::options().write(true).open(story.folder.join("vda.raw")).unwrap();
    disk.write_all_at(&random_bytes(12 << 20, 1), 4 << 20).unwrap();
    drop(disk);
    run_command(p1, "vm resume VM");
    eventually(LONG, "the changes to wait", || count("replica_waits") > 0);
    run_command(p1, "vm pause VM --wait");

    make(p1, ("small", "20006"), &[]);
    eventually(LONG, "its replication", || {
        p1.try_cli(["vm", "enable", "small", "--to", R_CAP, "--recovery-points", "0", "--wait"])
    });
    let list = ["point", "list", "small", "--from", "1h"];
    let has_logs = |journal: &Value| journal["rows"].as_array().unwrap().iter().skip(1).any(|row| row["bytes"] != 0);
    let oldest = until(r1, &list, "its trail", has_logs)["rows"][0].clone();
    run_command(p1, "vm pause small --wait");

    let cuts = count("trail_short");
    // The next refusal names this size.
    run_command(r1, &format!("authorization add {P_CAP} --quota 29M"));
    run_command(p1, "vm resume VM");
    until(p1, &["vm", "show", WORK], "the next refusal", |vm| vm.to_string().contains("quota of 29.0 MiB"));
    assert_eq!(r1.cli(list)["rows"][0], oldest);
    assert_eq!(count("trail_short"), cuts);
}

#[test]
fn changes_that_exceed_the_quota_leave_the_rewind_points_of_other_vms() {
    let story = Story::new(&["r1"], "minute_ms = 3000", "");
    let (r1, p1) = (story.r.first(), story.p.first());
    let events = |kind: &str| Vec::from_iter(r1.events().into_iter().filter(|event| event["kind"] == kind));
    run_command(p1, "vm pause VM --wait");
    make(p1, ("small", "20006"), &[]);
    eventually(LONG, "its replication", || {
        p1.try_cli(["vm", "enable", "small", "--to", R_CAP, "--recovery-points", "0", "--wait"])
    });
    let list = ["point", "list", "small", "--from", "1h"];
    let has_logs = |journal: &Value| journal["rows"].as_array().unwrap().iter().skip(1).any(|row| row["bytes"] != 0);
    let oldest = until(r1, &list, "its rewind points", has_logs)["rows"][0].clone();
    run_command(p1, "vm pause small --wait");

    run_command(r1, &format!("authorization add {P_CAP} --quota 1G"));
    let used = r1.cli(["authorization", "list"])[0]["quota_use"]["used_bytes"].as_u64().unwrap();
    run_command(r1, &format!("authorization add {P_CAP} --quota {}", used + (6 << 20)));
    let disk = fs::File::options().write(true).open(story.folder.join("vda.raw")).unwrap();
    disk.write_all_at(&random_bytes(12 << 20, 1), 4 << 20).unwrap();
    drop(disk);
    run_command(p1, "vm resume VM");
    eventually(LONG, "the changes to wait", || !events("replica_waits").is_empty());

    let small = r1.cli(["vm", "show", "small"])["uuid"].clone();
    assert!(small.is_string() && events("trail_short").iter().all(|event| event["vm"] != small));
    assert_eq!(r1.cli(list)["rows"][0], oldest);
}

#[test]
fn changes_that_fit_the_quota_without_the_rewind_points_of_other_vms_take_their_place() {
    let story = Story::new(&["r1"], "minute_ms = 3000", "");
    let (r1, p1) = (story.r.first(), story.p.first());
    let disk = VmFolder::new("big").disk("vda", 8 << 20, 5).create_in(&p1.vm_path()).unwrap().join("vda.raw");
    eventually(LONG, "its replication", || {
        p1.try_cli(["vm", "enable", "big", "--to", R_CAP, "--recovery-points", "0", "--wait"])
    });
    run_command(p1, "vm pause big --wait");
    (1..=8).for_each(|version| drop(story.write(version)));
    run_command(p1, "vm pause VM --wait");

    // Staging and applying the changes takes 12 MiB, and the other VM's logs have 16 MiB.
    run_command(r1, &format!("authorization add {P_CAP} --quota 1G"));
    let used = || r1.cli(["authorization", "list"])[0]["quota_use"]["used_bytes"].as_u64().unwrap();
    let quota = used() + (4 << 20);
    run_command(r1, &format!("authorization add {P_CAP} --quota {quota}"));
    let content = random_bytes(6 << 20, 6);
    fs::File::options().write(true).open(&disk).unwrap().write_all_at(&content, 0).unwrap();
    run_command(p1, "vm resume big");
    r1.wait_for_new_points(LONG, "big");
    let restored = tempfile::tempdir().unwrap();
    run_command(r1, &format!("point export big {}", restored.path().display()));
    assert!(fs::read(restored.path().join("vda.raw")).unwrap().starts_with(&content));
    eventually(LONG, "the journals to give way", || findings(r1).contains("trail_short") && used() <= quota);
}

#[test]
fn write_flood_on_one_vm_prunes_no_recovery_points_of_other_vms_if_merging_frees_enough_space() {
    let (r, p) = sites(&["r1"], "minute_ms = 3000");
    let (r1, p1) = (r.first(), p.first());
    let disk = workload("").create_in(&p1.vm_path()).unwrap().join("vda.raw");
    let flood = |version| {
        fs::File::options()
            .write(true)
            .open(&disk)
            .unwrap()
            .write_all_at(&random_bytes(12 << 20, version), 4 << 20)
            .unwrap()
    };
    flood(0);
    runs(p1);
    run_command(r1, "settings set rewind=1h keep_days=0");
    run_command(p1, &format!("vm enable VM --to {R_CAP} --recovery-points 0 --wait"));
    flood(1);
    goes_on(r1);
    run_command(p1, "vm pause VM --wait");
    make(p1, ("small", "20006"), &[]);
    eventually(LONG, "its replication", || {
        p1.try_cli(["vm", "enable", "small", "--to", R_CAP, "--recovery-points", "0", "--wait"])
    });
    let list = ["point", "list", "small", "--from", "1h"];
    let oldest = until(r1, &list, "its trail", |journal| journal["ticks"].as_u64() > Some(3))["rows"][0].clone();
    run_command(p1, "vm pause small --wait");

    // The flood's log frees 12 MiB, and the merge of its overlay another 12.
    let used = || -> u64 {
        let listed = std::process::Command::new("du").args(["-s", "-B1"]).arg(r1.storage_path()).output().unwrap();
        String::from_utf8(listed.stdout).unwrap().split('\t').next().unwrap().parse().unwrap()
    };
    let quota = used() - (16 << 20);
    run_command(r1, &format!("authorization add {P_CAP} --quota {quota}"));
    eventually(LONG, "the merge", || used() < quota);
    assert_eq!(r1.cli(list)["rows"][0], oldest);
}
