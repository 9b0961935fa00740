//! The rules. Each returns its violations.

use std::collections::{BTreeMap, BTreeSet};

use super::imports::{module_of, named};
use super::tree::{Tree, Trespass, code_lines, names, without_tests};

const AGENT: &str = "agent/src/";

/// The most lines of a source, its own tests not counted.
const LINES_MAX: usize = 1000;
/// The most sources in one folder of the product, test files not counted.
const FILES_MAX: usize = 25;
/// The most lines of a function, which clippy counts.
const FUNCTION_LINES_MAX: usize = 70;

/// Each layer and what it must not know.
const LAYERS: [(&str, &[&str]); 9] = [
    (
        "proto/",
        &[
            "landfall_store",
            "landfall_replica",
            "landfall_vm",
            "landfall_api",
            "landfall_cli",
            "landfall_agent",
            "landfall_kit",
        ],
    ),
    ("store/", &["landfall_replica", "landfall_vm", "landfall_api", "landfall_cli", "landfall_agent", "landfall_kit"]),
    (
        "agent/replica/",
        &["landfall_store", "landfall_vm", "landfall_api", "landfall_cli", "landfall_agent", "landfall_kit"],
    ),
    ("agent/vm/", &["landfall_store", "landfall_api", "landfall_cli", "landfall_agent", "landfall_kit"]),
    ("agent/api/", &["landfall_store", "landfall_cli", "landfall_agent", "landfall_kit"]),
    ("agent/decide/", &["landfall_cli", "landfall_agent", "landfall_kit"]),
    ("agent/cli/", &["landfall_store", "landfall_decide", "landfall_agent", "landfall_kit"]),
    ("agent/src/", &["landfall_kit"]),
    ("tests/kit/", &["landfall_replica", "landfall_vm", "landfall_api", "landfall_cli", "landfall_agent"]),
];

/// The stages of `agent/src/send`. Each imports only those after it.
const SEND_ORDER: [&str; 9] =
    ["senders", "seed", "schedule", "source", "transport", "spool", "statistics", "context", "destination"];

/// The parts of `agent/src/failover`. Each imports only those after it.
const FAILOVER_ORDER: [&str; 11] = [
    "dispatch",
    "cleanup",
    "split_brain",
    "reversal",
    "departure",
    "failed_over",
    "own_disks",
    "admission",
    "hosts",
    "branches",
    "context",
];

/// The parts of `store/src/state`. Each imports only those after it.
const STATE_ORDER: [&str; 16] = [
    "fixture",
    "snapshot",
    "recovery",
    "commands",
    "State",
    "sessions",
    "vms",
    "runs",
    "site",
    "trust",
    "peers",
    "settings",
    "cluster",
    "part",
    "table",
    "introduced",
];

/// The parts of `store/src/state/vms`. Each imports only those after it.
const FACTS_ORDER: [&str; 12] = [
    "operation",
    "third_site",
    "replica",
    "outgoing",
    "origin",
    "history",
    "phase",
    "spec",
    "errors",
    "record",
    "values",
    "facts",
];

/// The parts of `agent/src/vms`. Each imports only those after it.
const VMS_ORDER: [&str; 11] = [
    "actions",
    "status",
    "extension",
    "peer",
    "versions",
    "census",
    "context",
    "monitoring",
    "placements",
    "run_log",
    "requests",
];

/// The folders and files of `agent/src`. Each imports only those after it.
const AGENT_ORDER: [&str; 20] = [
    "daemon",
    "systemd",
    "in_process",
    "operations",
    "agent",
    "seams",
    "member",
    "serve",
    "site",
    "vms",
    "failover",
    "send",
    "replica_host",
    "cluster",
    "node",
    "cap_address",
    "gossip",
    "decide",
    "codes",
    "latest",
];

/// Crates that one place wraps, so that they can be replaced there, and that place.
const SINGLE_PLACES: [(&str, &str); 2] = [("openraft", "store/src/consensus"), ("bincode", "proto/src/codec.rs")];

/// What a decision must not name: it is a plain function of its arguments.
const NOT_IN_DECISIONS: [&str; 12] = [
    "tokio",
    "quinn",
    "Instant",
    "SystemTime",
    "HashMap",
    "HashSet",
    "std::fs",
    "std::net",
    "std::process",
    "std::thread",
    "rand::rng",
    "async",
];

/// What writes an image through imago; reading one needs none of it.
const QCOW2_WRITING: [&str; 3] = ["FormatCreateBuilder", "StorageCreateOptions", "PreallocateMode"];

