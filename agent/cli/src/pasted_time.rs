//! Normalizes times pasted from logs or `date`, and phrases like "yesterday 7:55pm", to `2026-12-29 07:55:38 UTC`.

use jiff::ToSpan;
use jiff::civil::{Date, Time, Weekday};

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];
const WEEKDAYS: [&str; 7] = ["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"];
/// The longest gap between two leap years.
const LEAP_YEAR_GAP_MAX: i16 = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Meridiem {
    Am,
    Pm,
}

/// The date and time fields parsed so far. Each field may be given only once.
#[derive(Default)]
struct TimeFields {
    year: Option<i16>,
    month: Option<i8>,
    day: Option<i8>,
    weekday: Option<Weekday>,
    time: Option<Time>,
    meridiem: Option<Meridiem>,
    zone: Option<String>,
}

/// Sets `field`. Returns `None` if it was already set.
fn set_once<T>(field: &mut Option<T>, value: T) -> Option<()> {
    field.replace(value).is_none().then_some(())
}

/// Returns the 1-based index of the name that `word` matches, in full or as a three-letter abbreviation.
fn name_index(names: &[&str], word: &str) -> Option<i8> {
    let index = names.iter().position(|name| *name == word || name[..3] == *word)?;
    i8::try_from(index + 1).ok()
}

fn is_number(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|letter| letter.is_ascii_digit())
}

impl TimeFields {
    /// Parses one lowercase word into the matching field.
    fn parse_word(&mut self, word: &str, today: Date) -> Option<()> {
        if let Some(month) = name_index(&MONTHS, word) {
            return set_once(&mut self.month, month);
        }
        if let Some(weekday) = name_index(&WEEKDAYS, word) {
            return set_once(&mut self.weekday, Weekday::from_monday_one_offset(weekday).ok()?);
        }
        match word {
            "yesterday" => self.set_date(today.yesterday().ok()?),
            "today" => self.set_date(today),
            "tomorrow" => self.set_date(today.tomorrow().ok()?),
            "am" => set_once(&mut self.meridiem, Meridiem::Am),
            "pm" => set_once(&mut self.meridiem, Meridiem::Pm),
            "gmt" => set_once(&mut self.zone, "UTC".to_owned()),
            _ if is_number(word) && word.len() == 4 => set_once(&mut self.year, word.parse().ok()?),
            _ if is_number(word) => set_once(&mut self.day, word.parse().ok()?),
            _ if !word.starts_with(|letter: char| letter.is_ascii_digit()) => {
                set_once(&mut self.zone, word.to_uppercase())
            }
            _ if word.contains(['/', '-']) => self.parse_date(word, today),
            _ => self.parse_time(word, today),
        }
    }

    fn set_date(&mut self, date: Date) -> Option<()> {
        set_once(&mut self.year, date.year())?;
        set_once(&mut self.month, date.month())?;
        set_once(&mut self.day, date.day())
    }

    /// Parses `2026/12/29` or a web server's `29/dec/2026:07:55:38`. Rejects numeric dates that end in the year, which
    /// are ambiguous.
    fn parse_date(&mut self, word: &str, today: Date) -> Option<()> {
        let date = match word.split_once(':') {
            Some((date, time)) => self.parse_time(time, today).map(|()| date)?,
            None => word,
        };
        let [first, second, third] = date.split(['/', '-']).collect::<Vec<_>>().try_into().ok()?;
        let date = match name_index(&MONTHS, second) {
            Some(month) if third.len() == 4 => Date::new(third.parse().ok()?, month, first.parse().ok()?),
            None if first.len() == 4 => Date::new(first.parse().ok()?, second.parse().ok()?, third.parse().ok()?),
            _ => return None,
        };
        self.set_date(date.ok()?)
    }

    /// Parses a time of day, such as `7:55`, `07:55:38.120` or `7:55pm`.
    fn parse_time(&mut self, word: &str, today: Date) -> Option<()> {
        let digits = word.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
        if digits != word {
            self.parse_word(&word[digits.len()..], today)?;
        }
        let (hour, rest) = digits.split_once(':').filter(|_| !digits.contains('+'))?;
        set_once(&mut self.time, format!("{hour:0>2}:{rest}").parse().ok()?)
    }

    /// Returns the time in 24-hour form, or `None` if it is missing or its hour is invalid with am or pm.
    fn time_of_day(&self) -> Option<Time> {
        let time = self.time?;
        let hour = match (self.meridiem, time.hour()) {
            (None, hour) => hour,
            (Some(Meridiem::Am), hour @ 1..=12) => hour % 12,
            (Some(Meridiem::Pm), hour @ 1..=12) => hour % 12 + 12,
            (Some(_), _) => return None,
        };
        time.with().hour(hour).build().ok()
    }

    /// Returns the date. If the year is missing, picks the nearest match from `today` in `direction`.
    fn date(&self, today: Date, direction: i16) -> Option<Date> {
        let in_year = |year| Date::new(year, self.month?, self.day?).ok();
        // Accept tomorrow as a past date, because a log may come from a time zone that is ahead.
        let limit = today.checked_sub(direction.days()).ok()?;
        let is_in_range = |date: &Date| if direction > 0 { *date > limit } else { *date <= limit };
        let date = match self.year {
            Some(year) => in_year(year),
            None => {
                (0..=LEAP_YEAR_GAP_MAX).filter_map(|years| in_year(today.year() + years * direction)).find(is_in_range)
            }
        };
        date.filter(|date| self.weekday.is_none_or(|weekday| weekday == date.weekday()))
    }
}

/// Rewrites `text` in the normalized form. `direction` is 1 for a future time and -1 for a past time.
pub(super) fn normalize(text: &str, today: Date, direction: i16) -> Option<String> {
    let text = text.trim().trim_matches(['[', ']']).to_lowercase();
    if let Some(seconds) = text.strip_prefix('@') {
        let (whole, fraction) = seconds.split_once('.').unwrap_or((seconds, "0"));
        let whole = whole.parse().ok().filter(|_| is_number(whole) && is_number(fraction))?;
        return Some(jiff::Timestamp::new(whole, format!("{fraction:0<9.9}").parse().ok()?).ok()?.to_string());
    }
    let mut fields = TimeFields::default();
    text.split_whitespace().try_for_each(|word| fields.parse_word(word.trim_end_matches(','), today))?;
    let time = fields.time_of_day()?.to_string();
    let has_date = fields.year.is_some() || fields.month.is_some() || fields.day.is_some() || fields.weekday.is_some();
    let date = if has_date { Some(fields.date(today, direction)?.to_string()) } else { None };
    Some(date.into_iter().chain([time]).chain(fields.zone).collect::<Vec<_>>().join(" "))
}
