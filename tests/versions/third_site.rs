//! A third site is refused while any of the three sites runs a release without that feature.

use std::fs;
use std::path::Path;
use std::process::Command;

use landfall_kit::process::{Cluster, Node, pair_as_third_site};
use landfall_proto::feature;
use serde_json::{Value, json};

use crate::stage::{NEW, WORK, partners_below, quick, replicate, settled_level, wait_for_new_points};

const SITES: [(&str, &str, &str); 3] =
    [("Home", "home.example.test", "p1"), ("Near", "near.example.test", "n1"), ("Far", "far.example.test", "f1")];
const HOME: usize = 0;

/// Asserts that an older Home refuses `command` from its own CLI, and from this version's.
fn assert_unknown_at(home: &Node, command: &[&str]) {
    let answer = home.call(command.iter().copied());
    assert!(answer.code == Some(2) && answer.stderr.contains("--extend-to"), "{answer}");
    let output = Command::new(NEW).args(command).args(["-o", "json"]).env("LANDFALL_SOCKET", home.socket()).output();
    let output = output.unwrap();
    assert!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains("no_such_route"),
        "{output:?}"
    );
}

fn assert_refused_with_older_site(old: &Path, older: usize) {
    println!("{} runs {}", SITES[older].0, old.display());
    let [home, near, far] = [0, 1, 2].map(|site| {
        let ((name, cap, host), program) = (SITES[site], if site == older { old } else { Path::new(NEW) });
        let cluster = Cluster::of(program, name, cap).spec(quick(host)).start();
        // The refusal must not be due to a level that is still rising.
        settled_level(cluster.first());
        cluster
    });
    replicate(&home, &near);
    pair_as_third_site(&home, &near, &far);

    let protect = ["site", "protect", "--to", near.cap(), "--extend-to", far.cap(), "--yes"];
    for command in [&protect[..], &["vm", "set", WORK, "--extend-to", far.cap()]] {
        if older == HOME {
            assert_unknown_at(home.first(), command);
            continue;
        }
        let refused = home.first().try_cli(command.iter().copied()).unwrap_err();
        assert_eq!((refused.exit, refused.code.as_str()), (3, "older_version"), "{refused}");
        assert!(refused.message.contains(&format!("{} has an older version", SITES[older].1)), "{refused}");
    }

    wait_for_new_points(near.first());
    assert_eq!(home.first().cli(["site", "status"])["protection"], Value::Null);
    assert!(home.first().events().iter().all(|event| event["kind"] != "third_site"));
    assert!(!near.first().data_dir().join("forwarders").exists());
    assert_eq!(far.first().cli(["vm", "list"]), json!([]));
    let shown = home.first().cli(["vm", "show", WORK]);
    let replica = far.first().storage_path().join(shown["uuid"].as_str().unwrap());
    assert!(!fs::exists(replica).unwrap(), "Far has a replica");
}

#[test]
fn extending_is_refused_and_changes_nothing_if_any_of_the_three_sites_is_older() {
    let Some(old) = partners_below(feature::EXTENSIONS, "a third site between versions").pop() else { return };
    (0..SITES.len()).for_each(|older| assert_refused_with_older_site(&old, older));
}
