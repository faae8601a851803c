//! Decides which of a client's commands the gateway handles itself instead of forwarding them. No
//! I/O.

use crate::config::RedisConfig;
use crate::fence::acl::{SCRIPTS, serves_everybody};
use crate::wire::redirect;

/// Commands that Sentinel clients send besides `SENTINEL`.
const OF_SENTINEL_CLIENTS: [&str; 5] = ["hello", "ping", "client", "subscribe", "psubscribe"];

/// The unknown command that replaces the name of a refused script. The server refuses it in order
/// with the other replies, which also aborts an open transaction.
pub(crate) const REFUSED_SCRIPT: &str = "FENCE-REFUSED-SCRIPT";

/// A command that the gateway handles itself.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Intercepted {
    /// A `FENCE TICKET` command, with its tickets separated by spaces. An empty string releases the
    /// session's tickets.
    Tickets(String),
    /// A login as the gateway's own user, which may change every user's rights.
    OwnCredentials,
    /// A login from another machine as a user that needs no password.
    Unproven,
    /// A command of a client that takes the gateway for a Sentinel.
    Sentinel(Vec<String>),
    /// A subscription to maintenance notifications, which would send the client to the server.
    Maintenance,
    /// The name of a script that follows a refused ticket, with the number of arguments that have
    /// not been read. The script would run without the ticket, and so only on its free keys.
    Script(u64),
    /// A command that may be a login, but is too long or too malformed to tell which user it names.
    Unreadable,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Filter {
    own_user: String,
    /// The users as which this client may not log in, because they need no password.
    pub(crate) passwordless: Vec<String>,
    /// `SENTINEL` is answered by the gateway.
    is_sentinel: bool,
    /// The gateway also answers [`OF_SENTINEL_CLIENTS`] before a login. Sentinel clients often have
    /// no password for their Sentinels, and the server would only answer `NOAUTH`.
    answers_anonymous: bool,
}

impl Filter {
    pub(crate) fn new(own_user: &str) -> Filter {
        Filter {
            own_user: own_user.to_owned(),
            ..Filter::default()
        }
    }

    pub(crate) fn of(config: &RedisConfig) -> Filter {
        let is_sentinel = config.sentinel.is_some();
        if config.is_in_data() {
            // With watch keys as the fence, logins need no filter: the gateway's user has no
            // special rights, and applications may share it.
            return Filter {
                is_sentinel,
                answers_anonymous: is_sentinel && !config.password.is_empty(),
                ..Filter::default()
            };
        }
        Filter {
            is_sentinel,
            answers_anonymous: is_sentinel && !serves_everybody(&config.users),
            ..Filter::new(&config.user)
        }
    }

    /// Whether the scanner must read the arguments of the command with this name.
    pub(crate) fn reads(&self, name: &[u8], is_anonymous: bool) -> bool {
        let is_read = may_authenticate(name) || is(name, "fence") || is(name, "client");
        is_read || self.is_for_sentinel(name, is_anonymous)
    }

    fn is_for_sentinel(&self, name: &[u8], is_anonymous: bool) -> bool {
        let is_listed = || OF_SENTINEL_CLIENTS.iter().any(|listed| is(name, listed));
        self.is_sentinel && is(name, "sentinel")
            || self.answers_anonymous && is_anonymous && is_listed()
    }

    /// Classifies a complete command. Returns `None` if it is forwarded to the server unchanged.
    pub(crate) fn intercept(&self, words: &[&[u8]], is_anonymous: bool) -> Option<Intercepted> {
        if let Some(refused) = self.refused_login(words) {
            return Some(refused);
        }
        match words {
            [fence, ticket, tickets @ ..] if is(fence, "fence") && is(ticket, "ticket") => {
                // Convert the tickets lossily: a ticket with invalid UTF-8 is refused later as
                // malformed.
                let tickets = String::from_utf8_lossy(&tickets.join(&b' ')).into_owned();
                Some(Intercepted::Tickets(tickets))
            }
            [name, ..] if self.is_for_sentinel(name, is_anonymous) => {
                let text = |word: &&[u8]| String::from_utf8_lossy(word).into_owned();
                Some(Intercepted::Sentinel(words.iter().map(text).collect()))
            }
            [client, name, ..] if is(client, "client") && is(name, redirect::SUBSCRIPTION) => {
                Some(Intercepted::Maintenance)
            }
            _ => None,
        }
    }

