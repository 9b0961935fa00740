//! Bandwidth limits for a sender, on a weekly schedule.
//!
//! ```text
//! 5                                          always 5 Mbit/s
//! 08:00-18:00=5, else=unlimited              by time of day
//! mon-fri 08:00-18:00=5, sat=20, else=50     by weekday; a window may span midnight
//! ```

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::refusal::Refusal;

/// The maximum number of windows in a schedule. Separate limits for night, day and weekend need four.
pub const WINDOWS_MAX: usize = 12;

/// The maximum length of a schedule's text, the same as for any setting.
pub const TEXT_MAX: usize = 256;

/// The minimum rate: 0.1 Mbit/s, at which a 4 KiB block takes a third of a second.
const RATE_MIN_KBIT: u32 = 100;

/// The maximum rate: 100 Gbit/s.
const RATE_MAX_KBIT: u32 = 100_000_000;

const MINUTES_PER_DAY: u16 = 24 * 60;
const MINUTES_PER_WEEK: usize = 7 * MINUTES_PER_DAY as usize;
const DAY_NAMES: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

/// A rate limit in kbit/s, or no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rate(Option<u32>);

impl Rate {
    /// No limit.
    pub const UNLIMITED: Self = Self(None);

    /// Returns the limit in kbit/s, or `None` if unlimited.
    pub const fn kbit(self) -> Option<u32> {
        self.0
    }

    /// Returns the limit in bytes per second, or `None` if unlimited.
    pub fn bytes(self) -> Option<u64> {
        self.0.map(|kbit| u64::from(kbit) * 125)
    }

    fn parse(text: &str) -> Result<Self, &'static str> {
        if text == "unlimited" {
            return Ok(Self::UNLIMITED);
        }
        let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
        let is_digits = |text: &str, max_len: usize| {
            (1..=max_len).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit())
        };
        if !is_digits(whole, 6) || !is_digits(fraction, 3) {
            return Err("a rate is a number of Mbit/s, such as 5 or 0.5, or unlimited");
        }
        let number = |text: &str| text.parse::<u32>().unwrap_or_default();
        let kbit = number(whole) * 1000 + number(&format!("{fraction:0<3}"));
        if kbit == 0 {
            return Err("a limit of 0 would stop replication: pause it instead (landfall vm pause), or use unlimited");
        }
        if !(RATE_MIN_KBIT..=RATE_MAX_KBIT).contains(&kbit) {
            return Err("a limit is from 0.1 to 100000 Mbit/s, or unlimited");
        }
        Ok(Self(Some(kbit)))
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            None => f.write_str("unlimited"),
            Some(kbit) if kbit % 1000 == 0 => write!(f, "{}", kbit / 1000),
            Some(kbit) => {
                let part = format!("{:03}", kbit % 1000);
                write!(f, "{}.{}", kbit / 1000, part.trim_end_matches('0'))
            }
        }
    }
}

/// A weekly recurring time window and its rate limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Window {
    /// The first and last day (Monday is 0), possibly wrapping past Sunday. `None` means every day.
    days: Option<(u8, u8)>,
    /// The start and exclusive end in minutes of the day, possibly wrapping past midnight. `None` means all day.
    hours: Option<(u16, u16)>,
    rate: Rate,
}

impl Window {
    fn parse(text: &str, rate: Rate) -> Result<Self, &'static str> {
        const FORM: &str =
            "a window is a time such as 08:00-18:00, days such as mon-fri or sat, or both: mon-fri 08:00-18:00";
        let mut words = text.split_whitespace();
        let (first, second, third) = (words.next().unwrap_or_default(), words.next(), words.next());
        let is_time = |word: &str| word.contains(':');
        let window = match (first, second) {
            (hours, None) if is_time(hours) => Self { days: None, hours: Some(parse_hours(hours)?), rate },
            (days, None) => Self { days: Some(parse_days(days).ok_or(FORM)?), hours: None, rate },
            (days, Some(hours)) => {
                Self { days: Some(parse_days(days).ok_or(FORM)?), hours: Some(parse_hours(hours)?), rate }
            }
        };
        if third.is_some() { Err(FORM) } else { Ok(window) }
    }

    /// Returns the minutes of the week that the window covers, counted from Monday 00:00.
    fn minutes(self) -> impl Iterator<Item = usize> {
        let (first, last) = self.days.unwrap_or((0, 6));
        let days = (last + 7 - first) % 7 + 1;
        let (from, until) = self.hours.unwrap_or((0, MINUTES_PER_DAY));
        let length = if until > from { until - from } else { until + MINUTES_PER_DAY - from };
        (0..days).flat_map(move |day| {
            let begin = usize::from((first + day) % 7) * usize::from(MINUTES_PER_DAY) + usize::from(from);
            (begin..begin + usize::from(length)).map(|minute| minute % MINUTES_PER_WEEK)
        })
    }
}

