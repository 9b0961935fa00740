//! Programs that follow the last release's documentation compile and run unchanged.
//!
//! `released` has that release's examples and its `openapi.json`. The examples are examples of this package too, so
//! that cargo builds them with the tests. Only those that need no other process run here.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod openapi;

use std::path::PathBuf;
use std::process::Command;

/// Runs an example, which must succeed, and returns its output.
fn run(example: &str) -> String {
    let program = PathBuf::from(env!("CARGO_BIN_EXE_landfall")).with_file_name("examples");
    let answer = Command::new(program.join(example)).output().unwrap_or_else(|error| panic!("{example}: {error}"));
    assert!(answer.status.success(), "{example}: {}", String::from_utf8_lossy(&answer.stderr));
    String::from_utf8(answer.stdout).unwrap()
}

#[test]
fn released_example_still_runs_the_agent_as_a_library() {
    assert!(run("released_embed_agent").starts_with("Example: owner Some("));
}

#[test]
fn released_example_still_plugs_in_a_custom_vm_backend() {
    let printed = run("released_own_vm_service");
    assert!(printed.contains("Example_VM is Disabled on Some("), "{printed}");
}

#[test]
fn frozen_files_are_those_of_the_last_release() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let git = |arguments: &[&str]| {
        let answer = Command::new("git").current_dir(&root).args(arguments).output().ok()?;
        answer.status.success().then(|| String::from_utf8(answer.stdout).unwrap())
    };
    let (_, releases) = include_str!("../versions/build").lines().find_map(|line| line.split_once("set -- ")).unwrap();
    let commit = releases.split(' ').next_back().unwrap();
    let Some(files) = git(&["ls-tree", "--name-only", commit, "examples/", "docs/openapi.json"]) else {
        return landfall_kit::say_skipped("the files of the last release", "this clone lacks its commit");
    };
    for file in files.lines() {
        let frozen = root.join("tests/embedding/released").join(file.rsplit('/').next().unwrap());
        let is_unchanged = std::fs::read_to_string(&frozen).ok() == git(&["show", &format!("{commit}:{file}")]);
        assert!(is_unchanged, "{} is not {file} of {commit}", frozen.display());
    }
}