    /// Classifies an inline command, which may contain quotes and escapes, if it is a login that
    /// the gateway refuses.
    pub(crate) fn refused_inline_login(&self, line: &[u8]) -> Option<Intercepted> {
        let plain = unquoted(line);
        let mut words: Vec<&[u8]> = plain.split(is_space).filter(|w| !w.is_empty()).collect();
        // An empty password has vanished with its quotes.
        if line.windows(2).any(|two| two == b"\"\"" || two == b"''") {
            words.push(b"");
        }
        self.refused_login(&words)
    }

    fn refused_login(&self, words: &[&[u8]]) -> Option<Intercepted> {
        let logs_in_as = |name: &String| {
            words.windows(3).any(|three| match three {
                [auth, user, _password] => is(auth, "auth") && *user == name.as_bytes(),
                _ => false,
            })
        };
        if !may_authenticate(words.first()?) {
            None
        } else if logs_in_as(&self.own_user) {
            Some(Intercepted::OwnCredentials)
        } else {
            let is_unproven = self.passwordless.iter().any(logs_in_as);
            is_unproven.then_some(Intercepted::Unproven)
        }
    }
}

/// Whether the command with this name can carry a login.
pub(crate) fn may_authenticate(name: &[u8]) -> bool {
    is(name, "auth") || is(name, "hello")
}

/// Whether the command with this name runs a script that may write.
pub(crate) fn is_script(name: &[u8]) -> bool {
    SCRIPTS.iter().any(|script| is(name, script))
}

/// Whether an inline command that starts with these bytes runs a script that may write.
pub(crate) fn begins_script(start: &[u8]) -> bool {
    let start = unquoted(start);
    let name = start.split(is_space).find(|word| !word.is_empty());
    name.is_some_and(is_script)
}

/// Whether the command with this name can cause more than one reply.
pub(crate) fn has_several_replies(name: &[u8]) -> bool {
    let end = name.get(name.len().saturating_sub("subscribe".len())..);
    end.is_some_and(|end| is(end, "subscribe")) || is(name, "monitor")
}

/// Whether an inline command that starts with these bytes can be a login.
pub(crate) fn may_begin_authentication(start: &[u8]) -> bool {
    let start = unquoted(start);
    let name = start.split(is_space).find(|word| !word.is_empty());
    // A short command name may be incomplete, with the rest still to arrive.
    name.is_none_or(|name| may_authenticate(name) || name.len() < 8 && start.ends_with(name))
}

fn is(word: &[u8], name: &str) -> bool {
    word.eq_ignore_ascii_case(name.as_bytes())
}

/// C's `isspace`, which includes the vertical tab.
fn is_space(byte: &u8) -> bool {
    byte.is_ascii_whitespace() || *byte == 0x0b
}

/// Removes quotes and resolves escapes. This is exact only for words such as command and user
/// names, which contain neither quotes nor spaces.
fn unquoted(mut line: &[u8]) -> Vec<u8> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let mut plain = Vec::with_capacity(line.len());
    while let [byte, rest @ ..] = line {
        line = rest;
        if let (b'\\', [b'x', high, low, after @ ..]) = (byte, rest)
            && let (Some(high), Some(low)) = (digit(high), digit(low))
        {
            plain.push((high * 16 + low) as u8);
            line = after;
        } else if !b"\"'\\".contains(byte) {
            plain.push(*byte);
        }
    }
    plain
}
