//! Scans a client's commands in the read buffer, clears them for forwarding, and stops at those
//! that the gateway intercepts. No I/O.
//!
//! Only the names of most commands are read. Malformed bytes are forwarded unchanged, and the
//! server answers them with its own error and closes the connection.
//!
//! Under the data fence nothing is cleared here: the relay takes each command whole, and decides.

use gateway_core::limits::RELAY_BUFFER_BYTES;
use gateway_core::net::buffer::Buffer;
use gateway_core::net::buffer::budget::Size;

use super::intercept::{self, Filter, Intercepted, REFUSED_SCRIPT};
use crate::limits::COMMAND_LOOK_BYTES;
use crate::wire::request::{Reader, Request, Unreadable};
use crate::wire::resp::{HEADER_BYTES_MAX, first_line, number, pass_line};

/// Most arguments that the server takes in one command.
const ARGUMENTS_MAX: i64 = i32::MAX as i64;

/// Longest name of a command that the gateway reads.
const NAME_BYTES_MAX: i64 = 12;

/// A client's command that the gateway intercepts. It is at the front of the buffer once all
/// earlier bytes have been sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Stop {
    pub(crate) command: Intercepted,
    /// Length of the command in bytes.
    pub(crate) total: usize,
}

const UNREADABLE: Look = Look::Stop(Stop {
    command: Intercepted::Unreadable,
    total: 0,
});

/// A client's bytes that have not been forwarded yet.
#[derive(Debug)]
pub(crate) struct FromClient {
    pub(crate) buffer: Buffer,
    /// Arguments of the current command that are still to come.
    arguments: u64,
    /// Whether an overlong inline command is being forwarded without inspection.
    line: bool,
    /// Whether the scanner has lost track of command boundaries, so that all further bytes are
    /// forwarded without inspection.
    blind: bool,
    /// The client has closed its sending side.
    ended: bool,
    stop: Option<Stop>,
    modes: Modes,
    commands: u64,
    /// The reader of whole commands, used only if the fence lives in Redis's data.
    requests: Option<Requests>,
}

/// The state for reading each command completely before the relay decides on it.
#[derive(Debug, Default)]
struct Requests {
    reader: Reader,
    /// A command, or a parse error, that has been read and that the relay has not handled yet.
    next: Option<Result<Request, Unreadable>>,
    /// Whether a client's command is being read or handled, in which case the connection must not
    /// end yet.
    is_busy: bool,
}

/// The state of the connection, as far as earlier commands show it.
#[derive(Debug, Default)]
struct Modes {
    filter: Filter,
    /// MULTI has been sent, and no EXEC, DISCARD or RESET since.
    in_multi: bool,
    /// Whether the client has switched the server's replies off.
    muted: bool,
    /// The user name and the application name that the client has given.
    names: Names,
    /// Whether the client has sent no command that can change its Redis user since the relay last
    /// checked.
    keeps_user: bool,
    /// Whether the client has sent a command that may have several replies, or whose name could not
    /// be parsed.
    is_irregular: bool,
    /// Whether the connection's last ticket was refused.
    refuses_scripts: bool,
}

/// The user name and application name that a client has sent, whether or not the server accepted
/// them.
#[derive(Debug, Default)]
struct Names {
    user: Vec<u8>,
    application: Vec<u8>,
}

impl Names {
    /// Records the user or application name in a command, if it has one.
    fn hear(&mut self, words: &[&[u8]]) {
        let is = |word: &[u8], name: &str| word.eq_ignore_ascii_case(name.as_bytes());
        match words {
            [auth, _] if is(auth, "auth") => self.user = b"default".to_vec(),
            [auth, user, _] if is(auth, "auth") => self.user = user.to_vec(),
            [client, set, name] if is(client, "client") && is(set, "setname") => {
                self.application = name.to_vec();
            }
            [hello, _, options @ ..] if is(hello, "hello") => self.hear_options(options),
            _ => {}
        }
    }

