//! `landfall peer`: pairs this site with other sites, and lists, reconnects or removes them.

use std::time::Duration;

use clap::Subcommand;
use hyper::Method;
use landfall_proto::display::format_size;
use landfall_proto::id::Fqdn;
use landfall_proto::invitation::{self, Purpose};
use landfall_proto::message::join::Invitation;
use landfall_proto::model::HostPort;
use landfall_proto::{Class, Refusal};

use crate::amount::{MINUTE, WaitArgs, parse_duration};
use crate::peer_name::PeerName;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::{Summary, pluralize, vm_names};
use crate::table::{Table, ToText, joined, json_name};
use landfall_api::client::route;
use landfall_api::shapes::peer::{
    PeerAccept, PeerInvite, PeerInvited, PeerMember, PeerPurge, PeerPurged, PeerRemoved, PeerStatus,
};
use landfall_api::shapes::vm::VmStatus;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Create and print a pairing code. The code is valid for one site; keep it secret.
    Invite {
        /// Lifetime of the code (s, m, h, d; at most 7d). Default: 1h. Example: --ttl 15m
        #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
        ttl: Option<Duration>,
        /// Also enable replication to this site, and allow the invited site to replicate to the storage location
        /// `default`. Default: off.
        #[arg(long)]
        authorize: bool,
    },
    /// Pair this site with the site that created the code. The sites exchange their CAs, CAPs and addresses.
    Accept {
        /// Code from `landfall peer invite` at the other site. Use `-` to read it from standard input, which hides it
        /// from `ps`.
        code: String,
        /// Also enable replication to this site, and allow the other site to replicate to the storage location
        /// `default`. Failback requires this permission. Default: off.
        #[arg(long)]
        authorize: bool,
        #[command(flatten)]
        waiting: WaitArgs<MINUTE>,
    },
    /// Reconnect to a paired site at a new address. Only needed if neither site can reach the other at its known
    /// addresses; otherwise addresses are updated automatically.
    Connect {
        /// Name or CAP of the paired site.
        cap: PeerName,
        /// Current name or IP address and control port of one of the peer's hosts. If UDP is blocked, TCP is tried on
        /// that port and on 443. Example: landfall peer connect Home 10.1.0.11:7443
        address: HostPort,
    },
    /// List paired sites.
    List,
    /// Unpair a site. Its hosts are rejected immediately, and replication with it stops. Prompts for confirmation on a
    /// terminal. Its replicas remain, unless --delete-replicas is given.
    Remove {
        /// Name or CAP of the paired site. Example: landfall peer remove Home
        cap: PeerName,
        /// Also delete the site's authorization and its replicas on all hosts, with their recovery points and branches.
        /// Must be confirmed with the site's name. Exits with 1 if files remain; then repeat it with the site's CAP.
        /// Default: off.
        #[arg(long)]
        delete_replicas: bool,
        /// Show what --delete-replicas would delete, without changing anything. Default: off.
        #[arg(long, requires = "delete_replicas")]
        dry_run: bool,
        /// Confirm --delete-replicas with the site's name instead of being prompted. Example: --name Home
        #[arg(long, value_name = "NAME", requires = "delete_replicas", conflicts_with = "yes")]
        name: Option<String>,
        /// Do not prompt for confirmation. Default: off.
        #[arg(long)]
        yes: bool,
    },
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::Invite { ttl, authorize } => invite(ttl, authorize, session).await,
        Verb::Accept { code, authorize, waiting } => {
            let wait = waiting.limit();
            let code = session.console().read_secret(code)?;
            let request = PeerAccept { code, wait_seconds: wait };
            let answer = session.request(Method::POST, "/v1/peers", Some(&request), wait, "pairing").await?;
            if !authorize {
                return session.report(&answer, pairing_summary);
            }
            let PeerStatus { cluster, cap, .. } = answer.shape()?;
            let path = route(&["peers", cap.as_str(), "authorize"]);
            if let Err(exit) = session.request(Method::POST, &path, None::<&()>, None, "authorizing").await {
                session.console().hint(&format!(
                    "This site is paired with {cluster}, which cannot replicate here yet: run `landfall authorization \
                     add {cap} --storage NAME` and `landfall settings set replication_enabled=true`."
                ));
                return Err(exit);
            }
            session.report(&answer, |_: PeerStatus| {
                Summary::new(format!("This site is paired with {cluster} ({cap}), which may replicate here."))
                    .next(format!("run `landfall site protect --to {cap}` to protect all VMs"))
            })
        }
        Verb::Connect { cap, address } => {
            let cap = cap.paired_cap("cap", session).await?;
            let peers: Vec<PeerStatus> = session.fetch("/v1/peers").await?;
            let peer = peers.into_iter().find(|peer| peer.cap == cap).ok_or_else(|| {
                Refusal::not_found("peer", cap.as_str()).remedy("run `landfall peer list` to see the paired sites")
            })?;
            // No secret is needed: the peer recognizes this host's key as that of a paired site's member.
            let invitation = Invitation::by_key_at(cap, peer.ca_key.0, address);
            let code = invitation::to_text(Purpose::Pair, &invitation)?;
            let request = PeerAccept { code, wait_seconds: None };
            let answer = session.request(Method::POST, "/v1/peers", Some(&request), None, "connecting").await?;
            session.report(&answer, |PeerStatus { cluster, cap, .. }| {
                Summary::new(format!("This site is connected to {cluster} ({cap}) again."))
            })
        }
        Verb::List => session.fetch_and_print::<Vec<PeerStatus>>("/v1/peers").await,
        Verb::Remove { cap, delete_replicas: true, dry_run, name, yes } => {
            let site = match cap {
                PeerName::Cap(cap) => cap.to_string(),
                PeerName::Cluster(name) => name.to_string(),
            };
            purge(PeerPurge { site, dry_run, name, yes }, session).await
        }
        Verb::Remove { cap, yes, .. } => remove(cap, yes, session).await,
    }
}

