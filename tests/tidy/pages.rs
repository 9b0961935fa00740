//! Rules for the manual: its links resolve, and it uses its readers' terms.

use std::path::{Component, Path, PathBuf};

use crate::tree::{Tree, Trespass, names};

/// The code's words for a host, a rewind point and a journal segment.
const WORDS_OF_THE_CODE: [&str; 6] = ["node", "nodes", "tick", "ticks", "leg", "legs"];
/// The page that translates them.
const GLOSSARY: &str = "docs/reference/glossary.md";

/// Links to a page or a heading that does not exist.
pub fn links(tree: &Tree) -> Vec<Trespass> {
    let mut found = Vec::new();
    for (path, text) in tree.files().filter(|(path, _)| path.ends_with(".md")) {
        for (index, line) in text.lines().enumerate() {
            let targets = line.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
            for target in targets.filter(|target| !leads_somewhere(tree, path, target)) {
                found.push(Trespass::new(path, index + 1, format!("the link {target} leads nowhere")));
            }
        }
    }
    found
}

fn leads_somewhere(tree: &Tree, from: &str, target: &str) -> bool {
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    if !file.is_empty() && (!file.ends_with(".md") || file.contains("://")) {
        return true;
    }
    let mut path = PathBuf::from(from);
    if !file.is_empty() {
        path.pop();
    }
    for part in Path::new(file).components() {
        match part {
            Component::ParentDir => _ = path.pop(),
            part => path.push(part),
        }
    }
    let Some(page) = tree.text(&path.to_string_lossy()) else { return false };
    anchor.is_empty() || page.lines().filter(|line| line.starts_with('#')).any(|line| anchor_of(line) == anchor)
}

fn anchor_of(heading: &str) -> String {
    let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
    words.chars().filter(|letter| letter.is_alphanumeric() || ['-', '_'].contains(letter)).collect()
}

/// Files, folders and tests that ARCHITECTURE.md names, but that do not exist.
pub fn architecture_paths(tree: &Tree) -> Vec<Trespass> {
    const PAGE: &str = "ARCHITECTURE.md";
    let is_path = |text: &&str| ["agent/", "proto/", "store/", "tests/"].iter().any(|root| text.starts_with(root));
    let exists = |text: &str| match text.split_once("::") {
        Some((file, test)) => tree.text(file).is_some_and(|source| source.contains(&format!("fn {test}("))),
        None => tree.files().any(|(path, _)| Path::new(path).starts_with(text)),
    };
    let mut found = Vec::new();
    for (index, line) in tree.text(PAGE).unwrap_or_default().lines().enumerate() {
        let missing = line.split('`').skip(1).step_by(2).filter(is_path).filter(|text| !exists(text));
        found.extend(missing.map(|text| Trespass::new(PAGE, index + 1, format!("{text} does not exist"))));
    }
    found
}

/// Words of the code in the manual's sentences. Commands and fields keep their names.
pub fn words(tree: &Tree) -> Vec<Trespass> {
    let mut found = Vec::new();
    let is_manual = |path: &str| path == "README.md" || path.starts_with("docs/") && path.ends_with(".md");
    for (path, text) in tree.files().filter(|(path, _)| is_manual(path) && *path != GLOSSARY) {
        let mut is_code = false;
        for (index, line) in text.lines().enumerate() {
            let mut prose = String::new();
            for (at, part) in line.split('`').enumerate() {
                is_code ^= at > 0;
                prose += if is_code { " " } else { part };
            }
            let prose = prose.replace("landfall node", "").replace("--node", "");
            let is_sentence = !line.starts_with("    ");
            for word in WORDS_OF_THE_CODE.iter().filter(|word| is_sentence && names(&prose, word)) {
                found.push(Trespass::new(path, index + 1, format!("{word} is a word of the code; see {GLOSSARY}")));
            }
        }
    }
    found
}