    fn hear_options(&mut self, mut options: &[&[u8]]) {
        loop {
            options = match options {
                [auth, user, _, rest @ ..] if auth.eq_ignore_ascii_case(b"auth") => {
                    self.user = user.to_vec();
                    rest
                }
                [set, name, rest @ ..] if set.eq_ignore_ascii_case(b"setname") => {
                    self.application = name.to_vec();
                    rest
                }
                _ => return,
            };
        }
    }
}

/// The scanner's decision about the next bytes from the client.
enum Look {
    /// The scanner needs more bytes from the client before it can decide.
    More,
    /// Forward this many bytes now. The second number counts the command's arguments that follow,
    /// or the remaining bytes of one argument.
    Pass(usize, u64),
    /// An overlong inline command whose end has not arrived.
    Line,
    Stop(Stop),
    Blind,
}

impl FromClient {
    pub(crate) fn new(filter: Filter) -> FromClient {
        FromClient {
            buffer: Buffer::lazy(RELAY_BUFFER_BYTES),
            arguments: 0,
            line: false,
            blind: false,
            ended: false,
            stop: None,
            modes: Modes {
                filter,
                ..Modes::default()
            },
            commands: 0,
            requests: None,
        }
    }

    /// Makes the scanner leave all commands to [`FromClient::next_request`].
    pub(crate) fn read_whole(&mut self) {
        self.requests = Some(Requests {
            reader: Reader::unauthenticated(),
            ..Requests::default()
        });
    }

    /// Continues after an [`Unreadable`] command, with the reader's method that resolves it.
    pub(crate) fn resume(&mut self, resolve: fn(&mut Reader)) {
        if let Some(requests) = &mut self.requests {
            resolve(&mut requests.reader);
            requests.next = None;
        }
    }

    /// Returns the memory that a large command takes while it is being read.
    pub(crate) fn footprint(&self) -> usize {
        self.requests.as_ref().map_or(0, |it| it.reader.footprint())
    }

    /// Returns the size of the last command that has needed memory.
    pub(crate) fn size(&self) -> Size {
        let requests = self.requests.as_ref();
        requests.map_or(Size::Small, |it| it.reader.size())
    }

    /// Whether the buffer has more than the commands that the relay has taken.
    pub(crate) fn has_more(&self) -> bool {
        let has_next = self.requests.as_ref().is_some_and(|it| it.next.is_some());
        has_next || !self.buffer.rest().is_empty()
    }

    /// Removes the next command from the buffer, once it is complete.
    pub(crate) fn next_request(&mut self) -> Result<Option<Request>, Unreadable> {
        let Some(requests) = &mut self.requests else {
            return Ok(None);
        };
        let next = match requests.next.take() {
            Some(next) => next.map(Some),
            None => requests.reader.read(&mut self.buffer),
        };
        requests.next = next.as_ref().err().map(|error| Err(*error));
        let is_partial = !requests.reader.is_idle() || !self.buffer.filled().is_empty();
        requests.is_busy = next != Ok(None) || is_partial && !self.ended;
        next
    }

    /// Puts a command back, so that the next read returns it again.
    pub(crate) fn put_back(&mut self, request: Request) {
        if let Some(requests) = &mut self.requests {
            requests.next = Some(Ok(request));
        }
    }

    /// Keeps the connection open until the next call of [`FromClient::next_request`].
    pub(crate) fn hold(&mut self) {
        if let Some(requests) = &mut self.requests {
            requests.is_busy = true;
        }
    }

    /// Tracks a complete command's effect on the connection's state, and decides whether the
    /// gateway intercepts it.
    pub(crate) fn intercept(&mut self, request: &Request) -> Option<Intercepted> {
        let (name, modes) = (request.word(0), &mut self.modes);
        if request.len() == 1 && name.len() as i64 <= NAME_BYTES_MAX {
            modes.note(name);
        }
        if !modes.filter.reads(name, modes.names.user.is_empty()) {
            return None;
        }
        let words: Vec<&[u8]> = (0..request.len()).map(|at| request.word(at)).collect();
        let is_short = request.bytes().len() <= RELAY_BUFFER_BYTES;
        is_short.then(|| modes.words(&words))?
    }

