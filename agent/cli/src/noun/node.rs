//! `landfall node`: lists, drains, restores and removes the hosts of a site.

use std::collections::BTreeSet;

use clap::Subcommand;
use hyper::Method;
use landfall_api::client::route;
use landfall_api::shapes::failover::Restart;
use landfall_api::shapes::node::{NodeDetail, NodeDrained, NodeRemoved, NodeState, NodeStatus};
use landfall_proto::display::format_size;
use landfall_proto::id::NodeName;

use crate::amount::{HOUR, MINUTE, WaitArgs, wait_query};
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::{Summary, pluralize};
use crate::table::{Facts, Table, ToText, json_name, or_dash, printable};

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
        waiting: WaitArgs<HOUR>,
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
        waiting: WaitArgs<MINUTE, true>,
    },
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::List => session.fetch_and_print::<Vec<NodeStatus>>("/v1/nodes").await,
        Verb::Show { node } => session.fetch_and_print::<NodeDetail>(&route(&["nodes", node.as_str()])).await,
        Verb::Remove { node, waiting } => {
            let wait = waiting.transfer_limit(session.console().can_prompt());
            let path = route(&["nodes", node.as_str()]) + &wait_query(wait);
            let answer = session.request(Method::DELETE, &path, None::<&()>, wait, "removing").await?;
            session.print::<NodeRemoved>(&answer)
        }
        Verb::Drain { node, restart, overcommit, waiting } => {
            let wait = waiting.limit();
            if restart {
                let request =
                    Restart { overcommit, from: Some(node.clone()), wait_seconds: wait, ..Restart::default() };
                super::failover::restart::move_all(request, session).await?;
            }
            let path = route(&["nodes", node.as_str(), "drain"]) + &wait_query(wait);
            let answer = session.request(Method::POST, &path, None::<&()>, wait, "moving replicas away").await?;
            session.report(&answer, |node| drain_summary(&node))
        }
        Verb::Restore { node } => {
            let path = route(&["nodes", node.as_str(), "restore"]);
            let answer = session.request(Method::POST, &path, None::<&()>, None, "restoring").await?;
            session.report(&answer, |_: NodeDrained| Summary::new(format!("{node} accepts new replicas again.")))
        }
    }
}

fn drain_summary(drained: &NodeDrained) -> Summary {
    let NodeDrained { node, remaining, .. } = drained;
    let not_moved = remaining.iter().filter_map(|replica| {
        Some(format!("The replica of {} was not moved: {}", replica.name, replica.stays.as_ref()?))
    });
    let summary = Summary::new(format!(
        "{node} no longer accepts new replicas, and has {} left.",
        pluralize(remaining.len(), "replica")
    ))
    .and(not_moved);
    match power_off_advice(drained) {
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
            .fact("state", json_name(&self.state))
            .fact("owns the cap", if self.owner { "yes" } else { "no" })
            .fact("replicas left", self.remaining.len());
        let mut table = Table::new(["NAME", "UUID", "ALSO ON", "STAYS BECAUSE"]);
        for replica in &self.remaining {
            let other_copy = or_dash(replica.kept_by.as_ref());
            table.row([replica.name.clone(), replica.uuid.to_string(), other_copy, or_dash(replica.stays.as_ref())]);
        }
        let mut text = facts.text(style);
        if !self.remaining.is_empty() {
            text += &format!("\n{}", table.text(style));
        }
        match power_off_advice(self) {
            Some(advice) => text + "\n" + &advice + "\n",
            None => text,
        }
    }
}

/// Tells the user whether a drained host may be powered off. Returns `None` while the drain is still in progress.
fn power_off_advice(drained: &NodeDrained) -> Option<String> {
    let node = &drained.node;
    let hosts: BTreeSet<&str> =
        drained.remaining.iter().filter_map(|replica| Some(replica.kept_by.as_ref()?.as_str())).collect();
    let copies = match hosts.into_iter().collect::<Vec<_>>().join(" and ") {
        hosts if hosts.is_empty() => "it has no replicas".to_owned(),
        hosts => format!("every VM has a copy on {hosts}"),
    };
    if drained.may_be_off {
        return Some(format!("{node} may be switched off: {copies}."));
    }
    let all_have_copies = drained.remaining.iter().all(|replica| replica.kept_by.is_some());
    let running_vms = drained.running.as_deref().filter(|running_vms| !running_vms.is_empty());
    let running_vms =
        running_vms.filter(|_| drained.state == NodeState::Drained && !drained.owner && all_have_copies)?;
    let names: Vec<String> = running_vms.iter().map(|vm| printable(&vm.name)).collect();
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
                json_name(&node.role),
                json_name(&node.state),
                json_name(&node.vm_service),
                or_dash(node.settings_revision),
                node.replicas.to_string(),
                or_dash(node.free_bytes.map(format_size)),
                or_dash(describe_problems(node)),
            ]);
        }
        table.text(style)
    }
}

/// Describes the host's VM service problem and quarantine, if any.
fn describe_problems(node: &NodeStatus) -> Option<String> {
    let quarantine = node.quarantine.as_ref().map(|quarantine| format!("quarantined: it {}", quarantine.reason));
    let problems: Vec<String> = node.vm_service_reason.iter().cloned().chain(quarantine).collect();
    (!problems.is_empty()).then(|| problems.join("; "))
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
            .fact("role", json_name(&status.role))
            .fact("state", json_name(&status.state))
            .fact("version", or_dash(self.version.as_ref()))
            .fact("applied", or_dash(self.applied))
            .fact("settings revision", or_dash(status.settings_revision))
            .fact("vm service", json_name(&status.vm_service))
            .each("reason", &status.vm_service_reason)
            .each("quarantined", status.quarantine.iter().map(|quarantine| format!("it {}", quarantine.reason)))
            .each("until", status.quarantine.iter().filter_map(|quarantine| quarantine.until.as_ref()))
            .fact("replicas", status.replicas)
            .fact("free", or_dash(status.free_bytes.map(format_size)));
        let mut table = Table::new(["STORAGE", "FREE", "PATH", "FAULT"]);
        for storage in &self.storage {
            let path = storage.path.as_ref().map(|path| path.display().to_string());
            table.row([
                storage.name.to_string(),
                format_size(storage.free_bytes),
                or_dash(path),
                or_dash(storage.fault.as_ref()),
            ]);
        }
        match self.storage.as_slice() {
            [] => facts.text(style),
            _ => format!("{}\n{}", facts.text(style), table.text(style)),
        }
    }
}
