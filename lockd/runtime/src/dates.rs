//! Replaces the Unix times in TLS errors by readable dates.

use std::fmt::Display;
use std::time::{Duration, UNIX_EPOCH};

/// The latest Unix time that RFC 3339 can express: the end of the year 9999.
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
    let time = UNIX_EPOCH + Duration::from_secs(seconds);
    Some(humantime::format_rfc3339_seconds(time).to_string())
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
