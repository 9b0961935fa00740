//! The `landfall` command line. Commands consist of a noun and a verb, as in `landfall vm list`.
//!
//! ```text
//! arguments -> Command -> a noun's run() -> Client -> the agent's socket
//!                      -> Hooks, for what runs in this process: the agent, the VM service, the demo
//! ```
//!
//! Data goes to standard output, and messages go to standard error. Commands use only the agent's documented local API.
//! [`run`] never exits the process, but returns the exit code: 0 done, 1 failed, 2 usage, 3 refused for safety, 4 not
//! found, 5 no quorum or unreachable.
//!
//! This crate is internal to Landfall. Programs that embed the agent use `landfall-agent`.

mod amount;
pub mod codes;
mod command;
mod console;
pub mod demo;
mod groups;
mod hooks;
mod noun;
mod pasted_time;
mod peer_name;
mod session;
mod style;
mod summary;
mod table;
mod time_argument;
mod vm_names;

use std::ffi::OsString;

use clap::{CommandFactory, FromArgMatches, Parser};
use command::{Cli, Command};
pub use console::Console;
use console::Format;
pub use hooks::{Demo, Hooks};
use landfall_api::client::Client;
use landfall_proto::{Class, Refusal};
use session::{EarlyExit, Session};

/// Builds the clap command, including the list of settings in the help of `settings set`.
pub fn command(hooks: &dyn Hooks) -> clap::Command {
    let settings = hooks.settings_help();
    groups::with_grouped_help(Cli::command()).mut_subcommand("settings", |noun| {
        noun.mut_subcommand("set", |verb| verb.after_help(settings.trim_end().to_owned()))
    })
}

/// Runs one command line (with the program's name first) and returns its exit code.
pub fn run(arguments: impl IntoIterator<Item = OsString>, console: &mut Console, hooks: &dyn Hooks) -> u8 {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    // Choose the format before parsing, because it also applies to parse errors.
    console.choose_failure_format(requests_json(&arguments));
    let parsed = command(hooks).try_get_matches_from(&arguments).and_then(|matches| Cli::from_arg_matches(&matches));
    let outcome = match parsed {
        Ok(cli) => dispatch(cli, console, hooks),
        // The output of `--help` and `--version` goes to standard output.
        Err(text) if !text.use_stderr() => {
            console.write_data(text.render().to_string().as_bytes()).map_err(EarlyExit::from)
        }
        Err(error) if is_check(&arguments) => noun::check::report_unknown(console, &command::usage_error(&error)),
        Err(error) if console.failure_format == Format::Table => {
            console.message(&error.render().to_string());
            return Class::Usage.exit_code();
        }
        Err(error) => Err(command::usage_error(&error).into()),
    };
    report_outcome(console, outcome)
}

/// Like [`run`], but uses the caller's runtime and `client`. Supports only commands that are sent to an agent.
pub async fn run_with(client: Client, arguments: Vec<OsString>, console: &mut Console) -> u8 {
    console.choose_failure_format(requests_json(&arguments));
    let outcome = match Cli::try_parse_from(arguments) {
        Ok(Cli { output, command, .. }) => {
            Box::pin(run_agent_command(command, Session::new(client, output, console))).await
        }
        Err(error) => Err(command::usage_error(&error).into()),
    };
    report_outcome(console, outcome)
}

fn report_outcome(console: &mut Console, outcome: Result<(), EarlyExit>) -> u8 {
    match outcome {
        // A closed pipe, as with `| head`, is not an error.
        Ok(()) | Err(EarlyExit::OutputClosed) => 0,
        Err(EarlyExit::Exit(code)) => code,
        Err(EarlyExit::Failed(errors)) => {
            for error in &errors {
                console.print_error(error);
            }
            errors.first().map_or(Class::Failed, |first| first.class).exit_code()
        }
    }
}

