//! Removes performance features that this host lacks, because a slower VM is better than one that does not start.

use std::collections::BTreeSet;

use landfall_proto::refusal::quoted;

use super::tree::Element;
use super::{Derivation, format_list};
use crate::admission::Demand;
use crate::codes;

/// Newer Hyper-V enlightenments, each with the first libvirt version that accepts it, according to libvirt's NEWS.
const ENLIGHTENMENTS_SINCE: [(&str, (u32, u32)); 3] =
    [("avic", (8, 10)), ("emsr_bitmap", (10, 7)), ("xmm_input", (10, 7))];
/// The first libvirt version that accepts `<direct>` and `<extended>` within `<tlbflush>`.
const TLB_OPTIONS_SINCE: (u32, u32) = (11, 0);
/// The first libvirt version that accepts the panic device `pvpanic`.
const PVPANIC_SINCE: (u32, u32) = (9, 1);

/// The size of a normal page on x86. libvirt accepts it within `<hugepages>`, for NUMA nodes without huge pages.
const NORMAL_PAGE_KIB: u64 = 4;

/// Converts a size in any of libvirt's units to KiB.
fn parse_kib(number: &str, unit: Option<&str>) -> Option<u64> {
    let unit = unit.unwrap_or("KiB").to_ascii_lowercase();
    let power = "bkmgt".find(unit.chars().next()?)? as u32;
    let base: u64 = if unit.len() == 2 { 1000 } else { 1024 };
    Some(number.trim().parse::<u64>().ok()?.checked_mul(base.pow(power))?.div_ceil(1024))
}

/// Returns the huge page sizes in KiB that `domain` names. Each NUMA node of the guest may have its own.
fn named_page_sizes(domain: &Element) -> Vec<u64> {
    let pages = domain.all("memoryBacking/hugepages/page").into_iter();
    pages.filter_map(|page| parse_kib(page.get("size")?, page.get("unit"))).filter(|size| *size > 0).collect()
}

/// Returns the memory size and huge page size that `domain` needs. Huge pages without a size get the host's default.
pub(in crate::libvirt::replicas) fn memory_demand(domain: &Element, default_page_kib: u64) -> Demand {
    let memory = domain.child("memory").and_then(|memory| parse_kib(&memory.text, memory.get("unit"))).unwrap_or(0);
    let has_huge_pages = !domain.all("memoryBacking/hugepages").is_empty();
    let page_kib = has_huge_pages.then(|| named_page_sizes(domain).first().copied().unwrap_or(default_page_kib));
    Demand { bytes: memory.saturating_mul(1024), page_kib }
}

