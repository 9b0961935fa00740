//! Output style. Terminals get wrapped lines and local times, while pipes get complete rows and UTC.

use jiff::Timestamp;
use jiff::tz::TimeZone;
use unicode_width::UnicodeWidthStr;

use crate::vm_names::VmNames;

/// An example of the agent's timestamp format, used for its length.
const UTC_EXAMPLE: &str = "2026-01-01T00:00:00.000Z";

/// Pairs of a heading in piped output and its replacement on a terminal.
const TERMINAL_HEADINGS: [(&str, &str); 18] = [
    ("NODE", "HOST"),
    ("CLUSTER", "SITE"),
    ("TICKS", "POINTS"),
    ("node", "host"),
    ("nodes", "hosts"),
    ("cluster", "site"),
    ("replica cluster", "replica site"),
    ("ROOM ON", "SPACE ON"),
    ("exposure", "RPO"),
    ("first copy", "initial replication"),
    ("owner", "leader"),
    ("owner since", "leader since"),
    ("trail", "rewind journal"),
    ("silent", "unreachable"),
    ("holder reached", "replica host reached"),
    ("begun at", "started at"),
    ("fault", "problem"),
    ("FAULT", "PROBLEM"),
];

/// Options for formatting text. The default is the style for pipes.
#[derive(Clone, Debug, Default)]
pub(super) struct Style {
    /// The width of the terminal; `None` for a pipe and for `--wide`.
    pub width: Option<usize>,
    /// The time zone in which times are shown. `None` leaves them in UTC.
    pub zone: Option<TimeZone>,
    /// The names that replace UUIDs in suggested commands.
    pub vm_names: VmNames,
}

impl Style {
    /// Returns the style for the terminal on standard output, assuming 80 columns if it reports no width.
    pub(super) fn for_terminal() -> Self {
        let columns = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(0, |size| size.ws_col);
        Self {
            width: Some(if columns == 0 { 80 } else { columns.into() }),
            zone: Some(TimeZone::system()),
            ..Self::default()
        }
    }

    /// Returns true if output uses the short form: on a terminal, without `--wide`.
    pub(super) fn is_brief(&self) -> bool {
        self.width.is_some()
    }

    /// Returns true if output is for a person rather than a script, with or without `--wide`.
    pub(super) fn is_terminal(&self) -> bool {
        self.zone.is_some()
    }

    /// Returns the heading to display for `name`. Piped output keeps the headings of earlier releases, which scripts
    /// may depend on.
    pub(super) fn heading<'a>(&self, name: &'a str) -> &'a str {
        let replacement = TERMINAL_HEADINGS.iter().find(|(older, _)| *older == name);
        replacement.filter(|_| self.is_terminal()).map_or(name, |(_, replacement)| replacement)
    }

    /// Converts the UTC timestamps in `text` to local time. Works on text because the agent's messages contain times.
    pub(super) fn localize_times(&self, text: &str) -> String {
        let local = |word: &str| {
            let (time, rest) = word.split_at_checked(UTC_EXAMPLE.len())?;
            let time: Timestamp = time.parse().ok().filter(|_| !rest.contains(char::is_alphanumeric))?;
            Some(format!("{}{rest}", time.to_zoned_datetime(self.zone.clone()?).strftime("%F %T %Z")))
        };
        text.split_inclusive(char::is_whitespace).map(|word| local(word).unwrap_or_else(|| word.to_owned())).collect()
    }

    /// Wraps `text` after `label` with a hanging indent. Words and backquoted commands are never split, so that they
    /// can be copied. A word or command that does not fit after the indent is indented less.
    pub(super) fn paragraph(&self, label: &str, text: &str) -> String {
        let (text, indent) = (self.localize_times(&self.vm_names.substitute(text)), label.width());
        let Some(width) = self.width else { return format!("{}\n", format!("{label}{text}").trim_end()) };
        let (mut out, mut column, mut in_backquotes) = (label.to_owned(), indent, false);
        let ends_word = |letter: char| {
            in_backquotes ^= letter == '`';
            letter == ' ' && !in_backquotes
        };
        for word in text.split_inclusive(ends_word) {
            let length = word.trim_end().width();
            if column + length > width && column > 0 {
                column = indent.min(width.saturating_sub(length));
                out.truncate(out.trim_end_matches(' ').len());
                out += &format!("\n{:column$}", "");
            }
            out += word;
            column += word.width();
        }
        format!("{}\n", out.trim_end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_wrapping_does_not_split_words_or_commands() {
        let style = Style { width: Some(22), ..Style::default() };
        assert_eq!(
            style.paragraph("to do: ", "if it is down, run `landfall vm list` now"),
            "to do: if it is down,\n       run\n    `landfall vm list`\n       now\n"
        );
    }

    #[test]
    fn only_standalone_timestamps_are_converted_to_local_time() {
        let style = Style { zone: TimeZone::get("Europe/Berlin").ok(), ..Style::default() };
        let text = format!("since {UTC_EXAMPLE}; {UTC_EXAMPLE}.raw /{UTC_EXAMPLE}");
        assert_eq!(
            style.localize_times(&text),
            format!("since 2026-01-01 01:00:00 CET; {UTC_EXAMPLE}.raw /{UTC_EXAMPLE}")
        );
        assert_eq!(Style::default().localize_times(&text), text);
    }
}
