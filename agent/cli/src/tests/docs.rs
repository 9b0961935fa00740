//! Tests that the documentation in docs/ matches the program.

use std::collections::BTreeSet;

use landfall_api::shapes::settings::SettingsEvent;
use landfall_api::shapes::{Failure, samples};
use serde::Serialize;

use super::*;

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

/// Formats `shape` as JSON, with one top-level field per line.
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

fn example(name: &str) -> String {
    match name {
        "failure" => json(&Failure::from(Refusal::invalid("frequency", "31", "use 5, 15, 30, 300 or 900 seconds"))),
        "change" => json(&SettingsEvent::of_revision(samples::settings().revision, samples::changes()).last().unwrap()),
        "event" => json(&samples::event()),
        "vm_service_status" => json(&samples::vm_service_status()),
        "vm_status" => json(&samples::vm_status()),
        other => panic!("docs/api.md asks for an example of {other}"),
    }
}

#[test]
fn api_doc_examples_match_serialized_samples() {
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
    assert_eq!(count, 5, "an example was lost");
    compare("api.md", &filled);
}

#[test]
fn openapi_document_is_current_and_names_only_existing_commands() {
    let description = landfall_api::openapi::description();
    compare("openapi.json", &format!("{description:#}\n"));
    let landfall = super::super::command(&RecordingHooks::default());
    for (path, methods) in description["paths"].as_object().unwrap() {
        for operation in methods.as_object().unwrap().values() {
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let named = parameters.filter(|one| one["in"] == "path").map(|one| one["name"].as_str().unwrap());
            let expected = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
            assert!(named.eq(expected), "{path}");
            let lines = code(operation["description"].as_str().unwrap());
            for line in lines.filter_map(|line| line.strip_prefix("landfall ")) {
                let mut words = line.split(' ').take_while(|word| word.starts_with(|first: char| first.is_lowercase()));
                assert!(words.try_fold(&landfall, |command, word| command.find_subcommand(word)).is_some(), "{line}");
            }
        }
    }
}

#[test]
fn every_command_and_flag_that_the_manual_names_exists() {
    let mut landfall = super::super::command(&RecordingHooks::default());
    landfall.build();
    let folders = ["..", ".", "tutorial", "planning", "operation", "disaster", "reference", "internals"];
    let files = folders.iter().flat_map(|folder| std::fs::read_dir(path(folder)).unwrap());
    let mut count = 0;
    for file in files.map(|entry| entry.unwrap().path()).filter(|file| file.extension().is_some_and(|end| end == "md"))
    {
        let page = std::fs::read_to_string(&file).unwrap();
        for line in page.split(['`', '\n', ';', '|']).filter_map(command_line) {
            assert_eq!(unknown_word(&landfall, line), None, "{}: landfall {line}", file.display());
            count += 1;
        }
    }
    assert!(count > 300, "{count}");
    assert_eq!(unknown_word(&landfall, "vm restore db --befor 14:03"), Some("--befor"));
    assert_eq!(unknown_word(&landfall, "site failbak"), Some("failbak"));
}

/// Returns the arguments if `piece` is a `landfall` command, with or without a shell prompt.
fn command_line(piece: &str) -> Option<&str> {
    let (before, line) = piece.split_once("landfall ")?;
    let is_command = before.trim().is_empty() || before.ends_with("$ ") || before.ends_with("# ");
    is_command.then(|| line.split(" #").next().unwrap_or(line))
}

/// The first verb or flag of a command line that the program does not have.
fn unknown_word<'a>(landfall: &clap::Command, line: &'a str) -> Option<&'a str> {
    let mut command = landfall;
    for word in line.split_whitespace().take_while(|word| !["--", "&&", ">"].contains(word)) {
        if let Some(flag) = word.strip_prefix("--") {
            if !command
                .get_arguments()
                .filter_map(clap::Arg::get_long_and_visible_aliases)
                .flatten()
                .any(|name| name == flag)
            {
                return Some(word);
            }
        } else if command.has_subcommands() && word.starts_with(|first: char| first.is_lowercase()) {
            let Some(verb) = command.find_subcommand(word) else { return Some(word) };
            command = verb;
        }
    }
    None
}

#[test]
fn every_command_in_hyper_v_cmdlet_reference_parses() {
    let command = super::super::command(&RecordingHooks::default());
    let mut count = 0;
    let page = read("reference/hyper-v-cmdlets.md");
    // A noun without a verb only refers to a group of commands.
    for line in code(&page).filter(|code| code.starts_with("landfall ") && code.split(' ').count() > 2) {
        let words = line.replace("TOKEN", "t");
        if let Err(error) = command.clone().try_get_matches_from(words.split(' ')) {
            panic!("{line}: {error}");
        }
        count += 1;
    }
    assert!(count > 40, "{count}");
}

/// The cmdlets that the reference must cover: those of Hyper-V replication and of the broker role.
const CMDLETS: &str = "Add-ClusterServerRole Add-ClusterGroup Add-ClusterResource Add-ClusterResourceDependency \
    Start-ClusterGroup Get-VMReplicationServer Set-VMReplicationServer Test-VMReplicationConnection \
    New-VMReplicationAuthorizationEntry Get-VMReplicationAuthorizationEntry Set-VMReplicationAuthorizationEntry \
    Remove-VMReplicationAuthorizationEntry Enable-VMReplication Set-VMReplication Get-VMReplication Remove-VMReplication \
    Start-VMInitialReplication Stop-VMInitialReplication Import-VMInitialReplication Suspend-VMReplication \
    Resume-VMReplication Stop-VMReplication Start-VMFailover Stop-VMFailover Complete-VMFailover Measure-VMReplication \
    Reset-VMReplicationStatistics Set-VMNetworkAdapterFailoverConfiguration Get-VMNetworkAdapterFailoverConfiguration \
    Set-VMNetworkAdapter";

#[test]
fn every_hyper_v_replication_cmdlet_is_documented() {
    let page = read("reference/hyper-v-cmdlets.md");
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
fn cli_reference_is_up_to_date() {
    let mut page = "\
# The command line

    landfall NOUN VERB ...

Any host accepts any command for its site.

- `<VM>` is a name that only one VM has, a UUID, or the first 8 digits of one.
- `<CAP>` is a paired site: its name in upper or lower case (`cluster init --name`), or its CAP. `peer list` shows both.
- `--wait` waits until the work is done; without it, a command returns once the work has started. `--timeout` does the
  same with another limit than the command's default (s, m, h, d).
- A flag without a value is off unless it is given.

## Output

On a terminal, a command says what happened and what comes next, and times are local. A pipe gets every row and
column, with times in UTC; its headings say `node` and `cluster` for host and site, as JSON does. Data goes to standard
output, messages go to standard error. If standard output is not a terminal,
or `-o json` is given, a failure is one JSON object on standard error,
`{\"error\": {class, code, message, field, remedy}}`; otherwise it is text.

Exit codes: 0 done, 1 failed, 2 usage, 3 refused for safety, 4 not found, 5 no quorum or unreachable.

## Options of every command

- `--socket <PATH>`: The socket of the agent to ask. Default: `LANDFALL_SOCKET`, else `/run/landfall/landfall.sock`.
- `-o json`: Prints the agent's answer as one line of JSON ([shapes](../openapi.json)).
- `--wide`: Shows every row, column and finding on a terminal, too.

<!-- Written from the declarations in agent/cli/src; a test fails when the two differ. -->
"
    .to_owned();
    let mut command = super::super::command(&RecordingHooks::default()).bin_name("landfall");
    command.build();
    describe(&command, &mut page);
    compare("reference/cli.md", &page);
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
