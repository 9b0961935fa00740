//! A time that comes back each day or each week.

use std::fmt;

use landfall_proto::id::UnixMillis;

use super::value::TimeOfDay;
use super::zone::Zoned;

const DAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
const DAY_MS: u64 = 24 * 3600 * 1000;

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

    /// The milliseconds between two of its times.
    pub fn period_ms(self) -> u64 {
        if self.day.is_some() { 7 * DAY_MS } else { DAY_MS }
    }
}

impl Zoned<Schedule> {
    /// The latest of its times up to `now`.
    pub fn last(&self, now: UnixMillis) -> UnixMillis {
        let Schedule { day, time } = self.windows;
        // 1970 began on a Thursday.
        let days = day.map_or(0, |day| (day as u64 + 4) % 7);
        let first = days * DAY_MS + (u64::from(time.hour) * 60 + u64::from(time.minute)) * 60_000;
        let ago = self.zone.local(now).0.saturating_sub(first) % self.windows.period_ms();
        UnixMillis(now.0.saturating_sub(ago))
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
    fn a_schedule_is_read_as_people_write_it() {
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
    fn its_last_time_is_that_of_the_clusters_zone() {
        let at = |text: &str| UnixMillis(text.parse::<jiff::Timestamp>().unwrap().as_millisecond().cast_unsigned());
        let of = |text, zone| Zoned { windows: Schedule::parse(text).unwrap(), zone: Zone::find(zone).unwrap() };
        // A Saturday.
        let now = at("2026-12-26T12:00:00Z");
        assert_eq!(of("sun 03:00", "UTC").last(now), at("2026-12-20T03:00:00Z"));
        assert_eq!(of("sat 13:00", "Europe/Berlin").last(now), now);
        assert_eq!(of("13:00", "UTC").last(now), at("2026-12-25T13:00:00Z"));
    }
}
