//! Renders tables and name-value lists as aligned plain text, without color.

use std::fmt::Display;

use unicode_width::UnicodeWidthStr;

use crate::style::Style;

/// A value that can be rendered as human-readable text.
pub(super) trait ToText {
    /// Renders the value as newline-terminated lines.
    fn text(&self, style: &Style) -> String;
}

/// The columns that are dropped, in this order, if a table is too wide for the terminal.
const OPTIONAL_COLUMNS: [&str; 6] = ["UUID", "ROOT", "LAG", "IN SYNC", "SETTINGS", "ROLE"];

/// A table with a header row.
#[derive(Debug)]
pub(super) struct Table {
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table with the given column headings.
    pub(super) fn new<const N: usize>(head: [&str; N]) -> Self {
        Self { rows: vec![head.map(str::to_owned).into()] }
    }

    /// Adds a row.
    pub(super) fn row<const N: usize>(&mut self, cells: [String; N]) {
        self.rows.push(cells.map(|cell| printable(&cell)).into());
    }

    /// Appends a column with one cell for each existing row.
    pub(super) fn add_column(&mut self, head: &str, cells: &[String]) {
        let cells = std::iter::once(head).chain(cells.iter().map(String::as_str));
        for (row, cell) in self.rows.iter_mut().zip(cells) {
            row.push(printable(cell));
        }
    }

    /// Removes the last column.
    pub(super) fn drop_last_column(&mut self) {
        self.rows.iter_mut().for_each(|row| drop(row.pop()));
    }

    /// Renders the table with two spaces between columns. If it is too wide, optional columns are dropped first, and
    /// then the widest columns are printed below their rows.
    pub(super) fn text(&self, style: &Style) -> String {
        let mut rows: Vec<Vec<String>> =
            self.rows.iter().map(|row| row.iter().map(|cell| style.localize_times(cell)).collect()).collect();
        rows[0] = self.rows[0].iter().map(|name| style.heading(name).to_owned()).collect();
        let head = &rows[0];
        let width = |column: usize| rows.iter().filter_map(|row| row.get(column)).map(|cell| cell.width()).max();
        let mut columns: Vec<(usize, usize)> =
            (0..head.len()).map(|column| (column, width(column).unwrap_or(0))).collect();
        let mut overflow_columns = Vec::new();
        while style
            .width
            .is_some_and(|max_width| columns.iter().map(|(_, width)| width + 2).sum::<usize>() > max_width + 2)
        {
            let position_of = |name: &&str| columns.iter().position(|(column, _)| head[*column] == *name);
            match (OPTIONAL_COLUMNS.iter().find_map(position_of), (1..columns.len()).max_by_key(|at| columns[*at].1)) {
                (Some(optional), _) => _ = columns.remove(optional),
                (None, Some(widest)) => overflow_columns.push(columns.remove(widest).0),
                (None, None) => break,
            }
        }
        let mut text = String::new();
        for (number, row) in rows.iter().enumerate() {
            let cell = |column: usize| row.get(column).map_or("", String::as_str);
            let line: Vec<String> = columns.iter().map(|(column, width)| pad(cell(*column), *width)).collect();
            text += &format!("{}\n", line.join("  ").trim_end());
            for column in overflow_columns.iter().filter(|column| number > 0 && cell(**column) != "-") {
                text += &style.paragraph(&format!("  {}: ", head[*column].to_lowercase()), cell(*column));
            }
        }
        text
    }
}

/// A list of name-value pairs, printed one per line.
#[derive(Debug, Default)]
pub(super) struct Facts {
    facts: Vec<(String, String)>,
}

impl Facts {
    /// Adds a row.
    #[must_use]
    pub(super) fn fact(mut self, name: &str, value: impl Display) -> Self {
        self.facts.push((name.to_owned(), printable(&value.to_string())));
        self
    }

    /// Adds one row for each value, all with the same name.
    #[must_use]
    pub(super) fn each<T: Display>(self, name: &str, values: impl IntoIterator<Item = T>) -> Self {
        values.into_iter().fold(self, |facts, value| facts.fact(name, value))
    }