/// Names of modules that could hold anything.
const NAMELESS: [&str; 6] = ["util", "utils", "helper", "helpers", "manager", "common"];

pub fn imports(tree: &Tree) -> Vec<Trespass> {
    let mut breaches = Vec::new();
    for (layer, above) in LAYERS {
        for (path, text) in tree.sources(layer) {
            // The tests of a layer may use the kit, which knows no agent: a development dependency leads nowhere up.
            let code = if is_test(path) { text } else { without_tests(text) };
            let forbidden = above.iter().filter(|word| !is_test(path) || **word != "landfall_kit");
            for word in forbidden {
                let found = code_lines(code).filter(|(_, line)| names(line, word));
                breaches
                    .extend(found.map(|(number, _)| Trespass::new(path, number, format!("{word} is above {layer}"))));
            }
        }
        let manifest = format!("{layer}Cargo.toml");
        let text = tree.text(&manifest).unwrap_or_default();
        let dependencies = text.split("[dev-dependencies]").next().unwrap_or_default();
        for word in above.iter().map(|word| word.replace('_', "-")).filter(|word| dependencies.contains(word)) {
            breaches.push(Trespass::new(&manifest, 0, format!("{word} is above {layer}")));
        }
    }
    breaches
}

pub fn agent_order(tree: &Tree) -> Vec<Trespass> {
    import_order(tree, AGENT, &[], &AGENT_ORDER)
}

pub fn send_order(tree: &Tree) -> Vec<Trespass> {
    import_order(tree, AGENT, &["send"], &SEND_ORDER)
}

pub fn state_order(tree: &Tree) -> Vec<Trespass> {
    let mut breaches = import_order(tree, "store/src/", &["state"], &STATE_ORDER);
    breaches.extend(import_order(tree, "store/src/", &["state", "vms"], &FACTS_ORDER));
    breaches
}

pub fn vms_order(tree: &Tree) -> Vec<Trespass> {
    import_order(tree, AGENT, &["vms"], &VMS_ORDER)
}

pub fn failover_order(tree: &Tree) -> Vec<Trespass> {
    import_order(tree, AGENT, &["failover"], &FAILOVER_ORDER)
}

/// Finds the parts of `failover` that add methods to a type of another part. Calls of such methods need no import, so
/// they could go upward unnoticed.
pub fn failover_extensions(tree: &Tree) -> Vec<Trespass> {
    const SRC: &str = "agent/src/failover/";
    let mut structs = BTreeSet::new();
    let mut impls = Vec::new();
    for (path, text) in tree.sources(SRC).filter(|(path, _)| !is_test(path)) {
        let part = module_of(SRC, path).first().copied();
        for (number, line) in code_lines(without_tests(text)) {
            let name_after = |keyword: &str| line.split_once(keyword)?.1.split(|c: char| !c.is_alphanumeric()).next();
            structs.extend(name_after("struct ").map(|name| (part, name)));
            let extended = line.strip_prefix("impl ").and_then(|rest| rest.strip_suffix(" {"));
            impls.extend(extended.map(|name| (path, number, part, name)));
        }
    }
    impls
        .into_iter()
        .filter(|&(_, _, part, name)| !structs.contains(&(part, name)) && structs.iter().any(|known| known.1 == name))
        .map(|(path, number, _, name)| Trespass::new(path, number, format!("{name} belongs to another part")))
        .collect()
}

/// Checks that each child of the module `parent` in `src` is listed in `order`, and imports no sibling that is listed before it.
pub fn import_order(tree: &Tree, src: &str, parent: &[&str], order: &[&str]) -> Vec<Trespass> {
    // `Agent` and `Seams` are at the root of the crate too.
    let rank = |name: &str| order.iter().position(|known| known.eq_ignore_ascii_case(name));
    let mut breaches = Vec::new();
    for (path, text) in tree.sources(src).filter(|(path, _)| !is_test(path)) {
        let module = module_of(src, path);
        let Some(own) = module.strip_prefix(parent).and_then(<[_]>::first) else { continue };
        if rank(own).is_none() {
            breaches.push(Trespass::new(path, 0, format!("{own} has no place in the order of tests/tidy")));
        }
        let is_inside = |path: &&Vec<String>| path.iter().take(parent.len()).eq(parent);
        for other in named(&module, text).iter().filter(is_inside).filter_map(|path| path.get(parent.len())) {
            if rank(other) < rank(own) {
                breaches.push(Trespass::new(path, 0, format!("{other} is above {own}")));
            }
        }
    }
    breaches
}

