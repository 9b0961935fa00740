//! `landfall cluster`: creates, joins, inspects, recovers and leaves a site, rotates its CA, and resets a host.

mod upgrade;

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use hyper::Method;
use landfall_api::client::Answer;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::cluster::{
    CaStatus, ClusterInit, ClusterJoin, ClusterLeave, ClusterLeft, ClusterRecover, ClusterRecovered, ClusterRotateCa,
    ClusterRotation, ClusterStatus,
};
use landfall_proto::id::{ClusterName, Fqdn, InterfaceName, NodeName};
use landfall_proto::invitation::{self, Purpose};
use landfall_proto::message::join::Invitation;
use landfall_proto::model::HostAddress;
use landfall_proto::{Class, Refusal};
use serde_json::json;

use super::config::DEFAULT_FILE;
use crate::amount::{MINUTE, WaitArgs, parse_timeout};
use crate::codes;
use crate::console::{Console, Format};
use crate::hooks::Hooks;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::{Summary, pluralize};
use crate::table::{Facts, Table, ToText, joined, json_name, or_dash};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create a new site with this host as its only member.
    Init {
        /// Name that other sites use for this site. May contain letters, digits, dots, hyphens and underscores.
        /// Example: --name Away
        #[arg(long, value_name = "NAME")]
        name: ClusterName,
        /// Fully qualified name of the client access point (CAP), which other sites replicate to. Default: `fqdn` from
        /// this host's configuration file, as for a standalone server. Example: --cap away.example.com
        #[arg(long, value_name = "FQDN")]
        cap: Option<Fqdn>,
        /// Floating IP address of the CAP, with prefix length. The address follows the site's leader. At most one IPv4
        /// and one IPv6 address. Example: --cap-address 10.0.0.50/24,fd00::50/64
        #[arg(long, value_name = "ADDRESS/BITS", value_delimiter = ',', num_args = 1, requires = "cap_interface")]
        cap_address: Vec<HostAddress>,
        /// Network interface for the floating address. A host can override this with cap_interface in its configuration
        /// file. Example: --cap-interface eth0
        #[arg(long, value_name = "INTERFACE", num_args = 1, requires = "cap_address")]
        cap_interface: Option<InterfaceName>,
    },
    /// Join this host to an existing site. Safe to repeat if the command got no response.
    Join {
        /// Token from `landfall token create` at that site. Use `-` to read it from standard input, which hides it from
        /// `ps`.
        token: String,
    },
    /// Reconnect this host to its site using another member's new address. Only needed if all hosts changed address at
    /// the same time; otherwise they reconnect automatically.
    Connect {
        /// Control address that the other member now advertises. Example: landfall cluster connect 10.1.0.12:7443
        address: SocketAddr,
    },
    /// Show the site's status as seen from this host.
    Status,
    /// Show the order in which to upgrade the hosts. Exits with 0 if this host can restart now, 1 if it should wait,
    /// and 3 if a restart would break quorum or take the only copy of a replica offline.
    Upgrade {
        /// Check only; use the package manager to upgrade. Example: landfall cluster upgrade --check
        #[arg(long, required = true)]
        check: bool,
    },
    /// Rebuild the site with this host as its only member. Use as a last resort when a majority of the hosts is
    /// permanently lost. The other members must rejoin, and changes known only to them are lost. Refused if the site
    /// has quorum or another member is reachable.
    Recover {
        /// Confirm that all other members are permanently off, and accept the losses listed by --dry-run. Default: off.
        #[arg(long)]
        yes: bool,
        /// Show what would be lost and what blocks the recovery, without changing anything. Default: off.
        #[arg(long)]
        dry_run: bool,
    },
    /// Replace the site's certificate authority (CA) without downtime. Hosts that issue certificates receive the new
    /// key, and every host receives a new certificate. Peers trust the new CA because the old CA signs it. The old CA
    /// is then retired.
    RotateCa {
        /// Show the plan and anything that blocks it, without making changes. Default: off.
        #[arg(long)]
        dry_run: bool,
        /// Finish the current rotation now, without the hosts and peers that have not switched to the new CA. This
        /// happens automatically after 7 days. Default: off.
        #[arg(long)]
        finish: bool,
        #[command(flatten)]
        waiting: WaitArgs<MINUTE>,
    },
    /// Remove this host from its site. Its replicas and the leader role move to other hosts, and its state is archived.
    /// The agent then waits for `cluster init` or `cluster join`. Refused while this host is replicating its VMs, or if
    /// the site would lose quorum, the only copy of a replica, or the last host that can be leader.
    Leave {
        /// Leave without waiting for replicas to move, even if this host is replicating its VMs or the site loses
        /// quorum or the only copy of a replica. The last host that can be leader still cannot leave. Default: off.
        /// Example: --force
        #[arg(long)]
        force: bool,
        /// Maximum time to wait for the replicas to move (s, m, h, d). Default: 1h. Example: --timeout 10m
        #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
        timeout: Option<WaitSeconds>,
    },
    /// Set this host's state aside if it is damaged and the agent cannot start. The host can then join its site again,
    /// or create a new site and import its replicas. Deletes nothing, and does not change VMs or replica storage.
    /// Refused while the agent runs. Prompts for confirmation on a terminal.
    Reset(Reset),
}

