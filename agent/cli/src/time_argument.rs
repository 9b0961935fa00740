//! Parses times given on the command line: local times, times with a zone, and durations relative to now.

use jiff::civil::{DateTime, Time};
use jiff::{Timestamp, ToSpan, ZonedDateTime};
use landfall_api::shapes::Utc;
use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;

use crate::amount::parse_duration;
use crate::pasted_time;

/// Parses a time, reading a bare duration or time of day as being in the future.
pub(super) fn parse_future(text: &str) -> Result<Utc, Refusal> {
    let remedy = "use a time of day (22:00), a date and time (2026-11-22 22:00), or a duration from now (+8h)";
    let now = ZonedDateTime::now();
    parse_time(&normalize(text, &now, 1), &now, 1).ok_or_else(|| Refusal::invalid("start", text, remedy))
}

/// Parses a time, reading a bare duration or time of day as being in the past.
pub(super) fn parse_past(text: &str) -> Result<Utc, Refusal> {
    parse_past_at(text, &ZonedDateTime::now())
}

fn parse_past_at(text: &str, now: &ZonedDateTime) -> Result<Utc, Refusal> {
    let remedy = "use a time of day (22:00), a date with an optional time (2026-11-22 22:00), or an age (3d); for a time \
         zone other than this host's, add UTC or an offset (+01:00)";
    let normalized = normalize(text, now, -1);
    check_unambiguous(&normalized, now)?;
    parse_time(&normalized, now, -1).ok_or_else(|| Refusal::invalid("before", text, remedy))
}

/// Rewrites `text` into a format that [`parse_time`] accepts. Returns it unchanged if that is unnecessary or impossible.
fn normalize(text: &str, now: &ZonedDateTime, direction: i16) -> String {
    let normalize_pasted = || pasted_time::normalize(text, now.date(), direction);
    parse_time(text, now, direction.into())
        .is_none()
        .then(normalize_pasted)
        .flatten()
        .unwrap_or_else(|| text.to_owned())
}

/// Fails for a past local time that daylight saving repeated or skipped, because a guess could be an hour off.
fn check_unambiguous(text: &str, now: &ZonedDateTime) -> Result<(), Refusal> {
    let Some(local) = parse_local(text.trim(), now, -1) else { return Ok(()) };
    let ambiguous = now.time_zone().to_ambiguous_zoned_datetime(local);
    match (ambiguous.clone().earlier(), ambiguous.later()) {
        (Ok(earlier), Ok(later)) if earlier != later && later <= *now => {
            let [earlier, later] = [earlier, later].map(|time| time.strftime("%FT%T%:z").to_string());
            Err(Refusal::invalid(
                "before",
                text,
                &format!("a clock change makes this time ambiguous; use {earlier} or {later}"),
            ))
        }
        _ => Ok(()),
    }
}

/// Parses `text` as a local date and time. Returns `None` if `text` has a UTC offset.
fn parse_local(text: &str, now: &ZonedDateTime, direction: i64) -> Option<DateTime> {
    let iso = Some(as_iso(text)).filter(|iso| iso.parse::<Timestamp>().is_err())?;
    iso.parse().ok().or_else(|| {
        // Reject a time of day with an offset, because jiff would silently ignore the offset.
        let (hour, rest) = text.split_once(':').filter(|_| !text.contains(['+', '-']))?;
        let today = now.date().to_datetime(format!("{hour:0>2}:{rest}").parse::<Time>().ok()?);
        let is_today = (today.to_zoned_datetime(now.time_zone().clone()).ok()? > *now) == (direction > 0);
        if is_today { Some(today) } else { today.checked_add(direction.days()).ok() }
    })
}

