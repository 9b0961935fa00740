//! Landfall as it is installed and watched: packages under systemd, metrics, notices, the terminal, the page.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod monitoring;
mod notices;
#[allow(dead_code, reason = "the tests of failovers use more of it")]
#[path = "../failover/stage.rs"]
mod stage;
mod terminal;

use std::path::{Path, PathBuf};
use std::process::Command;

use landfall_kit::say_skipped;
use landfall_vm::config::NodeFile;
use stage::LANDFALL;

/// What `./test --all` has fetched.
const FETCHED: &str = env!("CARGO_TARGET_TMPDIR");

/// The path of a program; none, said loudly, if it is missing.
fn program(test: &str, name: &str) -> Option<PathBuf> {
    let found =
        std::env::split_paths(&std::env::var_os("PATH")?).map(|folder| folder.join(name)).find(|path| path.exists());
    if found.is_none() {
        say_skipped(test, &format!("it needs {name}"));
    }
    found
}

#[track_caller]
fn succeeds(command: &mut Command) {
    assert!(command.status().unwrap().success(), "{command:?}");
}

#[test]
fn the_page_leads_through_a_lost_site_and_home_again() {
    let (test, modules) = ("the page", format!("{FETCHED}/operations/node_modules"));
    let Some((chromium, tsc)) = program(test, "chromium").zip(program(test, &format!("{modules}/.bin/tsc"))) else {
        return;
    };
    let strictly = ["--noEmit", "--allowJs", "--checkJs", "--strict", "--target", "es2022", "agent/api/page/page.js"];
    succeeds(Command::new(tsc).args(strictly));
    let mut node = Command::new("node");
    node.args(["tests/operations/page.cjs", LANDFALL]).arg(chromium).arg(format!("{FETCHED}/operations/pictures"));
    succeeds(node.env("NODE_PATH", modules));
}

#[test]
fn a_guest_outlives_all_that_happens_to_the_packages() {
    let (system, guest) = (format!("{FETCHED}/operations/system"), format!("{FETCHED}/libvirt/packages"));
    let has_groups = std::fs::read_to_string("/proc/mounts").unwrap().contains(" cgroup2 rw");
    if !rustix::process::geteuid().is_root()
        || !has_groups
        || !Path::new(&system).exists()
        || !Path::new(&guest).exists()
    {
        return say_skipped(
            "the packages",
            "they need root, control groups, and the fresh system that ./test --all makes",
        );
    }
    let work = tempfile::Builder::new().prefix("landfall-boxes-").tempdir_in(FETCHED).unwrap();
    let mut script = Command::new("unshare");
    script.args(["--mount", "--net", "tests/operations/packages.sh", &system, &guest]).arg(work.path());
    succeeds(script.env("PROGRAM", std::env::var("LANDFALL_PACKAGED").as_deref().unwrap_or(LANDFALL)));
}

#[test]
fn the_sample_file_is_valid_with_all_its_keys_and_the_manual_has_each() {
    let file = Path::new("packaging/files/usr/share/doc/landfall/examples/landfall.toml");
    let (sample, manual) = (std::fs::read_to_string(file).unwrap(), include_str!("../../docs/configuration.md"));
    let whole = sample.replace("\n#", "\n");
    assert!(NodeFile::parse(file, &sample).unwrap().metrics.is_none());
    assert!(NodeFile::parse(file, &whole).unwrap().metrics.is_some());
    for key in whole.parse::<toml::Table>().unwrap().keys() {
        assert!(manual.contains(&format!("| `{key}")), "{key}");
    }
}