async fn remove(cap: PeerName, yes: bool, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let cap = cap.paired_cap("cap", session).await?;
    if let Some(warning) = super::hops::unpairing_warning(&cap, session).await {
        session.console().message(&format!("Warning: {warning}\n"));
    }
    if !yes && session.console().can_prompt() {
        confirm_removal(&cap, session).await?;
    }
    let path = route(&["peers", cap.as_str()]);
    let answer = session.request(Method::DELETE, &path, None::<&()>, None, "removing").await?;
    session.report(&answer, |PeerRemoved { cap, stopped }| {
        let stopped = vm_names(stopped.iter().map(|vm| &vm.name));
        Summary::new(format!("{cap} is no longer a peer of this site."))
            .and(stopped.map(|vms| format!("Replication has stopped for {vms}.")))
    })
}

async fn invite(ttl: Option<Duration>, authorize: bool, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let request = PeerInvite { ttl_seconds: ttl.map(|ttl| ttl.as_secs()) };
    let (path, flag) =
        if authorize { ("/v1/peers/invite/authorized", " --authorize") } else { ("/v1/peers/invite", "") };
    let answer = session.request(Method::POST, path, Some(&request), None, "creating a code").await?;
    session.print::<PeerInvited>(&answer)?;
    let PeerInvited { expires_at, .. } = answer.shape()?;
    session.console().hint(&format!(
        "The code is valid for one site until {expires_at}. At the other site, run `landfall peer accept CODE{flag}`"
    ));
    Ok(())
}

fn pairing_summary(PeerStatus { cluster, cap, .. }: PeerStatus) -> Summary {
    // Suggest the peer's client access point (CAP) instead of its name if the name would be misparsed. A name with a
    // dot is read as a CAP, and one with a leading hyphen as a flag.
    let is_plain = !cluster.as_str().contains('.') && !cluster.as_str().starts_with('-');
    let peer = if is_plain { cluster.as_str() } else { cap.as_str() };
    Summary::new(format!("This site is paired with {cluster} ({cap}).")).next(format!(
        "a site must authorize its peer before it accepts replicas; at this site, run `landfall authorization \
         add {peer}`. Then run `landfall site protect` to protect all VMs"
    ))
}

