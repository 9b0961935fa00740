//! `landfall authorization`.

use clap::Subcommand;
use hyper::Method;
use landfall_proto::id::{PrimaryPattern, StorageName, TrustGroup};
use serde::Deserialize;

use crate::session::{Ended, Session};
use crate::style::Style;
use crate::table::{Table, ToText, joined, printable};
use landfall_api::client::route;
use landfall_api::shapes::authorization::{
    Authorization, AuthorizationRemoved, AuthorizationStatus, AuthorizationTrust, DEFAULT_TRUST_GROUP,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Lists the primaries that may replicate into this cluster.
    List,
    /// Allows a primary to replicate into this cluster, or replaces its entry. Existing replicas stay where they are. At a
    /// test or a failover, a node of kind directory runs the primary's commands; a node of kind libvirt never does.
    Add {
        /// The primary's CAP, or the FQDN of a standalone server. The first label can be *. Example: *.contoso.com
        primary: PrimaryPattern,
        /// The storage location for its replicas, as named in the nodes' configuration files. Default: default.
        /// Example: --storage ssd
        #[arg(long, value_name = "NAME")]
        storage: Option<StorageName>,
        /// The trust group of the primary. A replica accepts data only from primaries of its own group. Default:
        /// DEFAULT. Example: --trust-group tenant-a
        #[arg(long, value_name = "NAME")]
        trust_group: Option<TrustGroup>,
        /// Lets the paths, programs and devices in the primary's libvirt definitions through. That makes the primary
        /// root on this cluster's hosts, so use it only between two sites of one owner. The primary keeps its storage
        /// and trust group unless you name others. Also works under allowed_from_any_server. Default: off.
        #[arg(long)]
        trusted: bool,
        /// Takes --trusted back. The primary keeps its storage and trust group unless you name others. Default: off.
        #[arg(long, conflicts_with = "trusted")]
        untrusted: bool,
    },
    /// Removes an entry. Replication stops for the VMs that it allowed, and the command lists them. On a terminal it asks
    /// first if there are any.
    Remove {
        /// The primary, as `authorization list` shows it.
        primary: PrimaryPattern,
        /// Only lists the VMs whose replication would stop. Default: off.
        #[arg(long)]
        dry_run: bool,
        /// Does not ask. Default: off.
        #[arg(long, conflicts_with = "dry_run")]
        yes: bool,
    },
}

pub(crate) async fn run(verb: Verb, session: &mut Session<'_>) -> Result<(), Ended> {
    match verb {
        Verb::List => session.read::<Vec<AuthorizationStatus>>("/v1/authorizations").await,
        Verb::Add { primary, storage, trust_group, trusted, untrusted } if trusted || untrusted => {
            let path = route(&["authorizations", primary.as_str()]);
            let request = AuthorizationTrust { trusted, storage, trust_group };
            let answer = session.ask(Method::PATCH, &path, Some(&request), None, "adding").await?;
            session.print::<AuthorizationStatus>(&answer)
        }
        Verb::Add { primary, storage, trust_group, .. } => {
            let storage = storage.map_or_else(|| "default".parse(), Ok)?;
            let trust_group = trust_group.map_or_else(|| DEFAULT_TRUST_GROUP.parse(), Ok)?;
            let entry = Authorization { primary, storage, trust_group };
            let answer = session.ask(Method::POST, "/v1/authorizations", Some(&entry), None, "adding").await?;
            session.print::<AuthorizationStatus>(&answer)
        }
        Verb::Remove { primary, dry_run, yes } => {
            let path = route(&["authorizations", primary.as_str()]);
            if dry_run {
                return session.read::<WouldStop>(&path).await;
            }
            if !yes && session.console().can_ask() {
                confirm(&primary, &path, session).await?;
            }
            let answer = session.ask(Method::DELETE, &path, None::<&()>, None, "removing").await?;
            session.print::<AuthorizationRemoved>(&answer)
        }
    }
}

/// How many VMs a question names; the dry run lists all of them.
const NAMED_MAX: usize = 8;

/// Says that the replication of the VMs with these names stops.
pub(super) fn stopping(vms: &[&str]) -> String {
    let more = vms.len().saturating_sub(NAMED_MAX);
    let names: Vec<String> = vms.iter().take(NAMED_MAX).map(|name| printable(name)).collect();
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    format!("The replication of {} VMs stops: {}{more}.", vms.len(), names.join(", "))
}

/// Asks whether the replication of the VMs that an entry allows is to stop, where there are any.
async fn confirm(primary: &PrimaryPattern, path: &str, session: &mut Session<'_>) -> Result<(), Ended> {
    let answer = session.ask(Method::GET, path, None::<&()>, None, "checking").await;
    let stops = match answer {
        Ok(answer) => {
            let AuthorizationRemoved { stopped, .. } = answer.shape()?;
            if stopped.is_empty() {
                return Ok(());
            }
            stopping(&stopped.iter().map(|vm| vm.name.as_str()).collect::<Vec<_>>())
        }
        // An agent of an older version cannot say which.
        Err(Ended::Failed(faults)) if faults.iter().all(|fault| fault.code == "wrong_method") => {
            "The replication of every VM that the entry allows stops.".to_owned()
        }
        Err(ended) => return Err(ended),
    };
    Ok(session.console().confirm(&format!("{stops} Remove {primary}?"))?)
}

/// What removing an entry would stop.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
struct WouldStop(AuthorizationRemoved);

impl ToText for WouldStop {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["WOULD STOP", "UUID"]);
        for vm in &self.0.stopped {
            table.row([vm.name.clone(), vm.uuid.to_string()]);
        }
        match self.0.stopped.as_slice() {
            [] => format!("No replication would stop without {}.\n", self.0.primary),
            _ => table.text(style),
        }
    }
}

impl ToText for AuthorizationStatus {
    fn text(&self, style: &Style) -> String {
        let trust = match self.trusted {
            true => {
                "It is trusted: the paths, programs and devices in its definitions are used, which makes it root here."
            }
            false => {
                "Paths, programs and devices in its definitions are left out; --trusted lets them through, as root."
            }
        };
        format!(
            "{}At a failover, a node of kind directory runs this primary's commands; a node of kind libvirt never does.\n\
             {trust}\n",
            vec![self.clone()].text(style)
        )
    }
}

impl ToText for Vec<AuthorizationStatus> {
    fn text(&self, style: &Style) -> String {
        let mut table = Table::new(["PRIMARY", "STORAGE", "TRUST GROUP", "TRUSTED"]);
        for AuthorizationStatus { entry, trusted } in self {
            let trusted = if *trusted { "yes" } else { "no" }.to_owned();
            table.row([entry.primary.to_string(), entry.storage.to_string(), entry.trust_group.to_string(), trusted]);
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
