//! `landfall node`: lists, drains, restores and removes the hosts of a site.

use std::collections::BTreeSet;

use clap::Subcommand;
use hyper::Method;
use landfall_api::client::route;
use landfall_api::shapes::node::{NodeDetail, NodeDrained, NodeRemoved, NodeState, NodeStatus};
use landfall_api::shapes::restart::Restart;
use landfall_proto::id::NodeName;

use crate::amount::{HOUR, MINUTE, Waiting, bytes, query};
use crate::session::{Ended, Session};
use crate::style::Style;
use crate::summary::{Summary, counted};
use crate::table::{Facts, Table, ToText, or_dash, printable, word};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List hosts with their state, replicas and free disk space.
    List,
    /// Show details of a host.
    Show {
        /// Host name. Example: landfall node show r1
        #[arg(value_name = "HOST")]
        node: NodeName,
    },
    /// Prepare a host for maintenance. Moves the leader role and the host's replicas, one at a time, to other hosts,
    /// and places no new replicas on it. Running VMs move only with --restart. With --wait, returns when no replica
    /// depends on the host, and reports whether it is safe to power off.
    Drain {
        /// Host name. Example: landfall node drain r2 --wait
        #[arg(value_name = "HOST")]
        node: NodeName,
        /// Shut down the host's failed-over VMs and start them on other hosts, without data loss. Default: off.
        #[arg(long)]
        restart: bool,
        /// With --restart, start the VMs even if there is not enough memory. Default: off.
        #[arg(long, requires = "restart")]
        overcommit: bool,
        #[command(flatten)]
        waiting: Waiting<HOUR>,
    },
    /// Let a host accept new replicas again after a drain, or after it was quarantined for repeated failures. Replicas
    /// are not moved back.
    Restore {
        /// Host name. Example: landfall node restore r2
        #[arg(value_name = "HOST")]
        node: NodeName,
    },
    /// Permanently remove a host from the site. Its key is revoked immediately, and its replicas move to other hosts.
    Remove {
        /// Host name. Example: landfall node remove r2 --wait
        #[arg(value_name = "HOST")]
        node: NodeName,
        #[command(flatten)]
        waiting: Waiting<MINUTE>,
    },
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), Ended> {
    match verb {
        Verb::List => session.read::<Vec<NodeStatus>>("/v1/nodes").await,
        Verb::Show { node } => session.read::<NodeDetail>(&route(&["nodes", node.as_str()])).await,
        Verb::Remove { node, waiting } => {
            let wait = waiting.for_transfer(session.console().can_ask());
            let path = route(&["nodes", node.as_str()]) + &query(wait);
            let answer = session.ask(Method::DELETE, &path, None::<&()>, wait, "removing").await?;
            session.print::<NodeRemoved>(&answer)
        }
        Verb::Drain { node, restart, overcommit, waiting } => {
            let wait = waiting.limit();
            if restart {
                let mut request = Restart::default();
                request.overcommit = overcommit;
                (request.from, request.wait_seconds) = (Some(node.clone()), wait);
                super::restart::move_all(request, session).await?;
            }
            let path = route(&["nodes", node.as_str(), "drain"]) + &query(wait);
            let answer = session.ask(Method::POST, &path, None::<&()>, wait, "moving replicas away").await?;
            session.report(&answer, |node| drained(&node))
        }
        Verb::Restore { node } => {
            let path = route(&["nodes", node.as_str(), "restore"]);
            let answer = session.ask(Method::POST, &path, None::<&()>, None, "restoring").await?;
            session.report(&answer, |_: NodeDrained| Summary::of(format!("{node} accepts new replicas again.")))
        }
    }
}

fn drained(drained: &NodeDrained) -> Summary {
    let NodeDrained { node, remaining, .. } = drained;
    let stay = remaining
        .iter()
        .filter_map(|left| Some(format!("The replica of {} was not moved: {}", left.name, left.stays.as_ref()?)));
    let summary = Summary::of(format!(
        "{node} no longer accepts new replicas, and has {} left.",
        counted(remaining.len(), "replica")
    ))
    .and(stay);
    match switch_off(drained) {
        Some(advice) => {
            summary.and([advice]).next(format!("when the host is back, run `landfall node restore {node}`"))
        }
        None => summary.next(format!("before you power off the host, run `landfall node drain {node} --wait`")),
    }
}

