//! What commands about VMs may read, but never change, of the rest of the state.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{Fqdn, Position, StorageName, TrustGroup};
use landfall_proto::id::{MemberId, PrimaryPattern};
use landfall_proto::level::Level;
use landfall_proto::model::AuthorizationEntry;
use landfall_proto::{Class, Code, Refusal, feature};

use crate::codes;
use crate::settings::{KEEP_DAYS, Settings};
use crate::state::cluster::Cluster;
use crate::state::introduced;
use crate::state::peers::Peers;
use crate::state::settings::SettingsState;
use crate::state::trust::{ANY_SERVER_GROUP, Trust};

/// A read-only view of the parts that do not concern single VMs.
#[derive(Clone, Copy, Debug)]
pub struct Site<'a> {
    pub(crate) applied: Position,
    pub(crate) level: Level,
    pub(crate) cluster: &'a Cluster,
    pub(crate) settings: &'a SettingsState,
    pub(crate) peers: &'a Peers,
    pub(crate) trust: &'a Trust,
}

/// A primary site's permission to replicate here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permit {
    /// The storage location for the site's new replicas.
    pub storage: StorageName,
    /// The trust group of the site's replicas.
    pub trust_group: TrustGroup,
}

impl<'a> Site<'a> {
    /// Returns the typed settings, with defaults filled in.
    pub fn resolved_settings(self) -> Arc<Settings> {
        Arc::clone(self.settings.resolved(self.level))
    }

    /// Returns true if daily points are kept although nobody has set `keep_days`.
    pub fn has_default_retention(self) -> bool {
        self.level >= feature::SAFE_DEFAULTS && !self.settings.values.contains_key(KEEP_DAYS)
    }

    /// Returns the format level supported by every host of this site and of `peer`.
    pub fn level_with(self, peer: &Fqdn) -> Level {
        self.peers.get(peer).map_or(Level::FIRST, |peer| peer.list.level.0).min(self.level)
    }

    /// Returns the permit for `primary`, or the reason it may not replicate here. Used by probes and placements.
    pub fn permit(self, primary: &Fqdn) -> Result<Permit, Refusal> {
        let settings = self.resolved_settings();
        if !settings.replication_enabled {
            let here = self.name();
            let message = format!("incoming replication is disabled at {here}");
            return Err(Refusal::new(Class::Refused, Code::ReplicationDisabled.word(), message)
                .field("replication_enabled")
                .remedy(format!("run `landfall settings set replication_enabled=true` at {here}")));
        }
        if !self.peers.contains(primary) {
            let message = format!("{primary} is not paired with {}", self.name());
            return Err(Refusal::new(Class::Refused, Code::UnknownPeer.word(), message).field("primary").remedy(
                "to pair the sites, run `landfall peer invite` at one and `landfall peer accept CODE` at the \
                     other",
            ));
        }
        if settings.allowed_from_any_server
            && let Some(storage) = settings.default_storage_location.clone()
        {
            return Ok(Permit { storage, trust_group: ANY_SERVER_GROUP.parse()? });
        }
        match self.trust.matching_entry(primary) {
            Some(entry) => Ok(Permit { storage: entry.storage.clone(), trust_group: entry.trust_group.clone() }),
            None => {
                let message = format!("{primary} is not authorized to replicate to {}", self.name());
                Err(Refusal::new(Class::Refused, Code::UnauthorizedPrimary.word(), message)
                    .field("primary")
                    .remedy(format!("run `landfall authorization add {primary} --storage NAME` at {}", self.name())))
            }
        }
    }

    /// Returns the members and peers that do not use the new CA yet, or `None` if no rotation is in progress.
    pub fn waits_for(self) -> Option<(Vec<MemberId>, Vec<Fqdn>)> {
        self.trust.waits_for(self.cluster, self.peers)
    }

    /// Returns the names of the hosts, then the peers, that do not use the new CA yet.
    pub fn names_waited_for(self) -> Vec<String> {
        self.trust.names_waited_for(self.cluster, self.peers)
    }

    /// Returns the entry for `primary`, or builds one from the values that apply to it without an entry.
    pub fn present_entry(self, primary: &PrimaryPattern) -> Result<AuthorizationEntry, Refusal> {
        self.trust.present_entry(&self.resolved_settings(), primary)
    }

    /// Returns the entry that must be added before `primary` can replicate here, if any.
    pub fn missing_entry(self, primary: &Fqdn) -> Result<Option<AuthorizationEntry>, Refusal> {
        let is_missing =
            self.trust.matching_entry(primary).is_none() && !self.resolved_settings().allowed_from_any_server;
        is_missing.then(|| self.present_entry(&primary.as_str().parse()?)).transpose()
    }

    /// Fails unless this site and the sites `near` and `far` all support a third site.
    pub fn check_cascade_levels(self, near: &Fqdn, far: &Fqdn) -> Result<(), Refusal> {
        for site in [near, far] {
            self.peers
                .require_peer(site)
                .map_err(|why| why.remedy("run `landfall peer list` to see the paired sites"))?;
            if self.level_with(site) < introduced::EXTENSIONS {
                let older = if self.level < introduced::EXTENSIONS { self.cap().unwrap_or(site) } else { site };
                let message =
                    format!("a third site needs Landfall 0.7.0 on every host, but {older} has an older version");
                let remedy =
                    format!("run `landfall cluster status` at {older} to find the older hosts, and upgrade them");
                return Err(Refusal::new(Class::Refused, codes::OLDER_VERSION, message)
                    .field("extend_to")
                    .remedy(remedy));
            }
        }
        Ok(())
    }

    /// Returns the retention of the rewind journal (the `rewind` setting), if enabled.
    pub fn rewind_span(self) -> Option<Duration> {
        self.resolved_settings().rewind
    }

    pub(crate) fn cap(self) -> Option<&'a Fqdn> {
        self.cluster.cap()
    }

    /// Returns this site's name, for error messages that are shown at another site.
    pub(crate) fn name(self) -> String {
        self.cap().map_or_else(|| "the replica's site".to_owned(), ToString::to_string)
    }
}
