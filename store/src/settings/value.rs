//! Parses the values of settings and formats them canonically.

use std::fmt;
use std::time::Duration;

use landfall_proto::id::StorageName;
use landfall_proto::model::Bandwidth;

use super::declaration::Kind;
use super::zone;

/// The reason a value is invalid.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ValueError {
    /// The value is malformed or out of range.
    NotAllowed,
    /// The value is recognized but unsupported. Contains advice for the user.
    Unsupported(&'static str),
    /// The value is invalid for the given reason.
    Because(&'static str),
}

/// A time of day, to the minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TimeOfDay {
    /// 0 to 23.
    pub hour: u8,
    /// 0 to 59.
    pub minute: u8,
}

impl fmt::Display for TimeOfDay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:02}:{:02}", self.hour, self.minute)
    }
}

impl TimeOfDay {
    /// Parses `HH:MM`.
    pub fn parse(text: &str) -> Option<Self> {
        let (hour, minute) = text.split_once(':')?;
        let is_two_digits = |part: &str| part.len() == 2 && part.bytes().all(|b| b.is_ascii_digit());
        if !is_two_digits(hour) || !is_two_digits(minute) {
            return None;
        }
        let time = Self { hour: hour.parse().ok()?, minute: minute.parse().ok()? };
        (time.hour < 24 && time.minute < 60).then_some(time)
    }
}

/// When a pending resync may start automatically.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AutoResync {
    /// At any time.
    #[default]
    Always,
    /// Only by command.
    Never,
    /// Daily from the first time to the second. The window spans midnight if the second is earlier.
    Between(TimeOfDay, TimeOfDay),
}

impl fmt::Display for AutoResync {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Always => f.write_str("always"),
            Self::Never => f.write_str("never"),
            Self::Between(from, until) => write!(f, "{from}-{until}"),
        }
    }
}

impl AutoResync {
    /// Parses `always`, `never` or `HH:MM-HH:MM`. A window whose start equals its end is ambiguous and rejected.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "always" => Some(Self::Always),
            "never" => Some(Self::Never),
            _ => {
                let (from, until) = text.split_once('-')?;
                let (from, until) = (TimeOfDay::parse(from)?, TimeOfDay::parse(until)?);
                (from != until).then_some(Self::Between(from, until))
            }
        }
    }
}

/// Duration units and their lengths in seconds, longest first.
const UNITS: [(char, u64); 4] = [('d', 86_400), ('h', 3600), ('m', 60), ('s', 1)];

/// Parses a duration: a whole number followed by `s`, `m`, `h` or `d`.
pub fn parse_span(text: &str) -> Option<Duration> {
    let unit = text.chars().next_back()?;
    let (_, seconds) = UNITS.iter().find(|(name, _)| *name == unit)?;
    let number = text.strip_suffix(unit)?;
    if number.is_empty() || !number.bytes().all(|b| b.is_ascii_digit()) {
        return None;
    }
    Some(Duration::from_secs(number.parse::<u64>().ok()?.checked_mul(*seconds)?))
}

/// Formats `span` in the largest unit that divides it evenly.
pub fn format_span(span: Duration) -> String {
    let seconds = span.as_secs();
    // Use days only above one day: `24h` reads better than `1d`.
    let fits = |(unit, size): &&(char, u64)| seconds.is_multiple_of(*size) && (*unit != 'd' || seconds > 86_400);
    match UNITS.iter().find(fits) {
        Some((unit, size)) if seconds > 0 => format!("{}{unit}", seconds / size),
        _ => format!("{seconds}s"),
    }
}

impl Kind {
    /// Checks `text` and returns its canonical form.
    pub(crate) fn canonicalize(self, text: &str) -> Result<String, ValueError> {
        let canonical = match self {
            Self::Flag => matches!(text, "true" | "false").then(|| text.to_owned()),
            Self::Choice { allowed, refused } => {
                if let Some((_, remedy)) = refused.iter().find(|(word, _)| word.eq_ignore_ascii_case(text)) {
                    return Err(ValueError::Unsupported(remedy));
                }
                allowed.contains(&text).then(|| text.to_owned())
            }
            Self::Count { least, most } => {
                let number = Some(text).filter(|text| text.bytes().all(|b| b.is_ascii_digit()));
                let number = number.and_then(|text| text.parse::<u64>().ok());
                number.filter(|number| (least..=most).contains(number)).map(|number| number.to_string())
            }
            Self::Span { least, most } => {
                parse_span(text).filter(|span| (least..=most).contains(span)).map(format_span)
            }
            Self::TimeOfDay => TimeOfDay::parse(text).map(|time| time.to_string()),
            // Check only the syntax; the `zone` module explains why.
            Self::Zone => zone::is_valid_name(text).then(|| text.to_owned()),
            Self::Daily => AutoResync::parse(text).map(|window| window.to_string()),
            Self::Bandwidth => {
                return Bandwidth::read(text).map(|limit| limit.to_string()).map_err(ValueError::Because);
            }
            Self::Recipients => parse_recipients(text),
            Self::Schedule => super::Schedule::parse(text).map(|schedule| schedule.to_string()),
            Self::Storage => text.parse::<StorageName>().ok().map(|name| name.as_str().to_owned()),
        };
        canonical.ok_or(ValueError::NotAllowed)
    }

    /// Describes the allowed values for users.
    pub fn allowed(self) -> String {
        match self {
            Self::Flag => "true or false".to_owned(),
            Self::Choice { allowed, .. } => allowed.join(" or "),
            Self::Count { least, most } => format!("a whole number from {least} to {most}"),
            Self::Span { least, most } => {
                format!("a time from {} to {}, such as {}", format_span(least), format_span(most), format_span(least))
            }
            Self::TimeOfDay => "a time of day in UTC, such as 09:00".to_owned(),
            Self::Zone => "the name of a time zone, such as Europe/Berlin or UTC".to_owned(),
            Self::Daily => "always, never, or a daily window in the site's time zone, such as 18:30-06:00".to_owned(),
            Self::Bandwidth => {
                "Mbit/s, unlimited, or a weekly schedule in the site's time zone, such as 08:00-18:00=5, \
                 else=unlimited"
                    .to_owned()
            }
            Self::Recipients => "mail addresses without names, separated by commas, such as ops@example.com".to_owned(),
            Self::Schedule => "a day and a time in the site's time zone, such as sun 03:00, or a time alone".to_owned(),
            Self::Storage => "the name of a storage location in the configuration file, such as default".to_owned(),
        }
    }
}

/// Validates email addresses and joins them for a mail header. Rejects anything that sendmail could interpret as an
/// option, file or program.
fn parse_recipients(text: &str) -> Option<String> {
    let addresses: Vec<&str> = text.split([',', ';', ' ']).filter(|address| !address.is_empty()).collect();
    let is_address = |address: &&str| {
        address.starts_with(|first: char| first.is_ascii_alphanumeric())
            && address.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"@.-_+'=".contains(&byte))
    };
    (!addresses.is_empty() && text.len() <= 400 && addresses.iter().all(is_address)).then(|| addresses.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_parse_and_format_canonically() {
        for (text, canonical) in
            [("90s", "90s"), ("120s", "2m"), ("24h", "24h"), ("48h", "2d"), ("7d", "7d"), ("0s", "0s")]
        {
            assert_eq!(parse_span(text).map(format_span).as_deref(), Some(canonical), "{text}");
        }
        for bad in ["", "s", "5", "5 s", "1.5h", "-1s", "99999999999999999999d", "5é"] {
            assert_eq!(parse_span(bad), None, "{bad}");
        }
    }
}
