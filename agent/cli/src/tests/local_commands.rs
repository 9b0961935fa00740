//! Tests the commands that need no agent: hooks, help and completions.

use landfall_proto::Class;

use super::*;

fn run_with_hooks(faults: Vec<Refusal>, arguments: &[&str]) -> (Vec<String>, CommandOutput) {
    let hooks = RecordingHooks { faults, ..RecordingHooks::default() };
    let (out, err) = (Stream::default(), Stream::default());
    let code = start(Reader::Script, "", arguments, &hooks, &out, &err);
    (hooks.calls.into_inner().unwrap(), CommandOutput { code, out: out.text(), err: err.text() })
}

#[test]
fn daemon_demo_and_guest_subcommands_are_dispatched_with_their_arguments() {
    for (arguments, call) in [
        (&["agent", "--config", "r1.toml"][..], "agent r1.toml"),
        (&["vm-service", "--config", "r1.toml"], "vm-service r1.toml"),
        (&["demo"], "Demo { disk: None, fast: false, libvirt: false, web: false }"),
        (
            &["demo", "--disk", "a.qcow2", "--fast"],
            "Demo { disk: Some(\"a.qcow2\"), fast: true, libvirt: false, web: false }",
        ),
        (&["guest", "write", "--rate", "5", "-o", "x"], "guest [\"write\", \"--rate\", \"5\", \"-o\", \"x\"]"),
    ] {
        let (calls, done) = run_with_hooks(vec![], arguments);
        assert_eq!((calls, done.code, done.err.as_str()), (vec![call.to_owned()], 0, ""), "{arguments:?}");
    }
}

#[test]
fn config_check_reports_all_errors_in_one_run() {
    let faults = vec![
        Refusal::new(Class::Usage, "unknown_key", "line 3: there is no key 'nod'").field("nod"),
        Refusal::invalid("listen", "x", "use ADDRESS:PORT"),
    ];
    let (_, done) = run_with_hooks(faults, &["config", "check", "r1.toml"]);
    assert_eq!((done.code, done.out.as_str(), done.err.lines().count()), (2, "", 2));
    for line in done.err.lines() {
        assert!(serde_json::from_str::<serde_json::Value>(line).unwrap()["error"]["code"].is_string());
    }
    let (calls, done) = run_with_hooks(vec![], &["config", "check", "r1.toml"]);
    assert_eq!((calls[0].as_str(), done.out.as_str()), ("config check r1.toml", "r1.toml: no fault found\n"));
    let (_, done) = run_with_hooks(vec![], &["config", "check", "r1.toml", "-o", "json"]);
    assert_eq!(done.out, "{\"file\":\"r1.toml\",\"valid\":true}\n");
}

#[test]
fn config_new_can_be_repeated_only_with_the_same_arguments() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("w1.toml").display().to_string();
    for (node, code) in [("w1", 0), ("w1", 0), ("w2", 3)] {
        let arguments = ["config", "new", &file, "--kind", "witness", "--address", "192.0.2.1", "--node", node];
        let (_, done) = run_with_hooks(vec![], &arguments);
        assert_eq!(done.code, code, "{}", done.err);
    }
    assert!(std::fs::read_to_string(&file).unwrap().contains("node = \"w1\""));
}

#[test]
fn help_goes_to_stdout_and_settings_set_help_lists_settings() {
    let (_, done) = run_with_hooks(vec![], &["settings", "set", "--help"]);
    assert_eq!((done.code, done.err.as_str()), (0, ""));
    assert!(done.out.contains("node_down_after  2s to 1h, default 5s"), "{}", done.out);
    let (_, done) = run_with_hooks(vec![], &["--help"]);
    assert!(done.out.contains("Exit codes: 0 done") && !done.out.contains("guest"), "{}", done.out);
    assert_eq!(run_with_hooks(vec![], &["--version"]).1.out, format!("landfall {}\n", env!("CARGO_PKG_VERSION")));
}

#[test]
fn bash_completions_include_subcommands_and_flags() {
    let (_, done) = run_with_hooks(vec![], &["completions", "bash"]);
    assert_eq!(done.code, 0);
    assert!(done.out.contains("authorization") && done.out.contains("--trust-group"));
}