/// Parses a time. `direction` is 1 if a bare duration or time of day is after `now`, and -1 if before.
fn parse_time(text: &str, now: &ZonedDateTime, direction: i64) -> Option<Utc> {
    let (text, sign) = (text.trim(), if direction > 0 { '+' } else { '-' });
    let relative = || {
        let seconds = parse_duration(text.trim_start_matches(sign).trim_end_matches(" ago")).ok()?.as_secs();
        now.timestamp()
            .checked_add(
                i64::try_from(seconds).ok().map(|seconds| jiff::SignedDuration::from_secs(seconds * direction))?,
            )
            .ok()
    };
    let local_time =
        || Some(parse_local(text, now, direction)?.to_zoned_datetime(now.time_zone().clone()).ok()?.timestamp());
    // The format that Landfall prints on a terminal: 2026-10-25 02:30:00 CEST.
    let with_zone_name = || {
        let (time, zone) = text.rsplit_once(' ')?;
        let ambiguous = now.time_zone().to_ambiguous_zoned_datetime(parse_local(time, now, direction)?);
        let mut candidates = [ambiguous.clone().earlier(), ambiguous.later()].into_iter().flatten();
        candidates
            .find(|zoned| zoned.strftime("%Z").to_string().eq_ignore_ascii_case(zone))
            .map(|zoned| zoned.timestamp())
    };
    let time = as_iso(text).parse::<Timestamp>().ok().or_else(relative).or_else(local_time).or_else(with_zone_name)?;
    u64::try_from(time.as_millisecond()).ok().map(|millis| Utc(UnixMillis(millis)))
}

