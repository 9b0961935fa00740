//! docs/codes.md: the codes that the sources give, each with the meaning that the page has for it.

use std::collections::{BTreeMap, BTreeSet};

use super::rules::is_test;
use super::tree::{Tree, code_lines, without_tests};

pub const PAGE: &str = "docs/codes.md";
/// The line before the first row.
const HEAD: &str = "|---|---|---|\n";
/// What stands before the code of a refusal, by exit code from 1.
const CLASSES: [&str; 5] =
    ["Class::Failed,", "Class::Usage,", "Class::Refused,", "Class::NotFound,", "Class::Unreachable,"];
/// What stands before other codes.
const MARKS: [&str; 7] =
    ["Level::Warning,", "Level::Critical,", "code:", "self.note(", "self.missing(", "self.obstacle(", "self.critical("];
/// The functions whose first argument is a code.
const MAKERS: [&str; 9] = [
    "refused(",
    "failure(",
    "refusal(",
    "warning(",
    "finding(",
    "note(",
    "warn(",
    "reasons.warning(",
    "reasons.critical(",
];

/// Every word in quotes that could be a code, with the source before it.
fn words(tree: &Tree) -> Vec<(String, String)> {
    let is_product =
        |path: &str| !is_test(path) && !["/demo/", "/samples", "tests/"].iter().any(|part| path.contains(part));
    let mut found = Vec::new();
    for (_, text) in tree.sources("").filter(|(path, _)| is_product(path)) {
        let code: Vec<&str> = code_lines(without_tests(text)).map(|(_, line)| line.trim()).collect();
        let code = code.join(" ");
        let pieces: Vec<&str> = code.split('"').collect();
        let is_word =
            |word: &str| word.len() > 1 && word.chars().all(|letter| letter.is_ascii_lowercase() || letter == '_');
        let quoted = pieces.windows(2).filter(|pair| is_word(pair[1]));
        found.extend(quoted.map(|pair| (pair[1].to_owned(), pair[0].trim_end().to_owned())));
    }
    found
}

/// The page as it should be. A code that it lacks has an empty meaning; one that no source has is left out.
pub fn page(tree: &Tree) -> String {
    let Some((head, rows)) = tree.text(PAGE).and_then(|page| page.split_once(HEAD)) else { return String::new() };
    let cells = rows.lines().map(|row| row.split('|').map(|cell| cell.trim()).collect::<Vec<_>>());
    let meanings: BTreeMap<&str, &str> = cells.map(|cells| (cells[1].trim_matches('`'), cells[3])).collect();
    let mut exits: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (word, before) in words(tree) {
        let exit = CLASSES.iter().position(|class| before.ends_with(class)).map(|at| (at + 1).to_string());
        let is_called = |maker: &&str| {
            before
                .strip_suffix(*maker)
                .is_some_and(|rest| !rest.ends_with(|last: char| last.is_alphanumeric() || "_.:".contains(last)))
        };
        let is_code = exit.is_some() || MARKS.iter().any(|mark| before.ends_with(mark)) || MAKERS.iter().any(is_called);
        // A constant, or a code that is chosen by a condition, is known only from the page.
        if is_code || meanings.contains_key(word.as_str()) {
            exits.entry(word).or_default().extend(exit);
        }
    }
    let row = |(code, exits): (String, BTreeSet<String>)| {
        let exits: Vec<String> = exits.into_iter().collect();
        format!("| `{code}` | {} | {} |\n", exits.join(", "), meanings.get(code.as_str()).unwrap_or(&""))
    };
    format!("{head}{HEAD}{}", exits.into_iter().map(row).collect::<String>())
}