    /// Adds to the number of replies that the client is to get from the server.
    pub(crate) fn count(&mut self, replies: u64) {
        self.commands = self.commands.saturating_add(replies);
    }

    /// Returns the number of forwarded commands.
    pub(crate) fn commands(&self) -> u64 {
        self.commands
    }

    /// Returns the command that the gateway has intercepted, once all bytes before it have been
    /// sent.
    pub(crate) fn stopped(&self) -> Option<&Stop> {
        self.stop.as_ref().filter(|_| self.buffer.all_sent())
    }

    /// Whether the client's input contains a command that the relay must handle, even if earlier
    /// bytes are still unsent.
    pub(crate) fn will_stop(&self) -> bool {
        self.stop.is_some() || self.requests.is_some()
    }

    /// Discards the intercepted command, and resumes scanning the client's input.
    pub(crate) fn take_out(&mut self) {
        if let Some(Stop { total, .. }) = self.stop.take() {
            self.buffer.consume(total);
        }
    }

    /// Replaces the intercepted command by another one.
    pub(crate) fn replace(&mut self, command: &[u8]) {
        self.take_out();
        self.buffer.put_ahead(command);
        self.commands += 1;
    }

    /// Sets whether the scanner stops at scripts. `RESET` switches that off.
    pub(crate) fn refuse_scripts(&mut self, refuses: bool) {
        self.modes.refuses_scripts = refuses;
    }

    /// Replaces the name of the intercepted script by [`REFUSED_SCRIPT`]. Its `arguments` follow.
    pub(crate) fn rename_script(&mut self, arguments: u64) {
        let (words, length) = (arguments + 1, REFUSED_SCRIPT.len());
        self.replace(format!("*{words}\r\n${length}\r\n{REFUSED_SCRIPT}\r\n").as_bytes());
        self.arguments = arguments;
    }

    /// Whether all received bytes have been sent to the server.
    pub(crate) fn is_empty(&self) -> bool {
        match &self.requests {
            Some(requests) => !requests.is_busy && self.buffer.all_sent(),
            None => self.buffer.filled().is_empty(),
        }
    }

    /// Records the end of the client's input. An incomplete command is then forwarded unchanged.
    pub(crate) fn end(&mut self) {
        self.ended = true;
    }

    /// Whether the client is queuing a transaction, between MULTI and EXEC.
    pub(crate) fn in_multi(&self) -> bool {
        self.modes.in_multi
    }

    /// Whether each command of this client has at most one reply, so that counting replies shows
    /// when all are answered.
    fn is_regular(&self) -> bool {
        !self.modes.is_irregular && !self.blind
    }

    /// Returns whether the connection's Redis user is certain to be the same as at the previous
    /// call.
    pub(crate) fn has_kept_user(&mut self) -> bool {
        std::mem::replace(&mut self.modes.keeps_user, true) && self.is_regular()
    }

    /// Whether the client has switched the server's replies off.
    pub(crate) fn is_muted(&self) -> bool {
        self.modes.muted
    }

    /// The user name and the application name that the client has given.
    pub(crate) fn names(&self) -> (&[u8], &[u8]) {
        (&self.modes.names.user, &self.modes.names.application)
    }

    /// Scans the bytes that have arrived from the client.
    pub(crate) fn scan(&mut self) {
        while !self.will_stop() {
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
            match if self.arguments > 0 {
                argument(rest)
            } else {
                self.modes.command(rest)
            } {
                Look::More if self.ended => self.blind = true,
                Look::More => return,
                Look::Pass(bytes, arguments) if self.arguments == 0 => {
                    self.buffer.pass(bytes as u64);
                    self.arguments = arguments;
                    self.commands += 1;
                }
                Look::Pass(header, length) => {
                    self.buffer.pass(length.saturating_add(header as u64));
                    self.arguments -= 1;
                }
                Look::Line => self.line = true,
                Look::Stop(stop) => self.stop = Some(stop),
                Look::Blind => self.blind = true,
            }
        }
    }
}

