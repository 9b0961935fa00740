//! The pages under docs/ say what the program does.

use std::collections::BTreeSet;

use serde::Serialize;

use super::*;
use landfall_api::shapes::settings::SettingsEvent;
use landfall_api::shapes::{Failure, samples};

/// Set to anything, makes these tests write their pages instead of comparing them.
const WRITE: &str = "LANDFALL_WRITE_DOCS";

fn path(page: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(page)
}

fn read(page: &str) -> String {
    std::fs::read_to_string(path(page)).unwrap_or_default()
}

fn compare(page: &str, expected: &str) {
    if std::env::var_os(WRITE).is_some() {
        std::fs::write(path(page), expected).unwrap();
    }
    assert!(read(page) == expected, "docs/{page} does not match the program: run this test with {WRITE}=1");
}

/// The text between backticks.
fn code(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter(|line| !line.starts_with("```")).flat_map(|line| line.split('`').skip(1).step_by(2))
}

/// The JSON of `shape`, a field of the outermost object a line.
fn json<T: Serialize>(shape: &T) -> String {
    let mut text = String::new();
    for line in serde_json::to_string_pretty(shape).unwrap().lines() {
        let inner = line.trim_start();
        let nested = line.len() - inner.len() > 2 || (line.starts_with("  ") && inner.starts_with([']', '}']));
        let opens = text.ends_with(['[', '{']) || inner.starts_with([']', '}']);
        text.push_str(if !nested {
            "\n"
        } else if opens {
            ""
        } else {
            " "
        });
        text.push_str(if nested { inner } else { line });
    }
    text.trim_start().to_owned()
}

/// The fields of `detail` that `status` has not.
fn details<T: Serialize, S: Serialize>(detail: &T, status: &S) -> String {
    let status = serde_json::to_value(status).unwrap();
    let mut detail = serde_json::to_value(detail).unwrap();
    detail.as_object_mut().unwrap().retain(|field, _| status.get(field).is_none());
    json(&detail)
}

fn example(name: &str) -> String {
    match name {
        "failure" => json(&Failure::from(Refusal::invalid("frequency", "31", "use 5, 15, 30, 300 or 900 seconds"))),
        "change" => json(&SettingsEvent::of_revision(samples::settings().revision, samples::changes()).last().unwrap()),
        "event" => json(&samples::event()),
        "vm_service_status" => json(&samples::vm_service_status()),
        "cluster_status" => json(&samples::cluster_status()),
        "broker_status" => json(&samples::broker_status()),
        "broker_moved" => json(&samples::broker_moved()),
        "cluster_recovered" => json(&samples::cluster_recovered()),
        "cluster_rotation" => json(&samples::cluster_rotation()),
        "cluster_left" => json(&samples::cluster_left()),
        "node_drained" => json(&samples::node_drained()),
        "token_created" => json(&samples::token_created()),
        "token_status" => json(&samples::token_status()),
        "node_status" => json(&samples::node_status()),
        "node_detail" => details(&samples::node_detail(), &samples::node_status()),
        "settings" => json(&samples::settings()),
        "settings_revision" => json(&samples::settings_revision()),
        "authorization" => json(&samples::authorization()),
        "peer_status" => json(&samples::peer_status()),
        "vm_status" => json(&samples::vm_status()),
        "vm_detail" => details(&samples::vm_detail(), &samples::vm_status()),
        "location" => json(&samples::location()),
        "point" => json(&samples::point()),
        "proof" => json(&samples::proof()),
        "exported" => json(&samples::exported()),
        "difference" => json(&samples::difference()),
        "seeded" => json(&samples::seeded()),
        "failover_status" => json(&samples::failover_status()),
        "storage_list" => json(&samples::storage_list()),
        "doctor_report" => json(&samples::doctor_report()),
        "network_status" => json(&samples::network_status()),
        "network_rule" => json(&samples::network_rule()),
        "failover_plan" => json(&samples::failover_plan()),
        "site_status" => json(&samples::site_status()),
        "run_status" => json(&samples::run_status()),
        other => panic!("docs/api.md asks for an example of {other}"),
    }
}

#[test]
fn the_examples_of_the_api_page_are_the_shapes() {
    let page = read("api.md");
    let (mut filled, mut inside, mut count) = (String::new(), false, 0);
    for line in page.lines() {
        if let Some(name) = line.strip_prefix("<!-- example: ").and_then(|rest| rest.strip_suffix(" -->")) {
            filled.push_str(&format!("{line}\n```json\n{}\n```\n", example(name)));
            (inside, count) = (true, count + 1);
        } else if !inside {
            filled.push_str(&format!("{line}\n"));
        } else if line == "```" {
            inside = false;
        }
    }
    assert_eq!(count, 35, "an example was lost");
    compare("api.md", &filled);
}

#[test]
fn the_routes_of_the_api_page_are_those_that_are_served() {
    let (agent, page) = (Agent::start(), read("api.md"));
    let methods = ["GET ", "POST ", "PUT ", "PATCH ", "DELETE "];
    let table = page.lines().filter(|line| line.starts_with("| `"));
    let routes: BTreeSet<&str> = table
        .flat_map(code)
        .filter(|code| methods.iter().any(|method| code.starts_with(method)) && code.contains("/v1/"))
        .collect();
    assert_eq!(routes.len(), 79, "as many as the trait has operations");
    for route in routes {
        let (method, path) = route.split_once(' ').unwrap();
        let path = path.replace("{id}", "000000000000001f").replace("{node}", "r1").replace("{vm}", "web");
        let path = path.replace("{primary}", "p.contoso.com").replace("{cap}", "p.contoso.com").replace("{run}", "7");
        let client = landfall_api::client::Client::new(agent.socket.clone());
        let asked = agent.runtime.block_on(async {
            if path.ends_with("/watch") || path.ends_with("/events") {
                return client.feed(&path).await.map(drop);
            }
            let patience = landfall_api::client::Patience::Quick;
            client.send(method.parse().unwrap(), &path, None::<&()>, patience).await.map(drop)
        });
        if let Err(refusal) = asked {
            // An operation that the fake leaves to its default knows no VM.
            let is_served = refusal.code == "invalid_body" || refusal.field.as_deref() == Some("vm");
            assert!(is_served, "{route}: {refusal}");
        }
    }
}