    /// Drops the rows that have no value, unless output is piped or `--wide` is given.
    #[must_use]
    pub(super) fn without_empty(mut self, style: &Style) -> Self {
        self.facts.retain(|(_, value)| !style.is_brief() || value != "-");
        self
    }

    /// Renders the rows with their values aligned.
    pub(super) fn text(&self, style: &Style) -> String {
        let facts = || self.facts.iter().map(|(name, value)| (style.heading(name), value));
        let width = facts().map(|(name, _)| name.width()).max().unwrap_or(0);
        facts().map(|(name, value)| style.paragraph(&pad(name, width + 2), value)).collect()
    }
}

/// Fills `text` with spaces up to `width` columns. `format!` would count characters.
pub(super) fn pad(text: &str, width: usize) -> String {
    format!("{text}{}", " ".repeat(width.saturating_sub(text.width())))
}

/// Formats `value`, or returns a dash for `None`.
pub(super) fn or_dash<T: Display>(value: Option<T>) -> String {
    value.map_or_else(|| "-".to_owned(), |value| value.to_string())
}

/// Joins values with commas, or returns a dash if there are none.
pub(super) fn joined<T: Display>(values: &[T]) -> String {
    match values {
        [] => "-".to_owned(),
        values => values.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "),
    }
}

/// Returns the name of an enum variant as it appears in JSON.
pub(super) fn json_name<T: serde::Serialize>(value: &T) -> String {
    match serde_json::to_value(value) {
        Ok(serde_json::Value::String(word)) => word,
        Ok(other) => other.to_string(),
        Err(_) => "-".to_owned(),
    }
}

/// Escapes control characters, so that text from another machine cannot manipulate the terminal.
pub(super) fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control() { escaped.extend(letter.escape_default()) } else { escaped.push(letter) }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_by_character_count_without_trailing_spaces() {
        let mut table = Table::new(["NAME", "STATE"]);
        table.row(["é".to_owned(), "up".to_owned()]);
        table.row(["longer name".to_owned(), "-".to_owned()]);
        assert_eq!(table.text(&Style::default()), "NAME         STATE\né            up\nlonger name  -\n");
        let facts = Facts::default().fact("cap", "x").fact("owner", or_dash(None::<u8>)).each("warning", ["a", "b"]);
        assert_eq!(facts.text(&Style::default()), "cap      x\nowner    -\nwarning  a\nwarning  b\n");
    }

    #[test]
    fn wide_letters_take_two_columns() {
        let mut table = Table::new(["VM", "STATE"]);
        table.row(["数据库".to_owned(), "up".to_owned()]);
        assert_eq!(table.text(&Style::default()), "VM      STATE\n数据库  up\n");
    }

    #[test]
    fn terminal_headings_say_host_while_piped_headings_say_node() {
        let terminal = Style { zone: Some(jiff::tz::TimeZone::UTC), ..Style::default() };
        let facts = Facts::default().fact("cluster", "node");
        assert_eq!(Table::new(["NODE"]).text(&terminal) + &facts.text(&terminal), "HOST\nsite  node\n");
        let pipe = Style::default();
        assert_eq!(Table::new(["NODE"]).text(&pipe) + &facts.text(&pipe), "NODE\ncluster  node\n");
    }

    #[test]
    fn column_added_to_a_table_is_printed_with_its_heading_and_value() {
        let mut table = Table::new(["POINT"]);
        table.row(["2".to_owned()]);
        table.add_column("KEPT FOR", &["a test".to_owned()]);
        assert_eq!(table.text(&Style::default()), "POINT  KEPT FOR\n2      a test\n");
    }

    #[test]
    fn control_characters_in_cells_are_escaped() {
        let mut table = Table::new(["REASON"]);
        table.row(["a\u{1b}[2Jb\nc".to_owned()]);
        assert_eq!(table.text(&Style::default()), "REASON\na\\u{1b}[2Jb\\nc\n");
    }
}
