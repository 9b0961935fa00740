//! `landfall authorization`: controls which primary sites may replicate to this site.

use clap::Subcommand;
use hyper::Method;
use landfall_proto::display::format_size;
use landfall_proto::id::{PrimaryPattern, StorageName, TrustGroup};
use landfall_proto::model::{Networks, Quota};
use serde::Deserialize;

use crate::peer_name::PeerName;
use crate::session::{EarlyExit, Session};
use crate::style::Style;
use crate::summary::{Summary, vm_names};
use crate::table::{Table, ToText, joined};
use landfall_api::client::route;
use landfall_api::shapes::authorization::{
    Authorization, AuthorizationChange, AuthorizationRemoved, AuthorizationStatus, DEFAULT_TRUST_GROUP,
};
use landfall_api::shapes::peer::PeerStatus;
use landfall_api::shapes::settings::Settings;

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the primaries (other sites or standalone servers) that may replicate to this site.
    List,
    /// Allow a primary site to replicate to this site, or replace its entry. Existing replicas are not moved.
    Add {
        /// Name of a paired site, CAP of any site, or FQDN of a standalone server. A value that contains a dot is
        /// treated as a CAP or FQDN, and its first label may be *. Example: Home, or *.example.com
        primary: PeerName<PrimaryPattern>,
        /// Storage location for the primary's replicas, as named in the hosts' configuration files. Default: default.
        /// Example: --storage ssd
        #[arg(long, value_name = "NAME")]
        storage: Option<StorageName>,
        /// Trust group of the primary. A replica accepts data only from primaries in the same group. Default: DEFAULT.
        /// Example: --trust-group tenant-a
        #[arg(long, value_name = "NAME")]
        trust_group: Option<TrustGroup>,
        /// Allow the paths, programs and devices in the primary's VM definitions. Hosts of kind `directory` need this
        /// to start its VMs. It gives the primary root access to this site's hosts, so use it only if you own both
        /// sites. The storage location and trust group are unchanged unless specified. Also works with
        /// allowed_from_any_server. Default: off.
        #[arg(long)]
        trusted: bool,
        /// Revoke --trusted. The storage location and trust group are unchanged unless specified. Default: off.
        #[arg(long, conflicts_with = "trusted")]
        untrusted: bool,
        /// Maximum disk space for the primary's replicas on each host, or `unlimited`. At the limit, replication pauses
        /// for this primary only. The entry's other options are unchanged unless specified. Default: unchanged
        /// (initially unlimited). Example: --quota 500G
        #[arg(long, value_name = "SIZE")]
        quota: Option<Quota>,
        /// Bridges and libvirt networks at this site that the primary's VMs may connect to, or `any` or `none`.
        /// THEIRS=OURS maps one of the primary's networks. Adapters on other networks are left disconnected. The
        /// entry's other options are unchanged unless specified. Default: unchanged (initially those that no other site
        /// uses). Example: --networks br0=br10,br11
        #[arg(long, value_name = "NAMES")]
        networks: Option<Networks>,
    },
    /// Remove an authorization and list the VMs that stop replicating as a result. On a terminal, prompts for
    /// confirmation if any VMs are affected.
    Remove {
        /// Name of a paired site, or a primary from `authorization list`.
        primary: PeerName<PrimaryPattern>,
        /// List the VMs that would stop replicating, without changing anything. Default: off.
        #[arg(long)]
        dry_run: bool,
        /// Do not prompt for confirmation. Default: off.
        #[arg(long, conflicts_with = "dry_run")]
        yes: bool,
    },
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    match verb {
        Verb::List => session.fetch_and_print::<Vec<AuthorizationStatus>>("/v1/authorizations").await,
        Verb::Add { primary, storage, trust_group, trusted, untrusted, quota, networks } => {
            let primary = primary.any_cap("primary", session).await?;
            let trusted = (trusted || untrusted).then_some(trusted);
            let changes_limits = quota.is_some() || networks.is_some();
            let answer = if trusted.is_some() || changes_limits {
                let path = route(&["authorizations", primary.as_str()]);
                let request = AuthorizationChange { trusted, storage, trust_group, quota_bytes: quota, networks };
                session.request(Method::PATCH, &path, Some(&request), None, "adding").await?
            } else {
                let storage = storage.map_or_else(|| "default".parse(), Ok)?;
                let trust_group = trust_group.map_or_else(|| DEFAULT_TRUST_GROUP.parse(), Ok)?;
                let entry = Authorization { primary: primary.clone(), storage, trust_group };
                session.request(Method::POST, "/v1/authorizations", Some(&entry), None, "adding").await?
            };
            let setup_steps = if session.is_brief() { remaining_steps(&primary, session).await } else { Vec::new() };
            session.report(&answer, |status: AuthorizationStatus| {
                let Authorization { primary, storage, .. } = &status.entry;
                let quota = status
                    .quota_bytes
                    .map(|quota| format!("This primary's replicas may use up to {} on each host.", format_size(quota)));
                let networks_notice = (status.networks.is_some() || status.shares_networks).then(|| {
                    let networks = format_networks(&status);
                    format!("This primary's VMs may connect to these networks from their next failover on: {networks}.")
                });
                Summary::new(format!("{primary} may replicate to this site (storage: {storage})."))
                    .and(quota)
                    .and(networks_notice)
                    .and((trusted.is_some() || !changes_limits).then(|| trust_notice(status.trusted)))
                    .each("Next: ", setup_steps)
            })
        }
        Verb::Remove { primary, dry_run, yes } => {
            let primary = primary.any_cap("primary", session).await?;
            let path = route(&["authorizations", primary.as_str()]);
            if dry_run {
                return session.fetch_and_print::<RemovalPreview>(&path).await;
            }
            if !yes && session.console().can_prompt() {
                confirm_removal(&primary, &path, session).await?;
            }
            let answer = session.request(Method::DELETE, &path, None::<&()>, None, "removing").await?;
            session.report(&answer, |AuthorizationRemoved { primary, stopped }| {
                let stopped = vm_names(stopped.iter().map(|vm| &vm.name));
                Summary::new(format!("Removed the authorization for {primary}."))
                    .and(stopped.map(|vms| format!("Replication has stopped for {vms}.")))
            })
        }
    }
}

