//! `landfall storage`: lists and deletes the replica files stored on the site's hosts.

use clap::Subcommand;
use hyper::Method;

use crate::amount::bytes;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::Summary;
use crate::table::{Table, ToText, joined, json_name, or_dash, printable};
use landfall_api::client::route;
use landfall_api::shapes::storage::{StorageList, StorageRemoved, StoredState};
use landfall_api::shapes::vm::VmSelector;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the replicas stored on this site's hosts, largest first, including those that are no longer replicated.
    List,
    /// Delete a replica and all its recovery points from this host, after its replication was disabled. Refused if the
    /// replica is in use. Prompts for confirmation on a terminal.
    Remove {
        /// VM name from `storage list`, or UUID.
        vm: VmSelector,
        /// Do not prompt for confirmation. Default: off.
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::List => session.fetch_and_print::<StorageList>("/v1/storage").await,
        Verb::Remove { vm, yes } => {
            if !yes && session.console().can_prompt() {
                let question =
                    format!("All recovery points of {vm} on this host will be permanently removed. Remove them?");
                session.console().confirm(&question)?;
            }
            let path = route(&["storage", &vm.to_string()]);
            let answer = session.request_long(Method::DELETE, &path, None::<&()>, None, "removing").await?;
            session.report(&answer, |StorageRemoved { node, freed_bytes, .. }| {
                Summary::new(format!("Removed the replica of {vm} from {node} and freed {}.", bytes(freed_bytes)))
            })
        }
    }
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
                bytes(replica.bytes),
                or_dash(replica.unchanged_since),
                state,
                replica.uuid.to_string(),
                replica.path.display().to_string(),
            ]);
        }
        if self.not_asked.is_empty() {
            return table.text(style);
        }
        // A version 0.1.0 agent lists only its own files, and reports the other hosts as not asked.
        let unlisted_hosts =
            if self.silent_nodes.is_empty() { joined(&self.not_asked) } else { joined(&self.silent_nodes) };
        format!(
            "{}\nThe files on these hosts are not listed; run `landfall storage list` there: {}\n",
            table.text(style),
            printable(&unlisted_hosts)
        )
    }
}

impl ToText for StorageRemoved {
    fn text(&self, _: &Style) -> String {
        let paths: Vec<String> = self.paths.iter().map(|path| path.display().to_string()).collect();
        format!("{} was removed from {}, freeing {}\n", joined(&paths), self.node, bytes(self.freed_bytes))
    }
}
