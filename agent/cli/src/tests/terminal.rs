//! Tests the short output on a terminal, and the use of peer names.

use landfall_api::shapes::failover::LossIfDied;
use landfall_api::shapes::next::{Need, NextStep, Phase};
use landfall_api::shapes::run::{Goal, RunStatus};
use landfall_api::shapes::vm::ReplicationState;
use landfall_api::shapes::{Utc, samples};
use landfall_proto::id::UnixMillis;
use landfall_proto::model::Side;
use serde_json::json;

use super::*;
use crate::table::ToText;

/// Every command that changes something, with words of its summary.
const CHANGES: &str = "
    cluster init --name C: already belongs to | cluster join T: has joined | cluster connect 10.1.0.2:7443: is connected
    cluster leave: has left | cluster recover --yes: Recovered site | cluster rotate-ca: has a new CA
    node drain r2: no longer accepts new replicas | node restore r2: r2 accepts new replicas
    node remove r2: was removed | broker move r2: is now the leader | token revoke 000000000000001f: is revoked
    settings set node_down_after=5s: node_down_after = 5s
    authorization add Cluster-P: may replicate | authorization remove Cluster-P --yes: has stopped for
    authorization add new.contoso.com: this primary is not paired yet
    peer accept C: `landfall authorization add Cluster-P` | peer remove Cluster-P --yes: no longer a peer
    peer connect Cluster-P 10.1.0.2:7443: is connected
    vm enable web --to Cluster-P: `landfall failover test web --wait` | vm set web --frequency 30: every 30s
    vm disable web: `landfall storage remove web` | vm pause web: `landfall vm resume web` | vm resume web: resumed
    vm pause a;b: `landfall vm resume 6f1c2a52-
    vm resync web: resync started | vm reset-statistics web: statistics reset | vm stop --all: No VMs are running
    vm move web --to r2: is on r2 | vm move web --to r1: has started
    vm seed export web /tmp/out: vm seed import web | vm seed import web /tmp/out: vm resume web
    point export web /tmp/out: Exported and verified | point export web /tmp/out: on r2:
    point verify web: r1: verified
    failover unplanned web --yes: after recovery point 41 (12s) | failover complete web: is running at this site
    failover resolve web --keep here --yes: This site keeps
    failover discard web --branch 0d --yes: Deleted the branch
    network set web --adapter net0 --ipv4 10.9.0.5/24: 10.9.0.5/ | network clear web --adapter net0: these addresses
    network map add 10.1.0.0/16 10.9.0.0/16: become | network map remove 10.1.0.0/16: no longer become
    storage remove web --yes: and freed
";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn terminal() -> Style {
    Style { width: Some(80), ..Style::default() }
}

fn next(need: Need, sentence: &str) -> Option<NextStep> {
    Some(NextStep { need, sentence: sentence.to_owned(), site: Side::Here, action: None, alternatives: Vec::new() })
}

#[test]
fn modifying_commands_print_short_summary_on_terminal_and_piped_format_with_wide_flag() {
    let agent = Agent::start();
    for (line, expected) in CHANGES.split(['\n', '|']).filter_map(|entry| entry.split_once(": ")) {
        let shown = agent.ask_as(Reader::Terminal, &words(line));
        println!("$ landfall {}\n{}", line.trim(), shown.out);
        assert!(shown.code == 0 && words(&shown.out).join(" ").contains(expected.trim()), "{line}: {shown:?}");
        assert!(shown.out.lines().count() <= 8 && shown.out.lines().all(|row| row.len() <= 80), "{line}");
        let wide = agent.ask_as(Reader::Terminal, &[&words(line)[..], &["--wide"]].concat());
        assert_eq!(wide.out, agent.ask(&words(line)).out, "{line}");
    }
}

#[test]
fn recovery_point_list_has_no_duplicate_lines_on_a_terminal_or_in_a_pipe() {
    let (agent, line) = (Agent::start(), words("point list web"));
    let (out, err) = (Stream::default(), Stream::default());
    let mut console =
        Console::new(Box::new(Cursor::new(Vec::new())), Box::new(out.clone()), Box::new(err), (true, true));
    console.style = Style { width: None, ..Style::for_terminal() };
    let arguments = ["landfall"].into_iter().chain(agent.at(&line)).map(OsString::from);
    assert_eq!(run(arguments, &mut console, &RecordingHooks::default()), 0);
    for text in [out.text(), agent.ask(&line).out] {
        let first_column: Vec<&str> = text.lines().filter_map(|row| row.split_whitespace().next()).collect();
        assert_eq!(first_column, ["POINT", "5"], "{text}");
    }
}

#[test]
fn peer_name_is_accepted_case_insensitively_in_place_of_dns_name() {
    let (agent, cap) = (Agent::start(), samples::peer_status().cap);
    for (line, place) in [
        ("vm enable web --to PEER", "/1/to"),
        ("authorization add PEER", "/primary"),
        ("authorization add PEER --trusted", "/0"),
        ("authorization remove PEER", ""),
        ("peer remove PEER", ""),
        ("network map add 10.1.0.0/16 10.9.0.0/16 --peer PEER", "/peer"),
        ("network map remove 10.1.0.0/16 --peer PEER", "/peer"),
    ] {
        for (typed, sent) in [("cLUSTER-p", cap.as_str()), ("unpaired.contoso.com", "unpaired.contoso.com")] {
            assert_eq!(agent.ask(&words(&line.replace("PEER", typed))).code, 0, "{line}");
            assert_eq!(agent.fake.take().pop().unwrap().1.pointer(place), Some(&json!(sent)), "{line}");
        }
        let unknown = agent.ask(&words(&line.replace("PEER", "Elsewhere")));
        assert!(unknown.code == 2 && unknown.err.contains(&format!("Cluster-P ({cap})")), "{line}: {unknown:?}");
        assert_eq!(agent.fake.take().into_iter().map(|call| call.0).collect::<Vec<_>>(), ["peer_list"], "{line}");
    }
}

#[test]
fn vm_show_prints_bandwidth_in_kbit_per_second_and_a_suggested_fix_only_once() {
    let mut vm = samples::vm_detail();
    // 3 MiB in ten minutes.
    vm.status.last_point_at = Some(Utc(UnixMillis(samples::at().0.0 + 600_000)));
    vm.status.next = next(Need::Due, "bring it up");
    vm.status.health_details[0].remedy = "bring it up".to_owned();
    let shown = vm.text(&terminal());
    assert!(shown.contains("bandwidth     41 kbit/s on average"), "{shown}");
    assert_eq!(shown.matches("bring it up").count(), 1, "{shown}");
    assert!(!["epoch", "frozen", " -\n", "vm show"].iter().any(|noise| shown.contains(noise)), "{shown}");
    // One change set at the start of a window has the changes of a whole interval.
    (vm.status.last_point_at, vm.testing_interval_ms) = (Some(samples::at()), None);
    vm.statistics.as_mut().unwrap().cycles = 1;
    assert!(vm.text(&terminal()).contains(" 838 kbit/s"));
}

#[test]
fn failover_status_suggests_a_next_action_only_if_the_agent_reports_one() {
    let mut status = samples::failover_status();
    status.next = None;
    let shown = status.text(&terminal());
    assert!(shown.starts_with("VirtualMachine_Workload is running at this site, on r1.\n"), "{shown}");
    assert!(!["right to run", "next", "now"].iter().any(|noise| shown.contains(noise)), "{shown}");
    status.next = next(Need::Waiting, "the guest is shutting down");
    assert!(status.text(&terminal()).ends_with("now         the guest is shutting down\n"));
}

#[test]
fn status_summary_counts_vms_by_replication_and_failover_state() {
    let vm = |phase| {
        let mut vm = samples::vm_status();
        (vm.phase, vm.state) = (phase, ReplicationState::Replicating);
        vm
    };
    let vms = [Phase::Sending, Phase::Branched, Phase::Test, Phase::Reversing, Phase::FailedOver, Phase::Returning];
    let vms = Vec::from(vms.map(Some).map(vm));
    assert_eq!(
        crate::noun::status::format_phase_counts(&vms),
        "1 sent, 0 received, 0 not replicated, 1 branched, 1 on test, 2 failed over, 1 catching up"
    );
    assert_eq!(vms.text(&terminal()).matches("replicating").count(), 1);
}

#[test]
fn plan_begins_with_what_is_left_out_and_prints_a_shared_note_once() {
    use landfall_api::shapes::run::{RunResult, RunState, RunVmStatus};

    let mut plan = RunStatus { goal: Goal::Failover, state: RunState::Planned, ..samples::run_status() };
    let sample = RunVmStatus { result: RunResult::Pending, notes: vec!["it is off".to_owned()], ..plan.vms[0].clone() };
    let vm = |name: &str, loss| RunVmStatus { name: name.to_owned(), loss_seconds: Some(loss), ..sample.clone() };
    let (result, words) = (RunResult::LeftOut, "left out: on request".to_owned());
    plan.vms = vec![vm("db", 5), vm("web", 300), RunVmStatus { result, words, notes: Vec::new(), ..vm("mail", 900) }];
    let text = plan.text(&terminal());
    assert!(text.starts_with("mail: left out: on request\nWorst data loss: 5m (web).\n\nORDER"), "{text}");
    assert!(text.contains("\ndb, web: it is off\n") && text.matches("it is off").count() == 1, "{text}");
}

#[test]
fn recovery_time_is_shown_only_for_test_or_real_failover_and_not_before_confirmation() {
    let shows_time = |run: &RunStatus| run.text(&terminal()).contains("Recovery time: 50s.");
    let run = |goal| RunStatus { goal, ..samples::run_status() };
    let goals = [Goal::Drill, Goal::Failover, Goal::Move, Goal::Failback, Goal::Restore];
    assert_eq!(goals.map(|goal| shows_time(&run(goal))), [true, true, false, false, false]);
    assert!(!shows_time(&RunStatus { confirm_with: Some(samples::run_status().from), ..run(Goal::Failover) }));
}

#[test]
fn failover_status_shows_long_data_loss_in_days_and_omits_an_equal_second_estimate() {
    let mut status = samples::failover_status();
    status.loss_seconds = Some(961 * 3600 - 20);
    status.loss_if_died = Some(LossIfDied { at: samples::at(), seconds: 961 * 3600 - 40 });
    let shown = status.text(&Style::default());
    assert!(shown.contains(" 40d01h\n") && !shown.contains("if only the link is down"), "{shown}");
    status.loss_if_died = Some(LossIfDied { at: samples::at(), seconds: 14 });
    let shown = status.text(&Style::default());
    assert!(shown.contains(" 14s if the VM's site failed") && shown.contains("; 40d01h if only the link"), "{shown}");
}

#[test]
fn site_protect_command_reports_already_replicated_vms_and_when_nothing_is_left_to_wait_for() {
    let agent = Agent::start();
    let output = |line| words(&agent.ask_as(Reader::Terminal, &words(line)).out).join(" ");
    let shown = output("site protect --yes");
    assert!(shown.contains("Unchanged: 1 VM with a replica, whose site and options stay as they are."), "{shown}");
    assert!(shown.contains("Next: follow initial replication"), "{shown}");
    // The sample site only receives VMs.
    let shown = output("site protect --yes --wait");
    assert!(shown.ends_with("there is nothing to wait for.") && !shown.contains("Next:"), "{shown}");
    let json = agent.ask(&words("site protect --yes --wait -o json"));
    assert!(serde_json::from_str::<serde_json::Value>(&json.out).is_ok() && json.err.is_empty(), "{json:?}");
}
