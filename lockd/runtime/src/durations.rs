//! Parses the durations that people write in flags, files and requests, such as `1m 30s`.

use std::time::Duration;

use humantime::DurationError;

/// Longer durations are shortened to these 10,000 years, so that no deadline overflows a clock.
const DURATION_MAX: Duration = Duration::from_secs(10_000 * 31_557_600);

/// Parses a duration, which can safely be added to the current time.
///
/// # Errors
/// A message with the remedy, if the text is no duration or has the unit `M`. That unit means
/// months in `humantime`, and people write it for minutes.
pub fn parse(text: &str) -> Result<Duration, String> {
    let mut units = text.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| unit == "M") {
        return Err("the unit M is ambiguous: write `m` for minutes, or `months`".into());
    }
    match check_sum(text).and_then(|()| humantime::parse_duration(text)) {
        Ok(duration) => Ok(duration.min(DURATION_MAX)),
        Err(error) => Err(format!("{error}; write a time such as 30s, 5m or 1d")),
    }
}

/// Adds the terms up one by one, because `humantime` panics if their sum is exactly 2^64 seconds.
fn check_sum(mut text: &str) -> Result<(), DurationError> {
    let mut sum = Duration::ZERO;
    loop {
        let from_unit = text.trim_start_matches(|c: char| !c.is_alphabetic());
        let rest = from_unit.trim_start_matches(char::is_alphabetic);
        match humantime::parse_duration(&text[..text.len() - rest.len()]) {
            Ok(term) => sum = sum.checked_add(term).ok_or(DurationError::NumberOverflow)?,
            Err(error @ DurationError::NumberOverflow) => return Err(error),
            // The text has ended, or has a mistake that is reported with its offset in the whole.
            Err(_) => return Ok(()),
        }
        text = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_unit_capital_m_is_ambiguous() {
        for text in ["1M", "1 M", "1h30M", "1.5M 2s"] {
            let error = parse(text).expect_err(text);
            assert!(error.contains("ambiguous"), "{text}: {error}");
        }
        assert_eq!(parse("1m"), Ok(Duration::from_secs(60)));
        assert_eq!(parse("1month"), Ok(Duration::from_secs(2_630_016)));
    }
}
