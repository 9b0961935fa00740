//! The test hosts: nothing remains however a test ends. Also covers what survives a libvirtd crash.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use landfall_kit::power::{rerun, role};
use landfall_kit::process::eventually;

use crate::events::Events;
use crate::job::{Job, Reader};
use crate::machine::Machine;
use crate::site;

/// How long the kernel and `site.sh` may take to clear up on a busy machine.
const CLEARED_WITHIN: Duration = Duration::from_secs(30);

#[test]
fn killed_test_leaves_no_processes_or_files() {
    if role().is_some() {
        let Some(site) = site("the killed test", &["h1"]) else { return };
        let machine = Machine::running(&site, &site.hosts()[0], "left", &["vda"]);
        println!("FOLDER {}", machine.folder.parent().expect("the site's folder").display());
        std::thread::sleep(Duration::from_secs(600));
    }
    if !crate::can_run("nothing stays of a test that is killed") {
        return;
    }
    let mut test = rerun("hosts::killed_test_leaves_no_processes_or_files", "killed");
    let mut test = test.stdout(Stdio::piped()).spawn().expect("this test runs again");
    let told = BufReader::new(test.stdout.take().expect("a pipe"));
    // The test harness may already have printed the start of the line.
    let find = |line: String| line.split_once("FOLDER ").map(|(_, folder)| folder.to_owned());
    let folder = told.lines().map_while(Result::ok).find_map(find).expect("a folder");
    assert!(
        processes_of(&folder).len() >= 3,
        "libvirtd, QEMU and what holds the namespaces: {:?}",
        processes_of(&folder)
    );
    test.kill().expect("child process");
    test.wait().expect("child process");
    eventually(CLEARED_WITHIN, "all processes of the killed test to be gone", || {
        match processes_of(&folder).as_slice() {
            [] => Ok(()),
            left => Err(format!("{left:?}")),
        }
    });
    eventually(CLEARED_WITHIN, "its folder to be gone", || !Path::new(&folder).exists());
}

/// The kernel reuses the IDs of destroyed namespaces.
#[test]
fn test_host_teardown_does_not_kill_processes_that_reuse_its_namespace_id() {
    let Some(site) = site("what others start is left alone", &["h1"]) else { return };
    let host = &site.hosts()[0];
    host.kill_daemon();
    host.run("kill", &["-KILL", &host.nsenter_args()[1]]);
    let stranger = |_| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", "echo; exec cat"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut stranger = command.spawn().expect("unshare");
        BufReader::new(stranger.stdout.as_mut().expect("a pipe")).read_line(&mut String::new()).expect("a line");
        stranger
    };
    let strangers: Vec<_> = (0..32).map(stranger).collect();
    drop(site);
    for mut stranger in strangers {
        assert!(stranger.wait().expect("child process").success(), "it exited before the end of its input");
    }
}

/// Returns the processes that have a mount from under `folder`, or a path under it as an argument.
pub fn processes_of(folder: &str) -> Vec<String> {
    let all = fs::read_dir("/proc").expect("/proc").flatten().map(|entry| entry.path());
    let here = std::process::id().to_string();
    let numbers = all.filter(|path| {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        name.bytes().all(|byte| byte.is_ascii_digit()) && name != here
    });
    let text = |path: std::path::PathBuf| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let below = folder.trim_start_matches("/tmp");
    let told = numbers.map(|path| (text(path.join("cmdline")).replace('\0', " "), text(path.join("mountinfo"))));
    told.filter(|(arguments, mounts)| arguments.contains(folder) || mounts.contains(below))
        .map(|(arguments, _)| arguments)
        .collect()
}

#[test]
fn backup_job_survives_a_libvirtd_crash() {
    let Some(site) = site("an instant outlives the libvirtd that made it", &["h1"]) else { return };
    let host = &site.hosts()[0];
    let machine = Machine::running(&site, host, "orphan", &["vda"]);
    let mut events = Events::of(host);
    machine.begin(&Job::of(&["vda"]));
    let mut reader = Reader::of(&machine, "vda");
    host.kill_daemon();
    assert!(reader.reads("0"), "QEMU keeps running without libvirtd");
    events.wait_ended();
    host.start_daemon();
    host.wait_ready();
    assert!(host.virsh(&["domjobinfo", &machine.name]).contains("Backup"), "the restarted libvirtd must know the job");
    machine.end();
    assert!(!reader.reads("0"), "the view is still readable after the job has ended");
}
