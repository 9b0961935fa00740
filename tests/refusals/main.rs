//! Invalid input to real agents: each error names the field, the value and a remedy, and changes nothing (R12).

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod agent_startup;
mod disk_space;
mod network;
mod policy;
mod small_disk;
mod tokens;
mod vms;

use std::time::Duration;

use landfall_kit::process::{Cluster, ClusterBuilder, Failure, Node};

/// The deadline for quick events.
const SOON: Duration = Duration::from_secs(30);
/// The deadline for an election or an initial replication on a busy machine.
const LONG: Duration = Duration::from_secs(60);

/// The program under test.
const LANDFALL: &str = env!("CARGO_BIN_EXE_landfall");

/// A cluster called `name` whose nodes replicate at short intervals.
fn cluster(name: &str, nodes: &[&str]) -> ClusterBuilder {
    Cluster::named(LANDFALL, name).quick_nodes(nodes)
}

/// Asserts that the command fails with this exit status, code and field, and with a remedy.
#[track_caller]
fn refused<'a>(
    node: &Node,
    call: impl IntoIterator<Item = &'a str>,
    (exit, code, field): (i32, &str, &str),
) -> Failure {
    let call: Vec<&str> = call.into_iter().collect();
    match node.try_cli(call.iter().copied()) {
        Ok(answer) => panic!("`{}` at {} was not refused: {answer}", call.join(" "), node.name()),
        Err(failure) => {
            assert_eq!(
                (failure.exit, failure.code.as_str(), failure.field.as_deref()),
                (exit, code, Some(field)),
                "{failure}"
            );
            assert!(failure.remedy.as_ref().is_some_and(|remedy| !remedy.is_empty()), "no remedy: {failure:?}");
            failure
        }
    }
}

/// Asserts that the command line itself rejects the argument `value`.
#[track_caller]
fn mistyped<'a>(node: &Node, call: impl IntoIterator<Item = &'a str>, value: &str) -> Failure {
    match node.try_cli(call) {
        Ok(answer) => panic!("'{value}' was not refused: {answer}"),
        Err(failure) => {
            assert_eq!((failure.exit, failure.code.as_str()), (2, "usage"), "{failure}");
            assert!(failure.field.is_some(), "no field: {failure:?}");
            assert!(failure.message.contains(&format!("'{value}'")), "the value is named: {failure}");
            assert!(failure.message.contains("use ") || failure.remedy.is_some(), "no remedy: {failure:?}");
            failure
        }
    }
}

/// Returns the code, field and message of each JSON error that a command printed.
fn failures(answer: &landfall_kit::process::Answer) -> Vec<(String, String, String)> {
    let failure = |line: &str| {
        let value: serde_json::Value = serde_json::from_str(line).ok()?;
        let text = |key: &str| value["error"][key].as_str().unwrap_or_default().to_owned();
        assert!(!text("remedy").is_empty(), "no remedy: {line}");
        Some((text("code"), text("field"), text("message")))
    };
    answer.stderr.lines().filter_map(failure).collect()
}
