//! The order of the modules in `agent/replica/src/folder`.

use std::collections::BTreeMap;

use super::imports::{module_of, named};
use super::rules::is_test;
use super::tree::{Tree, Trespass, code_lines, without_tests};
use super::{hold, planted};

const SRC: &str = "agent/replica/src/";

/// Each module imports and calls only those after it. `folder/mod.rs` describes them.
const ORDER: &str = "foreign forwarded copying opening replacement failovers rewind verifying reclaim receiving retention store \
                     merging branches intake damage journal core reading chains \
                     record leftover open_check identity pins manifest layout";

fn rank(module: &str) -> Option<usize> {
    ORDER.split(' ').position(|known| known == module)
}

/// Returns the code in the `impl ReplicaStore` blocks of `text`, without comments and white space.
fn store_methods(text: &str) -> String {
    let blocks = without_tests(text).split("impl ReplicaStore {").skip(1);
    let blocks = blocks.map(|rest| rest.split_once("\n}").map_or(rest, |(block, _)| block));
    let words = blocks.flat_map(code_lines).flat_map(|(_, line)| line.split_whitespace());
    words.map(|word| if word == "fn" { "fn " } else { word }).collect()
}

/// Returns the names that follow `prefix` in `code` and are followed by a parenthesis.
fn names_after<'a>(prefix: &'a str, code: &'a str) -> impl Iterator<Item = &'a str> {
    code.split(prefix).skip(1).filter_map(|rest| {
        let (name, rest) = rest.split_at(rest.find(|c: char| !c.is_alphanumeric() && c != '_')?);
        rest.starts_with('(').then_some(name)
    })
}

/// Finds upward imports, and also upward calls between the store's methods, which need no import.
fn folder_order(tree: &Tree) -> Vec<Trespass> {
    let sources = tree.sources("agent/replica/src/folder/").filter(|(path, _)| !is_test(path));
    let files: Vec<_> = sources
        .filter_map(|(path, text)| Some((path, text, *module_of(SRC, path).get(1)?, store_methods(text))))
        .collect();
    let mut owners = BTreeMap::new();
    for (_, _, own, methods) in &files {
        owners.extend(names_after("fn ", methods).map(|method| (method, *own)));
    }
    let mut breaches = Vec::new();
    for (path, text, own, methods) in &files {
        if rank(own).is_none() {
            breaches.push(Trespass::new(path, 0, format!("{own} has no place in the order of tests/tidy")));
        }
        let paths = named(&module_of(SRC, path), text);
        let inside = paths.iter().filter(|names| names.first().is_some_and(|first| first == "folder"));
        let imported = inside.filter_map(|names| names.get(1)).map(String::as_str);
        let called = names_after("self.", methods).filter_map(|method| owners.get(method).copied());
        // A name that `folder/mod.rs` re-exports has no rank, and so counts as above every module.
        for other in imported.chain(called).filter(|other| rank(other) < rank(own)) {
            breaches.push(Trespass::new(path, 0, format!("{other} is above {own}")));
        }
    }
    breaches
}

#[test]
fn replica_storage_modules_import_and_call_only_lower_layers() {
    hold(&folder_order(&Tree::here()));
    let breaches = |text| folder_order(&planted("agent/replica/src/folder/damage/a.rs", text)).len();
    assert_eq!(breaches("use crate::folder::store::ReplicaStore;"), 1);
    assert_eq!(breaches("use crate::folder::ReplicaStore;"), 1);
    assert_eq!(breaches("use crate::{folder::core::Core, image::durable};"), 0);
    assert_eq!(folder_order(&planted("agent/replica/src/folder/unlisted.rs", "")).len(), 1);
    let calls = Tree::of([
        ("agent/replica/src/folder/receiving/a.rs", "impl ReplicaStore {\n    fn commit() { self.expire() }\n}"),
        ("agent/replica/src/folder/retention.rs", "impl ReplicaStore {\n    fn expire() { self\n.commit() }\n}"),
    ]);
    assert_eq!(folder_order(&calls).len(), 1);
}
