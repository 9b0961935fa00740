//! `landfall cluster`.

use std::net::SocketAddr;

use clap::Subcommand;
use hyper::Method;
use landfall_proto::id::{ClusterName, Fqdn, InterfaceName, NodeName};
use landfall_proto::invitation::{self, Purpose};
use landfall_proto::message::join::Invitation;
use landfall_proto::model::HostAddress;
use landfall_proto::{Class, Refusal};

use crate::amount::{MINUTE, Waiting, timeout};
use crate::codes;
use crate::session::{Ended, Session};
use crate::style::Style;
use crate::summary::{Summary, counted};
use crate::table::{Facts, Table, ToText, joined, or_dash, word};
use landfall_api::client::Answer;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::ca::{CaStatus, ClusterRotateCa, ClusterRotation};
use landfall_api::shapes::cluster::{
    ClusterInit, ClusterJoin, ClusterLeave, ClusterLeft, ClusterRecover, ClusterRecovered, ClusterStatus,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Creates a site with this agent as its only member.
    Init {
        /// The site's name, by which its peers can refer to it: letters, digits, dots, hyphens, underscores. Example:
        /// --name Away
        #[arg(long, value_name = "NAME")]
        name: ClusterName,
        /// The fully qualified name of the site's client access point (CAP), to which other sites replicate. Default:
        /// the `fqdn` in this host's file, as for a standalone server. Example: --cap away.example.com
        #[arg(long, value_name = "FQDN")]
        cap: Option<Fqdn>,
        /// An IP address of the client access point, with its prefix length. It moves with the owner. Give at most one
        /// IPv4 and one IPv6 address. Example: --cap-address 10.0.0.50/24,fd00::50/64
        #[arg(long, value_name = "ADDRESS/BITS", value_delimiter = ',', num_args = 1, requires = "cap_interface")]
        cap_address: Vec<HostAddress>,
        /// The network interface that gets this address on the owner. A host's file can name another one
        /// (cap_interface). Example: --cap-interface eth0
        #[arg(long, value_name = "INTERFACE", num_args = 1, requires = "cap_address")]
        cap_interface: Option<InterfaceName>,
    },
    /// Joins this agent to a site. It is safe to repeat the command if its answer was lost.
    Join {
        /// The token that `landfall token create` printed at that site. `-` reads it from standard input, so that
        /// `ps` does not show it.
        token: String,
    },
    /// Tells this host where another member is now. Needed only if all hosts got new addresses at the same time: a host
    /// whose address has changed otherwise finds the others automatically.
    Connect {
        /// The control address that the other member announces now. Example: landfall cluster connect 10.1.0.12:7443
        address: SocketAddr,
    },
    /// Shows the site as this agent sees it.
    Status,
    /// Shows in which order to upgrade the hosts. Exits with 0 if this host may restart now, with 1 if it should wait,
    /// and with 3 if a restart would cost the majority or the only copy of a replica.
    Upgrade {
        /// Only checks: the package does the upgrade. Example: landfall cluster upgrade --check
        #[arg(long, required = true)]
        check: bool,
    },
    /// Restarts the site with this host as its only member. This is the last resort, for a majority that is lost
    /// for good. The other members must join anew, and changes that only they have are lost. Refused while the site
    /// has a quorum or another member answers.
    Recover {
        /// Confirms that every other member is off for good, and that you accept the losses that --dry-run lists.
        /// Default: off.
        #[arg(long)]
        yes: bool,
        /// Only shows what would be lost, and what prevents the recovery. Default: off.
        #[arg(long)]
        dry_run: bool,
    },
    /// Replaces the site's CA without an interruption. The hosts that issue certificates get the new key, and every
    /// host gets a new certificate. Peers trust the new CA because the old one signed it. Then the old CA is retired.
    RotateCa {
        /// Only shows what would be done, and what prevents it. Default: off.
        #[arg(long)]
        dry_run: bool,
        /// Ends the current rotation immediately, without the hosts and peers that have not switched to the new CA.
        /// After 7 days it ends in this way automatically. Default: off.
        #[arg(long)]
        finish: bool,
        #[command(flatten)]
        waiting: Waiting<MINUTE>,
    },
    /// Removes this host from its site: moves its replicas and the CAP to other hosts, removes the member, and sets
    /// its state aside. The agent then waits for `cluster init` or `cluster join`. Refused if the site would lose
    /// its quorum, the only copy of a replica or its last host that can own the CAP, or while this host sends VMs.
    Leave {
        /// Leaves even if the site loses its quorum or the only copy of a replica, or while this host sends VMs, and
        /// does not wait until replicas are moved. The last host that can own the CAP cannot leave. Default: off.
        /// Example: --force
        #[arg(long)]
        force: bool,
        /// How long to wait until its replicas are moved (s, m, h, d). Default: 1h. Example: --timeout 10m
        #[arg(long, value_name = "DURATION", value_parser = timeout)]
        timeout: Option<WaitSeconds>,
    },
}

/// How long `cluster leave` waits by default until replicas are moved and the member is removed.
const LEAVE_SECONDS: u64 = 3660;

