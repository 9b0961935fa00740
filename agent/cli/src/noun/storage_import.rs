//! `landfall storage import`: makes the replicas that another installation left in the storage usable again.

use clap::Args;
use hyper::Method;
use landfall_api::shapes::failure::Failure;
use landfall_api::shapes::storage_import::{ImportOutcome, ImportedVm, StorageImport, StorageImported};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::Refusal;
use landfall_proto::display::{format_duration, shell_word};
use landfall_proto::id::Fqdn;

use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::{Summary, pluralize};
use crate::table::{Table, ToText, or_dash};

#[derive(Debug, Args)]
pub(crate) struct Import {
    /// VM name or UUID. A stale replica is imported only if it is named. Default: all VMs that are not stale.
    vms: Vec<VmSelector>,
    /// Trust the paths, devices and start commands in the imported definitions, which gives whoever could write to the
    /// storage root access to this site. Directory-based VMs need this. Default: off.
    #[arg(long)]
    trusted: bool,
    /// The CAP of the VMs' home site, for replicas of version 0.6.0 or older, which do not record it. Default: the
    /// first paired site that sends the VM.
    #[arg(long, value_name = "CAP")]
    home: Option<Fqdn>,
    /// Show what would be imported, without changing anything. Default: off.
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(import: Import, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let request = StorageImport {
        vms: import.vms.iter().map(ToString::to_string).collect(),
        home: import.home,
        trusted: import.trusted,
        dry_run: import.dry_run,
    };
    let answer =
        session.request_long(Method::POST, "/v1/site/storage/import", Some(&request), None, "importing").await?;
    session.print::<StorageImported>(&answer)?;
    let vms = answer.shape::<StorageImported>()?.vms;
    let errors: Vec<Refusal> = vms.iter().filter_map(error_of).collect();
    if errors.is_empty() { Ok(()) } else { Err(errors.into()) }
}

fn name_of(vm: &ImportedVm) -> String {
    vm.name.clone().unwrap_or_else(|| vm.uuid.to_string())
}

fn error_of(vm: &ImportedVm) -> Option<Refusal> {
    let error = Refusal::from(Failure { error: vm.error.clone()? });
    Some(Refusal { message: format!("cannot import {}: {}", name_of(vm), error.message), ..error })
}

fn count(result: &StorageImported, outcome: ImportOutcome) -> usize {
    result.vms.iter().filter(|vm| vm.outcome == outcome).count()
}

fn table(result: &StorageImported, style: &Style) -> String {
    let mut table = Table::new(["NAME", "HOME", "POINT", "AGE", "NODE", "RESULT"]);
    for vm in &result.vms {
        let outcome = match vm.outcome {
            ImportOutcome::Imported if result.dry_run => "would be imported",
            ImportOutcome::Imported => "imported",
            ImportOutcome::Stale => "stale, not imported",
            ImportOutcome::Present => "already here",
            _ => "failed",
        };
        let (home, age) = (
            or_dash(vm.home.as_ref()),
            or_dash(vm.age_seconds.map(format_duration).or(vm.taken_at.map(|_| "unknown".to_owned()))),
        );
        table.row([name_of(vm), home, or_dash(vm.point), age, vm.node.to_string(), outcome.to_owned()]);
    }
    table.text(style)
}

fn summary(result: &StorageImported) -> Summary {
    let StorageImported { dry_run, vms, settings, unpaired, warnings, .. } = result;
    let (imported, stale) = (count(result, ImportOutcome::Imported), count(result, ImportOutcome::Stale));
    let verb = if *dry_run { "Would import" } else { "Imported" };
    let notes = vms.iter().filter(|vm| !vm.notes.is_empty());
    let notes = notes.map(|vm| format!("{}: {}.", name_of(vm), vm.notes.join("; ")));
    let by_name = (stale > 0).then_some("To import a stale replica anyway, run `landfall storage import VM`.");
    let settings = (!settings.is_empty()).then(|| {
        format!(
            "The lost site had other settings. To use them too, run `landfall settings set {}`.",
            settings
                .iter()
                .map(|setting| setting.split('=').map(shell_word).collect::<Vec<_>>().join("="))
                .collect::<Vec<_>>()
                .join(" ")
        )
    });
    let next = unpaired.iter().filter(|_| !dry_run).map(|home| {
        format!(
            "if {home} is down, run `landfall site failover {home}` to start its VMs here; if it is up, run \
                 `landfall peer remove` there for this site, and pair the sites again"
        )
    });
    Summary::new(format!("{verb} {}.", pluralize(imported, "replica")))
        .and(notes)
        .and(by_name)
        .and(settings)
        .each("Warning: ", warnings)
        .each("Next: ", next)
}

impl ToText for StorageImported {
    fn text(&self, style: &Style) -> String {
        if self.vms.is_empty() {
            let empty = Summary::new("The site's storage has no replicas.").each("Warning: ", &self.warnings);
            return empty
                .next(
                    "mount the storage at the path under [[storage]] in the configuration file, and repeat the command",
                )
                .text(style);
        }
        format!("{}\n{}", table(self, style), summary(self).text(style))
    }
}
