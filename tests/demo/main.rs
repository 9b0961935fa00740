//! `landfall demo` checks each of its steps itself, so its exit code is the verdict. This test also checks that it leaves
//! nothing behind.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a test fails by panicking")]

mod web;

use std::process::Command;
use std::time::Instant;

/// How many steps the demo has; the first is number 0.
const STEPS: usize = 21;

/// Processes that were started out of `folder`, by their command lines.
fn started_in(folder: &str) -> Vec<String> {
    let Ok(processes) = std::fs::read_dir("/proc") else { return Vec::new() };
    let lines = processes.flatten().filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
    lines.map(|line| String::from_utf8_lossy(&line).replace('\0', " ")).filter(|line| line.contains(folder)).collect()
}

#[test]
fn demo_passes_and_leaves_no_files_or_processes() {
    let folder = tempfile::tempdir().unwrap();
    let begun = Instant::now();
    let demo = Command::new(env!("CARGO_BIN_EXE_landfall"))
        .args(["demo", "--fast"])
        .env("TMPDIR", folder.path())
        .output()
        .unwrap();
    let (printed, failed) = (String::from_utf8_lossy(&demo.stdout), String::from_utf8_lossy(&demo.stderr));
    assert!(demo.status.success(), "{printed}\n{failed}");
    println!("the demo took {:.1} s", begun.elapsed().as_secs_f64());
    let steps = (0..).take_while(|step| printed.contains(&format!("\n{step}. "))).count();
    assert_eq!(steps, STEPS, "the number of steps:\n{printed}");
    // Ignores where the lines are wrapped.
    let words: Vec<&str> = printed.split_whitespace().collect();
    assert!(words.join(" ").contains("nothing was sent again"), "the second copy is not mentioned:\n{printed}");
    let left: Vec<_> = std::fs::read_dir(folder.path()).unwrap().flatten().map(|entry| entry.path()).collect();
    assert!(left.is_empty(), "files are left: {left:?}");
    let running = started_in(&folder.path().to_string_lossy());
    assert!(running.is_empty(), "processes are left: {running:#?}");
}
