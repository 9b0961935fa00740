//! Defines the global options and the top-level subcommands.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, Parser, Subcommand};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::console::Format;
use crate::hooks::Demo;
use crate::noun;

/// Landfall replicates virtual machines to a second site, and starts them there if the primary site fails.
///
/// A site consists of one or more hosts. You can run commands on any host of the site. Start with `landfall status`.
#[derive(Debug, Parser)]
#[command(
    name = "landfall",
    bin_name = "landfall",
    version,
    disable_help_subcommand = true,
    subcommand_required = true
)]
#[command(
    after_help = "Exit codes: 0 done, 1 failed, 2 usage, 3 refused for safety, 4 not found, 5 no quorum or unreachable.\nData \
     goes to standard output, and messages to standard error. If standard output is not a terminal, an error is \
     printed as one JSON object."
)]
pub(super) struct Cli {
    /// Path to the agent's socket. Example: --socket /run/landfall/r1.sock
    #[arg(long, global = true, env = "LANDFALL_SOCKET", default_value = "/run/landfall/landfall.sock")]
    #[arg(value_name = "PATH", help_heading = "Global options")]
    pub(super) socket: PathBuf,
    /// Output format. Example: -o json
    #[arg(short, long, global = true, value_enum, default_value_t = Format::Table)]
    #[arg(value_name = "FORMAT", help_heading = "Global options")]
    pub(super) output: Format,
    /// Show all columns, rows and findings on a terminal. Piped output is always complete. Default: off.
    #[arg(long, global = true, help_heading = "Global options")]
    pub(super) wide: bool,

    #[command(subcommand)]
    pub(super) command: Command,
}

/// The configuration file of one host.
#[derive(Debug, Args)]
pub(super) struct ConfigFileArg {
    /// Path to the host's configuration file (TOML). Example: --config /etc/landfall/r1.toml
    #[arg(long, value_name = "FILE", default_value = noun::config::DEFAULT_FILE)]
    pub(super) config: PathBuf,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show a summary of this site, its peers and its VMs, and what to do next.
    Status,
    /// Protect, test, fail over or fail back all VMs of a site.
    #[command(subcommand)]
    Site(noun::site::Verb),
    /// Manage VMs and their replication.
    #[command(subcommand)]
    Vm(noun::vm::Verb),
    /// Manage recovery points. A recovery point is a saved state from which a VM's replica can start.
    #[command(subcommand)]
    Point(noun::point::Verb),
    /// Test, fail over or fail back a single VM.
    #[command(subcommand)]
    Failover(noun::failover::Verb),
    /// Configure the IP addresses that VMs use after a failover.
    #[command(subcommand)]
    Network(noun::network::Verb),
    /// Demonstrate replication and failover with two sites on this machine. Exits with 0 only if every step succeeds.
    Demo(Demo),
    /// Run the Landfall daemon. Also starts the host's VM service if it is not running.
    Agent {
        #[command(flatten)]
        file: ConfigFileArg,
        /// Do not start the VM service (use when systemd manages it). Default: off.
        #[arg(long)]
        no_vm_service: bool,
    },
    /// Run only the VM service, which starts VMs and reads their disks.
    VmService(ConfigFileArg),
    /// Create or check a host's configuration file.
    #[command(subcommand)]
    Config(noun::config::Verb),
    /// Create, join, inspect, recover or leave a site, or reset a host with damaged state.
    #[command(subcommand)]
    Cluster(noun::cluster::Verb),
    /// Manage join tokens for new hosts.
    #[command(subcommand)]
    Token(noun::token::Verb),
    /// Manage the hosts of this site.
    #[command(subcommand)]
    Node(noun::node::Verb),
    /// Show or change the site's leader. The leader is the host that serves the client access point (CAP), the name
    /// that other sites connect to.
    #[command(subcommand)]
    Broker(noun::broker::Verb),
    /// Show or change site-wide replication settings.
    #[command(subcommand)]
    Settings(noun::settings::Verb),
    /// Control which sites may replicate to this site.
    #[command(subcommand)]
    Authorization(noun::authorization::Verb),
    /// Manage pairing with other sites.
    #[command(subcommand)]
    Peer(noun::peer::Verb),
    /// Show the disk usage of replicas, or delete unused ones.
    #[command(subcommand)]
    Storage(noun::storage::Verb),
    /// Show the events of this site's hosts.
    #[command(subcommand)]
    Event(noun::event::Verb),
    /// Diagnose problems and suggest fixes. Checks this host, its site and all paired sites. Exits with 0 if no
    /// problems are found, otherwise with 1.
    Doctor(noun::doctor::Doctor),
    /// Serve the web interface on localhost. Press Ctrl-C to stop.
    Web {
        /// TCP port to listen on; 0 picks a free port. Example: --port 8080
        #[arg(long, value_name = "PORT", default_value = "7446")]
        port: u16,
    },
    /// Print metrics in Prometheus text format.
    Metrics,
    /// Run a health check for Nagios, Icinga or Checkmk. Exits with 0 (OK), 1 (warning), 2 (critical) or 3 (unknown).
    Check(noun::check::Check),
    /// Send alerts by email and to a hook program. Runs until stopped; the package runs it as a service.
    Notify(noun::notify::Notify),
    /// Print the VM, host or peer names that complete a command line.
    #[command(hide = true)]
    Names {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        words: Vec<String>,
    },
    /// Write the man pages to a directory.
    #[command(hide = true)]
    Manual { folder: PathBuf },
    /// Print a shell completion script. Example: landfall completions bash > /etc/bash_completion.d/landfall
    Completions {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    #[command(hide = true)]
    Guest {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        arguments: Vec<OsString>,
    },
}

/// Converts a clap parse error into a usage error.
pub(super) fn usage_error(error: &clap::Error) -> Refusal {
    let text = error.render().to_string();
    // Keep the first paragraph, which states the problem, and drop the usage text after it.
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