fn parse_days(text: &str) -> Option<(u8, u8)> {
    let day = |name: &str| DAY_NAMES.iter().position(|day_name| *day_name == name).and_then(|at| u8::try_from(at).ok());
    match text.split_once('-') {
        Some((first, last)) => Some((day(first)?, day(last)?)),
        None => day(text).map(|day| (day, day)),
    }
}

fn parse_hours(text: &str) -> Result<(u16, u16), &'static str> {
    const FORM: &str = "a time of day is HH:MM, and a window has two of them: 08:00-18:00";
    let minute = |text: &str| {
        let (hour, minute) = text.split_once(':')?;
        let is_two_digits = |part: &str| part.len() == 2 && part.bytes().all(|byte| byte.is_ascii_digit());
        let (hour, minute) =
            (Some(hour).filter(|part| is_two_digits(part))?, Some(minute).filter(|part| is_two_digits(part))?);
        let (hour, minute) = (hour.parse::<u16>().ok()?, minute.parse::<u16>().ok()?);
        (minute < 60 && (hour < 24 || (hour, minute) == (24, 0))).then_some(hour * 60 + minute)
    };
    let (from, until) = text.split_once('-').ok_or(FORM)?;
    let (from, until) = (minute(from).ok_or(FORM)?, minute(until).ok_or(FORM)?);
    if from == until || from == MINUTES_PER_DAY {
        return Err("a window that ends where it begins is empty: for whole days, leave the time out");
    }
    Ok((from, until))
}

impl fmt::Display for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some((first, last)) = self.days {
            f.write_str(DAY_NAMES[usize::from(first)])?;
            if first != last {
                write!(f, "-{}", DAY_NAMES[usize::from(last)])?;
            }
        }
        if let Some((from, until)) = self.hours {
            let space = if self.days.is_some() { " " } else { "" };
            write!(f, "{space}{:02}:{:02}-{:02}:{:02}", from / 60, from % 60, until / 60, until % 60)?;
        }
        write!(f, "={}", self.rate)
    }
}

/// A weekly schedule of bandwidth limits, in UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct Bandwidth {
    windows: Vec<Window>,
    otherwise: Rate,
}

impl Bandwidth {
    /// Parses a schedule. The error has a remedy and names the field `limit`, which the caller may replace.
    pub fn parse(text: &str) -> Result<Self, Refusal> {
        Self::read(text).map_err(|why| Refusal::invalid("limit", text, why))
    }

    /// Parses a schedule. The error describes the expected format.
    pub fn read(text: &str) -> Result<Self, &'static str> {
        if text.len() > TEXT_MAX {
            return Err("a calendar has at most 256 characters");
        }
        let text = text.trim();
        if !text.contains('=') {
            return Ok(Self { windows: Vec::new(), otherwise: Rate::parse(text)? });
        }
        let (mut windows, mut default_rate) = (Vec::new(), None);
        let mut covered = vec![false; MINUTES_PER_WEEK];
        for entry in text.split(',') {
            let Some((when, rate)) = entry.split_once('=') else {
                return Err("each part of a calendar is WINDOW=RATE or else=RATE: 08:00-18:00=5, else=unlimited");
            };
            let (when, rate) = (when.trim(), Rate::parse(rate.trim())?);
            if default_rate.is_some() {
                return Err("else=RATE comes once, and last");
            }
            if when == "else" {
                default_rate = Some(rate);
                continue;
            }
            let window = Window::parse(when, rate)?;
            for minute in window.minutes() {
                if std::mem::replace(&mut covered[minute], true) {
                    return Err("two windows overlap: give each minute of the week one limit");
                }
            }
            windows.push(window);
            if windows.len() > WINDOWS_MAX {
                return Err("a calendar has at most 12 windows");
            }
        }
        Ok(Self { windows, otherwise: default_rate.unwrap_or(Rate::UNLIMITED) })
    }

    /// Returns the limit that applies at `now`.
    pub fn at(&self, now: crate::id::UnixMillis) -> Rate {
        let minutes = now.0 / 60_000;
        // 1970 began on a Thursday.
        let day = (minutes / u64::from(MINUTES_PER_DAY) + 3) % 7;
        let now = (day * u64::from(MINUTES_PER_DAY) + minutes % u64::from(MINUTES_PER_DAY)) as usize;
        let window = self.windows.iter().find(|window| window.minutes().any(|minute| minute == now));
        window.map_or(self.otherwise, |window| window.rate)
    }

    /// Returns true if the schedule never imposes a limit.
    pub fn is_unlimited(&self) -> bool {
        self.otherwise.kbit().is_none() && self.windows.iter().all(|window| window.rate.kbit().is_none())
    }
}

impl fmt::Display for Bandwidth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.windows.is_empty() {
            return write!(f, "{}", self.otherwise);
        }
        for window in &self.windows {
            write!(f, "{window}, ")?;
        }
        write!(f, "else={}", self.otherwise)
    }
}

