//! Failover addresses, which a VM gets when this site starts it.
//!
//! Each site has its own: the replica site uses them for a failover, and the primary site for a failback. They remain
//! while the VM is a primary or a replica here. The home site also saves the addresses that the VM had when it left,
//! and restores them unless others are configured.

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{
    Adapter, AdapterKind, AddressList, Addresses, Answer, Family, GuestNetwork, HOME_DEFINITION_MAX, HomeDefinition,
    Outcome, VmSpec,
};
use landfall_proto::{Class, Refusal};

use crate::state::table::check_limit;
use crate::state::vms::facts::rows_of;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};
use crate::{codes, limits};

/// Finds an adapter by name, or else by MAC address.
fn find_adapter<'a>(spec: &'a VmSpec, name: &str) -> Option<&'a Adapter> {
    let named = spec.adapters.iter().find(|adapter| adapter.name == name);
    named.or_else(|| spec.adapters.iter().find(|adapter| adapter.mac.eq_ignore_ascii_case(name)))
}

fn unknown_adapter_error(spec: &VmSpec, adapter: &str) -> Refusal {
    let adapters: Vec<String> =
        spec.adapters.iter().map(|adapter| format!("{} ({})", adapter.name, adapter.mac)).collect();
    Refusal::not_found("adapter", adapter).remedy(match adapters.is_empty() {
        true => format!("{} has no adapter: add [[adapter]] to its vm.toml", spec.name),
        false => format!("{} has {}", spec.name, adapters.join(", ")),
    })
}

impl<'a> VmRecord<'a> {
    fn require_replicated(self) -> Result<&'a VmSpec, Refusal> {
        let vm = self.id;
        self.spec().ok_or_else(|| {
            let message = format!("VM {vm} is not replicated, so it has no failover addresses");
            Refusal::new(Class::Refused, codes::NOT_REPLICATED, message)
                .field("vm")
                .remedy("first enable its replication with `landfall vm enable` at the primary site")
        })
    }

    /// The failover addresses of a VM's adapters, by name.
    pub fn addresses(self) -> impl Iterator<Item = (&'a str, &'a Addresses)> {
        rows_of(&self.vms.failover_addresses, self.id).map(|(name, row)| (name.as_str(), row))
    }
}

impl VmRecords<'_> {
    /// Returns `vm` with the network settings that it had when it left home. If it was given other addresses here, the
    /// host that replicates it commits those once it has observed them.
    pub(crate) fn with_home_addresses(self, mut vm: VmSpec) -> VmSpec {
        for home_adapter in self.vm(vm.id).home_adapters().into_iter().flatten() {
            if let Some(adapter) = vm.adapters.iter_mut().find(|adapter| adapter.name == home_adapter.name) {
                adapter.network = home_adapter.network.clone();
            }
        }
        vm
    }

    /// Returns true if `site` may report the guest network settings of `vm`. A home site trusts only itself.
    pub fn speaks_for_guest(self, site: &Fqdn, vm: VmId) -> bool {
        match self.vm(vm).is_home() {
            true => self.site.cap() == Some(site) && self.vm(vm).primary().is_some(),
            false => self.vm(vm).replica().is_some_and(|replica| replica.primary == *site),
        }
    }
}

