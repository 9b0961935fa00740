//! Decides which primary sites may replicate here, and stops replications that lose their authorization or peer.
//!
//! An exact name takes precedence over a wildcard, and a longer wildcard over a shorter one. With
//! `allowed_from_any_server`, every peer gets the trust group `DEFAULT` and the default storage location, and entries
//! only set trust and limits.

use landfall_proto::id::{Fqdn, PrimaryPattern, StorageName, TrustGroup, VmId};
use landfall_proto::model::{Allowance, Amendment, Answer, AuthorizationEntry, Outcome, Replica, Stop};
use landfall_proto::{Class, Code, Refusal};

use super::{Entry, State};
use crate::codes;
use crate::limits;

/// The trust group of replicas while any server is allowed.
const ANY_SERVER_GROUP: &str = "DEFAULT";

/// The storage location used when none is specified.
const DEFAULT_STORAGE: &str = "default";

/// A primary site's permission to replicate here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permit {
    /// The storage location for the site's new replicas.
    pub storage: StorageName,
    /// The trust group of the site's replicas.
    pub trust_group: TrustGroup,
}

impl State {
    /// Returns the permit for `primary`, or the reason it may not replicate here. Used by probes and placements.
    pub fn permit(&self, primary: &Fqdn) -> Result<Permit, Refusal> {
        let settings = self.resolved_settings();
        if !settings.replication_enabled {
            let here = self.site_name();
            return Err(Refusal::new(
                Class::Refused,
                Code::ReplicationDisabled.word(),
                format!("incoming replication is disabled at {here}"),
            )
            .field("replication_enabled")
            .remedy(format!("run `landfall settings set replication_enabled=true` at {here}")));
        }
        if !self.peers.contains(primary) {
            let message = format!("{primary} is not paired with {}", self.site_name());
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
        match self.matching_entry(primary) {
            Some(entry) => Ok(Permit { storage: entry.storage.clone(), trust_group: entry.trust_group.clone() }),
            None => {
                let message = format!("{primary} is not authorized to replicate to {}", self.site_name());
                Err(Refusal::new(Class::Refused, Code::UnauthorizedPrimary.word(), message).field("primary").remedy(
                    format!("run `landfall authorization add {primary} --storage NAME` at {}", self.site_name()),
                ))
            }
        }
    }

    /// Returns this site's name, for error messages that are shown at another site.
    pub(super) fn site_name(&self) -> String {
        self.cap().map_or_else(|| "the replica's site".to_owned(), ToString::to_string)
    }

    /// Returns the most specific entry that matches `primary`.
    fn matching_entry(&self, primary: &Fqdn) -> Option<&AuthorizationEntry> {
        let matching = self.authorization.values().filter(|entry| entry.primary.matches(primary));
        matching.max_by_key(|entry| (entry.primary.is_exact(), entry.primary.as_str().len()))
    }

    /// Whether the paths, programs and devices in the definitions of `primary`'s VMs may be used on this cluster's hosts.
    pub fn is_trusted(&self, primary: &Fqdn) -> bool {
        self.matching_entry(primary).is_some_and(|entry| self.trusted.contains(&entry.primary))
    }

    /// Returns the quota and allowed networks of `primary`.
    pub fn allowance(&self, primary: &Fqdn) -> Allowance {
        self.matching_entry(primary).and_then(|entry| self.allowances.get(&entry.primary)).cloned().unwrap_or_default()
    }

    /// Returns whether `primary` is trusted, and its limits, from its own entry or the wildcard that covers it.
    pub fn present_terms(&self, primary: &PrimaryPattern) -> (bool, Allowance) {
        // `primary` may itself be a wildcard. Replace its `*` with a letter to find a wider wildcard that covers it.
        let covering = || {
            self.matching_entry(&primary.as_str().replacen('*', "x", 1).parse().ok()?)
                .filter(|entry| !entry.primary.is_exact())
        };
        let Some(entry) = self.authorization.get(primary).or_else(covering) else { return Default::default() };
        (self.trusted.contains(&entry.primary), self.allowances.get(&entry.primary).cloned().unwrap_or_default())
    }

    /// Returns the entry for `primary`, or builds one from the values that apply to it without an entry.
    pub fn present_entry(&self, primary: &PrimaryPattern) -> Result<AuthorizationEntry, Refusal> {
        let settings = self.resolved_settings();
        let any_server_storage = settings.default_storage_location.clone().filter(|_| settings.allowed_from_any_server);
        let covering = || self.matching_entry(&primary.as_str().parse().ok()?).filter(|_| any_server_storage.is_none());
        let (storage, trust_group) = match self.authorization.get(primary).or_else(covering) {
            Some(entry) => (entry.storage.clone(), entry.trust_group.clone()),
            None => (any_server_storage.map_or_else(|| DEFAULT_STORAGE.parse(), Ok)?, ANY_SERVER_GROUP.parse()?),
        };
        Ok(AuthorizationEntry { primary: primary.clone(), storage, trust_group })
    }

    /// Adds or replaces an entry as untrusted. Keeps existing limits, so that rerunning a script does not lift them.
    pub(super) fn authorize(&mut self, entry: &AuthorizationEntry) -> Answer {
        self.refuse_any_server()?;
        self.put_authorization(entry, false, self.present_terms(&entry.primary).1)
    }

    pub(super) fn amend_authorization(&mut self, primary: &PrimaryPattern, amendment: &Amendment) -> Answer {
        let Amendment { trusted, storage, trust_group, quota, networks } = amendment.clone();
        if storage.is_some() || trust_group.is_some() {
            self.refuse_any_server()?;
        }
        let (current, (was_trusted, old_allowance)) = (self.present_entry(primary)?, self.present_terms(primary));
        let allowance = Allowance {
            quota: quota.unwrap_or(old_allowance.quota),
            networks: networks.unwrap_or(old_allowance.networks),
        };
        allowance.quota.check()?;
        allowance.networks.check()?;
        let (storage, trust_group) = (storage.unwrap_or(current.storage), trust_group.unwrap_or(current.trust_group));
        let entry = AuthorizationEntry { primary: current.primary, storage, trust_group };
        self.put_authorization(&entry, trusted.unwrap_or(was_trusted), allowance)
    }

    /// Returns the entry that must be added before `primary` can replicate here, if any.
    pub fn missing_entry(&self, primary: &Fqdn) -> Result<Option<AuthorizationEntry>, Refusal> {
        let is_missing = self.matching_entry(primary).is_none() && !self.resolved_settings().allowed_from_any_server;
        is_missing.then(|| self.present_entry(&primary.as_str().parse()?)).transpose()
    }

    /// Enables replication, and gives `primary` an entry unless one covers it.
    pub(super) fn accept_replicas_of(&mut self, entry: Entry, primary: &Fqdn) -> Answer {
        if let Some(missing) = self.missing_entry(primary)? {
            self.authorize(&missing)?;
        }
        let enabled = [("replication_enabled".to_owned(), Some("true".to_owned()))];
        self.change_settings(entry, &enabled.into(), None, "peer invite --authorize")
    }

    fn refuse_any_server(&self) -> Result<(), Refusal> {
        if !self.resolved_settings().allowed_from_any_server {
            return Ok(());
        }
        let message =
            "every paired site may already replicate here, so an authorization entry can only set trust and limits";
        Err(Refusal::new(Class::Refused, codes::ANY_SERVER_ALLOWED, message).field("allowed_from_any_server").remedy(
            "use only --trusted, --quota and --networks; or, to require an entry for each site, run `landfall \
             settings set allowed_from_any_server=false`, which stops replication from all sites that have none",
        ))
    }

    fn put_authorization(&mut self, entry: &AuthorizationEntry, trusted: bool, allowance: Allowance) -> Answer {
        if !self.authorization.contains(&entry.primary) {
            Self::check_limit(self.authorization.len(), limits::AUTHORIZATION_ENTRIES, "authorization entries")?;
        }
        self.authorization.put(entry.primary.clone(), entry.clone());
        self.trusted.set(entry.primary.clone(), trusted.then_some(()));
        self.allowances.set(entry.primary.clone(), (allowance != Allowance::default()).then_some(allowance));
        // Changing an entry's trust group can stop replicas.
        let stopped = self.reconcile_stops();
        Ok(if stopped.is_empty() { Outcome::Done } else { Outcome::Stopped(stopped) })
    }

    pub(super) fn deauthorize(&mut self, pattern: &PrimaryPattern) -> Answer {
        if self.authorization.take(pattern).is_none() {
            return Err(Refusal::not_found("authorization entry", pattern.as_str())
                .field("primary")
                .remedy("run `landfall authorization list`, and specify the entry exactly as it is listed"));
        }
        self.trusted.take(pattern);
        self.allowances.take(pattern);
        Ok(Outcome::Stopped(self.reconcile_stops()))
    }

    /// Stops or resumes every replication to match the peers, entries and settings. Returns the newly stopped VMs, up
    /// to `STOPPED_LISTED`.
    pub(super) fn reconcile_stops(&mut self) -> Vec<VmId> {
        self.assign_imported_trust_groups();
        let allows_any = self.resolved_settings().allowed_from_any_server;
        let mut stopped = Vec::new();
        let replicas: Vec<(VmId, Option<Stop>)> = self
            .replicas
            .iter()
            .map(|(vm, replica)| (*vm, self.replica_stop_reason(replica, allows_any)))
            .filter(|(vm, stop)| self.replicas.get(vm).is_some_and(|replica| replica.stopped != *stop))
            .collect();
        for (vm, stop) in replicas {
            if let Some(replica) = self.replicas.edit(&vm) {
                if replica.stopped.is_none() {
                    stopped.push(vm);
                }
                replica.stopped = stop;
            }
        }
        let stop_if_unpaired = |to: &Fqdn| (!self.peers.contains(to)).then_some(Stop::PeerRemoved);
        for primary in self.primaries.edit_where(|_, primary| primary.stopped != stop_if_unpaired(&primary.to)) {
            if primary.stopped.is_none() {
                stopped.push(primary.vm.id);
            }
            primary.stopped = stop_if_unpaired(&primary.to);
        }
        stopped.truncate(limits::STOPPED_LISTED);
        stopped
    }

    /// Stops or resumes the replica of `vm` to match the peers, entries and settings.
    pub(super) fn reconcile_stop(&mut self, vm: VmId) {
        let allows_any = self.resolved_settings().allowed_from_any_server;
        let Some(stop) = self.replicas.get(&vm).map(|replica| self.replica_stop_reason(replica, allows_any)) else {
            return;
        };
        if let Some(replica) = self.replicas.edit(&vm) {
            replica.stopped = stop;
        }
    }

    fn replica_stop_reason(&self, replica: &Replica, allows_any_server: bool) -> Option<Stop> {
        let entries = || self.authorization.values();
        let allows = |entry: &AuthorizationEntry| {
            entry.trust_group == replica.trust_group && entry.primary.matches(&replica.primary)
        };
        if !self.peers.contains(&replica.primary) {
            Some(Stop::PeerRemoved)
        } else if allows_any_server || entries().any(allows) {
            None
        } else {
            Some(Stop::AuthorizationRemoved)
        }
    }
}
