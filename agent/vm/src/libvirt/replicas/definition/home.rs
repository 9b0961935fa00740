//! Builds the definition of a VM that returns to its home site: its previous (*retired*) definition, plus the changes
//! that the user made at the other site.
//!
//! The retired definition and the recovery point's are both made portable and filtered by the allow-list. Only their
//! differences are applied, so nothing in the recovery point can name a path, device or program on this host.

use std::collections::{BTreeMap, BTreeSet};

use super::adapters::{ATTACHMENT_ATTRIBUTES, ATTACHMENT_ELEMENTS, mac_address, unplug};
use super::host_devices::HostDevice;
use super::merge::{differences, identity, merge};
use super::portable::remove_landfall_elements;
use super::tree::Element;
use super::{Derivation, Derived, allowed, format_list};
use crate::codes;

impl Derivation<'_> {
    pub(super) fn merge_into_retired(&mut self, mut retired: Element, point: Element) -> Element {
        remove_landfall_elements(&mut retired);
        let (before, old_result, old_left_out) = self.sanitize(retired.clone());
        let (after, new_result, left_out) = self.sanitize(point);
        let changed = differences(&before, &after);
        if self.terms.was_pacemakers && self.machine.is_original && !changed.is_empty() {
            let message = format!(
                "these changes to the VM's definition are not in Pacemaker's file, and will be lost when \
                 Pacemaker restarts the VM: {}",
                format_list(&changed)
            );
            self.add_note(
                codes::CHANGE_NOT_IN_PACEMAKER,
                message,
                "make the same changes in the resource's XML file on each host",
            );
        }
        let mut domain = if self.machine.is_original {
            self.result.notes.extend(new_result.notes.into_iter().filter(|note| !old_result.notes.contains(note)));
            let added: Vec<&String> = left_out.difference(&old_left_out).collect();
            if !added.is_empty() {
                let message = format!(
                    "these additions to the VM's definition at the other site are left out: {}",
                    format_list(added)
                );
                self.add_note(
                    codes::CHANGE_LEFT_OUT,
                    message,
                    &format!("if you need them, add them again with `virsh edit {}`", self.wanted.id),
                );
            }
            merge(&before, &after, &retired)
        } else {
            self.keep_retired(&retired, &before, &after)
        };
        self.restore_attachments(&mut domain, &retired);
        domain
    }

    /// Makes `domain` portable and applies the allow-list. Also returns the notes and the removed XML paths.
    fn sanitize(&self, mut domain: Element) -> (Element, Derived, BTreeSet<String>) {
        let (local_adapters, result) = Default::default();
        let mut derivation = Derivation { is_local: true, local_adapters, loader: None, result, ..*self };
        derivation.make_portable(&mut domain);
        let (domain, left_out) = allowed::filter(&domain);
        (domain, derivation.result, left_out)
    }

    /// Returns `retired` plus any new disks. Used when the user's changes cannot be distinguished from the other site's
    /// adaptations. `before` and `after` are the sanitized definitions of `retired` and of the recovery point.
    fn keep_retired(&mut self, retired: &Element, before: &Element, after: &Element) -> Element {
        let differing = differences(before, after);
        if !differing.is_empty() {
            let message = format!(
                "the other site adapted the VM's definition to its hosts, so the VM uses its previous definition \
                 from this site. The two differ in {}",
                format_list(&differing)
            );
            let remedy = format!(
                "if you made any of these changes on purpose, repeat them on this host with `virsh edit {}`",
                self.wanted.id
            );
            self.add_note(codes::DEFINITION_DIFFERS, message, &remedy);
        }
        let old_targets: BTreeSet<String> = retired.all("devices/disk").into_iter().map(identity).collect();
        let is_new =
            |disk: &&Element| !old_targets.contains(&identity(disk)) && self.wanted.disks.contains_key(&identity(disk));
        let mut domain = retired.clone();
        domain.ensure("devices").children.extend(after.all("devices/disk").into_iter().filter(is_new).cloned());
        domain
    }

    /// Restores the adapters' previous connections, and undoes changes to unreplicated disks that use local files.
    fn restore_attachments(&mut self, domain: &mut Element, retired: &Element) {
        let adapters: BTreeMap<_, _> =
            retired.all("devices/interface").into_iter().map(|previous| (mac_address(previous), previous)).collect();
        for adapter in domain.all_mut("devices/interface") {
            let mac = mac_address(adapter);
            let Some(previous) = adapters.get(&mac).filter(|_| self.local_adapters.insert(mac)) else { continue };
            let (attributes, parts) = attachment_settings(previous);
            if attachment_settings(adapter) != (attributes.clone(), parts.clone()) {
                adapter.unset(&ATTACHMENT_ATTRIBUTES);
                adapter.remove(&ATTACHMENT_ELEMENTS);
                adapter.attributes.extend(attributes);
                adapter.children.extend(parts);
            }
        }
        let disks: BTreeMap<_, _> =
            retired.all("devices/disk").into_iter().map(|previous| (identity(previous), previous)).collect();
        for disk in domain.all_mut("devices/disk") {
            let target = identity(disk);
            let is_same = |previous: &&&Element| {
                previous.child("source").is_some() && previous.child("source") == disk.child("source")
            };
            if let Some(previous) =
                disks.get(&target).filter(is_same).filter(|_| !self.wanted.disks.contains_key(&target))
            {
                *disk = (*previous).clone();
            }
        }
    }

    fn has_device(&self, device: &Element) -> bool {
        match HostDevice::from_element(device) {
            Some(HostDevice::Usb(product)) => {
                self.terms.usb_products.as_ref().is_none_or(|products| products.contains(&product))
            }
            Some(HostDevice::At(path)) => (self.file_size)(&path).is_some(),
            None => true,
        }
    }

    /// Removes passthrough devices that belong to another host, or that this host no longer has. `left_from_here` means
    /// that the VM failed over from this host.
    pub(super) fn remove_absent_hostdevs(&mut self, domain: &mut Element, left_from_here: bool) {
        domain.ensure("devices").children.retain_mut(|device| {
            let is_adapter = device.name == "interface" && device.is("type", &["hostdev"]);

            if device.name != "hostdev" && !is_adapter
                || left_from_here && (self.is_persistent || self.has_device(device))
            {
                return true;
            }
            self.note_device_left_out(device, "a passthrough device");
            if is_adapter {
                unplug(device);
            }
            is_adapter
        });
    }
}

/// Returns the attributes and elements that specify how an adapter is attached to its host.
fn attachment_settings(adapter: &Element) -> (Vec<(String, String)>, Vec<Element>) {
    let attributes = adapter.attributes.iter().filter(|(name, _)| ATTACHMENT_ATTRIBUTES.contains(&name.as_str()));
    let parts = adapter.children.iter().filter(|part| ATTACHMENT_ELEMENTS.contains(&part.name.as_str()));
    (attributes.cloned().collect(), parts.cloned().collect())
}
