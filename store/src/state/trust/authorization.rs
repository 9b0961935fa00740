//! The authorization table: which primary sites may replicate here, and on which terms.
//!
//! An exact name takes precedence over a wildcard, and a longer wildcard over a shorter one. With
//! `allowed_from_any_server`, every peer gets the trust group `DEFAULT` and the default storage location, and entries
//! only set trust and limits.

use landfall_proto::id::{Fqdn, PrimaryPattern};
use landfall_proto::model::{Allowance, Amendment, AuthorizationEntry};
use landfall_proto::{Class, Refusal};

use crate::settings::Settings;
use crate::state::table::check_limit;
use crate::state::trust::{ANY_SERVER_GROUP, Trust};
use crate::{codes, limits};

/// The storage location used when none is specified.
const DEFAULT_STORAGE: &str = "default";

impl Trust {
    /// Returns the most specific entry that matches `primary`.
    pub fn matching_entry(&self, primary: &Fqdn) -> Option<&AuthorizationEntry> {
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
    pub(crate) fn present_entry(
        &self,
        settings: &Settings,
        primary: &PrimaryPattern,
    ) -> Result<AuthorizationEntry, Refusal> {
        let any_server_storage = settings.default_storage_location.clone().filter(|_| settings.allowed_from_any_server);
        let covering = || self.matching_entry(&primary.as_str().parse().ok()?).filter(|_| any_server_storage.is_none());
        let (storage, trust_group) = match self.authorization.get(primary).or_else(covering) {
            Some(entry) => (entry.storage.clone(), entry.trust_group.clone()),
            None => (any_server_storage.map_or_else(|| DEFAULT_STORAGE.parse(), Ok)?, ANY_SERVER_GROUP.parse()?),
        };
        Ok(AuthorizationEntry { primary: primary.clone(), storage, trust_group })
    }

    /// Adds or replaces an entry as untrusted. Keeps existing limits, so that rerunning a script does not lift them.
    pub(crate) fn authorize(&mut self, settings: &Settings, entry: &AuthorizationEntry) -> Result<(), Refusal> {
        Self::refuse_any_server(settings)?;
        self.put_authorization(entry, false, self.present_terms(&entry.primary).1)
    }

    pub(crate) fn amend_authorization(
        &mut self,
        settings: &Settings,
        primary: &PrimaryPattern,
        amendment: &Amendment,
    ) -> Result<(), Refusal> {
        let Amendment { trusted, storage, trust_group, quota, networks } = amendment.clone();
        if storage.is_some() || trust_group.is_some() {
            Self::refuse_any_server(settings)?;
        }
        let (current, (was_trusted, old_allowance)) =
            (self.present_entry(settings, primary)?, self.present_terms(primary));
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

    fn refuse_any_server(settings: &Settings) -> Result<(), Refusal> {
        if !settings.allowed_from_any_server {
            return Ok(());
        }
        let message =
            "every paired site may already replicate here, so an authorization entry can only set trust and limits";
        Err(Refusal::new(Class::Refused, codes::ANY_SERVER_ALLOWED, message).field("allowed_from_any_server").remedy(
            "use only --trusted, --quota and --networks; or, to require an entry for each site, run `landfall \
             settings set allowed_from_any_server=false`, which stops replication from all sites that have none",
        ))
    }

    fn put_authorization(
        &mut self,
        entry: &AuthorizationEntry,
        trusted: bool,
        allowance: Allowance,
    ) -> Result<(), Refusal> {
        if !self.authorization.contains(&entry.primary) {
            check_limit(self.authorization.len(), limits::AUTHORIZATION_ENTRIES, "authorization entries")?;
        }
        self.authorization.put(entry.primary.clone(), entry.clone());
        self.trusted.set(entry.primary.clone(), trusted.then_some(()));
        self.allowances.set(entry.primary.clone(), (allowance != Allowance::default()).then_some(allowance));
        Ok(())
    }

    pub(crate) fn deauthorize(&mut self, pattern: &PrimaryPattern) -> Result<(), Refusal> {
        if self.authorization.take(pattern).is_none() {
            return Err(Refusal::not_found("authorization entry", pattern.as_str())
                .field("primary")
                .remedy("run `landfall authorization list`, and specify the entry exactly as it is listed"));
        }
        self.trusted.take(pattern);
        self.allowances.take(pattern);
        Ok(())
    }
}