/// Asks for confirmation before removing a peer, listing the VMs whose replication would stop.
async fn confirm_removal(cap: &Fqdn, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let vms: Vec<VmStatus> = session.fetch("/v1/vms").await?;
    let names = vm_names(vms.iter().filter(|vm| vm.connection_point.as_ref() == Some(cap)).map(|vm| &vm.name));
    let consequence = names.map_or("No VM is replicated to or from this peer.".to_owned(), |vms| {
        format!("Replication will stop for {vms}.")
    });
    Ok(session.console().confirm(&format!("{consequence} Remove the peer {cap}?"))?)
}

/// Removes a site with its replicas. On a terminal, first shows what that deletes, and asks for the site's name.
async fn purge(mut request: PeerPurge, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    const PATH: &str = "/v1/site/peers/purge";
    if !request.dry_run && !request.yes && request.name.is_none() && session.console().can_prompt() {
        let preview = PeerPurge { dry_run: true, ..request.clone() };
        let plan: PeerPurged =
            session.request_long(Method::POST, PATH, Some(&preview), None, "checking").await?.shape()?;
        let warning = super::hops::unpairing_warning(&plan.cap, session).await;
        let console = session.console();
        console.message(&purge_summary(&plan).each("Warning: ", warning).text(&console.style));
        let typed = console.prompt(&format!("Type {} to continue:", plan.name));
        (request.site, request.name) = (plan.cap.to_string(), Some(typed).filter(|typed| !typed.is_empty()));
    }
    let answer = session.request_long(Method::POST, PATH, Some(&request), None, "removing").await?;
    session.print::<PeerPurged>(&answer)?;
    let is_complete = request.dry_run || answer.shape::<PeerPurged>()?.remaining.is_empty();
    if is_complete { Ok(()) } else { Err(EarlyExit::Exit(Class::Failed.exit_code())) }
}

fn purge_summary(purged: &PeerPurged) -> Summary {
    let PeerPurged { cap, dry_run, vms, held, freed_bytes, remaining, .. } = purged;
    let names = vm_names(vms.iter().map(|vm| &vm.name)).map(|names| format!(" ({names})")).unwrap_or_default();
    let replicas = format!("the replicas of {}{names}", pluralize(vms.len(), "VM"));
    let freed = format_size(*freed_bytes);
    let headline = match (*dry_run, remaining.is_empty()) {
        (true, _) => format!("This would unpair {cap}, and permanently delete its authorization and {replicas}."),
        (false, true) => format!("Removed {cap} with {replicas}, and freed {freed}."),
        (false, false) => format!("Removed {cap} and freed {freed}, but files may remain of {replicas}."),
    };
    let repeat = (!dry_run && !remaining.is_empty())
        .then(|| format!("once that is fixed, run `landfall peer remove {cap} --delete-replicas`"));
    Summary::new(headline)
        .each("Including: ", held)
        .each(if *dry_run { "Warning: " } else { "Not deleted: " }, remaining)
        .each("Next: ", repeat)
}

impl ToText for PeerPurged {
    fn text(&self, style: &Style) -> String {
        purge_summary(self).text(style)
    }
}

impl ToText for PeerInvited {
    /// Returns only the code, so that `CODE=$(landfall peer invite)` works.
    fn text(&self, _: &Style) -> String {
        format!("{}\n", self.code)
    }
}

impl ToText for PeerStatus {
    fn text(&self, style: &Style) -> String {
        vec![self.clone()].text(style)
    }
}

impl ToText for Vec<PeerStatus> {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["CAP", "CLUSTER", "HEALTH", "CONFIRMED", "MEMBERS", "REASONS"]);
        for peer in self {
            let address = |member: &PeerMember| member.outside.clone().unwrap_or_else(|| member.address.into());
            let members: Vec<_> =
                peer.members.iter().map(|member| format!("{}={}", member.node, address(member))).collect();
            table.row([
                peer.cap.to_string(),
                peer.cluster.to_string(),
                json_name(&peer.health),
                peer.confirmed_at.to_string(),
                joined(&members),
                joined(&peer.health_reasons),
            ]);
        }
        table.text(style)
    }
}

impl ToText for PeerRemoved {
    fn text(&self, style: &Style) -> String {
        let stopped: Vec<_> = self.stopped.iter().map(|vm| format!("{} ({})", vm.name, vm.uuid)).collect();
        let mut table = Table::new(["REMOVED", "STOPPED"]);
        table.row([self.cap.to_string(), joined(&stopped)]);
        table.text(style)
    }
}
