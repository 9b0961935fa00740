//! Daily and weekly schedules.

use std::fmt;

use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan};
use landfall_proto::id::UnixMillis;

use super::value::TimeOfDay;
use super::zone::Zoned;

const DAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];

/// A time of each day, or of one day of the week.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Schedule {
    /// Monday is 0; `None` is every day.
    day: Option<usize>,
    time: TimeOfDay,
}

impl Schedule {
    /// Reads `sun 03:00` or `03:00`, also as `Sunday, 3:00` or `daily 03:00`.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.to_lowercase();
        let words: Vec<&str> = text.split([' ', ',', '\t']).filter(|word| !word.is_empty()).collect();
        let (day, time) = match words[..] {
            [time] | ["daily", time] => (None, time),
            [day, time] if day.len() >= 3 => (Some(DAYS.iter().position(|name| name.starts_with(day))?), time),
            _ => return None,
        };
        Some(Self { day, time: TimeOfDay::parse(&format!("{time:0>5}"))? })
    }
}

impl Zoned<Schedule> {
    /// Returns the latest occurrence at or before `now`. At a daylight saving change, a repeated time occurs only the
    /// first time, and a skipped time is shifted forward by the length of the gap.
    pub fn last(&self, now: UnixMillis) -> UnixMillis {
        let Schedule { day, time } = self.windows;
        let zone = jiff::tz::db().get(self.zone.name()).unwrap_or(TimeZone::UTC);
        let Ok(now) = Timestamp::from_millisecond(now.0.cast_signed()) else { return UnixMillis(0) };
        let dates = zone.to_datetime(now).date().series(-1.days()).take(DAYS.len() + 2);
        let due = dates.filter(|date| day.is_none_or(|day| day == date.weekday().to_monday_zero_offset() as usize));
        let mut times =
            due.filter_map(|date| zone.to_timestamp(date.at(time.hour as i8, time.minute as i8, 0, 0)).ok());
        UnixMillis(times.find(|at| *at <= now).map_or(0, |at| at.as_millisecond().max(0).cast_unsigned()))
    }
}

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.day {
            Some(day) => write!(f, "{} {}", &DAYS[day][..3], self.time),
            None => self.time.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::Zone;

    #[test]
    fn schedule_parses_common_spellings_and_rejects_invalid_ones() {
        let read = |text| Schedule::parse(text).map(|schedule| schedule.to_string());
        for text in ["sun 03:00", "Sunday, 3:00", " SUN\t03:00 "] {
            assert_eq!(read(text).as_deref(), Some("sun 03:00"), "{text}");
        }
        assert_eq!(read("daily 3:30").as_deref(), Some("03:30"));
        for text in ["", "sun", "s 03:00", "sun 24:00", "sun 03:00 mon", "funday 03:00"] {
            assert_eq!(read(text), None, "{text}");
        }
    }

    #[test]
    fn last_scheduled_time_uses_site_time_zone() {
        let at = |text: &str| UnixMillis(text.parse::<Timestamp>().unwrap().as_millisecond().cast_unsigned());
        let of = |text, zone| Zoned { windows: Schedule::parse(text).unwrap(), zone: Zone::find(zone).unwrap() };
        // A Saturday.
        let now = at("2026-12-26T12:00:00Z");
        assert_eq!(of("sun 03:00", "UTC").last(now), at("2026-12-20T03:00:00Z"));
        assert_eq!(of("sat 13:00", "Europe/Berlin").last(now), now);
        assert_eq!(of("13:00", "UTC").last(now), at("2026-12-25T13:00:00Z"));
    }

    #[test]
    fn scheduled_time_occurs_exactly_once_across_dst_changes() {
        // Three days before Berlin's clocks go forward, and back.
        for begin in ["2027-03-25T12:00:00Z", "2027-10-28T12:00:00Z"] {
            let begin = begin.parse::<Timestamp>().unwrap().as_millisecond().cast_unsigned();
            for (text, count) in [("01:00", 7), ("02:30", 7), ("03:00", 7), ("sat 03:00", 2), ("sun 02:30", 2)] {
                let zoned =
                    Zoned { windows: Schedule::parse(text).unwrap(), zone: Zone::find("Europe/Berlin").unwrap() };
                let mut times: Vec<_> =
                    (0..=6 * 24 * 6).map(|at| zoned.last(UnixMillis(begin + at * 600_000))).collect();
                times.dedup();
                assert!(times.len() == count && times.is_sorted(), "{text}: {times:?}");
            }
        }
    }
}
