//! Three-way merge of domain definitions: applies the differences between two definitions to a third.

use std::collections::{BTreeMap, BTreeSet};

use super::tree::Element;

/// Identifies a child by its element name, its `identity`, and its position among siblings that share both.
type Key = (String, String, usize);

/// Returns the key that identifies an element across edits, such as a disk's target or an adapter's MAC address.
pub(super) fn identity(element: &Element) -> String {
    let own = |attribute| element.get(attribute);
    let parts = match element.name.as_str() {
        "disk" => [element.of_child("target", "dev"), None],
        "interface" => [element.of_child("mac", "address"), None],
        "controller" => [own("type"), own("index")],
        "channel" => [element.of_child("target", "name"), None],
        "serial" | "console" | "parallel" => [element.of_child("target", "type"), element.of_child("target", "port")],
        "filesystem" => [element.of_child("target", "dir"), None],
        "input" => [own("type"), own("bus")],
        "graphics" | "sysinfo" | "redirdev" | "table" => [own("type"), None],
        "feature" | "timer" | "entry" | "event" | "shmem" => [own("name"), None],
        "watchdog" | "panic" => [own("model"), None],
        "vcpupin" | "iothreadpin" => [own("vcpu"), own("iothread")],
        "hostdev" => return element.child("source").map(ToString::to_string).unwrap_or_default(),
        _ => [own("id"), None],
    };
    parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

fn keyed(parent: &Element) -> Vec<(Key, &Element)> {
    let mut counts = BTreeMap::<(String, String), usize>::new();
    let key = |child| {
        let identity = identity(child);
        let count = counts.entry((child.name.clone(), identity.clone())).or_default();
        *count += 1;
        ((child.name.clone(), identity, *count), child)
    };
    parent.children.iter().map(key).collect()
}

/// Applies the changes from `before` to `after` to `target`. Changes to elements that `target` lacks are dropped.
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
    let (old, new) = (BTreeMap::from_iter(keyed(before)), keyed(after));
    let mut unplaced = BTreeMap::from_iter(new.clone());
    for (key, child) in keyed(target) {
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
pub(super) fn differences(one: &Element, other: &Element) -> BTreeSet<String> {
    let (one, other) = (BTreeMap::from_iter(keyed(one)), BTreeMap::from_iter(keyed(other)));
    let mut found = BTreeSet::new();
    for key @ (name, identity, _) in one.keys().chain(other.keys()) {
        match (one.get(key), other.get(key)) {
            (Some(one), Some(other)) if name == "devices" => found.extend(differences(one, other)),
            (one, other) if one != other => _ = found.insert(format!("{name} {identity}").trim_end().to_owned()),
            _ => {}
        }
    }
    found
}
