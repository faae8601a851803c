//! The server's side of a relay: scans replies and finds the few that are meant for the gateway.
//! All others reach the client unchanged. No I/O.
//!
//! Only the end of a reply matters, not its nesting, so one count of the remaining elements is
//! enough at any depth.

use gateway_core::limits::RELAY_BUFFER_BYTES;
use gateway_core::net::buffer::Buffer;

use super::intercept::REFUSED_SCRIPT;
use crate::fence::acl;
use crate::limits::REPLY_LOOK_BYTES;
use crate::wire::redirect;
use crate::wire::resp::{HEADER_BYTES_MAX, Value, first_line, number, parse, pass_line};

/// The reply that the gateway awaits for one of its own commands, and how to recognise it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Awaited {
    #[default]
    Nothing,
    /// The gateway awaits a reply that is this text, or an error that contains this text.
    Echo(String),
    /// The gateway awaits the server's next reply, of any kind.
    Next,
    /// The gateway awaits the reply to `EXEC`. The elements of its list are forwarded, and counted,
    /// as separate replies.
    Executed,
    /// The gateway awaits the reply to an `EXEC` that contains one blocking command. That command's
    /// reply is forwarded unless it is null.
    Found,
}

/// A server reply that the gateway intercepts. It is at the front of the buffer once all earlier
/// bytes have been sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    Echoed,
    /// The server answered the gateway's own command with an error, recognised by the text that the
    /// gateway awaited.
    Refused,
    /// The server's reply to the gateway's own command.
    Reply(Value),
    /// The header of the list that answers `EXEC`, with the number of elements.
    Executed(u64),
    /// The server aborted the transaction and answered `EXEC` with null. Contains that null in the
    /// connection's protocol version.
    Aborted(&'static [u8]),
    /// `EXEC` was answered with a list of one null.
    NotFound(&'static [u8]),
    /// The server denied access to a key. The gateway rewrites this as a refusal of the fence.
    Denied,
    /// The server rejected a `FENCE` command as unknown, because the gateway had not handled it.
    NotTaken,
    /// The server rejected [`REFUSED_SCRIPT`] as unknown.
    RefusedScript,
    /// The server forbids this user a command or a channel. The client gets this error line.
    Forbidden(Vec<u8>),
    /// The server tells the client to connect elsewhere, with an error at any depth of a reply.
    Redirect,
}

impl Stop {
    /// Whether the reply is a refusal for the client, and not a reply to the gateway.
    pub(crate) fn is_refusal(&self) -> bool {
        matches!(
            self,
            Stop::Denied
                | Stop::NotTaken
                | Stop::RefusedScript
                | Stop::Forbidden(_)
                | Stop::Redirect
        )
    }
}

/// The server's bytes that have not been forwarded yet.
#[derive(Debug)]
pub(crate) struct FromServer {
    pub(crate) buffer: Buffer,
    /// Whether the current element of a reply is a line whose end has not arrived yet.
    line: bool,
    /// Elements of the current reply that are still to come.
    elements: u64,
    /// The current message is a RESP3 push, which answers no command.
    push: bool,
    /// Whether the scanner has lost track of reply boundaries, so that all further bytes are
    /// forwarded without inspection.
    blind: bool,
    awaited: Awaited,
    /// The number of replies for the client that will arrive before the reply to the gateway's own
    /// command.
    due: u64,
    /// Whether the fence is the server's access list, so that the gateway rewrites permission
    /// errors as refusals of the fence.
    rewords: bool,
    stop: Option<(Stop, usize)>,
    /// The number of replies for the client whose start the scanner has seen.
    replies: u64,
    /// The server has sent a map, as it does in reply to `HELLO 3`.
    is_resp3: bool,
    /// Whether the server's last reply was the error `NOAUTH`.
    demands_authentication: bool,
    /// Whether the server has run a command that needs a login.
    has_served: bool,
    /// Whether the last reply, apart from any `QUEUED`, was an error.
    follows_error: bool,
}

enum Look {
    More,
    /// An element to forward: the length of its header, the number of bytes after the header, and
    /// the number of nested elements.
    Pass(usize, u64, u64),
    Line,
    Stop(Stop, usize),
    Blind,
}

impl FromServer {
    pub(crate) fn new() -> FromServer {
        FromServer {
            buffer: Buffer::lazy(RELAY_BUFFER_BYTES),
            line: false,
            elements: 0,
            push: false,
            blind: false,
            awaited: Awaited::Nothing,
            due: 0,
            rewords: true,
            stop: None,
            replies: 0,
            is_resp3: false,
            demands_authentication: false,
            has_served: false,
            follows_error: false,
        }
    }

    /// Whether the client has the replies to this many commands. A command for several channels has
    /// several replies.
    pub(crate) fn has_answered(&self, commands: u64) -> bool {
        let is_between = self.elements == 0 && !self.line && !self.buffer.is_passing();
        let is_sent = self.buffer.filled().is_empty() && self.buffer.all_sent();
        self.replies >= commands && is_between && is_sent
    }

    /// Returns the reply at which the scanner has stopped, once all bytes before that reply have
    /// been sent to the client.
    pub(crate) fn stopped(&self) -> Option<&Stop> {
        self.stop
            .as_ref()
            .filter(|_| self.buffer.all_sent())
            .map(|(stop, _)| stop)
    }

    /// Whether the scanner has stopped at a reply that the gateway must handle, even if earlier
    /// bytes are still unsent.
    pub(crate) fn will_stop(&self) -> bool {
        self.stop.is_some()
    }

    /// Removes from the buffer the reply at which the scanner has stopped, so that the client does
    /// not get it.
    pub(crate) fn take_out(&mut self) -> Option<Stop> {
        let (stop, total) = self.stop.take()?;
        self.buffer.consume(total);
        Some(stop)
    }

    /// Replaces the reply at which the scanner has stopped with other bytes for the client.
    pub(crate) fn replace(&mut self, bytes: &[u8]) {
        if self.take_out().is_some() {
            self.buffer.put_ahead(bytes);
        }
    }

    /// Tells the scanner to stop at this reply, which answers a command of the gateway itself.
    pub(crate) fn wait_for(&mut self, awaited: Awaited) {
        self.wait_after(0, awaited);
    }

    /// Tells the scanner to stop at this reply, which is due once the client has had `replies`
    /// replies in total.
    pub(crate) fn wait_after(&mut self, replies: u64, awaited: Awaited) {
        (self.due, self.awaited) = (replies, awaited);
    }

    /// Corrects the number of replies, once the server is known to have answered all commands.
    pub(crate) fn recount(&mut self, commands: u64) {
        self.replies = commands;
    }

    /// Makes the scanner forward the server's errors unchanged, except for redirections.
    pub(crate) fn keep_refusals(&mut self) {
        self.rewords = false;
    }

    pub(crate) fn is_resp3(&self) -> bool {
        self.is_resp3
    }

    /// Whether the server has refused the last command because the client has not logged in.
    pub(crate) fn demands_authentication(&self) -> bool {
        self.demands_authentication
    }

    /// Whether the client has logged in at some time, or needs no login.
    pub(crate) fn has_served(&self) -> bool {
        self.has_served
    }

    /// Whether the scanner has lost track of the boundaries between the server's replies.
    pub(crate) fn is_blind(&self) -> bool {
        self.blind
    }

    /// Scans the bytes that have arrived from the server.
    pub(crate) fn scan(&mut self) {
        while self.stop.is_none() {
            let rest = self.buffer.rest();
            if rest.is_empty() {
                return;
            }
            if self.blind {
                return self.buffer.pass(u64::MAX);
            }
            if self.line {
                self.line = !pass_line(&mut self.buffer);
                continue;
            }
            let begins = self.elements == 0;
            if begins {
                self.push = rest.first() == Some(&b'>');
                self.is_resp3 |= rest.first() == Some(&b'%');
                self.demands_authentication = rest.starts_with(b"-NOAUTH");
                // Without a login, only `RESET` and `QUIT` succeed, and `QUIT` ends the connection.
                self.has_served |= !matches!(rest, [b'-' | b'!', ..] | [b'+'] | [b'+', b'R', ..]);
            }
            let look = self.element(rest, begins && !self.push);
            let is_own = matches!(&look, Look::Stop(stop, _) if !stop.is_refusal());
            let is_whole = !matches!(look, Look::More | Look::Blind);
            if begins && !self.push && is_whole && !is_own {
                self.replies += 1;
                if !rest.starts_with(b"+Q") {
                    self.follows_error = rest.starts_with(b"-");
                }
            }
            match look {
                Look::More => return,
                Look::Pass(header, bytes, elements) => {
                    self.count(rest.first() == Some(&b'|'), begins, elements);
                    self.buffer.pass(bytes.saturating_add(header as u64));
                }
                Look::Line => {
                    self.count(false, begins, 0);
                    self.line = true;
                }
                Look::Stop(stop, total) => {
                    self.count(false, begins, 0);
                    if !stop.is_refusal() {
                        self.awaited = Awaited::Nothing;
                    }
                    self.stop = Some((stop, total));
                }
                Look::Blind => self.blind = true,
            }
        }
    }

    /// Updates the number of elements that remain in the current reply: subtracts this element,
    /// unless it is a RESP3 attribute, and adds its nested elements.
    fn count(&mut self, attribute: bool, begins: bool, brings: u64) {
        let due = if begins { 1 } else { self.elements };
        self.elements = due
            .saturating_sub(u64::from(!attribute))
            .saturating_add(brings);
    }

    fn element(&self, rest: &[u8], reply: bool) -> Look {
        let kind = rest.first().copied().unwrap_or_default();
        if reply && self.replies >= self.due && kind != b'|' {
            match self.awaited {
                Awaited::Next => return next_reply(rest),
                Awaited::Executed => return executed(rest, false),
                Awaited::Found => return executed(rest, true),
                Awaited::Nothing | Awaited::Echo(_) => {}
            }
        }
        match kind {
            b'-' => self.error(rest, reply),
            b'+' if rest.len() == 1 => Look::More,
            b'+' | b':' | b',' | b'#' | b'(' | b'_' => Look::Line,
            b'$' | b'=' | b'!' | b'*' | b'~' | b'>' | b'%' | b'|' => {
                self.counted(rest, kind, reply)
            }
            _ => Look::Blind,
        }
    }

    /// Decides whether to forward or intercept a RESP element that begins with a length or a count.
    fn counted(&self, rest: &[u8], kind: u8, reply: bool) -> Look {
        let Some(line) = first_line(rest, HEADER_BYTES_MAX) else {
            return if rest.len() < HEADER_BYTES_MAX {
                Look::More
            } else {
                Look::Blind
            };
        };
        let header = line.len() + 2;
        let Some(count) = number(line) else {
            return Look::Blind;
        };
        let Ok(count) = u64::try_from(count) else {
            return Look::Pass(header, 0, 0);
        };
        match kind {
            b'!' => blob_error(rest, header, count),
            b'$' | b'=' => {
                if let (true, Awaited::Echo(text)) = (reply && kind == b'$', &self.awaited)
                    && count == text.len() as u64
                {
                    let total = header + text.len() + 2;
                    match rest.get(header..total) {
                        None => return Look::More,
                        Some(body) if body.starts_with(text.as_bytes()) => {
                            return Look::Stop(Stop::Echoed, total);
                        }
                        Some(_) => {}
                    }
                }
                Look::Pass(header, count.saturating_add(2), 0)
            }
            b'%' | b'|' => Look::Pass(header, 0, count.saturating_mul(2)),
            _ => Look::Pass(header, 0, count),
        }
    }

    fn error(&self, rest: &[u8], reply: bool) -> Look {
        let Some(line) = first_line(rest, REPLY_LOOK_BYTES) else {
            return if rest.len() < REPLY_LOOK_BYTES {
                Look::More
            } else {
                Look::Line
            };
        };
        let total = line.len() + 2;
        let has = |part: &str| line.windows(part.len()).any(|w| w == part.as_bytes());
        match &self.awaited {
            Awaited::Echo(text) if reply && has(text) => Look::Stop(Stop::Refused, total),
            _ if line.strip_prefix(b"-").is_some_and(redirect::is_order) => {
                Look::Stop(Stop::Redirect, total)
            }
            _ if !self.rewords => Look::Line,
            _ if acl::refuses_key(line) => Look::Stop(Stop::Denied, total),
            _ if line.len() >= UNKNOWN_FENCE.len()
                && line[..UNKNOWN_FENCE.len()].eq_ignore_ascii_case(UNKNOWN_FENCE) =>
            {
                Look::Stop(Stop::NotTaken, total)
            }
            _ if line.starts_with(b"-ERR unknown command") && has(REFUSED_SCRIPT) => {
                Look::Stop(Stop::RefusedScript, total)
            }
            _ if line.starts_with(b"-NOPERM") => Look::Stop(Stop::Forbidden(line.to_vec()), total),
            // After a refused command, drivers expect `EXECABORT` and report the first error.
            _ if line.starts_with(b"-EXECABORT") && has("NOPERM") && !self.follows_error => {
                Look::Stop(Stop::Forbidden(line.to_vec()), total)
            }
            _ => Look::Line,
        }
    }
}

/// The server's error for a `FENCE` command that the gateway has forwarded.
const UNKNOWN_FENCE: &[u8] = b"-ERR unknown command 'fence'";

/// Decides whether to forward or intercept a RESP3 error whose text has this length.
fn blob_error(rest: &[u8], header: usize, length: u64) -> Look {
    let body = length.saturating_add(2);
    let total = usize::try_from(body).map_or(usize::MAX, |body| body.saturating_add(header));
    match rest.get(header..total) {
        _ if total > REPLY_LOOK_BYTES => Look::Pass(header, body, 0),
        None => Look::More,
        Some(text) if redirect::is_order(text) => Look::Stop(Stop::Redirect, total),
        Some(_) => Look::Pass(header, body, 0),
    }
}

/// Parses the next reply, which must be short.
fn next_reply(rest: &[u8]) -> Look {
    match parse(
        rest.get(..rest.len().min(REPLY_LOOK_BYTES))
            .unwrap_or_default(),
    ) {
        Ok(Some((value, total))) => Look::Stop(Stop::Reply(value), total),
        Ok(None) if rest.len() < REPLY_LOOK_BYTES => Look::More,
        _ => Look::Blind,
    }
}

/// Classifies the server's reply to `EXEC`, which tells whether the transaction was executed or
/// aborted.
fn executed(rest: &[u8], finds_null: bool) -> Look {
    const NULLS: [(&[u8], &[u8]); 3] =
        [(b"*-1", b"*-1\r\n"), (b"$-1", b"*-1\r\n"), (b"_", b"_\r\n")];
    let null = |line: &[u8]| NULLS.iter().find(|it| it.0 == line).map(|it| it.1);
    let Some(line) = first_line(rest, HEADER_BYTES_MAX) else {
        return next_reply(rest);
    };
    let header = line.len() + 2;
    if let Some(null) = null(line) {
        return Look::Stop(Stop::Aborted(null), header);
    }
    let count = number(line).and_then(|count| u64::try_from(count).ok());
    let Some(count) = count.filter(|_| line.first() == Some(&b'*')) else {
        return next_reply(rest);
    };
    if finds_null && count == 1 {
        let element = rest.get(header..).unwrap_or_default();
        match first_line(element, HEADER_BYTES_MAX).map(|line| (null(line), line.len() + 2)) {
            Some((Some(null), length)) => return Look::Stop(Stop::NotFound(null), header + length),
            None if element.len() < HEADER_BYTES_MAX => return Look::More,
            _ => {}
        }
    }
    Look::Stop(Stop::Executed(count), header)
}

#[cfg(test)]
mod tests;
