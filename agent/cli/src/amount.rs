//! Parses durations and paths for the command line, and formats rates and progress.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use landfall_api::shapes::WaitSeconds;
use landfall_api::shapes::vm::CopyProgress;
use landfall_proto::display::{format_duration, format_size};
use landfall_proto::{Class, Refusal};

use crate::codes;

/// Parses a duration, such as 30s, 15 min, 1h30m or 7d.
pub(super) fn parse_duration(text: &str) -> Result<Duration, Refusal> {
    landfall_api::duration::parse(text)
        .ok_or_else(|| Refusal::invalid("duration", text, "give a number with a unit: 30s, 15m, 1h30m or 7d"))
}

/// Parses the value of `--timeout`, which must be between one second and seven days.
pub(super) fn parse_timeout(text: &str) -> Result<WaitSeconds, Refusal> {
    WaitSeconds::try_from(parse_duration(text)?.as_secs())
        .map_err(|_| Refusal::invalid("timeout", text, "use a duration from 1s to 7d"))
}

pub(super) const MINUTE: u64 = 60;
pub(super) const HOUR: u64 = 3600;

/// `--wait` and `--timeout`, with the default timeout in seconds. `IS_TRANSFER` makes it longer on a terminal.
#[derive(Clone, Copy, Debug, Args)]
pub(super) struct WaitArgs<const DEFAULT: u64, const IS_TRANSFER: bool = false> {
    /// Wait for the operation to finish. Default: return as soon as it starts.
    #[arg(long)]
    wait: bool,
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout)]
    #[arg(help = timeout_help(DEFAULT, IS_TRANSFER))]
    timeout: Option<WaitSeconds>,
}

fn timeout_help(default_seconds: u64, is_transfer: bool) -> String {
    let on_terminal = if is_transfer { "7d on a terminal, otherwise " } else { "" };
    format!(
        "Like --wait, with this time limit (s, m, h, d). Default: {on_terminal}{}",
        format_duration(default_seconds)
    )
}

impl<const DEFAULT: u64> WaitArgs<DEFAULT, false> {
    /// Returns how long to wait, or `None` if neither option was given.
    pub(super) fn limit(self) -> Option<WaitSeconds> {
        self.limit_or(DEFAULT)
    }
}

impl<const DEFAULT: u64> WaitArgs<DEFAULT, true> {
    /// Returns how long to wait for a transfer, which can take days. On a terminal, the default is the maximum, because
    /// the user sees the progress and can press Ctrl-C.
    pub(super) fn transfer_limit(self, is_terminal: bool) -> Option<WaitSeconds> {
        self.limit_or(if is_terminal { WaitSeconds::MAX } else { DEFAULT })
    }
}

impl<const DEFAULT: u64, const IS_TRANSFER: bool> WaitArgs<DEFAULT, IS_TRANSFER> {
    /// Returns how long to wait, with `default_seconds` as the timeout of a plain `--wait`.
    pub(super) fn limit_or(self, default_seconds: u64) -> Option<WaitSeconds> {
        self.timeout.or_else(|| WaitSeconds::try_from(default_seconds).ok().filter(|_| self.wait))
    }
}

/// Makes a path absolute for use in a request, because the agent has a different working directory.
pub(super) fn absolute_dir(dir: &Path) -> Result<PathBuf, Refusal> {
    std::path::absolute(dir).map_err(|error| {
        Refusal::new(Class::Usage, codes::INVALID_VALUE, format!("{}: {error}", dir.display()))
            .field("dir")
            .remedy("specify an absolute path")
    })
}

/// Returns the `?wait_seconds=` query string for a request that has no body.
pub(super) fn wait_query(wait: Option<WaitSeconds>) -> String {
    wait.map_or(String::new(), |wait| format!("?wait_seconds={}", u64::from(wait)))
}

/// Formats the average rate of `byte_count` bytes over `millis` in bits per second, like bandwidth limits.
pub(super) fn format_rate(byte_count: u64, millis: u64) -> Option<String> {
    Some(match byte_count.saturating_mul(8).checked_div(millis)? {
        0 if byte_count > 0 => "below 1 kbit/s".to_owned(),
        kbit @ 0..1000 => format!("{kbit} kbit/s"),
        kbit => format!("{}.{} Mbit/s", kbit / 1000, kbit % 1000 / 100),
    })
}

/// Formats a progress line for a copy, with its rate and the estimated time left.
pub(super) fn format_progress(
    label: &str,
    CopyProgress { done_bytes, total_bytes, bytes_per_second }: CopyProgress,
) -> String {
    // The rate of the first second is too low for an estimate.
    let time_left = total_bytes.saturating_sub(done_bytes).checked_div(bytes_per_second);
    let time_left = time_left.filter(|_| done_bytes > bytes_per_second);
    let time_left =
        time_left.map(|time_left| format!(", about {} left", format_duration(time_left))).unwrap_or_default();
    format!(
        "{label}: {} of {}, {}/s{time_left}",
        format_size(done_bytes),
        format_size(total_bytes),
        format_size(bytes_per_second)
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duration_requires_number_and_unit() {
        for (text, seconds) in [("30s", 30), ("15m", 900), ("5min", 300), ("12h", 43200), ("7d", 604_800), ("0s", 0)] {
            assert_eq!(parse_duration(text).unwrap(), Duration::from_secs(seconds), "{text}");
        }
        for bad in ["", "30", "s", "-5s", "+5s", "99999999999999999999s", "9999999999999999d", "5µ"] {
            let refusal = parse_duration(bad).unwrap_err();
            assert!(refusal.remedy.unwrap().contains("15m"), "{bad}");
        }
        assert!(parse_timeout("0s").is_err() && parse_timeout("8d").is_err());
    }
}
