//! Programs that were written against a release compile and run as they are.
//!
//! `released` has each version of the examples once, unchanged but for a line that allows old names. Those of the first release
//! are examples of this package too, so that cargo builds them with the tests. Only those that need no other
//! process run here.
//! The script `api` compares the rest of the public API.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

use std::path::PathBuf;
use std::process::Command;

// The only example that later releases have changed. As a module it is checked without linking another program.
#[allow(dead_code, reason = "it only has to compile")]
#[path = "released/ask_cap_47ecfc9.rs"]
mod ask_cap_47ecfc9;

/// Runs an example, which must succeed, and returns its output.
fn run(example: &str) -> String {
    // target/<profile>/deps/<this program>
    let own = std::env::current_exe().unwrap();
    let program: PathBuf = own.ancestors().nth(2).expect("a test program lies in its target folder").join("examples");
    let answer = Command::new(program.join(example)).output().unwrap_or_else(|error| panic!("{example}: {error}"));
    assert!(answer.status.success(), "{example}: {}", String::from_utf8_lossy(&answer.stderr));
    String::from_utf8(answer.stdout).unwrap()
}

#[test]
fn example_code_from_the_first_release_still_runs_the_agent_as_a_library() {
    assert!(run("released_embed_agent").starts_with("Example: owner Some("));
}

#[test]
fn example_code_from_the_first_release_still_plugs_in_a_custom_vm_backend() {
    let printed = run("released_own_vm_service");
    assert!(printed.contains("Example_VM is Disabled on Some("), "{printed}");
}

#[test]
fn examples_of_every_release_are_archived_unchanged() {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR"));
    let git = |arguments: &[&str]| {
        let answer = Command::new("git").current_dir(&root).args(arguments).output().ok()?;
        answer.status.success().then(|| String::from_utf8(answer.stdout).unwrap())
    };
    let code = |text: &str| text.lines().filter(|line| !line.contains("keep their old names")).collect::<String>();
    let files = std::fs::read_dir(root.join("tests/embedding/released")).unwrap();
    let kept: Vec<String> = files.map(|file| code(&std::fs::read_to_string(file.unwrap().path()).unwrap())).collect();
    let (_, releases) = include_str!("../versions/build").lines().find_map(|line| line.split_once("set -- ")).unwrap();
    for commit in releases.split(' ') {
        let Some(examples) = git(&["ls-tree", "--name-only", commit, "examples/"]) else {
            return landfall_kit::say_skipped("the examples of each release", "this clone lacks their commits");
        };
        for example in examples.lines() {
            let released = code(&git(&["show", &format!("{commit}:{example}")]).unwrap());
            assert!(kept.contains(&released), "tests/embedding/released lacks {example} of {commit}");
        }
    }
}
