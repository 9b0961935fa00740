//! Builds the definition of a VM that returns to its home site: its previous (*retired*) definition, plus the changes
//! that the user made at the other site.
//!
//! The retired definition and the recovery point's are both made portable and filtered by the allow-list. Only their
//! differences are applied, so nothing in the recovery point can name a path, device or program on this host.

use std::collections::{BTreeMap, BTreeSet};

use super::adapters::{ATTACHMENT, ATTACHMENT_ATTRIBUTES, mac_of, unplug};
use super::host_devices::HostDevice;
use super::merge::{differences, identity, merge};
use super::portable::remove_ours;
use super::tree::Element;
use super::{Derived, Deriving, allowed, listed};
use crate::codes;

impl Deriving<'_> {
    pub(super) fn at_home(&mut self, mut retired: Element, point: Element) -> Element {
        remove_ours(&mut retired);
        let (before, known, known_left_out) = self.filtered(retired.clone());
        let (after, found, left_out) = self.filtered(point);
        let changed = differences(&before, &after);
        if self.terms.was_pacemakers && self.machine.is_original && !changed.is_empty() {
            let message = format!(
                "these changes to the VM's definition are not in Pacemaker's file, and will be lost when \
                 Pacemaker restarts the VM: {}",
                listed(&changed)
            );
            self.note(
                codes::CHANGE_NOT_IN_PACEMAKER,
                message,
                "make the same changes in the resource's XML file on each host",
            );
        }
        let mut domain = if self.machine.is_original {
            self.result.notes.extend(found.notes.into_iter().filter(|note| !known.notes.contains(note)));
            let added: Vec<&String> = left_out.difference(&known_left_out).collect();
            if !added.is_empty() {
                let message =
                    format!("these additions to the VM's definition at the other site are left out: {}", listed(added));
                self.note(
                    codes::CHANGE_LEFT_OUT,
                    message,
                    &format!("if you need them, add them again with `virsh edit {}`", self.wanted.id),
                );
            }
            merge(&before, &after, &retired)
        } else {
            self.retired_wins(&retired, &before, &after)
        };
        self.restore_attachments(&mut domain, &retired);
        domain
    }

    /// Makes `domain` portable and applies the allow-list. Also returns the notes and the removed XML paths.
    fn filtered(&self, mut domain: Element) -> (Element, Derived, BTreeSet<String>) {
        let (own_adapters, result) = Default::default();
        let mut work = Deriving { own: true, own_adapters, loader: None, result, ..*self };
        work.make_portable(&mut domain);
        let (domain, left_out) = allowed::filter(&domain);
        (domain, work.result, left_out)
    }

    /// Returns `retired` plus any new disks. Used when user changes cannot be told from another site's adaptations.
    fn retired_wins(&mut self, retired: &Element, before: &Element, after: &Element) -> Element {
        let differing = differences(before, after);
        if !differing.is_empty() {
            let message = format!(
                "the other site adapted the VM's definition to its hosts, so the VM uses its previous definition \
                 from this site. The two differ in {}",
                listed(&differing)
            );
            let remedy = format!(
                "if you made any of these changes on purpose, repeat them on this host with `virsh edit {}`",
                self.wanted.id
            );
            self.note(codes::DEFINITION_DIFFERS, message, &remedy);
        }
        let had: BTreeSet<String> = retired.all("devices/disk").into_iter().map(identity).collect();
        let is_new =
            |disk: &&Element| !had.contains(&identity(disk)) && self.wanted.disks.contains_key(&identity(disk));
        let mut domain = retired.clone();
        domain.ensure("devices").children.extend(after.all("devices/disk").into_iter().filter(is_new).cloned());
        domain
    }

    /// Restores the adapters' previous connections, and undoes changes to unreplicated disks that use local files.
    fn restore_attachments(&mut self, domain: &mut Element, retired: &Element) {
        let adapters: BTreeMap<_, _> =
            retired.all("devices/interface").into_iter().map(|own| (mac_of(own), own)).collect();
        for adapter in domain.all_mut("devices/interface") {
            let mac = mac_of(adapter);
            let Some(own) = adapters.get(&mac).filter(|_| self.own_adapters.insert(mac)) else { continue };
            let (attributes, parts) = attachment(own);
            if attachment(adapter) != (attributes.clone(), parts.clone()) {
                adapter.unset(&ATTACHMENT_ATTRIBUTES);
                adapter.remove(&ATTACHMENT);
                adapter.attributes.extend(attributes);
                adapter.children.extend(parts);
            }
        }
        let disks: BTreeMap<_, _> = retired.all("devices/disk").into_iter().map(|own| (identity(own), own)).collect();
        for disk in domain.all_mut("devices/disk") {
            let target = identity(disk);
            let is_same =
                |own: &&&Element| own.child("source").is_some() && own.child("source") == disk.child("source");
            if let Some(own) = disks.get(&target).filter(is_same).filter(|_| !self.wanted.disks.contains_key(&target)) {
                *disk = (*own).clone();
            }
        }
    }

    fn has_device(&self, device: &Element) -> bool {
        match HostDevice::of(device) {
            Some(HostDevice::Usb(product)) => self.terms.usb_products.as_ref().is_none_or(|all| all.contains(&product)),
            Some(HostDevice::At(path)) => (self.size)(&path).is_some(),
            None => true,
        }
    }

    /// Removes passthrough devices that belong to another host, or that this host no longer has.
    pub(super) fn own_devices(&mut self, domain: &mut Element, left_from_here: bool) {
        domain.ensure("devices").children.retain_mut(|device| {
            let is_adapter = device.name == "interface" && device.is("type", &["hostdev"]);

            if device.name != "hostdev" && !is_adapter || left_from_here && (self.is_lasting || self.has_device(device))
            {
                return true;
            }
            self.stays_behind(device, "a passthrough device");
            if is_adapter {
                unplug(device);
            }
            is_adapter
        });
    }
}

/// Returns the attributes and elements that specify how an adapter is attached to its host.
fn attachment(adapter: &Element) -> (Vec<(String, String)>, Vec<Element>) {
    let attributes = adapter.attributes.iter().filter(|(name, _)| ATTACHMENT_ATTRIBUTES.contains(&name.as_str()));
    let parts = adapter.children.iter().filter(|part| ATTACHMENT.contains(&part.name.as_str()));
    (attributes.cloned().collect(), parts.cloned().collect())
}
