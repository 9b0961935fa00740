//! `landfall storage`: lists, imports, rebuilds and deletes the replica files stored on the site's hosts.

use clap::Subcommand;
use hyper::Method;
use landfall_proto::display::format_size;

use super::{storage_import, storage_rebuild};
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::Summary;
use crate::table::{Table, ToText, joined, json_name, or_dash, printable};
use landfall_api::client::{Answer, route};
use landfall_api::shapes::storage::{StorageList, StoragePurge, StorageRemoved, StoredState};
use landfall_api::shapes::vm::VmSelector;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the replicas stored on this site's hosts, largest first, including those that are no longer replicated.
    List,
    /// Make the replicas that an earlier installation left in the storage replicas of this site, with their recovery
    /// points and failovers. Copies no data, and starts no VM.
    Import(storage_import::Import),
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
    Rebuild(storage_rebuild::Rebuild),
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::List => session.fetch_and_print::<StorageList>("/v1/storage").await,
        Verb::Remove { vm, yes } => remove(&vm, yes, session).await,
        Verb::Rebuild(args) => storage_rebuild::run(args, session).await,
        Verb::Import(import) => storage_import::run(import, session).await,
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