/// Neither the agent nor what lies beside the two VM services names one of them. The programs that start them do.
pub fn vm_services(tree: &Tree) -> Vec<Trespass> {
    const SRC: &str = "agent/vm/src/";
    const STARTERS: [&str; 2] = ["agent/src/main.rs", "agent/vm/src/attach/process.rs"];
    let sources = tree.sources("agent/src/").chain(tree.sources("agent/decide/")).chain(tree.sources(SRC));
    let mut breaches = Vec::new();
    for (path, text) in sources.filter(|(path, _)| !is_test(path) && !STARTERS.contains(path)) {
        let module = if path.starts_with(SRC) { module_of(SRC, path) } else { Vec::new() };
        let own = if path.starts_with(SRC) { named(&module, text) } else { Vec::new() };
        for service in ["libvirt", "directory"].into_iter().filter(|service| module.first() != Some(service)) {
            let foreign = format!("landfall_vm::{service}");
            let is_named = own.iter().any(|path| path.first().is_some_and(|first| first == service))
                || code_lines(without_tests(text)).any(|(_, line)| line.contains(&foreign));
            breaches.extend(is_named.then(|| Trespass::new(path, 0, format!("names the VM service {service}"))));
        }
    }
    breaches
}

/// The files of the command line that import themselves through others.
pub fn cli_circles(tree: &Tree) -> Vec<Trespass> {
    const SRC: &str = "agent/cli/src/";
    let files = tree.sources(SRC).filter(|(path, _)| !is_test(path));
    let files: BTreeMap<Vec<&str>, (&str, &str)> = files.map(|file| (module_of(SRC, file.0), file)).collect();
    let file_of = |path: Vec<String>| {
        let path: Vec<&str> = path.iter().map(String::as_str).collect();
        (0..=path.len()).rev().find_map(|length| files.get(&path[..length])).map(|(file, _)| *file)
    };
    let mut imports: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (module, (path, text)) in &files {
        // A file names its own modules without `crate` or `super`.
        let children = files.iter().filter(|(child, _)| child.split_last().is_some_and(|(_, parent)| parent == module));
        let used = children.filter(|(child, _)| {
            let prefix = format!("{}::", child[module.len()]);
            code_lines(without_tests(text)).any(|(_, line)| line.contains(&prefix))
        });
        let others = named(module, text).into_iter().filter_map(file_of).chain(used.map(|(_, (child, _))| *child));
        imports.insert(path, others.filter(|other| other != path).collect());
    }
    let in_circle = |path: &&&str| {
        let (mut seen, mut next) = (BTreeSet::new(), Vec::from_iter(&imports[**path]));
        while let Some(file) = next.pop() {
            next.extend(imports[file].iter().filter(|other| seen.insert(**other)));
        }
        seen.contains(**path)
    };
    imports.keys().filter(in_circle).map(|path| Trespass::new(path, 0, "is in a circle of imports")).collect()
}

pub fn lengths(tree: &Tree) -> Vec<Trespass> {
    let sources = tree.sources("").filter(|(path, _)| !is_test(path));
    let lines = sources.map(|(path, text)| (path, without_tests(text).lines().count()));
    lines
        .filter(|(_, lines)| *lines > LINES_MAX)
        .map(|(path, lines)| Trespass::new(path, lines, format!("longer than {LINES_MAX} lines")))
        .collect()
}

pub fn folder_sizes(tree: &Tree) -> Vec<Trespass> {
    let sources = ["agent/", "proto/", "store/"].into_iter().flat_map(|product| tree.sources(product));
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (folder, _) in sources.filter(|(path, _)| !is_test(path)).filter_map(|(path, _)| path.rsplit_once('/')) {
        *counts.entry(folder).or_default() += 1;
    }
    counts
        .into_iter()
        .filter(|(_, count)| *count > FILES_MAX)
        .map(|(folder, count)| Trespass::new(folder, 0, format!("has {count} source files, more than {FILES_MAX}")))
        .collect()
}

pub fn unfinished(tree: &Tree) -> Vec<Trespass> {
    // Put together here, so that this file does not break its own rule.
    let marks = [["TO", "DO"], ["FIX", "ME"], ["unimple", "mented!"], ["to", "do!"]].map(|parts| parts.concat());
    let mut breaches = Vec::new();
    for (path, text) in tree.sources("") {
        for (index, line) in text.lines().enumerate() {
            let found = marks.iter().find(|mark| line.contains(mark.as_str()));
            breaches.extend(found.map(|mark| Trespass::new(path, index + 1, format!("{mark} is left for later"))));
        }
    }
    breaches
}

