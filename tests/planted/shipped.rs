//! Only the tests' build has the switch, and all test commands share that build.

use std::collections::BTreeSet;
use std::process::Command;

/// The features that a build of the root package turns on.
fn features(kinds: &str) -> String {
    cargo_tree(&["-p", "landfall", "-e", kinds])
}

fn cargo_tree(arguments: &[&str]) -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(env!("CARGO_MANIFEST_DIR"));
    cargo.args(["tree", "--locked", "--offline", "--prefix", "none"]).args(arguments);
    let told = cargo.output().unwrap();
    assert!(told.status.success(), "{}", String::from_utf8_lossy(&told.stderr));
    String::from_utf8_lossy(&told.stdout).into_owned()
}

#[test]
fn release_binary_is_built_without_the_bug_injection_feature() {
    let shipped = features("normal,build,features");
    assert!(shipped.contains("landfall-proto"), "{shipped}");
    assert!(!shipped.contains("feature \"planted\""), "{shipped}");
    assert!(features("all,features").contains("feature \"planted\""), "the look above could not fail");
}

/// Otherwise `cargo test` and `cargo run --example` would rebuild every crate after `./test`.
#[test]
fn root_package_is_tested_with_the_same_features_as_the_workspace() {
    let [root, workspace] = ["--package=landfall", "--workspace"].map(|selection| {
        let tree = cargo_tree(&[selection, "--format", "{p} {f}"]);
        tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect::<BTreeSet<_>>()
    });
    let differing: Vec<_> = root.difference(&workspace).collect();
    assert!(differing.is_empty(), "add the missing features to the root's dev-dependencies: {differing:#?}");
}
