//! Parses the durations that people write in flags, files and requests, such as `1m 30s`.

use std::time::Duration;

use humantime::DurationError;

/// Longer durations are shortened to these 10,000 years, so that no deadline overflows a clock.
const DURATION_MAX: Duration = Duration::from_secs(10_000 * 31_557_600);

/// Parses a duration, which can safely be added to the current time.
///
/// # Errors
/// If the text is no duration, or its seconds do not fit into 64 bits.
pub fn parse(text: &str) -> Result<Duration, DurationError> {
    check_sum(text)?;
    humantime::parse_duration(text).map(|duration| duration.min(DURATION_MAX))
}

/// Like [`parse`], but refuses the unit `M`. It means months, and people write it for minutes.
/// Flags that were released with that unit must keep [`parse`].
///
/// # Errors
/// A message with an example, if the text is no duration or has that unit.
pub fn parse_unambiguous(text: &str) -> Result<Duration, String> {
    let mut units = text.split(|c: char| !c.is_alphabetic());
    if units.any(|unit| unit == "M") {
        return Err("the unit M is ambiguous: write `m` for minutes, or `months`".into());
    }
    parse(text).map_err(|error| format!("{error}; write a time such as 5m, 2h or 1d"))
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
