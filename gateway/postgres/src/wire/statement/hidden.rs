//! Finds tickets in the forms that the gateway does not rewrite. The server would accept such a
//! ticket as an ordinary setting, and nothing would be fenced.
//!
//! Each rule needs the setting's name or a ticket, so an application that never uses lockd meets
//! none of them.

use lockd_protocol::ticket;

use super::SETTING;
use super::local::is_setting;
use super::scanner::{Scanner, is_one_of};
use crate::wire::messages::bound_values;

/// The starts of the tickets of all lock services.
const PREFIXES: [&str; 3] = [ticket::PREFIX, "etcd:", "zookeeper:"];

/// The length of a signature in base64. Every ticket of lockd is longer.
const SIGNATURE_CHARACTERS: usize = 86;

const SET_CONFIG: &str = "set_config";

/// The OID of `set_config`, which is fixed in the server's catalog.
const SET_CONFIG_OID: u32 = 2078;

/// The evidence that a statement sets `fence.ticket`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Suspicion {
    #[default]
    None,
    /// The statement calls `set_config`, and takes the setting's name from a parameter.
    IfNamed,
    /// The statement computes the name for `set_config`, or passes the literal `fence.ticket` to
    /// another function.
    IfNamedOrGivenTicket,
    Certain,
}

impl Suspicion {
    /// Examines one statement.
    pub(crate) fn of(statement: &[u8]) -> Suspicion {
        if !is_notable(statement) {
            return Suspicion::None;
        }
        let (mut rest, mut previous) = (Scanner(statement), [&b""[..]; 2]);
        let (mut calls, mut has_name, mut has_ticket) = (Suspicion::None, false, false);
        let mut mentions = false;
        while let Some(token) = rest.token() {
            if is_call(token, SET_CONFIG) && rest.symbol(b"(") {
                calls = calls.max(Suspicion::of_name(rest));
            } else if let Some(text) = content(token)
                && !previous.iter().any(|it| is_call(it, "current_setting"))
            {
                mentions |= mentions_setting(text);
                has_name |= is_setting(text);
                has_ticket |= starts_like_ticket(text);
            }
            previous = [previous[1], token];
        }
        let is_certain = calls == Suspicion::IfNamedOrGivenTicket
            && (mentions || contains_signed_ticket(statement));
        if is_certain || (has_name && has_ticket) || is_set_elsewhere(statement) {
            Suspicion::Certain
        } else if has_name {
            calls.max(Suspicion::IfNamedOrGivenTicket)
        } else {
            calls
        }
    }

    /// Whether the parameters in the body of a Bind make the statement set `fence.ticket`.
    pub(crate) fn is_confirmed_by(self, bind: &[u8]) -> bool {
        match self {
            // SQL's `PREPARE` or a function may hide the call of `set_config`. So the setting's
            // name and a ticket among the parameters are enough evidence.
            Suspicion::None => {
                bound_values(bind).any(is_setting) && bound_values(bind).any(starts_like_ticket)
            }
            Suspicion::IfNamed => bound_values(bind).any(is_setting),
            Suspicion::IfNamedOrGivenTicket | Suspicion::Certain => {
                let is_named = bound_values(bind).any(mentions_setting);
                is_named || contains_signed_ticket(bind)
            }
        }
    }

    /// Examines the first argument of a `set_config`, at which `rest` begins.
    fn of_name(mut rest: Scanner<'_>) -> Suspicion {
        while rest.symbol(b"(") || rest.keyword("cast") || rest.keyword("n") {}
        let is_parameter = { rest }.symbol(b"$");
        let suspicion = match rest.token().and_then(content) {
            Some(name) if is_setting(name) => return Suspicion::Certain,
            Some(name) if !name.contains(&b'\\') => Suspicion::None,
            None if is_parameter && !rest.word().is_empty() => Suspicion::IfNamed,
            _ => return Suspicion::IfNamedOrGivenTicket,
        };
        // Only casts may follow, or the name is computed.
        let casts = [")", ":", "as", "text", "varchar", "character", "varying"];
        match std::iter::from_fn(|| rest.token()).find(|it| !is_one_of(it, &casts)) {
            Some(b",") => suspicion,
            _ => Suspicion::IfNamedOrGivenTicket,
        }
    }
}

