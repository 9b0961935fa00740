//! Operator consents for a VM's return to its home site. They are stored apart from the failback, which the other site
//! may have to start, and are deleted when the VM is back.

use landfall_proto::id::VmId;
use landfall_proto::model::Consent;
use landfall_proto::{Class, Refusal};

use super::State;
use crate::codes;

/// Whether an operator of this site has given `consent` for the return of `vm`.
pub fn has_consent(state: &State, vm: VmId, consent: Consent) -> bool {
    state.site.consents.get(&vm).is_some_and(|consents| consents.contains(&consent))
}

impl State {
    pub(super) fn grant_consent(&mut self, vm: VmId, consent: Consent) -> Result<(), Refusal> {
        let record = self.vm(vm);
        let is_away = record.is_leaving_or_branched() || record.replica.is_some() || self.site.inbound.contains(&vm);
        // A restore may have to replace a damaged image too.
        let may_restore = consent == Consent::Unencrypted && record.primary.is_some() && self.home_of(vm).is_none();
        if !(may_restore || (record.is_home && is_away)) {
            let message = format!("VM {vm} is not failed over from {}", self.site_name());
            return Err(Refusal::new(Class::Refused, codes::NO_FAILOVER, message)
                .field("vm")
                .remedy("run the command at the VM's home site, while the VM is failed over to the other site"));
        }
        let mut consents = self.site.consents.get(&vm).cloned().unwrap_or_default();
        consents.insert(consent);
        self.site.consents.put(vm, consents);
        Ok(())
    }
}
