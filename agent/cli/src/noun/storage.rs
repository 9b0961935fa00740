//! `landfall storage`: lists, imports, rebuilds and deletes the replica files stored on the site's hosts.

use clap::{Args, Subcommand};
use hyper::Method;
use landfall_api::client::{Answer, route};
use landfall_api::shapes::failure::Failure;
use landfall_api::shapes::storage::{
    ImportOutcome, ImportedVm, RebuildAction, RebuiltVm, StorageImport, StorageImported, StorageList, StoragePurge,
    StorageRebuild, StorageRebuilt, StorageRemoved, StoredState,
};
use landfall_api::shapes::vm::VmSelector;
use landfall_proto::display::{format_duration, format_size, shell_word};
use landfall_proto::id::Fqdn;
use landfall_proto::model::Action;
use landfall_proto::{Class, Refusal};

use crate::peer_name::{PeerFilter, add_site_column};
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::{Summary, pluralize};
use crate::table::{Table, ToText, joined, json_name, or_dash, printable};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the replicas stored on this site's hosts, largest first, including those that are no longer replicated.
    List(PeerFilter),
    /// Make the replicas that an earlier installation left in the storage replicas of this site, with their recovery
    /// points and failovers. Copies no data, and starts no VM.
    Import(Import),
    /// Delete a replica from this host, with all its recovery points, branches and failover images, after its
    /// replication was disabled. Refused if the replica is in use, or a VM uses its images. Prompts for confirmation on
    /// a terminal.
    Remove {
        /// VM name from `storage list`, or UUID.
        vm: VmSelector,
        /// Do not prompt for confirmation. Without a terminal, branches and failover images are deleted only with this
        /// flag. Default: off.
        #[arg(long)]
        yes: bool,
    },
    /// Rebuild the replicas that were lost with their storage, from a second copy or from the primary site. Run it at
    /// the replica site. An unmounted disk looks the same as a lost one, so check the mounts first. Replicas that have
    /// recovery points are not changed. Prompts for confirmation on a terminal. Exits with 3 if a lost replica cannot
    /// be rebuilt.
    Rebuild(Rebuild),
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::List(filter) => {
            let retain =
                |list: &mut StorageList, peer: &Fqdn| list.replicas.retain(|row| row.site.as_ref() == Some(peer));
            filter.print::<StorageList>("/v1/storage", session, retain).await
        }
        Verb::Remove { vm, yes } => remove(&vm, yes, session).await,
        Verb::Rebuild(args) => rebuild(args, session).await,
        Verb::Import(import) => import_replicas(import, session).await,
    }
}

async fn remove(vm: &VmSelector, yes: bool, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let mut target = vm.to_string();
    let asks = !yes && session.console().can_prompt();
    if asks {
        let plan: StorageRemoved = purge(&target, true, session).await?.shape()?;
        let writes = describe_writes(&plan);
        let also = writes.map(|writes| format!(", and so will {writes}, which may be the only copy of that data"));
        session.console().confirm(&format!(
            "All recovery points of {vm} on this host will be permanently removed{}. Remove them?",
            also.unwrap_or_default()
        ))?;
        target = plan.uuid.to_string();
    }
    let answer = if yes || asks {
        purge(&target, false, session).await?
    } else {
        // This request refuses branches and failover images.
        session.request_long(Method::DELETE, &route(&["storage", &target]), None::<&()>, None, "removing").await?
    };
    session.report(&answer, |purged: StorageRemoved| {
        let StorageRemoved { node, freed_bytes, .. } = &purged;
        Summary::new(format!("Removed the replica of {vm} from {node} and freed {}.", format_size(*freed_bytes)))
            .and(describe_writes(&purged).map(|writes| format!("This included {writes}.")))
    })
}

/// Requests the removal of all files of `vm`.
async fn purge(vm: &str, dry_run: bool, session: &mut Session<'_>) -> Result<Answer, EarlyExit> {
    let request = StoragePurge { dry_run };
    let path = route(&["storage", vm, "purge"]);
    let label = if dry_run { "checking" } else { "removing" };
    session.request_long(Method::POST, &path, Some(&request), None, label).await
}

/// Names the branches and failover images in `purged`, if there are any.
fn describe_writes(purged: &StorageRemoved) -> Option<String> {
    let branches = purged.branches.iter().map(|id| format!("branch {id}"));
    let failovers = purged.failovers.iter().map(|id| format!("the images of failover {id}"));
    let all: Vec<String> = branches.chain(failovers).collect();
    (!all.is_empty()).then(|| printable(&all.join(", ")))
}