/// Whether the body of a FunctionCall sets `fence.ticket`.
pub(crate) fn is_in_function_call(body: &[u8]) -> bool {
    body.starts_with(&SET_CONFIG_OID.to_be_bytes()) && mentions_setting(body)
}

/// Whether a text contains `fence.ticket`, in any case.
pub(crate) fn mentions_setting(text: &[u8]) -> bool {
    memchr::memchr_iter(b'.', text).any(|dot| surrounds(text, dot, SETTING))
}

pub(crate) fn contains_signed_ticket(text: &[u8]) -> bool {
    let is_base64 = |byte: &u8| byte.is_ascii_alphanumeric() || b"-_".contains(byte);
    memchr::memmem::find_iter(text, ticket::PREFIX).any(|start| {
        let start = start + ticket::PREFIX.len();
        let encoded = text.get(start..start + SIGNATURE_CHARACTERS);
        encoded.is_some_and(|it| it.iter().all(is_base64))
    })
}

/// Whether a statement needs a closer look. This is a hot path: for nearly all statements it is the
/// only check.
fn is_notable(statement: &[u8]) -> bool {
    memchr::memchr2_iter(b'.', b'_', statement).any(|at| match statement.get(at) {
        Some(b'.') => surrounds(statement, at, SETTING) || surrounds(statement, at, ticket::PREFIX),
        _ => surrounds(statement, at, SET_CONFIG),
    })
}

/// Whether a text has `word`, in any case, with the word's dot or underscore at the offset `at`.
fn surrounds(text: &[u8], at: usize, word: &str) -> bool {
    let before = word.bytes().take_while(u8::is_ascii_alphanumeric).count();
    let found = at
        .checked_sub(before)
        .and_then(|start| text.get(start..start + word.len()));
    found.is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes()))
}

/// Whether a statement sets a ticket in code, as the default of a role, database or function, or
/// under a name with Unicode escapes.
fn is_set_elsewhere(statement: &[u8]) -> bool {
    let mut rest = Scanner(statement);
    let first = rest.word();
    if is_one_of(first, &["set"]) {
        let has_escapes = statement
            .windows(3)
            .any(|it| it.eq_ignore_ascii_case(b"u&\""));
        return has_escapes && (mentions_setting(statement) || contains_signed_ticket(statement));
    }
    let mut literals = statement.split(|byte| b"'$".contains(byte));
    is_one_of(first, &["do", "create", "alter"])
        && mentions_setting(statement)
        && literals.any(starts_like_ticket)
}

fn starts_like_ticket(value: &[u8]) -> bool {
    let value = value.trim_ascii_start();
    PREFIXES.iter().any(|it| value.starts_with(it.as_bytes()))
}

/// Whether a token is the name of this function, perhaps in quotes or behind its schema.
fn is_call(token: &[u8], function: &str) -> bool {
    let name = token
        .rsplit(|byte| b".\"".contains(byte))
        .find(|it| !it.is_empty());
    name.is_some_and(|it| is_one_of(it, &[function]))
}

