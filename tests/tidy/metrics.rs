//! docs/reference/metrics.md, written from the declarations of the metrics.
//!
//! The declarations are read from the source, because a scrape shows labels only for metrics that have a value. A
//! declaration that cannot be read fails the test, so that no metric is left out.

use crate::rules::is_test;
use crate::tree::{Tree, without_tests};

const PAGE: &str = "docs/reference/metrics.md";
/// The line before the first row.
const HEAD: &str = "|---|---|---|---|\n";
/// The start of the path of every source that declares metrics.
const SOURCES: &str = "agent/api/src/metrics";

/// The page as it should be.
fn page(tree: &Tree) -> Result<String, String> {
    let (head, _) = tree.text(PAGE).and_then(|page| page.split_once(HEAD)).ok_or("the page has no table")?;
    let mut all = Vec::new();
    for (path, text) in tree.sources(SOURCES).filter(|(path, _)| !is_test(path)) {
        all.extend(rows(text).map_err(|why| format!("{path}: {why}"))?);
    }
    // Without the quotes, a name sorts before the longer names that start with it.
    all.sort_by_key(|row| row.replace('`', ""));
    Ok(format!("{head}{HEAD}{}", all.concat()))
}

/// One row for each metric that `text` declares.
fn rows(text: &str) -> Result<Vec<String>, String> {
    let lines = without_tests(text).lines().filter(|line| !line.trim_start().starts_with("//"));
    let source = lines.collect::<Vec<_>>().join("\n");
    let mut found = Vec::new();
    for (call, has_labels) in [(".write_scalar(", false), (".write_family(", true)] {
        for (at, _) in source.match_indices(call) {
            let before = &source[..at];
            // This function only passes on what its callers declare.
            if before.rsplit("fn ").next().is_some_and(|function| function.starts_with("write_scalar(")) {
                continue;
            }
            let arguments = expression(&source[at + call.len()..]);
            let unreadable = || format!("cannot read the name, help text and labels in {call}{arguments})");
            found.extend(rows_of_call(&source, before, arguments, has_labels).ok_or_else(unreadable)?);
        }
    }
    Ok(found)
}

/// The rows of one call. It either spells out a name and a help text, or takes them from a table in a loop.
fn rows_of_call(source: &str, before: &str, arguments: &str, has_labels: bool) -> Option<Vec<String>> {
    let is_literal = arguments.trim_start().starts_with('"');
    let samples = if is_literal { literal(literal(arguments)?.1)?.1 } else { arguments };
    let labels = if has_labels { labels_of(samples, before)? } else { String::new() };
    let declarations = if is_literal { vec![arguments] } else { table_entries(source, before)? };
    declarations.into_iter().map(|declaration| row(declaration, &labels)).collect()
}

fn row(declaration: &str, labels: &str) -> Option<String> {
    let (name, rest) = literal(declaration)?;
    let words: Vec<&str> = literal(rest)?.0.split_whitespace().filter(|word| *word != "\\").collect();
    // As in `write_family`, and as Prometheus requires.
    let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
    Some(format!("| `landfall_{name}` | {kind} | {labels} | {} |\n", words.join(" ")))
}

/// The tuples of the constant that the last loop in `before` iterates over.
fn table_entries<'a>(source: &'a str, before: &str) -> Option<Vec<&'a str>> {
    let table = first_word(before.rsplit("fn ").next()?.rsplit_once(") in ")?.1)?;
    let mut rest = expression(source.split_once(&format!("const {table}:"))?.1.split_once("= [")?.1);
    let mut entries = Vec::new();
    while let Some((_, start)) = rest.split_once('(') {
        let entry = expression(start);
        entries.push(entry);
        rest = &start[entry.len()..];
    }
    Some(entries)
}

/// The labels that `samples` passes to `format_labels`, itself or through the variable with which it starts.
fn labels_of(samples: &str, before: &str) -> Option<String> {
    if let Some((_, rest)) = samples.split_once("format_labels(") {
        let pairs = expression(rest).split_whitespace().collect::<String>().replace('[', ",");
        let names = pairs.split(",(\"").skip(1).map(|pair| Some(format!("`{}`", pair.split_once('"')?.0)));
        return names.collect::<Option<Vec<_>>>().filter(|names| !names.is_empty()).map(|names| names.join(", "));
    }
    let variable = first_word(samples)?;
    let marks = [format!("let {variable} ="), format!("{variable}.push(")];
    let (at, length) = marks.iter().filter_map(|mark| Some((before.rfind(mark.as_str())?, mark.len()))).max()?;
    labels_of(expression(&before[at + length..]), &before[..at])
}

/// The start of `text`, up to the end of its statement or of the brackets that enclose it.
fn expression(text: &str) -> &str {
    let mut depth = 0_usize;
    let mut is_quoted = false;
    for (at, letter) in text.char_indices() {
        match letter {
            '"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            ')' | ']' | '}' | ';' if depth == 0 => return &text[..at],
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    text
}

/// The string literal that is the next argument in `text`, and the text after it.
fn literal(text: &str) -> Option<(&str, &str)> {
    text.trim_start_matches([',', ' ', '\n']).strip_prefix('"')?.split_once('"')
}

fn first_word(text: &str) -> Option<&str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_').find(|word| !word.is_empty())
}

#[test]
fn metrics_reference_page_is_up_to_date() {
    let tree = Tree::here();
    let expected = page(&tree).unwrap();
    if std::env::var_os("LANDFALL_WRITE_DOCS").is_some() {
        std::fs::write(PAGE, &expected).unwrap();
    }
    assert!(tree.text(PAGE) == Some(expected.as_str()), "{PAGE} is stale: run this test with LANDFALL_WRITE_DOCS=1");
}

#[test]
fn new_metric_is_listed_in_the_reference_docs_with_its_type_and_labels() {
    let source = r#"
        const TABLE: [Metric; 1] = [("c", "Third.", |vm| size(vm))];
        fn write() {
            self.write_scalar("a", "First (of three).", None);
            let per_channel = |value| (format_labels([("node", &node), ("channel", &name("x"))]), value);
            let samples = per_channel(1.0);
            self.write_family("b_total", "Second.", samples);
            for (name, help, value) in TABLE {
                self.write_family(name, help, [(format_labels([("uuid", &uuid)]), value(vm))]);
            }
        }"#;
    let expected = [
        "| `landfall_a` | gauge |  | First (of three). |\n",
        "| `landfall_b_total` | counter | `node`, `channel` | Second. |\n",
        "| `landfall_c` | gauge | `uuid` | Third. |\n",
    ];
    assert_eq!(rows(source).unwrap(), expected);
}

#[test]
fn unparsable_metric_declaration_is_an_error() {
    for call in [r#"self.write_scalar(NAME, "Help.", None);"#, r#"self.write_family("a", "Help.", unknown);"#] {
        assert!(rows(call).is_err(), "{call}");
    }
}
