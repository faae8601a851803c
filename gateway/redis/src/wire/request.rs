//! Reads a client's commands whole, because a fence that uses watch keys must see every key before
//! a command is forwarded. No I/O.
//!
//! The server gets each command as the gateway has understood it, encoded again. So the two cannot
//! disagree about where a command or a key ends.

use std::ops::Range;
use std::str::FromStr;

use bytes::Bytes;
use gateway_core::limits::{RELAY_BUFFER_BYTES, REQUEST_BYTES_MAX};
use gateway_core::net::buffer::Buffer;
use gateway_core::net::buffer::budget::Size;

use super::resp::{HEADER_BYTES_MAX, first_line, header, number};
use crate::limits::{
    ANONYMOUS_REQUEST_BYTES_MAX, ANONYMOUS_REQUEST_WORDS_MAX, COMMAND_LOOK_BYTES, REQUEST_WORDS_MAX,
};

/// Spare room behind a long argument, so that options such as `EX 60` need no further allocation.
const SPARE_BYTES: usize = 1024;

/// The most words behind a long argument that are taken for short options, as in `NX GET EX 60`.
const OPTION_WORDS_MAX: usize = 4;

/// The encoding of the shortest word.
const EMPTY_WORD: &str = "$0\r\n\r\n";

/// A client's Redis command that has been read completely. Its clones share its bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Request {
    bytes: Bytes,
    words: Vec<Range<usize>>,
}

/// The reason why the reader cannot continue by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Unreadable {
    #[error("Protocol error: invalid length or unbalanced quotes")]
    Malformed,
    /// Reading continues after [`Reader::skip`].
    #[error(
        "the gateway takes commands of up to {} MiB and {REQUEST_WORDS_MAX} words, so this one was \
         not run; split it",
        REQUEST_BYTES_MAX >> 20
    )]
    TooLong,
    /// The command is too long for a client without a login. Reading continues after
    /// [`Reader::lift_initial_limits`].
    #[error("Protocol error: this command is too long for a client that has not logged in")]
    NeedsAuthentication,
    /// The command needs this many bytes of memory, which is more than a buffer has. Reading
    /// continues after [`Reader::enlarge`] or [`Reader::skip`].
    #[error("this command needs {0} bytes of memory")]
    NeedsRoom(usize),
}

/// Collects a command that arrives in pieces.
#[derive(Debug, Default)]
pub(crate) struct Reader {
    partial: Partial,
    /// The length that the current command may have, if it has been enlarged.
    room: usize,
    /// The length for which [`Unreadable::NeedsRoom`] has asked.
    wanted: usize,
    /// The command's size, as far as it was known at that request.
    size: Size,
    /// Whether the current command is read without being kept.
    is_skipping: bool,
    /// The number of the current command's arguments whose header has not arrived yet.
    words_due: usize,
    /// The number of bytes of the current argument that have not arrived yet.
    bytes_due: usize,
    /// Whether the line end after the current argument is still to arrive.
    is_in_word: bool,
    /// Whether the limits for a client without a login apply.
    is_anonymous: bool,
}

/// The beginning of a [`Request`].
#[derive(Debug, Default)]
struct Partial {
    bytes: Vec<u8>,
    words: Vec<Range<usize>>,
}

impl Request {
    pub(crate) fn of<'a>(words: impl Iterator<Item = &'a [u8]> + Clone) -> Request {
        let mut request = Partial::new(words.clone().count());
        for word in words {
            request.begin_word(word.len());
            request.bytes.extend_from_slice(word);
            request.bytes.extend_from_slice(b"\r\n");
        }
        request.finish()
    }

    /// Returns the command in RESP.
    pub(crate) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns an estimate of the memory that the command takes.
    pub(crate) fn footprint(&self) -> usize {
        2 * size_of::<Request>() + footprint(self.bytes.len(), self.words.len())
    }

    /// Returns the number of words in the command (its name and its arguments), which is at least
    /// one.
    pub(crate) fn len(&self) -> usize {
        self.words.len()
    }

    /// Returns the command's word at this index, or an empty slice if the command has fewer words.
    pub(crate) fn word(&self, at: usize) -> &[u8] {
        let range = self.words.get(at).cloned().unwrap_or_default();
        self.bytes.get(range).unwrap_or_default()
    }

    pub(crate) fn is(&self, at: usize, name: &str) -> bool {
        self.word(at).eq_ignore_ascii_case(name.as_bytes())
    }

    pub(crate) fn number<T: FromStr>(&self, at: usize) -> Option<T> {
        std::str::from_utf8(self.word(at)).ok()?.parse().ok()
    }
}

impl Partial {
    fn new(words: usize) -> Partial {
        let mut partial = Partial::default();
        header(&mut partial.bytes, b'*', words);
        partial
    }

