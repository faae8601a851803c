//! Reads `stall_timeout`, and infers it for a file without that key.

use std::time::Duration;

use super::{Wrong, wrong};
use crate::limits::{STALL_TIMEOUT_DEFAULT, TIMEOUT_BESIDE_STALL_MIN};

const KEY: &str = "stall_timeout";

/// Returns the stall timeout, and the key that has turned it off implicitly, if one has. `timeouts`
/// lists the login's other timeouts that the file sets, with their keys.
///
/// Files of earlier releases set those timeouts in order to shorten every wait.
pub(super) fn timeout(
    text: Option<&str>,
    timeouts: &[(&'static str, Duration)],
) -> Result<(Duration, Option<&'static str>), Wrong> {
    let stall_timeout = match (text, timeouts.first()) {
        (None, None) => STALL_TIMEOUT_DEFAULT,
        (None, Some((key, _))) => return Ok((Duration::ZERO, Some(*key))),
        (Some("off"), _) => Duration::ZERO,
        (Some(text), _) => lockd_runtime::durations::parse(text)
            .or_else(|error| wrong(KEY, format!("{error}, or \"off\"")))?,
    };
    let too_short = timeouts
        .iter()
        .find(|(_, it)| *it < TIMEOUT_BESIDE_STALL_MIN);
    match too_short {
        Some((key, _)) if !stall_timeout.is_zero() => wrong(
            KEY,
            format!(
                "`{key}` could end a login before the gateway has noticed a stall; raise `{key}` \
                 to {TIMEOUT_BESIDE_STALL_MIN:?}, or write {KEY} = \"off\""
            ),
        ),
        _ => Ok((stall_timeout, None)),
    }
}
