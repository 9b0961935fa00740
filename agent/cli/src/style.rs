//! How text is shown. A person gets lines that fit the terminal and local times; a pipe gets whole rows and UTC.

use jiff::Timestamp;
use jiff::tz::TimeZone;

use crate::vm_names::VmNames;

/// A time as the agent writes it.
const UTC: &str = "2026-01-01T00:00:00.000Z";

/// What a pipe gets, and what a terminal gets instead.
const PLAIN_HEADINGS: [(&str, &str); 10] = [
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
];

/// The default is that of a pipe.
#[derive(Clone, Debug, Default)]
pub(super) struct Style {
    /// The width of the terminal; `None` for a pipe and for `--wide`.
    pub width: Option<usize>,
    /// The zone in which times are shown.
    pub zone: Option<TimeZone>,
    /// The names that replace UUIDs in suggested commands.
    pub vm_names: VmNames,
}

impl Style {
    /// For the terminal at standard output; 80 columns if it reports no width.
    pub(super) fn of_terminal() -> Self {
        let columns = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(0, |size| size.ws_col);
        Self {
            width: Some(if columns == 0 { 80 } else { columns.into() }),
            zone: Some(TimeZone::system()),
            ..Self::default()
        }
    }

    /// Whether the short form is shown: on a terminal, without `--wide`.
    pub(super) fn is_brief(&self) -> bool {
        self.width.is_some()
    }

    /// A table's heading or a fact's name as a person reads it. A pipe keeps the older words, which scripts may look for.
    pub(super) fn heading<'a>(&self, name: &'a str) -> &'a str {
        let plain = PLAIN_HEADINGS.iter().find(|(older, _)| *older == name);
        plain.filter(|_| self.zone.is_some()).map_or(name, |(_, plain)| plain)
    }

    /// `text` with local times. They are replaced here because the agent's sentences have times in them, too.
    pub(super) fn times(&self, text: &str) -> String {
        let local = |word: &str| {
            let (time, rest) = word.split_at_checked(UTC.len())?;
            let time: Timestamp = time.parse().ok().filter(|_| !rest.contains(char::is_alphanumeric))?;
            Some(format!("{}{rest}", time.to_zoned(self.zone.clone()?).strftime("%F %T %Z")))
        };
        text.split_inclusive(char::is_whitespace).map(|word| local(word).unwrap_or_else(|| word.to_owned())).collect()
    }

    /// `label` and `text`, wrapped with a hanging indent. Words and `commands` stay whole, so that they can be copied;
    /// one that is too long gets less indent.
    pub(super) fn paragraph(&self, label: &str, text: &str) -> String {
        let (text, indent) = (self.times(&self.vm_names.substitute(text)), label.chars().count());
        let Some(width) = self.width else { return format!("{}\n", format!("{label}{text}").trim_end()) };
        let (mut out, mut used, mut quoted) = (label.to_owned(), indent, false);
        let ends_word = |letter: char| {
            quoted ^= letter == '`';
            letter == ' ' && !quoted
        };
        for word in text.split_inclusive(ends_word) {
            let length = word.trim_end().chars().count();
            if used + length > width && used > 0 {
                used = indent.min(width.saturating_sub(length));
                out.truncate(out.trim_end_matches(' ').len());
                out += &format!("\n{:used$}", "");
            }
            out += word;
            used += word.chars().count();
        }
        format!("{}\n", out.trim_end())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_and_commands_stay_whole() {
        let style = Style { width: Some(22), ..Style::default() };
        assert_eq!(
            style.paragraph("to do: ", "if it is down, run `landfall vm list` now"),
            "to do: if it is down,\n       run\n    `landfall vm list`\n       now\n"
        );
    }

    #[test]
    fn only_a_time_that_is_a_whole_word_becomes_local() {
        let style = Style { zone: TimeZone::get("Europe/Berlin").ok(), ..Style::default() };
        let text = format!("since {UTC}; {UTC}.raw /{UTC}");
        assert_eq!(style.times(&text), format!("since 2026-01-01 01:00:00 CET; {UTC}.raw /{UTC}"));
        assert_eq!(Style::default().times(&text), text);
    }
}