    fn finish(self) -> Request {
        Request {
            bytes: self.bytes.into(),
            words: self.words,
        }
    }

    fn begin_word(&mut self, length: usize) {
        header(&mut self.bytes, b'$', length);
        self.words.push(self.bytes.len()..self.bytes.len() + length);
    }
}

impl Reader {
    /// Builds a reader for a client that has not logged in.
    pub(crate) fn unauthenticated() -> Reader {
        Reader {
            is_anonymous: true,
            ..Reader::default()
        }
    }

    pub(crate) fn lift_initial_limits(&mut self) {
        self.is_anonymous = false;
    }

    /// Whether the reader is between two commands.
    pub(crate) fn is_idle(&self) -> bool {
        self.words_due == 0 && !self.is_in_word
    }

    /// Returns the memory that [`Reader::enlarge`] has allocated for the current command.
    pub(crate) fn footprint(&self) -> usize {
        match self.room {
            0 => 0,
            room => footprint(room, self.partial.words.len() + self.words_due),
        }
    }

    /// Returns the size of the command for which [`Unreadable::NeedsRoom`] has last asked.
    pub(crate) fn size(&self) -> Size {
        self.size
    }

    /// Allocates the memory for which [`Unreadable::NeedsRoom`] has asked.
    pub(crate) fn enlarge(&mut self) {
        let Partial { bytes, words } = &mut self.partial;
        bytes.reserve_exact(self.wanted.saturating_sub(bytes.len()));
        words.reserve_exact(self.words_due);
        self.room = self.wanted;
    }

    /// Drops the current command, including the part that has not arrived.
    pub(crate) fn skip(&mut self) {
        (self.partial, self.room, self.is_skipping) = (Partial::default(), 0, true);
    }

    /// Consumes the buffer up to the end of the next command. Returns `None` if that needs more
    /// input. Empty commands are skipped, as the server does.
    pub(crate) fn read(&mut self, buffer: &mut Buffer) -> Result<Option<Request>, Unreadable> {
        loop {
            let rest = buffer.rest();
            if self.is_in_word {
                let piece = rest.get(..self.bytes_due).unwrap_or(rest);
                if !self.is_skipping {
                    self.partial.bytes.extend_from_slice(piece);
                }
                self.bytes_due -= piece.len();
                buffer.consume(piece.len());
                match buffer.rest() {
                    [b'\r', b'\n', ..] => buffer.consume(2),
                    [] | [_] => return Ok(None),
                    _ => return Err(Unreadable::Malformed),
                }
                self.is_in_word = false;
                if self.is_skipping {
                    self.is_skipping = self.words_due > 0;
                    continue;
                }
                self.partial.bytes.extend_from_slice(b"\r\n");
                if self.words_due == 0 {
                    self.room = 0;
                    return Ok(Some(std::mem::take(&mut self.partial).finish()));
                }
            } else if self.words_due > 0 || rest.first() == Some(&b'*') {
                let Some(line) = first_line(rest, HEADER_BYTES_MAX) else {
                    return more(rest.len() < HEADER_BYTES_MAX);
                };
                self.header(line)?;
                buffer.consume(line.len() + 2);
            } else {
                let mut window = rest.iter().take(COMMAND_LOOK_BYTES);
                let Some(end) = window.position(|&byte| byte == b'\n') else {
                    return more(rest.len() < COMMAND_LOOK_BYTES);
                };
                let words = split_inline(rest.get(..end).unwrap_or_default());
                let words = words.ok_or(Unreadable::Malformed)?;
                buffer.consume(end + 1);
                if !words.is_empty() {
                    return Ok(Some(Request::of(words.iter().map(Vec::as_slice))));
                }
            }
        }
    }

    /// Handles the header line of a command or of its next argument.
    fn header(&mut self, line: &[u8]) -> Result<(), Unreadable> {
        let count = usize::try_from(number(line).ok_or(Unreadable::Malformed)?);
        match (self.words_due, count) {
            (0, Ok(0) | Err(_)) => {}
            (0, Ok(words)) if self.is_skipping => self.words_due = words,
            (0, Ok(words)) if words > REQUEST_WORDS_MAX => return Err(Unreadable::TooLong),
            (0, Ok(words)) if self.is_anonymous && words > ANONYMOUS_REQUEST_WORDS_MAX => {
                return Err(Unreadable::NeedsAuthentication);
            }
            (0, Ok(words)) => (self.partial, self.words_due) = (Partial::new(words), words),
            (_, Ok(length)) if line.first() == Some(&b'$') => {
                if !self.is_skipping {
                    self.check_length(length.saturating_add(self.partial.bytes.len()))?;
                    self.partial.begin_word(length);
                }
                self.words_due -= 1;
                (self.bytes_due, self.is_in_word) = (length, true);
            }
            _ => return Err(Unreadable::Malformed),
        }
        Ok(())
    }

