//! The test guest's command line, `landfall guest write|check`. Hidden from the help: only tests and the demo use it.

use std::ffi::OsString;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use landfall_proto::{Class, Refusal};

use super::{Guest, Region, check};
use crate::codes;

#[derive(Parser)]
#[command(name = "landfall guest")]
struct GuestCommand {
    #[command(subcommand)]
    verb: GuestAction,
}

#[derive(Subcommand)]
enum GuestAction {
    /// Writes records for ever.
    Write {
        #[command(flatten)]
        place: RegionArgs,
        /// Microseconds between two records.
        #[arg(long, default_value_t = 2000)]
        pause_us: u64,
        /// Records between two syncs; 0 syncs never.
        #[arg(long, default_value_t = 64)]
        sync_every: u64,
        /// Blank the region first.
        #[arg(long)]
        format: bool,
    },
    /// Says how many records the disks hold, if they were read at one instant.
    Check {
        #[command(flatten)]
        place: RegionArgs,
    },
}

#[derive(Args)]
struct RegionArgs {
    /// A raw disk; give it once for each disk, in order.
    #[arg(long = "disk", required = true)]
    disks: Vec<PathBuf>,
    /// Where the region begins on each disk, in bytes.
    #[arg(long, default_value_t = 0)]
    offset: u64,
    /// How long it is, in bytes.
    #[arg(long)]
    length: u64,
}

impl RegionArgs {
    fn region(&self) -> Region {
        Region { offset: self.offset, length: self.length }
    }
}

/// Parses `arguments` and runs the `landfall guest` subcommand.
pub fn command(arguments: &[OsString]) -> Result<(), Vec<Refusal>> {
    let words = std::iter::once(OsString::from("landfall guest")).chain(arguments.iter().cloned());
    let parsed = GuestCommand::try_parse_from(words)
        .map_err(|error| vec![Refusal::new(Class::Usage, codes::USAGE, error.to_string())])?;
    run(parsed.verb).map_err(|refusal| vec![refusal])
}

fn run(verb: GuestAction) -> Result<(), Refusal> {
    match verb {
        GuestAction::Write { place: region_args, pause_us, sync_every, format } => {
            let guest = Guest::open(&region_args.disks, region_args.region(), format)?;
            match guest.run(Duration::from_micros(pause_us), sync_every)? {}
        }
        GuestAction::Check { place: region_args } => {
            let open = |path: &PathBuf| {
                File::open(path).map_err(|error| {
                    let path_text = path.to_string_lossy();
                    Refusal::new(Class::Failed, codes::UNREADABLE, format!("disk: {path_text} cannot be read: {error}"))
                        .field("disk")
                })
            };
            let disks: Vec<File> = region_args.disks.iter().map(open).collect::<Result<_, _>>()?;
            let records = check(&disks, region_args.region())?;
            println!("{records}");
            Ok(())
        }
    }
}
