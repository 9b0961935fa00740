//! The top of the command line: the nouns.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, Parser, Subcommand};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::console::Format;
use crate::hooks::Demo;
use crate::noun;

/// Landfall replicates virtual machines to a second site, and starts them there if their own site fails.
///
/// A site has one or more hosts, and any of them accepts any command for its site. `landfall status` shows what to do now.
#[derive(Debug, Parser)]
#[command(
    name = "landfall",
    bin_name = "landfall",
    version,
    disable_help_subcommand = true,
    subcommand_required = true
)]
#[command(after_help = "Exit codes: 0 done, 1 failed, 2 usage, 3 refused for safety, 4 not found, 5 no quorum or \
    unreachable.\nData goes to standard output, messages go to standard error. A failure is one JSON object there, \
    unless standard output is a terminal.")]
pub(super) struct Cli {
    /// The socket of the agent to ask. Example: --socket /run/landfall/r1.sock
    #[arg(long, global = true, env = "LANDFALL_SOCKET", default_value = "/run/landfall/landfall.sock")]
    #[arg(value_name = "PATH", help_heading = "Global options")]
    pub(super) socket: PathBuf,
    /// The output format: tables for people, or JSON for scripts. Example: -o json
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    #[arg(value_name = "FORMAT", help_heading = "Global options")]
    pub(super) output: Format,
    /// Shows every column, row and finding on a terminal, too. A pipe always gets all of them. Default: off.
    #[arg(long, global = true, help_heading = "Global options")]
    pub(super) wide: bool,

    #[command(subcommand)]
    pub(super) command: Command,
}

/// The configuration file of one host.
#[derive(Debug, Args)]
pub(super) struct NodeFile {
    /// The host's configuration file, in TOML. Example: --config /etc/landfall/r1.toml
    #[arg(long, value_name = "FILE", default_value = noun::config_new::DEFAULT_FILE)]
    pub(super) config: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Shows in a few lines how this site, its peers and its VMs are, and what to do now.
    Status,
    /// All VMs at once: protect them, drill, fail over and come home.
    Site {
        #[command(subcommand)]
        verb: noun::site::Verb,
    },
    /// Virtual machines and their replication.
    Vm {
        #[command(subcommand)]
        verb: noun::vm::Verb,
    },
    /// Recovery points: the states of a VM from which its replica can start.
    Point {
        #[command(subcommand)]
        verb: noun::point::Verb,
    },
    /// Failover: test a replica, start it in place of its VM, and bring the VM home.
    Failover {
        #[command(subcommand)]
        verb: noun::failover::Verb,
    },
    /// The IP addresses that a VM gets after a failover.
    Network {
        #[command(subcommand)]
        verb: noun::network::Verb,
    },
    /// Runs two sites on this machine and shows replication and failover step by step. Exits with 0 only if every
    /// step succeeded.
    Demo(Demo),
    /// Runs the daemon of a host. It starts the host's VM service if none runs.
    Agent {
        #[command(flatten)]
        file: NodeFile,
        /// Never starts the VM service, because systemd does. Default: off.
        #[arg(long)]
        no_vm_service: bool,
    },
    /// Runs only the host's VM service: the process that starts VMs and reads their disks.
    VmService(NodeFile),
    /// The configuration file of a host.
    Config {
        #[command(subcommand)]
        verb: noun::config::Verb,
    },
    /// This site: create, join, inspect, repair or leave it.
    Cluster {
        #[command(subcommand)]
        verb: noun::cluster::Verb,
    },
    /// Tokens that admit new hosts.
    Token {
        #[command(subcommand)]
        verb: noun::token::Verb,
    },
    /// The hosts of this site.
    Node {
        #[command(subcommand)]
        verb: noun::node::Verb,
    },
    /// The host that leads this site. It owns the client access point (CAP), at which other sites ask.
    Broker {
        #[command(subcommand)]
        verb: noun::broker::Verb,
    },
    /// This site's replication settings.
    Settings {
        #[command(subcommand)]
        verb: noun::settings::Verb,
    },
    /// Which other sites may replicate into this one.
    Authorization {
        #[command(subcommand)]
        verb: noun::authorization::Verb,
    },
    /// The sites that this one is paired with.
    Peer {
        #[command(subcommand)]
        verb: noun::peer::Verb,
    },
    /// The files of replicas, and the space that they take.
    Storage {
        #[command(subcommand)]
        verb: noun::storage::Verb,
    },
    /// Events of this agent.
    Event {
        #[command(subcommand)]
        verb: noun::event::Verb,
    },
    /// Checks this host, its site and the paired sites, and says how to fix each fault. Exits with 0 if there is
    /// none, else with 1.
    Doctor(noun::doctor::Doctor),
    /// Serves a web page for this site on localhost, until Ctrl-C.
    Web {
        /// The TCP port; 0 takes a free one. Example: --port 8080
        #[arg(long, value_name = "PORT", default_value = "7446")]
        port: u16,
    },
    /// Prints the metrics, in Prometheus's text format.
    Metrics,
    /// A check for Nagios, Icinga and Checkmk. Exits with 0 for OK, 1 for warning, 2 for critical and 3 for unknown.
    Check(noun::check::Check),
    /// Sends alerts by mail and to a hook program, until it is stopped. The package runs it as a service.
    Notify(noun::notify::Notify),
    /// Prints the names of VMs, hosts or peers that can follow these words.
    #[command(hide = true)]
    Names {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<String>,
    },
    /// Writes the manual pages into a folder.
    #[command(hide = true)]
    Manual { folder: PathBuf },
    /// Prints the completion script of a shell. Example: landfall completions bash > /etc/bash_completion.d/landfall
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    #[command(hide = true)]
    Guest {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
}

/// The refusal for a command line that does not parse.
pub(super) fn usage(error: &clap::Error) -> Refusal {
    let text = error.render().to_string();
    // The first paragraph says what is wrong; the usage that follows is for people.
    let message = text.trim_start_matches("error: ").split("\n\n").next().unwrap_or_default();
    let message = match error.kind() {
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand => "a command is missing",
        _ => message,
    };
    let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
    let refusal =
        Refusal::new(Class::Usage, codes::USAGE, message).remedy("add --help to the command to see its arguments");
    match error.get(ContextKind::InvalidArg) {
        Some(ContextValue::String(argument)) => refusal.field(argument),
        Some(ContextValue::Strings(arguments)) => refusal.field(&arguments.join(", ")),
        _ => refusal,
    }
}