impl Modes {
    fn command(&mut self, rest: &[u8]) -> Look {
        if rest.first() != Some(&b'*') {
            return self.inline(rest);
        }
        let Some(line) = first_line(rest, HEADER_BYTES_MAX) else {
            return more_or_blind(rest);
        };
        let header = line.len() + 2;
        let arguments = match number(line) {
            Some(count) if count <= 0 => return Look::Pass(header, 0),
            Some(count) if count <= ARGUMENTS_MAX => count as u64,
            _ => return malformed(rest),
        };
        let behind = rest.get(header..).unwrap_or_default();
        let name = match peek(behind) {
            Peek::More => return Look::More,
            Peek::Long => return Look::Pass(header, arguments),
            Peek::Blind => return malformed(behind),
            Peek::Argument(name) => name,
        };
        if self.refuses_scripts && intercept::is_script(name) {
            let Some(Ok((_, length))) = whole(behind) else {
                return Look::More;
            };
            return Look::Stop(Stop {
                command: Intercepted::Script(arguments - 1),
                total: header + length,
            });
        }
        self.keeps_user &= !intercept::may_authenticate(name);
        self.is_irregular |= intercept::has_several_replies(name);
        // This is a hot path, so commands that the gateway need not inspect pass without
        // allocation.
        if !self.filter.reads(name, self.names.user.is_empty()) {
            if arguments == 1 {
                self.note(name);
            }
            return Look::Pass(header, arguments);
        }
        let unread = match intercept::may_authenticate(name) {
            true => UNREADABLE,
            false => Look::Pass(header, arguments),
        };
        let mut words = Vec::new();
        let mut at = 0;
        for _ in 0..arguments {
            let Some(next) = behind.get(at..).filter(|_| at <= COMMAND_LOOK_BYTES) else {
                return unread;
            };
            match whole(next) {
                Some(Ok((word, length))) => {
                    words.push(word);
                    at += length;
                }
                Some(Err(())) => return unread,
                None => return Look::More,
            }
        }
        match self.words(&words) {
            Some(command) => Look::Stop(Stop {
                command,
                total: header + at,
            }),
            None => Look::Pass(header, arguments),
        }
    }

    /// Classifies an inline command: words on one line.
    fn inline(&mut self, rest: &[u8]) -> Look {
        // Quotes and escapes can hide the command's name, so the number of its replies is unknown.
        self.is_irregular = true;
        let Some(end) = rest.iter().position(|&byte| byte == b'\n') else {
            return if rest.len() < COMMAND_LOOK_BYTES {
                Look::More
            } else if intercept::may_begin_authentication(rest) || self.refuses_inline(rest) {
                UNREADABLE
            } else {
                Look::Line
            };
        };
        let line = rest.get(..end).unwrap_or_default();
        let words: Vec<_> = line
            .split(u8::is_ascii_whitespace)
            .filter(|w| !w.is_empty())
            .collect();
        if let [name] = words.as_slice() {
            self.note(name);
        }
        let command = match self.filter.refused_inline_login(line) {
            None if self.refuses_inline(line) => Some(Intercepted::Script(0)),
            None => self.words(&words),
            refused => refused,
        };
        match command {
            Some(command) => Look::Stop(Stop {
                command,
                total: end + 1,
            }),
            None => Look::Pass(end + 1, 0),
        }
    }

    fn refuses_inline(&self, start: &[u8]) -> bool {
        self.refuses_scripts && intercept::begins_script(start)
    }

