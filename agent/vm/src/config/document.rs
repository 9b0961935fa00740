//! A strict TOML reader that collects all errors instead of stopping at the first.
//!
//! The caller queries a [`Section`] for each supported key. When the section is [finished](Section::finish), all other
//! keys are reported as unknown. Getters return `None` if a key is absent or invalid, and record an error if it is
//! invalid.

use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use toml::de::{DeTable, DeValue};

use crate::codes;
use crate::config::encoding::find_lookalike;
use crate::config::{Fault, Faults};

/// The maximum number of errors to collect, so that a file of the wrong kind does not flood the terminal.
const ERRORS_MAX: usize = 100;

/// The text of a file and the errors found so far.
pub(crate) struct Reader<'t> {
    text: &'t str,
    errors: RefCell<Vec<Fault>>,
    broken_lines: Vec<usize>,
}

impl<'t> Reader<'t> {
    /// Parses `text` and calls `read` with the top-level table. Returns the resulting value, or all errors.
    pub(crate) fn read<T>(
        file: &Path,
        text: &'t str,
        read: impl for<'r> FnOnce(&Section<'r, 't>) -> Option<T>,
    ) -> Result<T, Faults> {
        let (value, faults) = Self::read_all(text, read);
        match value {
            Some(value) if faults.is_empty() => Ok(value),
            _ => Err(Faults::new(file, faults)),
        }
    }

    /// Like [`Reader::read`], but returns the partial result together with the errors.
    pub(crate) fn read_all<T>(
        text: &'t str,
        read: impl for<'r> FnOnce(&Section<'r, 't>) -> Option<T>,
    ) -> (Option<T>, Vec<Fault>) {
        let (root, errors) = DeTable::parse_recoverable(text);
        let mut reader = Self { text, errors: RefCell::new(Vec::new()), broken_lines: Vec::new() };
        for error in errors {
            let line = reader.line_at(error.span().map_or(0, |span| span.start));
            let is_reported = reader.broken_lines.contains(&line);
            reader.broken_lines.push(line);
            let syntax = |why: &str| Refusal::new(Class::Usage, codes::SYNTAX, format!("invalid TOML: {why}"));
            match find_lookalike(text.lines().nth(line - 1).unwrap_or_default()) {
                Some(_) if is_reported => {}
                Some((why, remedy)) => reader.record_error(line, syntax(&why).remedy(remedy)),
                None => {
                    let remedy = "write key = \"text\", key = 5, key = true or key = [\"one\", \"two\"]";
                    reader.record_error(line, syntax(error.message()).remedy(remedy));
                }
            }
        }
        let top = Section {
            reader: &reader,
            path: String::new(),
            line: 1,
            table: root.get_ref(),
            known_keys: RefCell::default(),
        };
        let value = read(&top);
        top.finish();
        (value, reader.errors.into_inner())
    }

    /// Returns the 1-based line number of byte `offset`.
    fn line_at(&self, offset: usize) -> usize {
        let end = offset.min(self.text.len());
        1 + self.text.as_bytes()[..end].iter().filter(|byte| **byte == b'\n').count()
    }

    fn record_error(&self, line: usize, refusal: Refusal) {
        let mut faults = self.errors.borrow_mut();
        if faults.len() < ERRORS_MAX {
            faults.push(Fault { line, refusal });
        }
    }
}

/// One table of the document.
pub(crate) struct Section<'r, 't> {
    reader: &'r Reader<'t>,
    path: String,
    line: usize,
    table: &'r DeTable<'t>,
    known_keys: RefCell<Vec<&'static str>>,
}

impl<'r, 't> Section<'r, 't> {
    /// Returns the full name of `key`, such as `vm_service.path`.
    pub(crate) fn qualified_name(&self, key: &str) -> String {
        if self.path.is_empty() { key.to_owned() } else { format!("{}.{key}", self.path) }
    }

    /// Returns the line number of `key`, or of the section if the key is absent.
    pub(crate) fn line_of(&self, key: &str) -> usize {
        self.table.get_key_value(key).map_or(self.line, |(name, _)| self.reader.line_at(name.span().start))
    }