pub fn decisions(tree: &Tree) -> Vec<Trespass> {
    let mut breaches = Vec::new();
    for (path, text) in tree.sources("agent/decide").filter(|(path, _)| !is_test(path)) {
        for (number, line) in code_lines(without_tests(text)) {
            let found = NOT_IN_DECISIONS.iter().find(|word| names(line, word));
            breaches.extend(found.map(|word| Trespass::new(path, number, format!("a decision names {word}"))));
        }
    }
    breaches
}

pub fn single_places(tree: &Tree) -> Vec<Trespass> {
    let mut breaches = Vec::new();
    for (word, place) in SINGLE_PLACES {
        for (path, text) in
            tree.sources("").filter(|(path, _)| !path.starts_with(place) && !path.starts_with("tests/tidy"))
        {
            let found = code_lines(text).find(|(_, line)| names(line, word) && !line.contains('"'));
            breaches.extend(found.map(|(number, _)| Trespass::new(path, number, format!("only {place} names {word}"))));
        }
    }
    breaches
}

/// The agent holds no guard of a `watch` channel. `agent/src/latest.rs` says how one can block it forever.
pub fn watch_guards(tree: &Tree) -> Vec<Trespass> {
    let mut breaches = Vec::new();
    for (path, text) in tree.sources("agent/src/").filter(|(path, _)| !is_test(path) && *path != "agent/src/latest.rs")
    {
        let borrows = |line: &str| line.contains(".borrow()") || line.contains(".borrow_and_update()");
        let found = code_lines(without_tests(text)).filter(|(_, line)| borrows(line));
        breaches.extend(found.map(|(number, _)| Trespass::new(path, number, "locks a channel; use crate::latest")));
    }
    breaches
}

pub fn qcow2_writers(tree: &Tree) -> Vec<Trespass> {
    let writes = |text: &str| {
        let code = without_tests(text);
        code_lines(code).any(|(_, line)| names(line, "imago")) && QCOW2_WRITING.iter().any(|word| code.contains(word))
    };
    let product = tree.files().filter(|(path, _)| path.ends_with(".rs") && path.contains("src/") && !is_test(path));
    let writers: Vec<&str> = product.filter(|(_, text)| writes(text)).map(|(path, _)| path).collect();
    let breach = |path: &&str| Trespass::new(path, 0, format!("writes qcow2, as others do: {}", writers.join(", ")));
    if writers.len() > 1 { writers.iter().map(breach).collect() } else { Vec::new() }
}

pub fn machine_paths(tree: &Tree) -> Vec<Trespass> {
    let places =
        [["/wo", "rk/"], ["/ho", "me/"], ["/Us", "ers/"], ["/ro", "ot/"], ["/tmp/", "wt"]].map(|parts| parts.concat());
    let mut breaches = Vec::new();
    for (path, text) in tree.files() {
        for (index, line) in text.lines().enumerate() {
            let absolute = |at: usize| !line[..at].ends_with(|c: char| c.is_alphanumeric() || "._-}".contains(c));
            let found = places.iter().find(|place| line.match_indices(place.as_str()).any(|(at, _)| absolute(at)));
            breaches.extend(found.map(|place| Trespass::new(path, index + 1, format!("names {place}"))));
        }
    }
    breaches
}

pub fn rust_version(tree: &Tree) -> Vec<Trespass> {
    let manifest = tree.text("Cargo.toml").unwrap_or_default();
    let Some(version) = manifest.split("rust-version = \"").nth(1).and_then(|rest| rest.split('"').next()) else {
        return vec![Trespass::new("Cargo.toml", 0, "no rust-version")];
    };
    let Some(readme) = tree.text("README.md") else { return Vec::new() };
    let of_rust = readme.lines().filter(|line| names(line, "Rust") || names(line, "rustc"));
    let words = of_rust.flat_map(|line| line.split(|c: char| !c.is_ascii_digit() && c != '.'));
    let versions: Vec<&str> =
        words.map(|word| word.trim_end_matches('.')).filter(|word| word.starts_with("1.")).collect();
    match versions.iter().find(|named| **named != version) {
        Some(other) => vec![Trespass::new("README.md", 0, format!("names Rust {other}, Cargo.toml {version}"))],
        None if versions.is_empty() => vec![Trespass::new("README.md", 0, format!("does not name Rust {version}"))],
        None => Vec::new(),
    }
}

