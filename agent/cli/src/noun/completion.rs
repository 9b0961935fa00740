//! Shell completion of VM, host and peer names. The shell tries these names before clap's static completions.

use std::time::Duration;

use clap_complete::Shell;
use serde_json::Value;

use crate::session::{EarlyExit, Session};

/// The maximum time for which a completion may block the shell.
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(2);

const BASH: &str = r#"
_landfall_with_names() {
    local name
    COMPREPLY=()
    while IFS= read -r name; do
        printf -v name %q "$name"
        [[ $name != "$2"* ]] || COMPREPLY+=("$name")
    done < <(landfall names -- "${COMP_WORDS[@]:1:COMP_CWORD-1}" 2>/dev/null)
    ((${#COMPREPLY[@]})) || _landfall "$@"
}
complete -F _landfall_with_names -o bashdefault -o default landfall
"#;
const ZSH: &str = r#"
_landfall_with_names() {
    local -a names=(${(f)"$(landfall names -- ${words[2,CURRENT-1]} 2>/dev/null)"})
    compadd -a names || _landfall "$@"
}
compdef _landfall_with_names landfall
"#;
const FISH: &str = "complete -c landfall -a '(landfall names -- (commandline -opc)[2..] 2>/dev/null)'\n";

/// Returns the shell code to append to clap's completion script.
pub(crate) fn script(shell: Shell) -> &'static str {
    match shell {
        Shell::Bash => BASH,
        Shell::Zsh => ZSH,
        Shell::Fish => FISH,
        _ => "",
    }
}

/// Returns the value name, such as `VM`, of the argument expected after `words`.
pub(crate) fn next_value_name(mut root: clap::Command, words: &[String]) -> Option<String> {
    root.build();
    let (mut command, mut option, mut position) = (&root, None, 0);
    for word in words {
        if option.take().is_some() {
            continue;
        }
        if word.starts_with('-') {
            let matches_word = |arg: &&clap::Arg| {
                arg.get_long().is_some_and(|long| *word == format!("--{long}"))
                    || arg.get_short().is_some_and(|short| *word == format!("-{short}"))
            };
            option = command.get_arguments().find(matches_word).filter(|arg| arg.get_action().takes_values());
        } else if let Some(subcommand) = command.find_subcommand(word) {
            command = subcommand;
        } else {
            position += 1;
        }
    }
    Some(option.or(command.get_positionals().nth(position))?.get_value_names()?.first()?.to_string())
}

pub(crate) async fn run(root: clap::Command, words: &[String], session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let (route, fields): (_, &[&str]) = match next_value_name(root, words).as_deref() {
        Some("VM") => ("/v1/vms", &["name"]),
        Some("HOST") => ("/v1/nodes", &["node"]),
        Some("CAP" | "PRIMARY") => ("/v1/peers", &["cluster", "cap"]),
        _ => return Ok(()),
    };
    let rows: Vec<Value> =
        tokio::time::timeout(COMPLETION_TIMEOUT, session.fetch(route)).await.unwrap_or(Ok(Vec::new()))?;
    let names: String = rows
        .iter()
        .flat_map(|row| fields.iter().filter_map(|field| Some(format!("{}\n", row[field].as_str()?))))
        .collect();
    Ok(session.console().write_data(names.as_bytes())?)
}
