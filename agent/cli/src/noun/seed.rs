//! `landfall vm seed`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use hyper::Method;
use landfall_proto::{Class, Refusal};

use crate::amount::{bytes, timeout};
use crate::session::{Ended, Session};
use crate::style::Style;
use crate::table::{Table, ToText};
use landfall_api::client::route;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::seed::{SeedAction, SeedRequest, Seeded};
use landfall_api::shapes::vm::VmSelector;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Writes the VM's disks, frozen at one instant, to a folder on the node that has the VM. Carry that folder to the
    /// replica's cluster.
    Export(SeedArguments),
    /// Makes the replica from an exported folder, which must be on the node that receives the replica. Then only what
    /// has changed since the export is sent.
    Import(SeedArguments),
}

/// The arguments of both verbs.
#[derive(Debug, Args)]
pub(crate) struct SeedArguments {
    /// The UUID or name of the VM.
    vm: VmSelector,
    /// How long to wait at most (s, m, h, d). Default: no limit. Example: --timeout 2h
    #[arg(long, value_name = "DURATION", value_parser = timeout)]
    timeout: Option<WaitSeconds>,
    /// The folder. An export creates it if it is missing, and never overwrites an existing file.
    dir: PathBuf,
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), Ended> {
    let (action, given, doing) = match verb {
        Verb::Export(given) => (SeedAction::Export, given, "writing the seed"),
        Verb::Import(given) => (SeedAction::Import, given, "importing the seed"),
    };
    // The agent has its own working directory.
    let dir = std::path::absolute(&given.dir).map_err(|error| {
        let message = format!("{}: {error}", given.dir.display());
        Refusal::new(Class::Usage, "invalid_value", message).field("dir")
    })?;
    let path = route(&["vms", &given.vm.to_string(), "seed"]);
    let request = SeedRequest { action, dir, wait_seconds: given.timeout };
    let answer = match given.timeout {
        Some(_) => session.ask(Method::POST, &path, Some(&request), given.timeout, doing).await?,
        None => session.ask_without_limit(Method::POST, &path, &request, doing).await?,
    };
    session.print::<Seeded>(&answer)
}

impl ToText for Seeded {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["NODE", "TAKEN", "DISK", "SIZE", "FILE", "ROOT"]);
        for file in &self.files {
            table.row([
                self.node.to_string(),
                self.taken_at.to_string(),
                file.target.to_string(),
                bytes(file.bytes),
                file.path.display().to_string(),
                file.root.to_string(),
            ]);
        }
        table.text(style)
    }
}