impl std::str::FromStr for Bandwidth {
    type Err = Refusal;
    fn from_str(text: &str) -> Result<Self, Refusal> {
        Self::parse(text)
    }
}

impl TryFrom<String> for Bandwidth {
    type Error = Refusal;
    fn try_from(text: String) -> Result<Self, Refusal> {
        Self::parse(&text)
    }
}

impl From<Bandwidth> for String {
    fn from(bandwidth: Bandwidth) -> Self {
        bandwidth.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::UnixMillis;

    /// Returns the last millisecond of the given minute. Day 0 is Monday.
    fn at(day: u64, hour: u64, minute: u64) -> UnixMillis {
        // Day 4 of 1970 was a Monday.
        UnixMillis((((4 + 7 * 2900 + day) * 24 + hour) * 60 + minute) * 60_000 + 59_999)
    }

    fn parse(text: &str) -> Bandwidth {
        Bandwidth::parse(text).unwrap_or_else(|refusal| panic!("{text}: {refusal}"))
    }

    #[test]
    fn bandwidth_schedule_round_trips_and_applies_to_the_minute() {
        let office = parse("08:00-18:00=5, else=unlimited");
        assert_eq!(office.to_string(), "08:00-18:00=5, else=unlimited");
        for (hour, minute, kbit) in [(7, 59, None), (8, 0, Some(5000)), (17, 59, Some(5000)), (18, 0, None)] {
            assert_eq!(office.at(at(2, hour, minute)).kbit(), kbit, "{hour}:{minute}");
        }
        let week = parse("mon-fri 08:00-18:00=5,mon-fri 22:00-06:00=50.5,sat-sun 06:00-24:00=20,else=10");
        for (day, hour, kbit) in [
            (0, 9, 5000),
            (0, 19, 10_000),
            (4, 23, 50_500),
            (5, 5, 50_500),
            (5, 6, 20_000),
            (6, 23, 20_000),
            (0, 0, 10_000),
            (1, 0, 50_500),
        ] {
            assert_eq!(week.at(at(day, hour, 0)).kbit(), Some(kbit), "day {day}, {hour} h");
        }
        assert_eq!(parse(&week.to_string()), week);
        // A window that starts on Sunday night extends into Monday.
        let night = parse("sat-sun 20:00-04:00=1");
        assert_eq!((night.at(at(0, 3, 59)).kbit(), night.at(at(0, 4, 0)).kbit()), (Some(1000), None));
        assert_eq!(parse("fri-mon=1").at(at(6, 12, 0)).kbit(), Some(1000));
        for (text, shown, bytes) in
            [("5", "5", Some(625_000)), (" 0.125 ", "0.125", Some(15_625)), ("unlimited", "unlimited", None)]
        {
            let always = parse(text);
            assert_eq!((always.to_string().as_str(), always.at(at(3, 3, 3)).bytes()), (shown, bytes));
        }
        assert!(parse("unlimited").is_unlimited() && parse("sat=unlimited").is_unlimited() && !office.is_unlimited());
    }

    #[test]
    fn invalid_bandwidth_schedule_is_rejected_with_hint() {
        for (text, word) in [
            ("", "number of Mbit/s"),
            ("0", "pause"),
            ("0.000", "pause"),
            ("08:00-18:00=0, else=5", "pause"),
            ("0.05", "0.1"),
            ("100001", "100000"),
            ("-5", "number"),
            ("5Mbit", "number"),
            ("5,5", "number"),
            ("08:00-18:00=5, 5", "WINDOW=RATE"),
            ("08:00-18:00=5, 17:59-19:00=3", "overlap"),
            ("mon-fri=5, fri 08:00-09:00=3", "overlap"),
            ("22:00-06:00=5, 05:00-07:00=3", "overlap"),
            ("08:00-08:00=5", "ends where it begins"),
            ("8:00-18:00=5", "HH:MM"),
            ("08:00-25:00=5", "HH:MM"),
            ("08:60-09:00=5", "HH:MM"),
            ("monday=5", "mon-fri"),
            ("mon-fri 08:00-18:00 x=5", "mon-fri"),
            ("else=5, 08:00-18:00=1", "last"),
            ("else=5, else=6", "last"),
            ("=5", "mon-fri"),
        ] {
            let refusal = Bandwidth::parse(text).unwrap_err();
            let told = format!("{} {}", refusal.message, refusal.remedy.clone().unwrap_or_default());
            assert!(told.contains(word), "{text}: {told}");
            assert_eq!(refusal.field.as_deref(), Some("limit"));
        }
        let many = (0..13).map(|hour| format!("{hour:02}:00-{hour:02}:30=1")).collect::<Vec<_>>().join(",");
        assert!(Bandwidth::parse(&many).is_err());
    }
}