pub fn lints(tree: &Tree) -> Vec<Trespass> {
    let mut breaches = Vec::new();
    for (path, text) in tree.files().filter(|(path, _)| path.ends_with("Cargo.toml")) {
        let squeezed = text.replace(' ', "");
        if squeezed.contains("[package]") && !squeezed.contains("[lints]\nworkspace=true") {
            breaches.push(Trespass::new(path, 0, "does not take the workspace's lints"));
        }
    }
    for (path, text) in tree.sources("").filter(|(path, _)| !path.starts_with("tests/tidy")) {
        for (at, mark) in text.match_indices("#[allow(").chain(text.match_indices("#![allow(")) {
            let attribute = text[at + mark.len()..].split(")]").next().unwrap_or_default();
            if !attribute.contains("reason") {
                breaches.push(Trespass::new(path, text[..at].lines().count(), "an exception without its reason"));
            }
        }
    }
    if let Some(clippy) = tree.text("clippy.toml") {
        let limit =
            clippy.split("too-many-lines-threshold = ").nth(1).and_then(|rest| rest.lines().next()?.parse().ok());
        if limit.is_none_or(|limit: usize| limit > FUNCTION_LINES_MAX) {
            breaches.push(Trespass::new("clippy.toml", 0, format!("functions may pass {FUNCTION_LINES_MAX} lines")));
        }
    }
    breaches
}

pub fn modules(tree: &Tree) -> Vec<Trespass> {
    let mut breaches = Vec::new();
    for (path, text) in tree.sources("") {
        if let Some(part) = path.trim_end_matches(".rs").split('/').find(|part| NAMELESS.contains(part)) {
            breaches.push(Trespass::new(path, 0, format!("{part} says nothing")));
        }
        if path.ends_with("_test.rs") {
            breaches.push(Trespass::new(path, 0, "a file of tests ends in tests.rs"));
        }
        if !is_test(path) && !text.trim_start().starts_with("//!") {
            breaches.push(Trespass::new(path, 1, "does not say what it is"));
        }
    }
    breaches
}

/// Whether a source is one of tests as a whole.
pub fn is_test(path: &str) -> bool {
    path.starts_with("tests/") && !path.starts_with("tests/kit/src/")
        || path.contains("/tests/") && !path.starts_with("tests/kit/src/")
        || path.ends_with("/tests.rs")
        || path.ends_with("_tests.rs")
        || path.contains("/test_")
}

/// The tables of the committed state that hold a VM's failover.
const FAILOVER_TABLES: [&str; 6] = ["failovers", "departures", "rivals", "returns", "tests", "unknown_rights"];

pub fn failover_tables(tree: &Tree) -> Vec<Trespass> {
    let mut breaches = Vec::new();
    for (path, text) in
        tree.sources("agent/src/").chain(tree.sources("agent/decide/")).filter(|(path, _)| !is_test(path))
    {
        for (number, line) in code_lines(without_tests(text)) {
            // A primary and the result of a storage removal have fields with the same names.
            let line = line.replace("primary.rivals", "").replace("result.failovers", "");
            let reads = |table: &&&str| line.split('.').skip(1).any(|rest| rest == **table);
            let found = FAILOVER_TABLES.iter().find(reads);
            breaches.extend(found.map(|table| Trespass::new(path, number, format!("reads {table}: use State::vm"))));
        }
    }
    breaches
}

pub fn decisions_by_text(tree: &Tree) -> Vec<Trespass> {
    let searches = ["contains(\"", "contains(&format", "starts_with(", "ends_with(", "includes(", "startsWith("];
    // The demo checks messages as a test does.
    let is_product =
        |path: &str| (path.ends_with(".rs") || path.ends_with(".js")) && !is_test(path) && !path.contains("/demo/");
    let mut breaches = Vec::new();
    for (path, text) in tree.files().filter(|(path, _)| path.starts_with("agent/") && is_product(path)) {
        for (number, line) in code_lines(without_tests(text)) {
            let line = line.replace("?.", ".");
            let reads = |field: &str| searches.iter().any(|search| line.contains(&format!("{field}.{search}")));
            let found = ["message", "remedy", "sentence"].into_iter().find(|field| reads(field));
            breaches
                .extend(found.map(|field| Trespass::new(path, number, format!("decides by the text of a {field}"))));
        }
    }
    breaches
}