/// The default timeout for `cluster leave`, which moves the host's replicas before removing the host.
const LEAVE_TIMEOUT_SECS: u64 = 3660;

/// The timeout for `cluster recover`, which first probes unreachable members and stops this host's tasks.
const RECOVER_TIMEOUT_SECS: u64 = 60;

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::Init { name, cap, cap_address, cap_interface } => {
            let init = ClusterInit { name, cap, cap_address, cap_interface };
            let answer = session.request(Method::POST, "/v1/cluster", Some(&init), None, "creating the site").await?;
            session.report(&answer, |status: ClusterStatus| {
                if status.members.len() > 1 {
                    return membership_summary("already belongs to", status);
                }
                let ClusterStatus { cluster, cap, node, warnings, .. } = status;
                Summary::new(format!("Created site {cluster} ({cap}) with {node} as its only host."))
                    .each("Warning: ", warnings)
                    .next(
                        "run `landfall token create` to add another host, or `landfall peer invite` to pair with \
                         another site.",
                    )
            })
        }
        Verb::Join { token } => {
            let token = session.console().read_secret(token)?;
            let answer = session
                .request(Method::POST, "/v1/cluster/join", Some(&ClusterJoin { token }), None, "joining")
                .await?;
            session.report(&answer, |status| membership_summary("has joined", status))
        }
        Verb::Connect { address } => {
            let answer = connect(address, session).await?;
            session.report(&answer, |status| membership_summary("is connected to", status))
        }
        // Needs no agent, so `dispatch` runs it.
        Verb::Reset(_) => Ok(()),
        Verb::Upgrade { .. } => upgrade::check(session).await,
        Verb::Status => session.fetch_and_print::<ClusterStatus>("/v1/cluster").await,
        Verb::Recover { yes, dry_run } => {
            let request = ClusterRecover { yes, dry_run };
            let time_limit = WaitSeconds::try_from(RECOVER_TIMEOUT_SECS).ok();
            let answer =
                session.request(Method::POST, "/v1/cluster/recover", Some(&request), time_limit, "recovering").await?;
            if dry_run { session.print::<ClusterRecovered>(&answer) } else { session.report(&answer, recovery_summary) }
        }
        Verb::RotateCa { dry_run, finish, waiting } => {
            let wait = waiting.limit();
            let request = ClusterRotateCa { dry_run, finish, wait_seconds: wait };
            let time_limit = wait.or_else(|| WaitSeconds::try_from(MINUTE).ok());
            let answer = session
                .request(Method::POST, "/v1/cluster/rotate-ca", Some(&request), time_limit, "rotating the CA")
                .await?;
            if dry_run { session.print::<ClusterRotation>(&answer) } else { session.report(&answer, rotation_summary) }
        }
        Verb::Leave { force, timeout } => {
            let request = ClusterLeave { force, wait_seconds: timeout };
            let time_limit = timeout.or_else(|| WaitSeconds::try_from(LEAVE_TIMEOUT_SECS).ok());
            let answer =
                session.request(Method::POST, "/v1/cluster/leave", Some(&request), time_limit, "leaving").await?;
            session.report(&answer, |ClusterLeft { node, cluster, set_aside, warnings }| {
                Summary::new(format!(
                    "{node} has left {cluster}. The host's old state was saved in {}",
                    set_aside.display()
                ))
                .each("Warning: ", warnings)
                .next("to use this host again, run `landfall cluster init` or `landfall cluster join`")
            })
        }
    }
}