    /// Records that the value of `key` is invalid, with the message `field: problem`.
    pub(crate) fn report_invalid(&self, key: &str, problem: &str, remedy: &str) {
        let field = self.qualified_name(key);
        let refusal = Refusal::new(Class::Usage, codes::INVALID_VALUE, format!("{field}: {problem}"));
        self.reader.record_error(self.line_of(key), refusal.field(&field).remedy(remedy));
    }

    /// Records that the required `key` is missing, unless the file has syntax errors, which could hide the key.
    pub(crate) fn report_missing(&self, key: &str, remedy: &str) {
        if self.reader.broken_lines.is_empty() {
            let field = self.qualified_name(key);
            let refusal = Refusal::new(Class::Usage, codes::MISSING_KEY, format!("{field}: missing"));
            self.reader.record_error(self.line, refusal.field(&field).remedy(remedy));
        }
    }

    /// Returns true if `key` is present, even with an invalid value.
    pub(crate) fn has_key(&self, key: &'static str) -> bool {
        self.value(key).is_some()
    }

    /// Returns the string value of `key`.
    pub(crate) fn text(&self, key: &'static str) -> Option<String> {
        match self.value(key)? {
            DeValue::String(text) => Some(text.clone().into_owned()),
            other => self.report_wrong_type(key, other, "a quoted string"),
        }
    }

    /// Parses the string value of `key`.
    pub(crate) fn parsed<T: FromStr<Err = Refusal>>(&self, key: &'static str) -> Option<T> {
        let text = self.text(key)?;
        match text.parse() {
            Ok(value) => Some(value),
            Err(refusal) => {
                let problem = format!("{} is not allowed", quoted(&text));
                self.report_invalid(key, &problem, refusal.remedy.as_deref().unwrap_or(&refusal.message));
                None
            }
        }
    }

    /// Returns the boolean value of `key`.
    pub(crate) fn boolean(&self, key: &'static str) -> Option<bool> {
        match self.value(key)? {
            DeValue::Boolean(value) => Some(*value),
            other => self.report_wrong_type(key, other, "true or false, without quotes"),
        }
    }

    /// Returns the integer value of `key`, which must be within `range`.
    pub(crate) fn integer(&self, key: &'static str, range: RangeInclusive<u64>) -> Option<u64> {
        let number = match self.value(key)? {
            DeValue::Integer(number) => number,
            other => return self.report_wrong_type(key, other, "a whole number, without quotes"),
        };
        match u64::from_str_radix(number.as_str(), number.radix()) {
            Ok(value) if range.contains(&value) => Some(value),
            _ => {
                let remedy = format!("use {} to {}", range.start(), range.end());
                self.report_invalid(key, &format!("{} is not allowed", quoted(number.as_str())), &remedy);
                None
            }
        }
    }

    /// Returns the value of `key` as a list of strings.
    pub(crate) fn texts(&self, key: &'static str) -> Option<Vec<String>> {
        let list = match self.value(key)? {
            DeValue::Array(list) => list,
            other => return self.report_wrong_type(key, other, "a list of strings"),
        };
        let texts: Option<Vec<String>> = list.iter().map(|item| Some(item.get_ref().as_str()?.to_owned())).collect();
        if texts.is_none() {
            self.report_invalid(key, "every list item must be a string", "write it as [\"one\", \"two\"]");
        }
        texts
    }

    /// Returns all keys with their string values, for a section with user-defined keys.
    pub(crate) fn pairs(&self) -> Vec<(String, String)> {
        let mut pairs = Vec::new();
        for (key, value) in self.table.iter() {
            let key: &str = key.get_ref();
            match value.get_ref() {
                DeValue::String(text) => pairs.push((key.to_owned(), text.clone().into_owned())),
                other => _ = self.report_wrong_type::<()>(key, other, "a quoted string"),
            }
        }
        pairs
    }