fn dispatch(cli: Cli, console: &mut Console, hooks: &dyn Hooks) -> Result<(), EarlyExit> {
    let Cli { socket, output, wide, command } = cli;
    console.style.width.take_if(|_| wide);
    match command {
        Command::Agent { file, no_vm_service: true } => Ok(hooks.agent_alone(&file.config)?),
        Command::Agent { file, .. } => Ok(hooks.agent(&file.config)?),
        Command::VmService(file) => Ok(hooks.vm_service(&file.config)?),
        Command::Demo(demo) => Ok(hooks.demo(&demo)?),
        Command::Guest { arguments } => Ok(hooks.guest(&arguments)?),
        Command::Config(verb) => noun::config::run(&verb, output, console, hooks),
        Command::Cluster(noun::cluster::Verb::Reset(args)) => noun::cluster::reset(&args, output, console, hooks),
        Command::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut self::command(hooks), "landfall", &mut script);
            script.extend(noun::completion::script(shell).bytes());
            Ok(console.write_data(&script)?)
        }
        Command::Manual { folder } => Ok(clap_mangen::generate_to(self::command(hooks), folder)?),
        other => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.map_err(|error| {
                Refusal::new(Class::Failed, codes::NO_RUNTIME, format!("the async runtime cannot start: {error}"))
                    .remedy("check the free memory and the limit on open files (`ulimit -n`)")
            })?;
            runtime.block_on(run_agent_command(other, Session::new(Client::new(socket), output, console)))
        }
    }
}

/// Runs a command that needs an agent. Does nothing for commands that run in this process.
async fn run_agent_command(command: Command, mut session: Session<'_>) -> Result<(), EarlyExit> {
    let session = &mut session;
    match command {
        Command::Cluster(verb) => noun::cluster::run(verb, session).await,
        Command::Token(verb) => noun::token::run(verb, session).await,
        Command::Node(verb) => noun::node::run(verb, session).await,
        Command::Broker(verb) => noun::broker::run(verb, session).await,
        Command::Settings(verb) => noun::settings::run(verb, session).await,
        Command::Authorization(verb) => noun::authorization::run(verb, session).await,
        Command::Peer(verb) => noun::peer::run(verb, session).await,
        Command::Site(verb) => noun::site::run(verb, session).await,
        Command::Vm(verb) => noun::vm::run(verb, session).await,
        Command::Point(verb) => noun::point::run(verb, session).await,
        Command::Storage(verb) => noun::storage::run(verb, session).await,
        Command::Event(verb) => noun::event::run(verb, session).await,
        Command::Failover(verb) => noun::failover::run(verb, session).await,
        Command::Doctor(other) => noun::doctor::run(other, session).await,
        Command::Network(verb) => noun::network::run(verb, session).await,
        Command::Status => noun::status::run(session).await,
        Command::Web { port } => noun::status::serve_web(port, session).await,
        Command::Metrics => noun::check::print_metrics(session).await,
        Command::Check(other) => noun::check::run(&other, session).await,
        Command::Notify(other) => noun::notify::run(&other, session).await,
        Command::Names { words } => noun::completion::run(Cli::command(), &words, session).await,
        Command::Agent { .. }
        | Command::Manual { .. }
        | Command::VmService(_)
        | Command::Demo(_)
        | Command::Guest { .. }
        | Command::Config(_)
        | Command::Completions { .. } => Ok(()),
    }
}

/// Returns true for `landfall check`, where monitoring would read the usage exit code 2 as critical.
fn is_check(arguments: &[OsString]) -> bool {
    let nouns = Cli::command();
    arguments.iter().skip(1).find(|word| nouns.find_subcommand(word).is_some()).is_some_and(|noun| noun == "check")
}

/// Returns true if the arguments contain `-o json` in any spelling.
fn requests_json(arguments: &[OsString]) -> bool {
    let is_joined = |argument: &OsString| matches!(argument.to_str(), Some("-ojson" | "-o=json" | "--output=json"));
    let is_split = |pair: &[OsString]| matches!(pair[0].to_str(), Some("-o" | "--output")) && pair[1] == "json";
    arguments.iter().any(is_joined) || arguments.windows(2).any(is_split)
}

#[cfg(test)]
mod tests;