#[test]
fn every_command_in_the_pages_parses() {
    let command = super::super::command(&Recorded::default());
    let mut count = 0;
    let page = read("hyper-v-cmdlets.md");
    // A bare noun is talked about, not given.
    for line in code(&page).filter(|code| code.starts_with("landfall ") && code.split(' ').count() > 2) {
        let words = line.replace("TOKEN", "t");
        if let Err(error) = command.clone().try_get_matches_from(words.split(' ')) {
            panic!("docs/hyper-v-cmdlets.md: {line}: {error}");
        }
        count += 1;
    }
    assert!(count > 40, "{count}");
}

/// Where the cmdlets page must say something: every replication cmdlet of Hyper-V, and the broker role.
const CMDLETS: &str = "Add-ClusterServerRole Add-ClusterGroup Add-ClusterResource Add-ClusterResourceDependency \
    Start-ClusterGroup Get-VMReplicationServer Set-VMReplicationServer Test-VMReplicationConnection \
    New-VMReplicationAuthorizationEntry Get-VMReplicationAuthorizationEntry Set-VMReplicationAuthorizationEntry \
    Remove-VMReplicationAuthorizationEntry Enable-VMReplication Set-VMReplication Get-VMReplication Remove-VMReplication \
    Start-VMInitialReplication Stop-VMInitialReplication Import-VMInitialReplication Suspend-VMReplication \
    Resume-VMReplication Stop-VMReplication Start-VMFailover Stop-VMFailover Complete-VMFailover Measure-VMReplication \
    Reset-VMReplicationStatistics Set-VMNetworkAdapterFailoverConfiguration Get-VMNetworkAdapterFailoverConfiguration \
    Set-VMNetworkAdapter";

#[test]
fn every_replication_cmdlet_has_its_row() {
    let page = read("hyper-v-cmdlets.md");
    let named: BTreeSet<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split(" | ").next())
        .flat_map(code)
        .filter_map(|code| code.split(' ').next())
        .collect();
    for cmdlet in CMDLETS.split_whitespace() {
        assert!(named.contains(cmdlet), "{cmdlet}");
    }
}

#[test]
fn the_command_page_is_current() {
    let mut page = "\
# The command line

    landfall NOUN VERB ...

Any node accepts any command for its cluster.

- `<VM>` is a name that only one VM has, a UUID, or the first 8 digits of one.
- `<CAP>` is a paired cluster: its name in upper or lower case (`cluster init --name`), or its CAP. `peer list` shows both.
- `--wait` waits until the work is done; without it, a command returns once the work has begun. `--timeout` does the
  same with another limit than the command's default (s, m, h, d).
- A flag without a value is off unless it is given.

## Output

On a terminal, a command says what happened and what comes next, and times are local. A pipe gets every row and
column, with times in UTC. Data goes to standard output, messages go to standard error. If standard output is not a
terminal, or `-o json` is given, a failure is one JSON object on standard error,
`{\"error\": {class, code, message, field, remedy}}`; otherwise it is text.

Exit codes: 0 done, 1 failed, 2 usage, 3 refused for safety, 4 not found, 5 no quorum or unreachable.

## Options of every command

- `--socket <PATH>`: The socket of the agent to ask. Default: `LANDFALL_SOCKET`, else `/run/landfall/landfall.sock`.
- `-o json`: Prints the agent's answer as one line of JSON ([shapes](api.md#shapes)).
- `--wide`: Shows every row, column and finding on a terminal, too.

<!-- Written from the declarations in agent/cli/src; a test fails when the two differ. -->
"
    .to_owned();
    let mut command = super::super::command(&Recorded::default()).bin_name("landfall");
    command.build();
    describe(&command, &mut page);
    compare("cli.md", &page);
}

fn describe(command: &clap::Command, page: &mut String) {
    let verbs: Vec<_> = command.get_subcommands().filter(|verb| !verb.is_hide_set()).collect();
    if !verbs.is_empty() {
        for verb in verbs {
            describe(verb, page);
        }
        return;
    }
    let usage = command.clone().render_usage().to_string().replace("Usage: ", "").replace(" [OPTIONS]", "");
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    page.push_str(&format!("\n## {}\n\n    {usage}\n\n{about}.\n", command.get_bin_name().unwrap_or_default()));
    // The head of the page explains these once.
    let common = ["socket", "output", "wide", "help", "version", "vm", "wait"];
    let shown = |argument: &&clap::Arg| !argument.is_hide_set() && !common.contains(&argument.get_id().as_str());
    let waits = command.get_arguments().any(|argument| argument.get_id() == "wait");
    for (at, argument) in command.get_arguments().filter(shown).enumerate() {
        let help = argument.get_help().map(ToString::to_string).unwrap_or_default();
        page.push_str(if at == 0 { "\n" } else { "" });
        page.push_str(&match help.rsplit_once("Default: ").filter(|_| waits && argument.get_id() == "timeout") {
            Some((_, default)) => format!("- `--wait`, `{argument}`: Default limit: {default}\n"),
            None => format!("- `{argument}`: {}\n", help.replace(" Default: off.", "").replace(" Default: off", "")),
        });
    }
}