impl ToText for NodeDrained {
    fn text(&self, style: &Style) -> String {
        let facts = Facts::default()
            .fact("node", &self.node)
            .fact("id", self.id)
            .fact("state", word(&self.state))
            .fact("owns the cap", if self.owner { "yes" } else { "no" })
            .fact("replicas left", self.remaining.len());
        let mut table = Table::new(["NAME", "UUID", "ALSO ON", "STAYS BECAUSE"]);
        for replica in &self.remaining {
            let also = or_dash(replica.kept_by.as_ref());
            table.row([replica.name.clone(), replica.uuid.to_string(), also, or_dash(replica.stays.as_ref())]);
        }
        let mut text = facts.text(style);
        if !self.remaining.is_empty() {
            text += &format!("\n{}", table.text(style));
        }
        match switch_off(self) {
            Some(advice) => text + "\n" + &advice + "\n",
            None => text,
        }
    }
}

/// Tells the user whether a drained host may be powered off. Returns `None` while the drain is still in progress.
fn switch_off(drained: &NodeDrained) -> Option<String> {
    let node = &drained.node;
    let at: BTreeSet<&str> =
        drained.remaining.iter().filter_map(|left| Some(left.kept_by.as_ref()?.as_str())).collect();
    let copies = match at.into_iter().collect::<Vec<_>>().join(" and ") {
        at if at.is_empty() => "it has no replicas".to_owned(),
        at => format!("every VM has a copy on {at}"),
    };
    if drained.may_be_off {
        return Some(format!("{node} may be switched off: {copies}."));
    }
    let spare = drained.remaining.iter().all(|left| left.kept_by.is_some());
    let running = drained.running.as_deref().filter(|running| !running.is_empty());
    let running = running.filter(|_| drained.state == NodeState::Drained && !drained.owner && spare)?;
    let names: Vec<String> = running.iter().map(|vm| printable(&vm.name)).collect();
    Some(format!("Before you power off {node}, move or stop the VMs running on it: {}.", names.join(", ")))
}

impl ToText for NodeRemoved {
    fn text(&self, _: &Style) -> String {
        format!("{} (id {}) was removed from the site\n", self.node, self.id)
    }
}

impl ToText for Vec<NodeStatus> {
    fn text(&self, style: &Style) -> String {
        let mut table =
            Table::new(["NODE", "ID", "ROLE", "STATE", "VM SERVICE", "SETTINGS", "REPLICAS", "FREE", "REASON"]);
        for node in self {
            table.row([
                node.node.to_string(),
                node.id.to_string(),
                word(&node.role),
                word(&node.state),
                word(&node.vm_service),
                or_dash(node.settings_revision),
                node.replicas.to_string(),
                or_dash(node.free_bytes.map(bytes)),
                or_dash(reasons(node)),
            ]);
        }
        table.text(style)
    }
}

/// Describes the host's VM service problem and quarantine, if any.
fn reasons(node: &NodeStatus) -> Option<String> {
    let held = node.quarantine.as_ref().map(|held| format!("quarantined: it {}", held.reason));
    let all: Vec<String> = node.vm_service_reason.iter().cloned().chain(held).collect();
    (!all.is_empty()).then(|| all.join("; "))
}

impl ToText for NodeDetail {
    fn text(&self, style: &Style) -> String {
        let status = &self.status;
        let facts = Facts::default()
            .fact("node", &status.node)
            .fact("id", status.id)
            .fact("fqdn", &self.fqdn)
            .fact("key", self.key)
            .fact("address", self.address)
            .fact("data address", self.data_address)
            .fact("role", word(&status.role))
            .fact("state", word(&status.state))
            .fact("version", or_dash(self.version.as_ref()))
            .fact("applied", or_dash(self.applied))
            .fact("settings revision", or_dash(status.settings_revision))
            .fact("vm service", word(&status.vm_service))
            .each("reason", &status.vm_service_reason)
            .each("quarantined", status.quarantine.iter().map(|held| format!("it {}", held.reason)))
            .each("until", status.quarantine.iter().filter_map(|held| held.until.as_ref()))
            .fact("replicas", status.replicas)
            .fact("free", or_dash(status.free_bytes.map(bytes)));
        let mut table = Table::new(["STORAGE", "FREE", "PATH", "FAULT"]);
        for room in &self.storage {
            let path = room.path.as_ref().map(|path| path.display().to_string());
            table.row([room.name.to_string(), bytes(room.free_bytes), or_dash(path), or_dash(room.fault.as_ref())]);
        }
        match self.storage.as_slice() {
            [] => facts.text(style),
            _ => format!("{}\n{}", facts.text(style), table.text(style)),
        }
    }
}