    /// Returns the value of `key` as an absolute path without `.` or `..` components.
    pub(crate) fn absolute_path(&self, key: &'static str) -> Option<PathBuf> {
        let text = self.text(key)?;
        let path = PathBuf::from(&text);
        let is_normalized = path.components().all(|part| !matches!(part, Component::ParentDir | Component::CurDir));
        if path.is_absolute() && is_normalized && !text.contains('\0') {
            return Some(path.components().collect());
        }
        self.report_invalid(
            key,
            &format!("{} is not an absolute path", quoted(&text)),
            "use a path that starts with / and has no . or .. components",
        );
        None
    }

    /// Returns the table named `key`.
    pub(crate) fn section(&self, key: &'static str) -> Option<Section<'r, 't>> {
        match self.value(key)? {
            DeValue::Table(table) => Some(self.subsection(self.qualified_name(key), self.line_of(key), table)),
            other => self.report_wrong_type(key, other, &format!("a section [{}]", self.qualified_name(key))),
        }
    }

    /// Returns the array of tables named `key`, which is empty if the key is absent.
    pub(crate) fn sections(&self, key: &'static str) -> Vec<Section<'r, 't>> {
        let expected = format!("sections [[{}]]", self.qualified_name(key));
        let list = match self.value(key) {
            Some(DeValue::Array(list)) => list,
            Some(other) => return self.report_wrong_type(key, other, &expected).unwrap_or_default(),
            None => return Vec::new(),
        };
        let mut sections = Vec::new();
        for item in list.iter() {
            match item.get_ref() {
                DeValue::Table(table) => {
                    sections.push(self.subsection(
                        self.qualified_name(key),
                        self.reader.line_at(item.span().start),
                        table,
                    ));
                }
                other => _ = self.report_wrong_type::<()>(key, other, &expected),
            }
        }
        sections
    }

    /// Records an error for each key that was never queried.
    pub(crate) fn finish(&self) {
        let known_keys = self.known_keys.borrow();
        for (key, _) in self.table.iter() {
            let name: &str = key.get_ref();
            if known_keys.contains(&name) {
                continue;
            }
            let field = self.qualified_name(name);
            let closest = known_keys.iter().min_by_key(|candidate| edit_distance(candidate, name));
            let remedy = match closest {
                Some(closest) if edit_distance(closest, name) <= 2 => format!("did you mean {closest}?"),
                _ => format!("use one of: {}", known_keys.join(", ")),
            };
            let refusal = Refusal::new(Class::Usage, codes::UNKNOWN_KEY, format!("{field}: unknown key"));
            self.reader.record_error(self.reader.line_at(key.span().start), refusal.field(&field).remedy(remedy));
        }
    }

    fn subsection(&self, path: String, line: usize, table: &'r DeTable<'t>) -> Section<'r, 't> {
        Section { reader: self.reader, path, line, table, known_keys: RefCell::default() }
    }

    /// Marks `key` as known and returns its value. Returns `None` if its line has a syntax error, which is already
    /// recorded.
    fn value(&self, key: &'static str) -> Option<&'r DeValue<'t>> {
        let mut known_keys = self.known_keys.borrow_mut();
        if !known_keys.contains(&key) {
            known_keys.push(key);
        }
        let (name, value) = self.table.get_key_value(key)?;
        let line = self.reader.line_at(name.span().start);
        (!self.reader.broken_lines.contains(&line)).then_some(value.get_ref())
    }

    fn report_wrong_type<T>(&self, key: &str, value: &DeValue<'_>, expected: &str) -> Option<T> {
        self.report_invalid(key, &format!("found {}", value.type_str()), &format!("use {expected}"));
        None
    }
}

/// Returns the Levenshtein distance between two short names.
fn edit_distance(a: &str, b: &str) -> usize {
    let b: Vec<char> = b.chars().collect();
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, from) in a.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, to) in b.iter().enumerate() {
            let change = diagonal + usize::from(from != *to);
            diagonal = row[j + 1];
            row[j + 1] = change.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}