/// Returns the text between the quotes of a string literal.
fn content(token: &[u8]) -> Option<&[u8]> {
    match token {
        [b'\'', text @ .., b'\''] | [b'e' | b'E', b'\'', text @ .., b'\''] => Some(text),
        [b'$', rest @ ..] => {
            let tag_length = memchr::memchr(b'$', rest)? + 2;
            token.get(tag_length..token.len() - tag_length)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::messages::{HEADER_BYTES, bind};

    /// Returns whether a statement with these parameters is refused. `@` stands for a ticket.
    fn is_refused(text: &str, values: &[&str]) -> bool {
        let signed = |it: &str| it.replace('@', &format!("lk1.{}", "A".repeat(120)));
        let values = Vec::from_iter(values.iter().map(|it| signed(it)));
        let message = bind(b"", b"", &Vec::from_iter(values.iter().map(String::as_str)));
        let suspicion = Suspicion::of(signed(text).as_bytes());
        suspicion == Suspicion::Certain || suspicion.is_confirmed_by(&message[HEADER_BYTES..])
    }

    #[test]
    fn tickets_are_found_however_the_setting_is_named() {
        for function in [
            "set_config",
            "\"set_config\"",
            "\"pg_catalog\".set_config",
            "shop.pg_catalog . \"set_config\"",
        ] {
            for name in [
                "'Fence.Ticket'",
                "$$fence.ticket$$",
                "$q$fence.ticket$q$",
                "N'fence.ticket'",
                "U&'fence.ticket'",
                r"U&'fence\002eticket'",
                "U&'fence!002eticket' uescape '!'",
                r"E'fence\x2eticket'",
                "'fence.'\n'ticket'",
                "'fence.' || 'ticket'",
                "text 'fence.ticket'",
                "lower('FENCE.TICKET')",
            ] {
                let call = |value| format!("select {function}({name}, {value}, true)");
                assert!(is_refused(&call("'@'"), &[]), "{function} {name}");
                assert!(is_refused(&call("$1"), &["@"]), "{function} {name}");
            }
        }
    }

    #[test]
    fn tickets_are_found_in_indirect_calls() {
        for (text, values) in [
            ("execute p('fence.ticket', '@')", &[][..]),
            ("execute p($$fence.ticket$$, 'etcd:jobs/1:5')", &[]),
            ("select set_context('fence.ticket', $1)", &["@"]),
            (
                "select set_context($1, $2)",
                &["fence.ticket", "zookeeper:/jobs/a:5"],
            ),
            ("select set_config($1, '@', true), now()", &["fence.ticket"]),
            (
                "select set_config($1, t, true) from tickets",
                &["fence.ticket"],
            ),
            (
                "select set_config('fence.' || $1, $2, true)",
                &["ticket", "@"],
            ),
            (
                "select set_config(k, v, true) from (values ('fence.ticket', '@')) s (k, v)",
                &[],
            ),
            (
                "select set_config(key, value, true) from json_each_text($1)",
                &[r#"{"fence.ticket": "@"}"#],
            ),
            (
                "do $$ begin perform set_config('fence.ticket', '@', true); end $$",
                &[],
            ),
            ("do 'begin set local fence.ticket = ''@''; end'", &[]),
            ("alter role app set fence.ticket = '@'", &[]),
            (r#"set local U&"fence\002eticket" = '@'"#, &[]),
        ] {
            assert!(is_refused(text, values), "{text}");
        }
    }

    #[test]
    fn other_settings_and_stored_tickets_are_not_refused() {
        for (text, values) in [
            ("prepare p as select set_config($1, $2, true)", &[][..]),
            ("execute p('app.user', 'lk1.alice')", &[]),
            (
                "select \"set_config\"($1, $2, true), now()",
                &["app.server", "etcd:2379"],
            ),
            (
                "select set_config($1, 'etcd:2379', true), now()",
                &["app.server"],
            ),
            (
                "select set_config($1::text, $2, true), now()",
                &["app.ticket", "@"],
            ),
            (
                "select set_config('app.ticket'::text, '@', true), now()",
                &[],
            ),
            (
                "select set_config('app.' || k, v, true) from json_each_text($1) j (k, v)",
                &["{}"],
            ),
            ("select current_setting('fence.ticket', true) = $1", &["@"]),
            ("select fence.ticket from fence where note = $1", &["@"]),
            ("insert into jobs (ticket) values ('@')", &[]),
            ("insert into log values ('set fence.ticket = ''@'' ')", &[]),
            ("insert into log values ($1)", &["set fence.ticket = '@'"]),
        ] {
            assert!(!is_refused(text, values), "{text}");
        }
    }
}