fn membership_summary(verb: &str, ClusterStatus { node, cluster, members, warnings, .. }: ClusterStatus) -> Summary {
    Summary::new(format!("{node} {verb} {cluster}, which has {}.", pluralize(members.len(), "host")))
        .each("Warning: ", warnings)
}

fn recovery_summary(ClusterRecovered { node, cluster, removed, lost, next, .. }: ClusterRecovered) -> Summary {
    Summary::new(format!("Recovered site {cluster} with {node} as its only host. Removed: {}.", joined(&removed)))
        .each("Lost: ", lost)
        .each("Next: ", next)
}

fn rotation_summary(ClusterRotation { cluster, ca, missed, given_up, .. }: ClusterRotation) -> Summary {
    let old_ca_note = ca.rotation.map_or_else(
        || "The old CA is retired.".to_owned(),
        |rotation| {
            format!(
                "The old CA will be retired when all hosts and peers have switched, or on {} at the latest. Run \
                 `landfall cluster status` to see which are pending.",
                rotation.ends_by
            )
        },
    );
    Summary::new(format!("{cluster} has a new CA. {old_ca_note}"))
        .and(missed.iter().map(|node| format!("{node} will receive the new key when it reconnects.")))
        .each("Warning: ", given_up)
}

/// Reconnects this host to its site by sending a join request to the member at `address`. No token secret is needed,
/// because the site already knows this host's key.
async fn connect(address: SocketAddr, session: &mut Session<'_>) -> Result<Answer, EarlyExit> {
    let label = "connecting";
    let status = session.request(Method::GET, "/v1/cluster", None::<&()>, None, label).await?;
    let status = status.shape::<ClusterStatus>()?;
    let invitation = Invitation::by_key(status.cap.clone(), status.ca.present.0, address);
    let token = invitation::to_text(Purpose::Join, &invitation)?;
    let answer = session.request(Method::POST, "/v1/cluster/join", Some(&ClusterJoin { token }), None, label).await;
    answer.map_err(|exit| match exit {
        EarlyExit::Failed(refusals) if refusals.iter().any(|refusal| refusal.code == codes::ALREADY_MEMBER) => {
            EarlyExit::from(already_connected_error(&status))
        }
        exit => exit,
    })
}

/// Returns the error for `cluster connect` on a host that can already reach its leader.
fn already_connected_error(status: &ClusterStatus) -> Refusal {
    let own = status.members.iter().find(|member| member.node == status.node);
    let own = own.map_or_else(|| "ADDRESS".to_owned(), |member| member.address.to_string());
    let message = format!("{} is already connected to its site", status.node);
    Refusal::new(Class::Refused, codes::ALREADY_CONNECTED, message)
        .field("address")
        .remedy(format!("run `landfall cluster connect {own}` on the disconnected host instead"))
}

impl ToText for ClusterLeft {
    fn text(&self, style: &Style) -> String {
        Facts::default()
            .fact("node", &self.node)
            .fact("has left", &self.cluster)
            .fact("old state", self.set_aside.display())
            .each("warning", &self.warnings)
            .text(style)
    }
}

/// Adds the CA and the progress of any CA rotation to `facts`.
fn ca_facts(facts: Facts, ca: &CaStatus) -> Facts {
    let Some(rotation) = &ca.rotation else { return facts.fact("ca", ca.present) };
    let names = |nodes: &[NodeName]| nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    let caps = |peers: &[Fqdn]| peers.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    facts
        .fact("ca, old", ca.present)
        .fact("ca, new", rotation.next)
        .fact("rotation started", rotation.begun_at)
        .fact("ends by", rotation.ends_by)
        .fact("new certificate", names(&rotation.renewed))
        .fact("waiting for hosts", names(&rotation.waits_for_nodes))
        .fact("switched peers", caps(&rotation.followed))
        .fact("waiting for peers", caps(&rotation.waits_for_peers))
}