    /// Fails unless the current command may grow to this length.
    fn check_length(&mut self, total: usize) -> Result<(), Unreadable> {
        if total > REQUEST_BYTES_MAX {
            return Err(Unreadable::TooLong);
        } else if self.is_anonymous && total > ANONYMOUS_REQUEST_BYTES_MAX {
            return Err(Unreadable::NeedsAuthentication);
        } else if total <= RELAY_BUFFER_BYTES || total + HEADER_BYTES_MAX + 2 <= self.room {
            return Ok(());
        }
        // Grow by half, so that a command with many arguments is copied only a few times.
        let grown = (self.room + self.room / 2).min(REQUEST_BYTES_MAX);
        self.wanted = total.max(grown) + SPARE_BYTES;
        let following = self.words_due.saturating_sub(1);
        let shortest = total + following * EMPTY_WORD.len();
        self.size = Size::of(shortest, following <= OPTION_WORDS_MAX);
        let words = self.partial.words.len() + self.words_due;
        Err(Unreadable::NeedsRoom(footprint(self.wanted, words)))
    }
}

fn footprint(bytes: usize, words: usize) -> usize {
    bytes + words * size_of::<Range<usize>>()
}

fn more(may_continue: bool) -> Result<Option<Request>, Unreadable> {
    may_continue.then_some(None).ok_or(Unreadable::Malformed)
}

/// Splits an inline command at spaces outside quotes. Returns `None` if a quote is not closed.
fn split_inline(mut line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut words, mut word, mut quote) = (Vec::new(), None::<Vec<u8>>, None);
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    while let [byte, rest @ ..] = line {
        line = rest;
        let mut byte = *byte;
        match (quote, byte, rest) {
            (None, _, _) if byte.is_ascii_whitespace() => {
                words.extend(word.take());
                continue;
            }
            (None, b'"' | b'\'', _) => {
                quote = Some(byte);
                word.get_or_insert_default();
                continue;
            }
            (Some(open), _, _) if open == byte => {
                quote = None;
                continue;
            }
            (Some(b'"'), b'\\', [b'x', high, low, after @ ..])
                if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() =>
            {
                (byte, line) = ((digit(high)? * 16 + digit(low)?) as u8, after);
            }
            (Some(b'"'), b'\\', [escaped, after @ ..]) => {
                line = after;
                byte = match escaped {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'a' => 0x07,
                    b'b' => 0x08,
                    other => *other,
                };
            }
            (Some(b'\''), b'\\', [b'\'', after @ ..]) => (byte, line) = (b'\'', after),
            _ => {}
        }
        word.get_or_insert_default().push(byte);
    }
    words.extend(word);
    quote.is_none().then_some(words)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzz::requests;

    #[test]
    fn commands_are_the_same_in_any_encoding_and_chunk_size() {
        let input = b"*0\r\n*2\r\n$3\r\nGET\r\n$4\r\na\r\nb\r\n\r\n GET \"a\\r\\x0ab\"\r\n*-1\r\n\
                      *2\r\n$4\r\nit's\r\n$0\r\n\r\n'it\\'s' ''\n";
        let get = Request::of([&b"GET"[..], b"a\r\nb"].into_iter());
        let other = Request::of([&b"it's"[..], b""].into_iter());
        assert_eq!(&get.bytes()[..], b"*2\r\n$3\r\nGET\r\n$4\r\na\r\nb\r\n");
        for step in [1, 2, 5, input.len()] {
            let expected = vec![get.clone(), get.clone(), other.clone(), other.clone()];
            assert_eq!(requests(input, step), (expected, None), "{step}");
        }
    }

    #[test]
    fn malformed_and_overlong_commands_are_never_returned() {
        for (input, error) in [
            (&b"*1\r\n$-1\r\n"[..], Unreadable::Malformed),
            (b"*1\r\n+4\r\nPING\r\n", Unreadable::Malformed),
            (b"*1\r\n$4\r\nPINGxx", Unreadable::Malformed),
            (b"*1\rx$4\r\nPING\r\n", Unreadable::Malformed),
            (b"GET \"a\n", Unreadable::Malformed),
            (&[b'x'; COMMAND_LOOK_BYTES], Unreadable::Malformed),
            (b"*2147483647\r\n", Unreadable::TooLong),
            (b"*1\r\n$9223372036854775807\r\n", Unreadable::TooLong),
        ] {
            assert_eq!(requests(input, 7), (Vec::new(), Some(error)));
        }
    }
}