/// Returns the setup steps that remain before `primary` can replicate to this site.
async fn remaining_steps(primary: &PrimaryPattern, session: &Session<'_>) -> Vec<&'static str> {
    let (peers, settings) =
        tokio::join!(session.fetch::<Vec<PeerStatus>>("/v1/peers"), session.fetch::<Settings>("/v1/settings"));
    let is_unpaired = peers.is_ok_and(|peers| !peers.iter().any(|peer| primary.matches(&peer.cap)));
    let is_disabled = settings.is_ok_and(|all| all.settings.get("replication_enabled") == Some(&false.into()));
    let pair_step = is_unpaired.then_some("this primary is not paired yet; run `landfall peer invite` to pair it");
    let enable_step = is_disabled
        .then_some("this site does not accept replicas yet; run `landfall settings set replication_enabled=true`");
    pair_step.into_iter().chain(enable_step).collect()
}

/// Asks for confirmation if removing the authorization would stop any VM's replication.
async fn confirm_removal(primary: &PrimaryPattern, path: &str, session: &mut Session<'_>) -> Result<(), EarlyExit> {
    let preview: AuthorizationRemoved = session.fetch(path).await?;
    let Some(vms) = vm_names(preview.stopped.iter().map(|vm| &vm.name)) else { return Ok(()) };
    Ok(session.console().confirm(&format!("Replication will stop for {vms}. Remove {primary}?"))?)
}

/// The result of `authorization remove --dry-run`: the VMs whose replication would stop.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
struct RemovalPreview(AuthorizationRemoved);

impl ToText for RemovalPreview {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["WOULD STOP", "UUID"]);
        for vm in &self.0.stopped {
            table.row([vm.name.clone(), vm.uuid.to_string()]);
        }
        match self.0.stopped.as_slice() {
            [] => format!("Removing {} would not stop any replication.\n", self.0.primary),
            _ => table.text(style),
        }
    }
}

fn trust_notice(trusted: bool) -> &'static str {
    match trusted {
        true => {
            "This primary is trusted. The paths, programs and devices in its VM definitions are used, which \
             effectively makes it root here."
        }
        false => {
            "Paths, programs and devices in this primary's VM definitions are ignored, and hosts of kind directory \
             do not start its VMs. Add --trusted to allow them, which effectively makes that site root here."
        }
    }
}

/// Formats the allowed networks in the syntax of `--networks`.
fn format_networks(status: &AuthorizationStatus) -> String {
    match &status.networks {
        None if status.shares_networks => "any".to_owned(),
        None => "not set".to_owned(),
        Some(names) if names.is_empty() => "none".to_owned(),
        Some(names) => names.iter().map(String::as_str).collect::<Vec<_>>().join(","),
    }
}

impl ToText for AuthorizationStatus {
    fn text(&self, style: &Style) -> String {
        format!("{}{}\n", vec![self.clone()].text(style), trust_notice(self.trusted))
    }
}

impl ToText for Vec<AuthorizationStatus> {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["PRIMARY", "STORAGE", "TRUST GROUP", "QUOTA", "NETWORKS", "TRUSTED"]);
        for status in self {
            let Authorization { primary, storage, trust_group } = &status.entry;
            let used = status.quota_use.as_ref().map(|usage| format!(" ({}% used)", usage.percent()));
            let quota = status.quota_bytes.map_or_else(|| "unlimited".to_owned(), format_size);
            table.row([
                primary.to_string(),
                storage.to_string(),
                trust_group.to_string(),
                quota + &used.unwrap_or_default(),
                format_networks(status),
                if status.trusted { "yes" } else { "no" }.to_owned(),
            ]);
        }
        table.text(style)
    }
}

impl ToText for AuthorizationRemoved {
    fn text(&self, style: &Style) -> String {
        let stopped: Vec<_> = self.stopped.iter().map(|vm| format!("{} ({})", vm.name, vm.uuid)).collect();
        let mut table = Table::new(["REMOVED", "STOPPED"]);
        table.row([self.primary.to_string(), joined(&stopped)]);
        table.text(style)
    }
}