impl ToText for ClusterRotation {
    fn text(&self, style: &Style) -> String {
        let facts =
            Facts::default().fact("cluster", &self.cluster).fact("done", if self.rotated { "yes" } else { "no" });
        ca_facts(facts, &self.ca)
            .fact("hosts without the new key", joined(&self.missed))
            .each("given up", &self.given_up)
            .text(style)
    }
}

impl ToText for ClusterRecovered {
    fn text(&self, style: &Style) -> String {
        let removed: Vec<String> = self.removed.iter().map(ToString::to_string).collect();
        Facts::default()
            .fact("node", &self.node)
            .fact("cluster", &self.cluster)
            .fact("recovered", if self.recovered { "yes" } else { "no" })
            .fact("incarnation", self.incarnation)
            .fact("removed members", removed.join(", "))
            .each("given up", &self.lost)
            .each("next", &self.next)
            .each("blocked", self.blockers.iter().map(|blocker| &blocker.message))
            .text(style)
    }
}

impl ToText for ClusterStatus {
    fn text(&self, style: &Style) -> String {
        let facts = Facts::default()
            .fact("cluster", &self.cluster)
            .fact("cap", &self.cap)
            .fact("node", &self.node)
            .fact("role", json_name(&self.role))
            .fact("owner", or_dash(self.owner.as_ref()))
            .fact("term", or_dash(self.term))
            .each("cap address", self.cap_address.iter().flat_map(super::broker::address_lines))
            .fact("quorate", if self.quorate { "yes" } else { "no" })
            .fact("level", self.level)
            .fact("settings revision", self.settings_revision)
            .fact("tolerates losses", self.tolerates_losses);
        let facts = ca_facts(facts, &self.ca).each("warning", &self.warnings);
        let mut table = Table::new(["NODE", "ID", "ROLE", "STATE", "VERSION", "LEVEL", "ADDRESS"]);
        for member in &self.members {
            let (id, address) = (member.id.to_string(), member.address.to_string());
            let (version, level) = (or_dash(member.version.as_ref()), or_dash(member.level));
            let (role, state) = (json_name(&member.role), json_name(&member.state));
            table.row([member.node.to_string(), id, role, state, version, level, address]);
        }
        format!("{}\n{}", facts.text(style), table.text(style))
    }
}

#[derive(Debug, Args)]
pub(crate) struct Reset {
    /// Path to the host's configuration file (TOML). Example: --config /etc/landfall/r1.toml
    #[arg(long, value_name = "FILE", default_value = DEFAULT_FILE)]
    config: PathBuf,
    /// Do not prompt for confirmation. Default: off.
    #[arg(long)]
    yes: bool,
}

pub(crate) fn reset(args: &Reset, output: Format, console: &mut Console, hooks: &dyn Hooks) -> Result<(), EarlyExit> {
    if !args.yes && console.can_prompt() {
        console
            .confirm("This host will forget its site, with the site's pairings and settings. Set its state aside?")?;
    }
    let (node, archive) = hooks.cluster_reset(&args.config)?;
    let next = [
        "start the agent with `systemctl start landfall`.".to_owned(),
        format!(
            "if the site has other hosts, run `landfall token create --replaces {node}` on one of them (add --witness \
             for a witness), and `landfall cluster join TOKEN` here."
        ),
        "if this was the site's only host, run `landfall cluster init`, then `landfall storage import` to use its \
         replicas again."
            .to_owned(),
    ];
    let text = match output {
        Format::Json => {
            let set_aside = archive.map(|archive| archive.display().to_string());
            format!("{}\n", json!({"node": node.as_str(), "set_aside": set_aside, "next": next}))
        }
        Format::Table => {
            let headline = match archive {
                Some(archive) => format!(
                    "The state of {node} was moved to {}. Its VMs and replicas are unchanged.",
                    archive.display()
                ),
                None => format!("{node} has no state to set aside. If it should have, check that data_dir is mounted."),
            };
            Summary::new(headline).each("Next: ", &next).text(&console.style)
        }
    };
    Ok(console.write_data(text.as_bytes())?)
}
