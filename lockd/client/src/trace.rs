//! The tracing spans that a client opens: one for each operation that its user waits for. Their
//! fields have a bounded size, however long the lock names are.
//!
//! | span | fields |
//! |---|---|
//! | `connect` | `cell`, `outcome` |
//! | `session` | `ttl`, `description`, `outcome` |
//! | `acquire` | `locks`, `wait`, `token`, `outcome` |
//! | `release` | `locks`, `outcome` |
//! | `run` | `locks`, `outcome` |
//!
//! All spans are at level DEBUG, with the target `lockd_client`. A separate event feeds the trace
//! of a grant: see [`lockd_protocol::spans`]. `task/events.rs` logs the losses.

use std::fmt::{self, Display, Write};

use lockd_protocol::LockName;
use lockd_protocol::client::Wants;
use lockd_protocol::spans::SPANS;
use tracing::{Level, Span, field};

use crate::clock::Clock;
use crate::core::Time;
use crate::lease::HeldLock;

/// Maximum length of the text in a tracing span's field, in bytes.
const TEXT_MAX: usize = 256;

/// The suffix that marks a tracing span's field as truncated.
const REST: &str = "...";

/// Opens a tracing span with this crate's target and level.
macro_rules! span {
    ($name:literal, $($fields:tt)*) => {
        tracing::debug_span!(target: "lockd_client", $name, $($fields)*)
    };
}
pub(crate) use span;

/// Records a result in the span's `outcome` field: `well` on success, otherwise the error.
pub(crate) fn outcome<T, E: Display>(span: &Span, result: &Result<T, E>, well: &str) {
    if span.is_disabled() {
        return;
    }
    match result {
        Ok(_) => span.record("outcome", well),
        Err(error) => span.record("outcome", field::display(bounded(error))),
    };
}

/// The start time of an acquisition, if tracing is enabled.
pub(crate) struct Asked(Option<(Clock, Time)>);

impl Asked {
    pub(crate) fn now(clock: &Clock) -> Asked {
        let is_traced = tracing::enabled!(target: SPANS, Level::TRACE);
        Asked(is_traced.then(|| (clock.clone(), clock.now())))
    }

    /// Emits a trace event for each granted lock.
    pub(crate) fn granted(self, locks: &[HeldLock]) {
        let Some((clock, begun)) = self.0 else {
            return;
        };
        let micros = clock.now().since(begun).as_micros();
        let micros = u64::try_from(micros).unwrap_or(u64::MAX);
        for held in locks {
            let (token, lock) = (held.token.0, held.name.as_str());
            tracing::trace!(target: SPANS, token, lock, micros, "acquire");
        }
    }
}

/// Formats `text`, truncated to `TEXT_MAX` bytes.
pub(crate) fn bounded(text: impl Display) -> String {
    let mut bounded = Bounded(String::new());
    // Formatting fails when the text reaches the length limit, so mark the text as truncated.
    if write!(bounded, "{text}").is_err() {
        bounded.0.push_str(REST);
    }
    bounded.0
}

/// The names of locks, formatted only if a span records them.
pub(crate) struct Names<'a, I>(pub(crate) &'a I);

impl Display for Names<'_, Wants> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        join(f, self.0.each().iter().map(|want| &want.lock))
    }
}

impl Display for Names<'_, Vec<HeldLock>> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        join(f, self.0.iter().map(|lock| &lock.name))
    }
}

fn join<'a>(f: &mut fmt::Formatter<'_>, names: impl Iterator<Item = &'a LockName>) -> fmt::Result {
    let mut text = Bounded(String::new());
    for (place, name) in names.enumerate() {
        let comma = if place == 0 { "" } else { ", " };
        if write!(text, "{comma}{name}").is_err() {
            text.0.push_str(REST);
            break;
        }
    }
    f.write_str(&text.0)
}

struct Bounded(String);

impl Write for Bounded {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let room = TEXT_MAX - REST.len() - self.0.len();
        if text.len() <= room {
            self.0.push_str(text);
            return Ok(());
        }
        let boundary = (0..=room).rev().find(|at| text.is_char_boundary(*at));
        self.0.push_str(&text[..boundary.unwrap_or(0)]);
        Err(fmt::Error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_that_is_too_long_is_cut_between_characters() {
        assert_eq!(bounded("short"), "short");
        let long = bounded("ä".repeat(TEXT_MAX));
        assert!(long.len() <= TEXT_MAX && long.ends_with("ä..."), "{long}");
    }
}