impl ToText for StorageList {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["NODE", "NAME", "STORAGE", "SIZE", "UNCHANGED SINCE", "STATE", "UUID", "PATH"]);
        for replica in &self.replicas {
            let state = match (&replica.reason, replica.state) {
                (Some(why), StoredState::InUse) => format!("in use: {why}"),
                (_, state) => json_name(&state),
            };
            table.row([
                replica.node.to_string(),
                or_dash(replica.name.as_ref()),
                replica.storage.to_string(),
                format_size(replica.bytes),
                or_dash(replica.unchanged_since),
                state,
                replica.uuid.to_string(),
                replica.path.display().to_string(),
            ]);
        }
        add_site_column(&mut table, &self.replicas.iter().map(|row| row.site_name.as_ref()).collect::<Vec<_>>());
        if self.silent_nodes.is_empty() {
            return table.text(style);
        }
        format!(
            "{}\nThe files on these hosts are not listed; run `landfall storage list` there: {}\n",
            table.text(style),
            printable(&joined(&self.silent_nodes))
        )
    }
}

impl ToText for StorageRemoved {
    fn text(&self, _: &Style) -> String {
        let paths: Vec<String> = self.paths.iter().map(|path| path.display().to_string()).collect();
        let writes = describe_writes(self).map(|writes| format!("This included {writes}.\n")).unwrap_or_default();
        format!(
            "{} was removed from {}, freeing {}\n{writes}",
            joined(&paths),
            self.node,
            format_size(self.freed_bytes)
        )
    }
}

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

async fn import_replicas(import: Import, session: &mut Session<'_>) -> Result<(), EarlyExit> {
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

fn import_table(result: &StorageImported, style: &Style) -> String {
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

fn import_summary(result: &StorageImported) -> Summary {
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
            "if {home} is down, run {} to start its VMs here; if it is up, run `landfall peer remove` there for this \
             site, and pair the sites again",
            Action::SiteFailover.of(home)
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
        format!("{}\n{}", import_table(self, style), import_summary(self).text(style))
    }
}

const REBUILD_PATH: &str = "/v1/site/storage/rebuild";

#[derive(Debug, Args)]
pub(crate) struct Rebuild {
    /// Names or UUIDs of the VMs. Default: all VMs whose replica is lost.
    #[arg(value_name = "VM")]
    vms: Vec<VmSelector>,
    /// Show which replicas are lost and how each would be rebuilt, without making changes. Default: off.
    #[arg(long)]
    dry_run: bool,
    /// Do not prompt for confirmation. Default: off.
    #[arg(long)]
    yes: bool,
}

async fn rebuild(args: Rebuild, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let mut request = StorageRebuild {
        vms: args.vms.iter().map(ToString::to_string).collect(),
        dry_run: args.dry_run || (!args.yes && session.console().can_prompt()),
    };
    let mut answer = session.request_long(Method::POST, REBUILD_PATH, Some(&request), None, "checking").await?;
    let mut result: StorageRebuilt = answer.shape()?;
    let mut is_incomplete = has_refusal(&result);
    if request.dry_run && !args.dry_run && result.vms.iter().any(is_rebuilt) {
        let console = session.console();
        console.message(&rebuild_summary(&result, true).text(&console.style));
        console.confirm("Rebuild?")?;
        // Act only on what was shown, although more storage may have disappeared meanwhile.
        request.vms = result.vms.iter().filter(|vm| is_rebuilt(vm)).map(|vm| vm.uuid.to_string()).collect();
        request.dry_run = false;
        answer = session.request_long(Method::POST, REBUILD_PATH, Some(&request), None, "rebuilding").await?;
        result = answer.shape()?;
        result.warnings.clear();
        is_incomplete |= has_refusal(&result);
    }
    let text = match session.prints_tables() {
        true => rebuild_summary(&result, request.dry_run).text(&session.console().style).into_bytes(),
        false => answer.line(),
    };
    session.console().write_data(&text)?;
    if is_incomplete { Err(EarlyExit::Exit(Class::Refused.exit_code())) } else { Ok(()) }
}

fn is_rebuilt(vm: &RebuiltVm) -> bool {
    matches!(vm.action, RebuildAction::Resend | RebuildAction::SecondCopy)
}

fn has_refusal(result: &StorageRebuilt) -> bool {
    result.vms.iter().any(|vm| vm.action == RebuildAction::Refused)
}

fn rebuild_summary(result: &StorageRebuilt, is_planned: bool) -> Summary {
    let count = result.vms.iter().filter(|vm| is_rebuilt(vm)).count();
    let headline = match (count, is_planned) {
        (0, _) => "No replica was changed.".to_owned(),
        (_, true) => format!("{} would be rebuilt.", pluralize(count, "replica")),
        (_, false) => format!("Started to rebuild {}.", pluralize(count, "replica")),
    };
    let line = |vm: &RebuiltVm| match is_rebuilt(vm) {
        true => format!("{}: {}", vm.name, vm.detail),
        false => format!("{} is not rebuilt: {}", vm.name, vm.detail),
    };
    let next = (count > 0 && !is_planned).then_some("run `landfall vm list` to see the progress.");
    Summary::new(headline).and(result.vms.iter().map(line)).each("Warning: ", &result.warnings).each("Next: ", next)
}
