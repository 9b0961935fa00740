//! Filters an untrusted definition: copies what `allowed.txt` permits into a new document, and reports the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use super::adapters::unplug;
use super::tree::Element;

/// The pseudo-attribute that stands for an element's text.
const TEXT_KEY: &str = "#";

/// The elements that limit who can reach an adapter. It joins a network only if they are copied whole (R27).
const RESTRICTIONS: [&str; 4] = ["filterref", "vlan", "port", "virtualport"];

/// The allow-list entry for one element path.
#[derive(Clone, Debug, Default)]
struct Rule {
    repeats: bool,
    /// The constraint on each allowed attribute, such as `~text` or `=a|b`.
    values: BTreeMap<&'static str, &'static str>,
}

static RULES: LazyLock<BTreeMap<String, Rule>> = LazyLock::new(|| {
    let lines = include_str!("allowed.txt").lines().filter(|line| !line.starts_with("//"));
    lines.flat_map(parse_rules).collect()
});

fn parse_rules(line: &'static str) -> Vec<(String, Rule)> {
    let mut words = line.split_whitespace();
    let Some(pattern) = words.next() else { return Vec::new() };
    let values: BTreeMap<_, _> = words.map(|word| word.split_at(word.find(['=', '~']).unwrap_or(word.len()))).collect();
    let rule = Rule { repeats: values.contains_key("*"), values };
    let paths = pattern.split('/').fold(vec![String::new()], |parents, names| {
        parents.iter().flat_map(|parent| names.split('|').map(move |name| join_path(parent, name))).collect()
    });
    paths.into_iter().map(|path| (path, rule.clone())).collect()
}

fn join_path(parent: &str, name: &str) -> String {
    if parent.is_empty() { name.to_owned() } else { format!("{parent}/{name}") }
}

/// Returns true if `text` has no characters that could form a path, a QEMU option list or shell syntax.
pub(super) fn is_safe_word(text: &str) -> bool {
    !text.starts_with('.') && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.:+-".contains(&byte))
}

fn matches_constraint(kind: &str, value: &str) -> bool {
    match kind {
        "" => is_safe_word(value),
        "~set" => value.bytes().all(|byte| byte.is_ascii_digit() || b",-^".contains(&byte)),
        "~name" => value.split('/').all(|part| !part.is_empty() && is_safe_word(part)),
        "~plain" => !value.replace(",,", "").contains(','),
        "~text" | "~blank" => true,
        _ => kind.strip_prefix('=').is_some_and(|values| values.split('|').any(|allowed| allowed == value)),
    }
}

/// Returns the allowed part of `domain`, and the XML paths of everything that was removed.
pub(super) fn filter(domain: &Element) -> (Element, BTreeSet<String>) {
    let (mut copy, mut left_out) = (Element::new("domain"), BTreeSet::new());
    copy.set("type", domain.get("type").filter(|kind| is_safe_word(kind)).unwrap_or_default());
    copy_children(domain, "", &mut copy, &mut left_out);
    (copy, left_out)
}

/// Copies the allowed children. Returns false if a child was dropped because of an invalid value.
fn copy_children(element: &Element, path: &str, copy: &mut Element, left_out: &mut BTreeSet<String>) -> bool {
    let (mut seen, mut all_valid) = (BTreeSet::new(), true);
    for child in &element.children {
        let path = join_path(path, &child.name);
        let Some(rule) = RULES.get(&path).filter(|rule| seen.insert(&child.name) || rule.repeats) else {
            left_out.insert(path);
            continue;
        };
        let mut copied = copy_element(child, &path, rule, left_out);
        let is_less_restricted = |copy: &Element| RESTRICTIONS.iter().any(|name| copy.child(name) != child.child(name));
        if path == "devices/interface" && copied.as_ref().is_none_or(is_less_restricted) {
            // Keep the adapter, but disconnect it.
            let mut unplugged = child.clone();
            unplug(&mut unplugged);
            copied = copy_element(&unplugged, &path, rule, left_out);
        }
        all_valid &= copied.is_some();
        copy.children.extend(copied);
    }
    all_valid
}

/// Copies `element`. Returns `None` if a value is invalid, since omitting only that value could change the meaning.
fn copy_element(element: &Element, path: &str, rule: &Rule, left_out: &mut BTreeSet<String>) -> Option<Element> {
    let mut copy = Element::new(&element.name);
    let text = Some((TEXT_KEY, &element.text)).filter(|(_, text)| !text.is_empty());
    for (name, value) in element.attributes.iter().map(|(name, value)| (name.as_str(), value)).chain(text) {
        let xml_path = || if name == TEXT_KEY { path.to_owned() } else { format!("{path}/@{name}") };
        let Some(kind) = rule.values.get(name) else {
            left_out.insert(xml_path());
            continue;
        };
        if !matches_constraint(kind, value) {
            left_out.insert(format!("{}={value}", xml_path()));
            return None;
        }
        let value = if *kind == "~blank" && !value.is_empty() {
            left_out.insert(xml_path());
            ""
        } else {
            value
        };
        if name == TEXT_KEY { value.clone_into(&mut copy.text) } else { copy.set(name, value) }
    }
    // libvirt rejects most incomplete devices, so drop them entirely, except for disks, adapters and controllers.
    let device = path.strip_prefix("devices/").and_then(|rest| rest.split('/').next());
    let needs_all = device.is_some_and(|device| !["disk", "interface", "controller"].contains(&device));
    (copy_children(element, path, &mut copy, left_out) || !needs_all).then_some(copy)
}

/// Returns each allow-listed path with its attributes and their constraints.
#[cfg(test)]
pub(super) fn entries() -> impl Iterator<Item = (&'static str, Vec<(&'static str, &'static str)>)> {
    let values =
        |rule: &'static Rule| rule.values.iter().map(|(name, kind)| (*name, *kind)).filter(|pair| pair.0 != "*");
    RULES.iter().map(move |(path, rule)| (path.as_str(), values(rule).collect()))
}