/// How long `cluster recover` may take: it first probes the silent members and ends this host's tasks.
const RECOVER_SECONDS: u64 = 60;

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), Ended> {
    match verb {
        Verb::Init { name, cap, cap_address, cap_interface } => {
            let init = ClusterInit { name, cap, cap_address, cap_interface };
            let answer = session.ask(Method::POST, "/v1/cluster", Some(&init), None, "creating the site").await?;
            session.report(&answer, |ClusterStatus { cluster, cap, node, warnings, .. }| {
                Summary::of(format!("Site {cluster} ({cap}) is created, with {node} as its only host."))
                    .each("Warning: ", warnings)
                    .next("`landfall token create` admits another host; `landfall peer invite` pairs another site.")
            })
        }
        Verb::Join { token } => {
            let token = session.console().secret(token)?;
            let answer =
                session.ask(Method::POST, "/v1/cluster/join", Some(&ClusterJoin { token }), None, "joining").await?;
            session.report(&answer, |status| membership("has joined", status))
        }
        Verb::Connect { address } => {
            let answer = connect(address, session).await?;
            session.report(&answer, |status| membership("is connected to", status))
        }
        Verb::Upgrade { .. } => super::upgrade::check(session).await,
        Verb::Status => session.read::<ClusterStatus>("/v1/cluster").await,
        Verb::Recover { yes, dry_run } => {
            let request = ClusterRecover { yes, dry_run };
            let patience = WaitSeconds::try_from(RECOVER_SECONDS).ok();
            let answer =
                session.ask(Method::POST, "/v1/cluster/recover", Some(&request), patience, "recovering").await?;
            if dry_run { session.print::<ClusterRecovered>(&answer) } else { session.report(&answer, recovered) }
        }
        Verb::RotateCa { dry_run, finish, waiting } => {
            let wait = waiting.limit();
            let request = ClusterRotateCa { dry_run, finish, wait_seconds: wait };
            let patience = wait.or_else(|| WaitSeconds::try_from(MINUTE).ok());
            let answer =
                session.ask(Method::POST, "/v1/cluster/rotate-ca", Some(&request), patience, "rotating the CA").await?;
            if dry_run { session.print::<ClusterRotation>(&answer) } else { session.report(&answer, rotated) }
        }
        Verb::Leave { force, timeout } => {
            let request = ClusterLeave { force, wait_seconds: timeout };
            let patience = timeout.or_else(|| WaitSeconds::try_from(LEAVE_SECONDS).ok());
            let answer = session.ask(Method::POST, "/v1/cluster/leave", Some(&request), patience, "leaving").await?;
            session.report(&answer, |ClusterLeft { node, cluster, set_aside, warnings }| {
                Summary::of(format!("{node} has left {cluster}. Its old state is in {}", set_aside.display()))
                    .each("Warning: ", warnings)
                    .next("to use this host again, `landfall cluster init` or `landfall cluster join`")
            })
        }
    }
}

fn membership(verb: &str, ClusterStatus { node, cluster, members, warnings, .. }: ClusterStatus) -> Summary {
    Summary::of(format!("{node} {verb} {cluster}, which has {}.", counted(members.len(), "host")))
        .each("Warning: ", warnings)
}

fn recovered(ClusterRecovered { node, cluster, removed, lost, next, .. }: ClusterRecovered) -> Summary {
    Summary::of(format!("{cluster} works again, with {node} as its only host. Removed: {}.", joined(&removed)))
        .each("Lost: ", lost)
        .each("Next: ", next)
}

fn rotated(ClusterRotation { cluster, ca, missed, given_up, .. }: ClusterRotation) -> Summary {
    let old = ca.rotation.map_or_else(
        || "The old CA is retired.".to_owned(),
        |rotation| {
            format!(
                "The old CA is retired once all hosts and peers have switched, at the latest on {}. `landfall \
                 cluster status` shows which have not.",
                rotation.ends_by
            )
        },
    );
    Summary::of(format!("{cluster} has a new CA. {old}"))
        .and(missed.iter().map(|node| format!("{node} gets the new key when it returns.")))
        .each("Warning: ", given_up)
}

/// Makes the agent join at `address`. It is a member already, so its key replaces the token's secret.
async fn connect(address: SocketAddr, session: &mut Session<'_>) -> Result<Answer, Ended> {
    let doing = "connecting";
    let known = session.ask(Method::GET, "/v1/cluster", None::<&()>, None, doing).await?;
    let known = known.shape::<ClusterStatus>()?;
    let invitation = Invitation::by_key(known.cap.clone(), known.ca.present.0, address);
    let token = invitation::to_text(Purpose::Join, &invitation)?;
    let answer = session.ask(Method::POST, "/v1/cluster/join", Some(&ClusterJoin { token }), None, doing).await;
    answer.map_err(|ended| match ended {
        Ended::Failed(refusals) if refusals.iter().any(|refusal| refusal.code == codes::ALREADY_MEMBER) => {
            Ended::from(already_connected(&known))
        }
        ended => ended,
    })
}

/// The refusal for a host that already reaches the owner of its site.
fn already_connected(known: &ClusterStatus) -> Refusal {
    let own = known.members.iter().find(|member| member.node == known.node);
    let own = own.map_or_else(|| "ADDRESS".to_owned(), |member| member.address.to_string());
    let message = format!("{} is connected to its site already", known.node);
    Refusal::new(Class::Refused, codes::ALREADY_CONNECTED, message)
        .field("address")
        .remedy(format!("run the command on the host that is not connected: `landfall cluster connect {own}`"))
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

/// The CAs, a line each.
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
            .fact("role", word(&self.role))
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
            let (role, state) = (word(&member.role), word(&member.state));
            table.row([member.node.to_string(), id, role, state, version, level, address]);
        }
        format!("{}\n{}", facts.text(style), table.text(style))
    }
}