impl Derivation<'_> {
    pub(super) fn adapt_performance(&mut self, domain: &mut Element) {
        if self.keeps_missing_parts() {
            return;
        }
        domain.all_mut("cpu").into_iter().for_each(|processor| self.adapt_cpu(processor));
        domain.all_mut("features/hyperv").into_iter().for_each(|hyperv| self.adapt_enlightenments(hyperv));
        self.adapt_huge_pages(domain);
        self.adapt_panic_devices(domain.ensure("devices"));
    }

    fn adapt_cpu(&mut self, processor: &mut Element) {
        let offers = &self.host.offers;
        let is_unknown = |model: &String| !offers.cpu_models.is_empty() && !offers.cpu_models.contains(model);
        let is_custom = processor.get("mode").is_none_or(|mode| mode == "custom");
        let model = processor.child("model").filter(|_| is_custom).map(|model| model.text.trim().to_owned());
        if let Some(model) = model.filter(is_unknown) {
            processor.unset(&["match"]);
            processor.set("mode", "host-model");
            processor.remove(&["model", "vendor", "feature"]);
            let message = format!("CPU model {} is not known on this host, so the VM uses host-model", quoted(&model));
            self.add_note(
                codes::CPU_MODEL,
                message,
                "if the guest needs the same CPU model, install the other site's libvirt and QEMU versions on \
                 this host",
            );
        }
        let is_x86 = self.host.architecture == "x86_64" && !offers.cpu_features.is_empty();
        let is_lacking = |part: &mut Element| {
            is_x86 && part.name == "feature" && part.get("name").is_some_and(|name| !offers.cpu_features.contains(name))
        };
        let lacking = processor
            .children
            .extract_if(.., is_lacking)
            .filter(|feature| !feature.is("policy", &["disable", "forbid"]));
        let lacking: Vec<String> = lacking.filter_map(|feature| feature.get("name").map(str::to_owned)).collect();
        if !lacking.is_empty() {
            let message =
                format!("these CPU features are not known on this host, and are left out: {}", format_list(&lacking));
            self.add_note(
                codes::CPU_FEATURES,
                message,
                "if the guest needs them, install the other site's libvirt version on this host",
            );
        }
        if !self.is_local && (processor.is("mode", &["custom"]) || processor.child("feature").is_some()) {
            // Otherwise a missing CPU feature would prevent the start.
            processor.set("check", "none");
            processor.all_mut("model").into_iter().for_each(|model| model.set("fallback", "allow"));
        }
    }

    fn adapt_enlightenments(&mut self, hyperv: &mut Element) {
        let host = self.host;
        let is_lacking = |part: &mut Element| {
            let is_too_new =
                ENLIGHTENMENTS_SINCE.iter().any(|(name, since)| part.name == *name && host.version < *since);
            let is_unlisted = match host.offers.enlightenments.is_empty() {
                // Enlightened VMCS exists only on Intel CPUs.
                true => part.name == "evmcs" && host.offers.vendor != "Intel",
                false => !host.offers.enlightenments.contains(&part.name),
            };
            is_too_new || (is_unlisted && part.is("state", &["on"]))
        };
        let lacking = hyperv.children.extract_if(.., is_lacking).filter(|part| part.is("state", &["on"]));
        let lacking: Vec<String> = lacking.map(|part| part.name).collect();
        if host.version < TLB_OPTIONS_SINCE {
            hyperv.all_mut("tlbflush").into_iter().for_each(|flush| flush.children.clear());
        }
        if !lacking.is_empty() {
            let message = format!(
                "this host lacks these Hyper-V enlightenments, so they are left out: {}",
                format_list(&lacking)
            );
            self.add_note(
                codes::ENLIGHTENMENTS,
                message,
                "no action is needed; Windows runs without them, but may be slightly slower",
            );
        }
    }

    fn adapt_huge_pages(&mut self, domain: &mut Element) {
        let Demand { bytes, page_kib: Some(size) } = memory_demand(domain, self.extras.default_page_kib) else {
            return;
        };
        let shortage = self.huge_page_shortage(bytes, size);
        let (reasons, remedies): (Vec<String>, Vec<String>) =
            shortage.into_iter().chain(self.missing_huge_page_mounts(domain)).unzip();
        if reasons.is_empty() {
            return;
        }
        domain.ensure("memoryBacking").remove(&["hugepages"]);
        let message = format!("{}, so the VM uses normal pages", reasons.join(", and "));
        self.add_note(codes::HUGE_PAGES, message, &format!("on this host, {}", remedies.join("; ")));
    }

    /// Returns the reason and the remedy if this host has too few free pages of `size` KiB for `bytes` of memory.
    fn huge_page_shortage(&self, bytes: u64, size: u64) -> Option<(String, String)> {
        let needed = (bytes >> 10).div_ceil(size);
        let all_free = &self.host.offers.free_huge_pages;
        let free = all_free.get(&size).copied().unwrap_or(0);
        if self.host.huge_pages && (free >= needed || all_free.is_empty() || self.is_persistent) {
            return None;
        }
        let reason = format!("the VM needs {needed} huge pages of {size} KiB, but this host has {free} free");
        let remedy = format!(
            "run `virsh allocpages {size} {needed} --add`, and reserve the pages at boot with the kernel parameters \
             `hugepagesz={size}K hugepages=COUNT`, where COUNT covers all VMs"
        );
        Some((reason, remedy))
    }

    /// Returns the reason and the remedy for each page size of `domain` that lacks a hugetlbfs mount.
    fn missing_huge_page_mounts(&self, domain: &Element) -> Vec<(String, String)> {
        let Some(mounts) = &self.extras.huge_page_mounts else { return Vec::new() };
        let mut sizes = BTreeSet::from_iter(named_page_sizes(domain));
        if sizes.is_empty() {
            // libvirt takes the default size from a mount, so this does not depend on the source.
            sizes.insert(self.extras.default_page_kib);
        } else if domain.all("memoryBacking/source").iter().any(|source| source.is("type", &["memfd"])) {
            return Vec::new();
        }
        let reason = |size: u64| format!("libvirt has no hugetlbfs mount for huge pages of {size} KiB");
        sizes.remove(&NORMAL_PAGE_KIB);
        sizes.into_iter().filter_map(|size| Some((reason(size), mounts.remedy(size)?))).collect()
    }

    fn adapt_panic_devices(&mut self, devices: &mut Element) {
        let host = self.host;
        let is_lacking = |model: &str| match host.offers.panic_models.is_empty() {
            true => model == "pvpanic" && host.version < PVPANIC_SINCE,
            false => !host.offers.panic_models.contains(model),
        };
        let lacking = devices
            .children
            .extract_if(.., |device| device.name == "panic" && device.get("model").is_some_and(is_lacking));
        if let Some(model) = lacking.last().as_ref().and_then(|device| device.get("model")) {
            let message = format!("this host has no panic device {}, so the VM starts without it", quoted(model));
            self.add_note(
                codes::PANIC_DEVICE,
                message,
                "no action is needed, but libvirt will not be notified if the guest crashes",
            );
        }
    }
}

#[cfg(test)]
#[path = "performance_tests.rs"]
mod tests;
