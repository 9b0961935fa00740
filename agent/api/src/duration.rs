//! Parses human-readable durations in command-line options and settings.

use std::time::Duration;

use jiff::{Span, SpanRelativeTo};

/// Parses a whole number of seconds, such as `30s`, `30 min`, `1h30m`, `1.5h` or `2 days`. A day has 24 hours.
pub fn parse(text: &str) -> Option<Duration> {
    let text = text.trim();
    // Reject ambiguous input: `22:00:00` could be a time of day, and `1M` a month.
    if !text.starts_with(|first: char| first.is_ascii_digit()) || text.contains(':') || text.ends_with('M') {
        return None;
    }
    let span: Span = text.to_lowercase().parse().ok()?;
    let length = Duration::try_from(span.to_duration(SpanRelativeTo::days_are_24_hours()).ok()?).ok()?;
    (length.subsec_nanos() == 0).then_some(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unambiguous_durations_are_parsed_and_others_rejected() {
        for text in ["90m", "90 min", "1h30m", "1h 30m", "1.5h", "90 Minutes", " 5400s "] {
            assert_eq!(parse(text), Some(Duration::from_secs(5400)), "{text}");
        }
        assert_eq!(parse("2 weeks"), parse("14d"));
        for text in
            ["", "30", "s", "-5s", "+5s", "3d ago", "1M", "1 month", "01:30:00", "1.5s", "99999999999999999999s"]
        {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
