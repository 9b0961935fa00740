//! `landfall vm seed`: exports and imports a VM's disks, so that the initial replication can travel on a drive.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use landfall_proto::display::format_size;

use crate::amount::{absolute_dir, parse_timeout};
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::{Summary, vm_argument};
use crate::table::{Table, ToText};
use landfall_api::client::route;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::point::{SeedAction, SeedRequest, Seeded};
use landfall_api::shapes::vm::VmSelector;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Export a point-in-time copy of the VM's disks to a directory on the VM's host, for transport to the replica
    /// site.
    Export(SeedArguments),
    /// Create the replica from an exported directory, which must be on the replica host. Afterwards, only changes made
    /// since the export are sent.
    Import(SeedArguments),
}

/// The arguments of both verbs.
#[derive(Debug, Args)]
pub(crate) struct SeedArguments {
    /// VM name, UUID, or first 8 digits of the UUID.
    vm: VmSelector,
    /// Maximum time to wait (s, m, h, d). Default: no limit. Example: --timeout 2h
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    timeout: Option<WaitSeconds>,
    /// Seed directory. An export creates it if missing, and never overwrites existing files.
    dir: PathBuf,
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let (action, args, label) = match verb {
        Verb::Export(args) => (SeedAction::Export, args, "writing the seed"),
        Verb::Import(args) => (SeedAction::Import, args, "importing the seed"),
    };
    let path = route(&["vms", &args.vm.to_string(), "seed"]);
    let request = SeedRequest { action, dir: absolute_dir(&args.dir)?, wait_seconds: args.timeout };
    crate::noun::point::exports::watch_progress(&args.vm, session);
    let answer = session.request_export(&path, &request, args.timeout, label).await?;
    session.report(&answer, |Seeded { uuid, node, taken_at, .. }| {
        let (name, vm) = (&args.vm, vm_argument(&args.vm, uuid));
        match action {
            SeedAction::Export => Summary::new(format!(
                "Exported the disks of {name}, as of {taken_at}, on {node} to {}",
                request.dir.display()
            ))
            .next(format!("take that directory to the replica site and run `landfall vm seed import {vm} DIR` there")),
            SeedAction::Import => Summary::new(format!("{node} has imported the disks of {name}, as of {taken_at}."))
                .next(format!(
                    "at the primary site, run `landfall vm resume {vm}` to send the changes made since the export"
                )),
        }
    })
}

impl ToText for Seeded {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["NODE", "TAKEN", "DISK", "SIZE", "FILE", "ROOT"]);
        for file in &self.files {
            table.row([
                self.node.to_string(),
                self.taken_at.to_string(),
                file.target.to_string(),
                format_size(file.bytes),
                file.path.display().to_string(),
                file.root.to_string(),
            ]);
        }
        table.text(style)
    }
}
