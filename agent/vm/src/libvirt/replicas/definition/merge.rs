//! Three-way merge of domain definitions: applies the differences between two definitions to a third.

use std::collections::{BTreeMap, BTreeSet};

use super::tree::Element;

/// Identifies a child by its element name, its `identity`, and its position among siblings that share both.
type Key = (String, String, usize);

/// Returns the key that identifies an element across edits, such as a disk's target or an adapter's MAC address.
pub(super) fn identity(element: &Element) -> String {
    let attr = |attribute| element.get(attribute);
    let parts = match element.name.as_str() {
        "disk" => [element.of_child("target", "dev"), None],
        "interface" => [element.of_child("mac", "address"), None],
        "controller" => [attr("type"), attr("index")],
        "channel" => [element.of_child("target", "name"), None],
        "serial" | "console" | "parallel" => [element.of_child("target", "type"), element.of_child("target", "port")],
        "filesystem" => [element.of_child("target", "dir"), None],
        "input" => [attr("type"), attr("bus")],
        "graphics" | "sysinfo" | "redirdev" | "table" => [attr("type"), None],
        "feature" | "timer" | "entry" | "event" | "shmem" => [attr("name"), None],
        "watchdog" | "panic" => [attr("model"), None],
        "vcpupin" | "iothreadpin" => [attr("vcpu"), attr("iothread")],
        "hostdev" => return element.child("source").map(ToString::to_string).unwrap_or_default(),
        _ => [attr("id"), None],
    };
    parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

fn keyed_children(parent: &Element) -> Vec<(Key, &Element)> {
    let mut counts = BTreeMap::<(String, String), usize>::new();
    let key = |child| {
        let identity = identity(child);
        let count = counts.entry((child.name.clone(), identity.clone())).or_default();
        *count += 1;
        ((child.name.clone(), identity, *count), child)
    };
    parent.children.iter().map(key).collect()
}

/// Returns `target` with the edits that turned `before` into `after`. Edits to elements that `target` lacks are lost.
pub(in crate::libvirt::replicas) fn merge(before: &Element, after: &Element, target: &Element) -> Element {
    if before == after {
        return target.clone();
    }
    let text = if before.text == after.text { &target.text } else { &after.text };
    let mut merged = Element { attributes: target.attributes.clone(), ..Element::new(&target.name).with_text(text) };
    merged.attributes.retain(|(name, _)| before.get(name).is_none() || after.get(name).is_some());
    for (name, value) in after.attributes.iter().filter(|(name, value)| before.get(name) != Some(value)) {
        merged.set(name, value);
    }
    let (old, new) = (BTreeMap::from_iter(keyed_children(before)), keyed_children(after));
    let mut unplaced = BTreeMap::from_iter(new.clone());
    for (key, child) in keyed_children(target) {
        merged.children.extend(match (old.get(&key), unplaced.remove(&key)) {
            (Some(old), Some(new)) => Some(merge(old, new, child)),
            (Some(_), None) => None,
            (None, new) => Some(new.unwrap_or(child).clone()),
        });
    }
    let added = new.into_iter().filter(|(key, _)| unplaced.contains_key(key) && !old.contains_key(key));
    merged.children.extend(added.map(|(_, child)| child.clone()));
    merged
}

/// Returns the elements in which two definitions differ, such as `memory` or `disk vdb`.
pub(super) fn differences(left: &Element, right: &Element) -> BTreeSet<String> {
    let (left, right) = (BTreeMap::from_iter(keyed_children(left)), BTreeMap::from_iter(keyed_children(right)));
    let mut differing = BTreeSet::new();
    for key @ (name, identity, _) in left.keys().chain(right.keys()) {
        match (left.get(key), right.get(key)) {
            (Some(left), Some(right)) if name == "devices" => differing.extend(differences(left, right)),
            (left, right) if left != right => _ = differing.insert(format!("{name} {identity}").trim_end().to_owned()),
            _ => {}
        }
    }
    differing
}
