//! Readable dates in messages. The calendar is computed here, so that clients need no library for
//! it.

use std::fmt::Display;

const SECONDS_PER_DAY: u64 = 86_400;

/// The last second of the year 9999, in Unix time.
const LAST_SECOND: u64 = 253_402_300_799;

/// Returns the text of a TLS error with dates in place of its Unix times. rustls writes these as in
/// `verification time 9 (UNIX), but certificate is not valid after 5`. Other text is unchanged.
#[must_use]
pub fn in_tls_error(error: impl Display) -> String {
    let mut text = error.to_string();
    if !text.contains(" (UNIX)") {
        return text;
    }
    for marker in ["verification time ", "valid after ", "valid before "] {
        if let Some((before, rest)) = text.split_once(marker) {
            let after = rest.trim_start_matches(|c: char| c.is_ascii_digit());
            let seconds = rest.strip_suffix(after).and_then(|it| it.parse().ok());
            if let Some(date) = seconds.and_then(rfc3339) {
                let after = after.strip_prefix(" (UNIX)").unwrap_or(after);
                text = format!("{before}{marker}{date}{after}");
            }
        }
    }
    text
}

/// Formats a Unix time as RFC 3339 in UTC. Returns `None` after the year 9999.
fn rfc3339(seconds: u64) -> Option<String> {
    if seconds > LAST_SECOND {
        return None;
    }
    let (mut year, mut month, mut day) = (1970, 1, seconds / SECONDS_PER_DAY);
    while day >= days_in_month(year, month) {
        day -= days_in_month(year, month);
        (year, month) = (year + month / 12, month % 12 + 1);
    }
    let (hour, minute, second) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    Some(format!(
        "{year}-{month:02}-{:02}T{hour:02}:{minute:02}:{second:02}Z",
        day + 1
    ))
}

fn days_in_month(year: u64, month: u64) -> u64 {
    let is_leap = year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    match month {
        2 => 28 + u64::from(is_leap),
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_follow_the_leap_year_rules() {
        for (seconds, date) in [
            (0, "1970-01-01T00:00:00Z"),
            (951_868_799, "2000-02-29T23:59:59Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
            (LAST_SECOND, "9999-12-31T23:59:59Z"),
        ] {
            assert_eq!(rfc3339(seconds).as_deref(), Some(date));
        }
    }

    #[test]
    fn only_the_unix_times_of_a_tls_error_become_dates() {
        assert_eq!(
            in_tls_error("verification time 90 (UNIX), but it is not valid after 60 (30 s ago)"),
            "verification time 1970-01-01T00:01:30Z, but it is not valid after \
             1970-01-01T00:01:00Z (30 s ago)"
        );
        for unchanged in [
            "not valid after 3 attempts",
            "verification time 999999999999999 (UNIX), valid before \u{e9}",
        ] {
            assert_eq!(in_tls_error(unchanged), unchanged);
        }
    }
}
