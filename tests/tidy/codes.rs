//! docs/codes.md, written from the declarations of the codes; and the rules that keep those the only ones.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::codes::{Course, Declared};
use landfall_proto::refusal::Alert;

use super::rules::is_test;
use super::tree::{Tree, Trespass, code_lines, without_tests};

pub const PAGE: &str = "docs/codes.md";
/// The line before the first row.
const HEAD: &str = "|---|---|---|---|---|\n";
/// By exit code from 1.
const CLASSES: [&str; 5] =
    ["Class::Failed,", "Class::Usage,", "Class::Refused,", "Class::NotFound,", "Class::Unreachable,"];

pub fn declared() -> Vec<Declared> {
    let mut all = [
        landfall_proto::codes::DECLARED,
        landfall_store::codes::DECLARED,
        landfall_replica::codes::DECLARED,
        landfall_vm::codes::DECLARED,
        landfall_api::codes::DECLARED,
        landfall_cli::codes::DECLARED,
        landfall_decide::codes::DECLARED,
        landfall_agent::codes::DECLARED,
    ]
    .concat();
    all.sort_by_key(|code| code.word);
    all
}

/// Each source of the product, without comments and white space. The demo's codes are no promise.
fn product(tree: &Tree) -> impl Iterator<Item = (&str, String)> {
    let is_product = |path: &str| {
        !is_test(path) && !["/demo/", "/samples", "tests/", "examples/"].iter().any(|part| path.contains(part))
    };
    let squeezed = |text| code_lines(without_tests(text)).flat_map(|(_, line)| line.split_whitespace()).collect();
    tree.sources("").filter(move |(path, _)| is_product(path)).map(move |(path, text)| (path, squeezed(text)))
}

/// A code that is spelled out could have a typo, and a level that is a number does not say why it is asked for.
pub fn undeclared(tree: &Tree) -> Vec<Trespass> {
    let mut marks = CLASSES.map(|class| format!("new({class}\"")).to_vec();
    let before_code = ["add(Level::Warning,", "add(Level::Critical,", ",code:", "code==", "code!="];
    marks.extend(before_code.map(|mark| format!("{mark}\"")));
    marks.extend((1..10).flat_map(|level| [format!(">=Level({level})"), format!("<Level({level})")]));
    let mut breaches = Vec::new();
    for (path, code) in product(tree) {
        let found = marks.iter().filter(|mark| code.contains(*mark));
        breaches.extend(
            found.map(|mark| Trespass::new(path, 0, format!("has {mark}: take a name from `codes` or `feature`"))),
        );
    }
    breaches
}

/// The page as it should be.
pub fn page(tree: &Tree) -> String {
    let Some((head, _)) = tree.text(PAGE).and_then(|page| page.split_once(HEAD)) else { return String::new() };
    let mut exits: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (_, code) in product(tree) {
        let code = code.replace("vm_error(codes::", "Class::Refused,codes::");
        for (exit, class) in (1..).zip(CLASSES) {
            for rest in code.split(&format!("{class}codes::")).skip(1) {
                let name = rest.split([',', ')']).next().unwrap_or_default();
                exits.entry(name.to_lowercase()).or_default().insert(format!("{exit}"));
            }
        }
    }
    let row = |Declared { word, course, meaning }| {
        let exits = Vec::from_iter(exits.remove(word).unwrap_or_default()).join(", ");
        let alerts = match landfall_decide::codes::declared_alert(word) {
            Some(Alert::Alerts) => "yes",
            Some(Alert::AlertsAtOnce) => "at once",
            Some(Alert::AlertsLate) => "late",
            None => "",
        };
        format!(
            "| `{word}` | {exits} | {} | {alerts} | {meaning} |\n",
            if course == Course::Passes { "yes" } else { "" }
        )
    };
    format!("{head}{HEAD}{}", declared().into_iter().map(row).collect::<String>())
}

#[test]
fn every_error_code_that_raises_an_alert_is_declared_in_the_decision_logic_crate() {
    for (word, alert) in [landfall_cli::codes::ALERTS, landfall_agent::codes::ALERTS].concat() {
        assert_eq!(landfall_decide::codes::declared_alert(word), Some(alert), "declare `{word}` in agent/decide");
    }
}