impl VmEditor<'_> {
    pub(crate) fn set_addresses(&mut self, vm: VmId, adapter: &str, requested: &Addresses) -> Answer {
        let spec = self.vm(vm).require_replicated()?;
        let vm_adapter = find_adapter(spec, adapter).ok_or_else(|| unknown_adapter_error(spec, adapter))?;
        if vm_adapter.kind == AdapterKind::Legacy {
            let message = format!(
                "adapter {} of {} is a legacy adapter, which cannot be given addresses",
                vm_adapter.name, spec.name
            );
            return Err(Refusal::new(Class::Refused, codes::LEGACY_ADAPTER, message).field("adapter").remedy(
                "change it to a synthetic adapter at the primary site, or configure the addresses inside the \
                     guest",
            ));
        }
        if requested.is_empty() {
            let message = format!("no address is given for adapter {}", vm_adapter.name);
            return Err(Refusal::new(Class::Usage, codes::NO_ADDRESS, message)
                .field("ipv4")
                .remedy("specify --ipv4 or --ipv6; to remove addresses, run `landfall network clear`"));
        }
        requested.check().map_err(|fault| {
            fault.refusal(match fault.list {
                AddressList::Addresses => match fault.family {
                    Family::Ipv4 => "ipv4",
                    Family::Ipv6 => "ipv6",
                },
                AddressList::Gateways => "gateway",
                AddressList::Dns => "dns",
            })
        })?;
        let name = vm_adapter.name.clone();
        for (other, other_addresses) in self.vm(vm).addresses().filter(|(other, _)| *other != name) {
            let is_in_use = |ip| other_addresses.addresses.iter().any(|taken| taken.ip() == ip);
            if let Some(address) = requested.addresses.iter().find(|address| is_in_use(address.ip())) {
                let family = address.family().to_string();
                let remedy = format!(
                    "the VM's adapter {other} already uses this address; choose another, or run `landfall \
                     network clear` for that adapter first"
                );
                return Err(Refusal::invalid(&family, &address.to_string(), &remedy));
            }
        }
        let key = (vm, name);
        if !self.vms.failover_addresses.contains(&key) {
            check_limit(self.vms.failover_addresses.len(), limits::FAILOVER_ADDRESSES, "failover addresses")?;
            let adapter_count = self.vm(vm).addresses().count();
            // The count includes adapters that were since removed from the VM.
            check_limit(adapter_count, limits::ADAPTERS, "adapters of this VM with failover addresses")?;
        }
        let before = self.vms.failover_addresses.get(&key).cloned().unwrap_or_default();
        let mut after = Addresses::default();
        for family in Family::BOTH {
            after.extend(if requested.has(family) { requested.of(family) } else { before.of(family) });
        }
        self.vms.failover_addresses.put(key, after);
        Ok(Outcome::Done)
    }

    pub(crate) fn clear_addresses(&mut self, vm: VmId, adapter: &str, families: &[Family]) -> Answer {
        let spec = self.vm(vm).require_replicated()?;
        // A removed adapter can be identified only by name.
        let name = find_adapter(spec, adapter).map_or(adapter, |vm_adapter| &vm_adapter.name).to_owned();
        let key = (vm, name);
        let before = self.vms.failover_addresses.get(&key);
        if before.is_none() && find_adapter(spec, adapter).is_none() {
            return Err(unknown_adapter_error(spec, adapter));
        }
        let Some(before) = before.cloned() else { return Ok(Outcome::Done) };
        let mut after = Addresses::default();
        for family in Family::BOTH.into_iter().filter(|family| !families.contains(family)) {
            after.extend(before.of(family));
        }
        self.vms.failover_addresses.set(key, (!after.is_empty()).then_some(after));
        Ok(Outcome::Done)
    }

    /// Saves the adapters of `vm` as it leaves. Does nothing unless this site is its home.
    pub(crate) fn save_home_adapters(&mut self, vm: &VmSpec) {
        if let Some(adapters) = self.vms.homes.edit(&vm.id) {
            adapters.clone_from(&vm.adapters);
        }
    }

    pub(crate) fn retain_definition(&mut self, vm: VmId, definition: &HomeDefinition) -> Answer {
        let bytes = definition.xml.len();
        if bytes > HOME_DEFINITION_MAX {
            let message = format!(
                "the XML definition of VM {vm} is too large to save ({bytes} bytes; the limit is \
                 {HOME_DEFINITION_MAX})"
            );
            return Err(Refusal::new(Class::Refused, codes::TOO_LARGE, message)
                .field("definition")
                .remedy("shorten it with `virsh edit`, for example by removing unused metadata"));
        }
        if self.vms.homes.contains(&vm) {
            self.vms.home_definitions.put(vm, definition.clone());
        }
        Ok(Outcome::Done)
    }

    pub(crate) fn record_guest_networks(&mut self, site: &Fqdn, networks: &[(VmId, GuestNetwork)]) {
        for (vm, network) in networks {
            if self.vm_records().speaks_for_guest(site, *vm) {
                self.vms.guest_networks.put(*vm, network.clone().bounded());
            }
        }
    }
}
