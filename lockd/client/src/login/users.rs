//! Finds the user names in a connection string. `contract/logins.txt` states the rules, which the
//! Go and Java clients repeat.
//!
//! A user name that this module misses could log in without a lock. So any string that drivers
//! might read differently is rejected. A prefix in a wrong place is less harmful: it makes the
//! login fail.

use percent_encoding::percent_decode_str;

use crate::connection_string::{ConnectionString, Form, Setting, Url, is_word};

/// Returns every user that `value` names, in order; `None` if `value` is unreadable.
pub(super) fn find(value: &str) -> Option<Vec<Setting<'_>>> {
    let ConnectionString { form, mut settings } = ConnectionString::read(value)?;
    let is_certain = match form {
        Form::Dotnet => true,
        Form::Keywords => {
            let has_open_escape = value.bytes().rev().take_while(|b| *b == b'\\').count() % 2 == 1;
            !has_open_escape && settings.iter().all(|setting| is_word(setting.key, "_"))
        }
        Form::Url(url) => has_one_reading(&url),
        Form::GoDsn(dsn) => is_bare_name(dsn.user()),
        Form::UserName => is_bare_name(value),
    };
    settings.retain(|setting| setting.key == "user");
    is_certain.then_some(settings)
}

/// Returns `false` if some driver might find a user in another place of the URL.
fn has_one_reading(url: &Url<'_>) -> bool {
    let is_in_location =
        |signs: &[char]| url.authority.contains(signs) || url.database().contains(signs);
    let is_ambiguous = if url.scheme.to_ascii_lowercase().contains("jdbc:") {
        // MySQL's JDBC driver accepts other credentials for each host.
        url.credentials.is_some_and(|it| it.contains(','))
    } else {
        // As in `app:pass://word@tcp(db)/shop`, the schemes may be the credentials of a DSN for Go.
        url.scheme.contains(':') && is_in_location(&['('])
    };
    let is_other_spelling = |key: &str| {
        let decoded = Vec::from_iter(percent_decode_str(key)).to_ascii_lowercase();
        key != "user" && matches!(&decoded[..], b"user" | b"username")
    };
    is_word(url.scheme, "+._-:")
        && !url.scheme.starts_with(':')
        && !is_ambiguous
        && !is_in_location(&['=', '@', '#'])
        && !url.parameters().any(|(key, _)| is_other_spelling(key))
}

fn is_bare_name(name: &str) -> bool {
    !name.contains(|c: char| c <= ' ' || ":/='\"".contains(c))
}
