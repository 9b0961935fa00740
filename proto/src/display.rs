//! The one format in which people read each kind of value. JSON has plain numbers instead.

/// Formats a duration in its two largest units: 14s, 3m20s, 2h05m, 7d. It has no spaces, so that it is one column of a
/// table, and is rounded up, so that a loss never looks smaller than it is.
pub fn format_duration(seconds: u64) -> String {
    let (minutes, hours) = (seconds.div_ceil(60), seconds.div_ceil(3600));
    let (large, large_unit, small, small_unit) = match seconds {
        0..60 => return format!("{seconds}s"),
        60..3600 => (seconds / 60, 'm', seconds % 60, 's'),
        _ if minutes < 24 * 60 => (minutes / 60, 'h', minutes % 60, 'm'),
        _ => (hours / 24, 'd', hours % 24, 'h'),
    };
    if small == 0 { format!("{large}{large_unit}") } else { format!("{large}{large_unit}{small:02}{small_unit}") }
}

/// Formats a size: 512 B, 1.5 GiB. It is rounded down, so that 1023.99 GiB does not read as 1024.0 GiB.
pub fn format_size(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let power = bytes.ilog2() / 10;
    let tenths = (u128::from(bytes) * 10) >> (10 * power);
    format!("{}.{} {}", tenths / 10, tenths % 10, UNITS[power as usize - 1])
}

/// Quotes `text` as one word of a command that a person pastes into a shell.
pub fn shell_word(text: &str) -> String {
    // Only a NUL is refused, which no argument can contain.
    shlex::try_quote(text).unwrap_or_default().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_at_most_two_units_and_are_rounded_up() {
        let shown = [14, 200, 300, 7441, 86_399, 273_600, 604_800].map(format_duration);
        assert_eq!(shown, ["14s", "3m20s", "5m", "2h05m", "1d", "3d04h", "7d"]);
    }

    #[test]
    fn sizes_are_rounded_down_to_one_decimal_place() {
        let shown = [0, 1023, 1024, 1536, 5 << 30, (1 << 40) - 1, u64::MAX].map(format_size);
        assert_eq!(shown, ["0 B", "1023 B", "1.0 KiB", "1.5 KiB", "5.0 GiB", "1023.9 GiB", "15.9 EiB"]);
    }

    #[test]
    fn shell_reads_a_quoted_word_unchanged() {
        for text in ["/srv/a.qcow2", "it's `id` $HOME \"é\" !1", &"long ".repeat(100)] {
            let script = format!("printf %s {}", shell_word(text));
            let printed = std::process::Command::new("sh").args(["-c", &script]).output().unwrap().stdout;
            assert_eq!(String::from_utf8(printed).unwrap(), text);
        }
    }
}