    /// Tracks the commands without arguments, such as MULTI, that change how later commands are
    /// answered.
    fn note(&mut self, name: &[u8]) {
        match name.to_ascii_uppercase().as_slice() {
            b"MULTI" => self.in_multi = true,
            b"EXEC" | b"DISCARD" => self.in_multi = false,
            b"RESET" => {
                (self.in_multi, self.muted, self.names, self.keeps_user) = Default::default();
                self.refuses_scripts = false;
            }
            _ => {}
        }
    }

    /// Tracks a complete command's effect on the connection's state, and decides whether the
    /// gateway intercepts it.
    fn words(&mut self, words: &[&[u8]]) -> Option<Intercepted> {
        let is = |at: usize, word: &str| {
            words
                .get(at)
                .is_some_and(|w| w.eq_ignore_ascii_case(word.as_bytes()))
        };
        self.names.hear(words);
        if is(0, "client") && is(1, "reply") {
            self.muted = (self.muted || is(2, "off")) && !is(2, "on");
        }
        self.filter.intercept(words, self.names.user.is_empty())
    }
}

enum Peek<'a> {
    More,
    /// The argument is longer than any command name that the gateway looks for.
    Long,
    Argument(&'a [u8]),
    Blind,
}

/// Returns the command argument at the start of these bytes, if it is short.
fn peek(rest: &[u8]) -> Peek<'_> {
    let Some(line) = first_line(rest, HEADER_BYTES_MAX) else {
        return match more_or_blind(rest) {
            Look::More => Peek::More,
            _ => Peek::Blind,
        };
    };
    match number(line).filter(|_| line.first() == Some(&b'$')) {
        Some(length) if length > NAME_BYTES_MAX => Peek::Long,
        Some(length) if length >= 0 => {
            let (from, to) = (line.len() + 2, line.len() + 2 + length as usize);
            match rest.get(from..to) {
                Some(text) => Peek::Argument(text),
                None => Peek::More,
            }
        }
        _ => Peek::Blind,
    }
}

/// Returns the command argument at the start of these bytes and its encoded length, once it is
/// complete. `Err` if it is malformed or too long to inspect.
fn whole(rest: &[u8]) -> Option<Result<(&[u8], usize), ()>> {
    let Some(line) = first_line(rest, HEADER_BYTES_MAX) else {
        return (rest.len() >= HEADER_BYTES_MAX).then_some(Err(()));
    };
    let length = number(line).filter(|_| line.first() == Some(&b'$'));
    let Some(length) = length.and_then(|n| usize::try_from(n).ok()) else {
        return Some(Err(()));
    };
    if length > COMMAND_LOOK_BYTES {
        return Some(Err(()));
    }
    let from = line.len() + 2;
    let text = rest.get(from..from + length)?;
    rest.get(from + length + 1)?;
    Some(Ok((text, from + length + 2)))
}

/// Measures one argument of a forwarded command: its header, and the rest.
fn argument(rest: &[u8]) -> Look {
    let Some(line) = first_line(rest, HEADER_BYTES_MAX) else {
        return more_or_blind(rest);
    };
    match number(line).filter(|_| line.first() == Some(&b'$')) {
        Some(length) if length >= 0 => Look::Pass(line.len() + 2, length as u64 + 2),
        _ => malformed(rest),
    }
}

fn more_or_blind(rest: &[u8]) -> Look {
    if rest.len() < HEADER_BYTES_MAX {
        Look::More
    } else {
        malformed(rest)
    }
}

/// Decides how to treat an invalid RESP header. Some versions of Redis accept any byte after its
/// `\r`, and would run commands that the gateway has not read. At all other invalid headers, Redis
/// closes the connection.
fn malformed(header: &[u8]) -> Look {
    let mut after_number = header
        .iter()
        .take(HEADER_BYTES_MAX)
        .skip_while(|&&byte| byte != b'\r');
    match after_number.nth(1) {
        None | Some(b'\n') => Look::Blind,
        Some(_) => UNREADABLE,
    }
}

#[cfg(test)]
mod tests;
