//! Tests confirmation prompts, which appear on a terminal but not in scripts.

use super::*;
use landfall_api::shapes::samples;

const REMOVE: [&str; 3] = ["authorization", "remove", "*.contoso.com"];

/// Runs the command interactively with `answer` as input. Also returns the operations that it called.
fn run_interactively(agent: &Agent, answer: &str, arguments: &[&str]) -> (CommandOutput, Vec<&'static str>) {
    let done = landfall(Reader::Person, answer, &agent.at(arguments));
    (done, agent.calls().into_iter().map(|(operation, _)| operation).collect())
}

#[test]
fn interactive_deauthorization_lists_affected_vms_and_needs_confirmation() {
    let agent = Agent::start();
    for no in ["", "\n", "n\n", "yess\n"] {
        let (done, asked) = run_interactively(&agent, no, &REMOVE);
        assert_eq!((done.code, asked), (3, vec!["authorization_preview"]), "{no:?}: {}", done.err);
        assert!(done.err.contains("Replication will stop for VirtualMachine_Workload"), "{}", done.err);
        assert!(done.err.contains("nothing was changed") && done.err.contains("--yes"), "{}", done.err);
    }
    for yes in ["y\n", "YES\n"] {
        let (done, asked) = run_interactively(&agent, yes, &REMOVE);
        assert_eq!((done.code, asked), (0, vec!["authorization_preview", "authorization_remove"]), "{}", done.err);
    }
}

#[test]
fn confirmation_is_skipped_for_scripts_json_output_and_yes_flag() {
    let agent = Agent::start();
    assert_eq!((agent.ask(&REMOVE).code, agent.calls().len()), (0, 1));
    let (done, asked) = run_interactively(&agent, "", &[&REMOVE[..], &["--yes"]].concat());
    assert_eq!((done.code, asked), (0, vec!["authorization_remove"]));
    let (done, asked) = run_interactively(&agent, "", &[&REMOVE[..], &["-o", "json"]].concat());
    assert_eq!((done.code, asked), (0, vec!["authorization_remove"]), "what wants JSON is a script");
    let (done, _) = run_interactively(&agent, "", &[&REMOVE[..], &["--dry-run"]].concat());
    assert!(done.code == 0 && done.out.starts_with("WOULD STOP"), "{done:?}");
}

#[test]
fn interactive_peer_removal_lists_affected_vms_and_needs_confirmation() {
    let agent = Agent::start();
    let cap = samples::vm_status().connection_point.unwrap();
    let remove = ["peer", "remove", cap.as_str()];
    let (done, asked) = run_interactively(&agent, "n\n", &remove);
    assert_eq!((done.code, asked), (3, vec!["vm_hops", "vm_list"]), "{}", done.err);
    assert!(done.err.contains("Replication will stop for VirtualMachine_Workload"), "{}", done.err);
    let (done, asked) = run_interactively(&agent, "y\n", &remove);
    assert_eq!((done.code, asked), (0, vec!["vm_hops", "vm_list", "peer_remove"]), "{}", done.err);
    let (done, asked) = run_interactively(&agent, "n\n", &["peer", "remove", "other.contoso.com"]);
    assert!(done.code == 3 && done.err.contains("No VM is replicated to or from this peer"), "{asked:?} {}", done.err);
    let (done, asked) = run_interactively(&agent, "", &[&remove[..], &["--yes"]].concat());
    assert_eq!((done.code, asked), (0, vec!["vm_hops", "peer_remove"]), "{}", done.err);
    assert_eq!((agent.ask(&remove).code, agent.calls().len()), (0, 2), "a script is not asked");
}
