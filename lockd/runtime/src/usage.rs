//! Keeps passwords out of usage errors. A user who forgets the flag in front of a database's URL
//! would otherwise find that URL in the error, and so in a log.

use clap::error::{ContextKind, ContextValue};

/// Replaces each argument that `error` quotes, if that argument may contain a password.
#[must_use]
pub fn without_passwords(mut error: clap::Error) -> clap::Error {
    for kind in [
        ContextKind::InvalidArg,
        ContextKind::InvalidSubcommand,
        ContextKind::InvalidValue,
    ] {
        if matches!(error.get(kind), Some(ContextValue::String(it)) if may_have_password(it)) {
            error.insert(kind, ContextValue::String("[connection string]".into()));
            // Clap's tips repeat the argument.
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

/// Recognises `user:password@host`, and the parameters `password=` and `pwd=`.
fn may_have_password(argument: &str) -> bool {
    let text = argument.to_ascii_lowercase().replace(' ', "");
    let credentials = text.rsplit_once('@').map_or("", |(front, _)| front);
    credentials.contains(':') || text.contains("password=") || text.contains("pwd=")
}
