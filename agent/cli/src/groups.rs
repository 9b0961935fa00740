//! Groups the commands in `landfall --help` under headings, with the everyday commands first.

use clap::Command;

/// The headings and their commands. Any other command is listed under the last heading.
const GROUPS: [(&str, &[&str]); 5] = [
    ("Every day", &["status", "site", "vm", "point", "doctor", "web"]),
    ("One VM at a time", &["failover", "network"]),
    (
        "Set up and maintain a site",
        &["config", "cluster", "token", "node", "peer", "authorization", "settings", "storage"],
    ),
    ("Monitor", &["check", "metrics", "notify", "event", "broker"]),
    ("Other", &["demo", "completions", "agent", "vm-service"]),
];

/// Formats the name of `command` and the first sentence of its help.
fn help_line(command: &Command) -> String {
    let about = command.get_about().map(ToString::to_string).unwrap_or_default();
    format!("  {:<15}{}\n", command.get_name(), about.split(". ").next().unwrap_or_default())
}

/// Sets a help template on `program` that lists its commands by group.
pub(crate) fn with_grouped_help(program: Command) -> Command {
    let mut command_list = String::new();
    for (heading, names) in GROUPS {
        command_list += &format!("\n{heading}:\n");
        command_list.extend(names.iter().filter_map(|name| program.find_subcommand(name)).map(help_line));
    }
    let has_group = |command: &Command| GROUPS.iter().any(|(_, names)| names.contains(&command.get_name()));
    command_list.extend(
        program.get_subcommands().filter(|command| !command.is_hide_set() && !has_group(command)).map(help_line),
    );
    program.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n{command_list}\nOptions:\n{{options}}{{after-help}}"
    ))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_help_begins_with_status_and_lists_each_command_once() {
        let program = crate::command::Cli::command();
        let help = with_grouped_help(program.clone()).render_help().to_string();
        assert!(help.contains("Every day:\n  status "), "{help}");
        for command in program.get_subcommands() {
            let count = help.matches(&format!("\n  {:<15}", command.get_name())).count();
            assert_eq!(count, usize::from(!command.is_hide_set()), "{}", command.get_name());
        }
    }
}