/// Rewrites `27.12.2026 8:00 +01:00` to `2026-12-27T08:00+01:00`. Dates with slashes are ambiguous and not converted.
fn as_iso(text: &str) -> String {
    let mut words = text.split_whitespace();
    let date = words.next().unwrap_or_default().trim_end_matches(',');
    let mut iso = match date.split('.').collect::<Vec<_>>()[..] {
        [day, month, year] if year.len() == 4 => format!("{year}-{month:0>2}-{day:0>2}"),
        _ => date.to_owned(),
    };
    if let Some(time) = words.next() {
        iso += if time.find(':') == Some(1) { "T0" } else { "T" };
        iso += time;
    }
    for zone in words {
        match zone {
            _ if zone.eq_ignore_ascii_case("utc") || zone == "Z" => iso += "Z",
            _ if zone.starts_with(['+', '-']) => iso += zone,
            _ => return text.to_owned(),
        }
    }
    iso
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ambiguous_daylight_saving_time_is_refused_with_both_offsets() {
        let zone = jiff::tz::TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let refused = |text, now: &str| {
            check_unambiguous(text, &now.parse::<Timestamp>().unwrap().to_zoned_datetime(zone.clone())).err()?.remedy
        };
        for text in ["2:30", "2026-10-25 02:30", "25.10.2026 2:30:00"] {
            let remedy = refused(text, "2026-10-25T08:00Z").unwrap();
            assert!(remedy.ends_with("2026-10-25T02:30:00+02:00 or 2026-10-25T02:30:00+01:00"), "{remedy}");
        }
        assert!(refused("2:30", "2026-03-29T08:00Z").is_some(), "that time was skipped");
        assert_eq!(refused("2:30", "2026-10-25T01:10Z"), None, "its second time is yet to come");
        let now = "2026-10-25T08:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(zone.clone());
        assert_eq!(parse_time("2026-10-25 02:30:00 CET", &now, -1), "2026-10-25T01:30Z".parse().ok());
        for text in ["3:30", "2026-10-25 02:30:00 CET", "2026-10-25T02:30:00+01:00", "6h ago"] {
            assert_eq!(refused(text, "2026-10-25T08:00Z"), None, "{text}");
        }
    }

    #[test]
    fn timestamps_in_common_log_formats_are_parsed() {
        let zone = jiff::tz::TimeZone::posix("CET-1CEST,M3.5.0,M10.5.0/3").unwrap();
        let now = "2026-12-29T20:00Z".parse::<Timestamp>().unwrap().to_zoned_datetime(zone);
        for (text, expected) in [
            ("Dec 29 07:55:38", "2026-12-29T06:55:38Z"),
            ("Dec  9 07:55:38", "2026-12-09T06:55:38Z"),
            ("Dec 31 07:55:38", "2025-12-31T06:55:38Z"),
            ("Feb 29 07:55", "2024-02-29T06:55Z"),
            ("Tue 2026-12-29 07:55:38 UTC", "2026-12-29T07:55:38Z"),
            ("Tue 2026-12-29 07:55:38 CET", "2026-12-29T06:55:38Z"),
            ("29/Dec/2026:07:55:38 +0000", "2026-12-29T07:55:38Z"),
            ("[29/Dec/2026:07:55:38 -0500]", "2026-12-29T12:55:38Z"),
            ("Tue Dec 29 07:55:38 UTC 2026", "2026-12-29T07:55:38Z"),
            ("Tue Dec 29 07:55:38 PM CET 2026", "2026-12-29T18:55:38Z"),
            ("Tue 29 Dec 2026 12:05:00 AM UTC", "2026-12-29T00:05Z"),
            ("Tue, 29 Dec 2026 07:55:38 GMT", "2026-12-29T07:55:38Z"),
            ("2026/12/29 07:55", "2026-12-29T06:55Z"),
            ("7:55 PM", "2026-12-29T18:55Z"),
            ("12:30pm", "2026-12-29T11:30Z"),
            ("11:55 PM", "2026-12-28T22:55Z"),
            ("Yesterday 14:00", "2026-12-28T13:00Z"),
            ("@1798530938", "2026-12-29T07:55:38Z"),
            ("@1798530938.25", "2026-12-29T07:55:38.250Z"),
        ] {
            assert_eq!(parse_past_at(text, &now).ok(), Some(expected.parse().unwrap()), "{text}");
        }
        for text in [
            "Mon 2026-12-29 07:55:38 UTC",
            "Tue Dec 29 07:55:38 PST 2026",
            "02/11/2026 07:55",
            "13:00 PM",
            "Dec 32 07:55",
            "Dec 29 07:55 08:55",
            "Dec 07:55",
            "Oct 25 02:30:00",
            "yesterday",
            "@-5",
            "7:55+01",
            "7é 7:55é",
        ] {
            assert!(parse_past_at(text, &now).is_err(), "{text}");
        }
    }

    #[test]
    fn times_are_parsed_as_local_and_resolved_to_past_or_future() {
        let now = "2026-11-22T18:30:00+01:00[+01:00]".parse().unwrap();
        let read = |text, way| parse_time(text, &now, way).map(|time| format!("{:.16}", time.to_string()));
        for (text, way, expected) in [
            ("22:00", 1, "2026-11-22T21:00"),
            ("22:00", -1, "2026-11-21T21:00"),
            ("3:00", 1, "2026-11-23T02:00"),
            ("+8h", 1, "2026-11-23T01:30"),
            ("3d", -1, "2026-11-19T17:30"),
            ("3d ago", -1, "2026-11-19T17:30"),
            ("2026-11-20", -1, "2026-11-19T23:00"),
            (" 2026-11-20 08:15 ", -1, "2026-11-20T07:15"),
            ("2026-11-20T08:15:00Z", -1, "2026-11-20T08:15"),
            ("20.11.2026 8:15", -1, "2026-11-20T07:15"),
            ("2026-11-20 08:15 +03:00", -1, "2026-11-20T05:15"),
            ("2.11.2026, 08:15 UTC", -1, "2026-11-02T08:15"),
            ("1h 30 min ago", -1, "2026-11-22T16:00"),
            ("9:03:20", -1, "2026-11-22T08:03"),
            ("10m ago", -1, "2026-11-22T17:20"),
            ("17:00:30", -1, "2026-11-22T16:00"),
        ] {
            assert_eq!(read(text, way).as_deref(), Some(expected), "{text}");
        }
        for text in ["+3d", "22", "25:00", "yesterday", "", "02/11/2026", "2026-11-20 08:15 pm", "2026-11-20 08 15"] {
            assert_eq!(read(text, -1), None, "{text}");
        }
    }
}
