//! The Redis protocol for the gateway's own commands: encodes commands and parses complete replies.
//! The relay streams instead, with its own scanners. Pure.

use gateway_core::limits::ADMIN_REPLY_BYTES_MAX;
use gateway_core::net::buffer::Buffer;

use crate::limits::ADMIN_REPLY_DEPTH_MAX;

/// The longest header line of a RESP element, in bytes: a type, a number and a line end.
pub(crate) const HEADER_BYTES_MAX: usize = 32;

/// Longest line in a reply to the gateway, such as a long error message.
const LINE_BYTES_MAX: usize = 64 * 1024;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    /// A simple string or a bulk string.
    Text(Vec<u8>),
    Number(i64),
    Nil,
    Array(Vec<Value>),
    Error(String),
}

/// A reply that is not valid RESP2, or exceeds the limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the server's reply cannot be understood (is this a Redis server?)")]
pub(crate) struct Malformed;

pub(crate) fn encode<A: AsRef<[u8]>>(out: &mut Vec<u8>, arguments: &[A]) {
    header(out, b'*', arguments.len());
    for argument in arguments {
        let argument = argument.as_ref();
        header(out, b'$', argument.len());
        out.extend_from_slice(argument);
        out.extend_from_slice(b"\r\n");
    }
}

/// Appends a line such as `$12`. Access rules have many short words, so this avoids `format!`.
pub(crate) fn header(out: &mut Vec<u8>, kind: u8, number: usize) {
    fn digits(out: &mut Vec<u8>, number: usize) {
        if number >= 10 {
            digits(out, number / 10);
        }
        out.push(b'0' + (number % 10) as u8);
    }
    out.push(kind);
    digits(out, number);
    out.extend_from_slice(b"\r\n");
}

/// Encodes one command.
pub(crate) fn command(arguments: &[&str]) -> Vec<u8> {
    let mut out = Vec::new();
    encode(&mut out, arguments);
    out
}

/// Encodes an error or another one-line reply.
pub(crate) fn line(kind: char, text: &str) -> Vec<u8> {
    let text = text.replace(['\r', '\n'], " ");
    format!("{kind}{text}\r\n").into_bytes()
}

/// Returns the first line without its terminator, if it ends within `most` bytes.
pub(crate) fn first_line(bytes: &[u8], most: usize) -> Option<&[u8]> {
    let window = bytes.get(..bytes.len().min(most)).unwrap_or_default();
    let end = window.windows(2).position(|pair| pair == b"\r\n")?;
    window.get(..end)
}

/// Marks the buffered part of a RESP line as ready to forward. Returns whether the line is
/// complete.
pub(crate) fn pass_line(buffer: &mut Buffer) -> bool {
    let line = buffer.rest();
    let end = line.iter().position(|&byte| byte == b'\n');
    let here = end.map_or(line.len(), |end| end + 1);
    buffer.pass(here as u64);
    end.is_some()
}

/// Parses the number in a line such as `*3` or `$-1`.
pub(crate) fn number(line: &[u8]) -> Option<i64> {
    let digits = std::str::from_utf8(line.get(1..)?).ok()?;
    // The server rejects a plus sign, so we must too.
    (!digits.starts_with('+')).then(|| digits.parse().ok())?
}

/// Finds the end of a reply that arrives in pieces, without rescanning them.
#[derive(Debug, Default)]
pub(crate) struct End {
    /// The number of bytes of the reply that have been scanned so far.
    at: usize,
    /// The number of remaining elements of each open list.
    lists: Vec<u64>,
}

impl End {
    /// Returns the length of the first reply once it is complete. `bytes` must extend the bytes of
    /// the previous call.
    pub(crate) fn find(&mut self, bytes: &[u8]) -> Result<Option<usize>, Malformed> {
        loop {
            let rest = bytes.get(self.at..).unwrap_or_default();
            let Some(line) = first_line(rest, LINE_BYTES_MAX) else {
                let is_line = rest.len() < LINE_BYTES_MAX;
                return if is_line { Ok(None) } else { Err(Malformed) };
            };
            let after = self.at + line.len() + 2;
            let count = || number(line).ok_or(Malformed);
            match line.first() {
                Some(b'$') => match usize::try_from(count()?) {
                    Ok(length) if length > ADMIN_REPLY_BYTES_MAX => return Err(Malformed),
                    Ok(length) if bytes.len() < after + length + 2 => return Ok(None),
                    Ok(length) => self.at = after + length + 2,
                    Err(_) => self.at = after,
                },
                Some(b'*') => {
                    self.at = after;
                    if let Some(count) = u64::try_from(count()?).ok().filter(|count| *count > 0) {
                        self.lists.push(count);
                        if self.lists.len() > ADMIN_REPLY_DEPTH_MAX as usize {
                            return Err(Malformed);
                        }
                        continue;
                    }
                }
                Some(b'+' | b'-' | b':') => self.at = after,
                _ => return Err(Malformed),
            }
            while let Some(left) = self.lists.last_mut() {
                *left -= 1;
                if *left > 0 {
                    break;
                }
                self.lists.pop();
            }
            if self.lists.is_empty() {
                return Ok(Some(self.at));
            }
        }
    }
}

/// Parses one reply and returns it with its length, or `None` if it is incomplete.
pub(crate) fn parse(bytes: &[u8]) -> Result<Option<(Value, usize)>, Malformed> {
    if bytes.len() > ADMIN_REPLY_BYTES_MAX {
        return Err(Malformed);
    }
    parse_at(bytes, 0, 0)
}

fn parse_at(bytes: &[u8], at: usize, depth: u32) -> Result<Option<(Value, usize)>, Malformed> {
    if depth > ADMIN_REPLY_DEPTH_MAX {
        return Err(Malformed);
    }
    let rest = bytes.get(at..).unwrap_or_default();
    let Some(line) = first_line(rest, ADMIN_REPLY_BYTES_MAX) else {
        return Ok(None);
    };
    let after = at + line.len() + 2;
    let text = line.get(1..).unwrap_or_default();
    match line.first() {
        Some(b'+') => Ok(Some((Value::Text(text.to_vec()), after))),
        Some(b'-') => {
            let text = String::from_utf8_lossy(text).into_owned();
            Ok(Some((Value::Error(text), after)))
        }
        // A client's connection may use RESP3, which has a null of its own.
        Some(b'_') => Ok(Some((Value::Nil, after))),
        Some(b':') => Ok(Some((Value::Number(number(line).ok_or(Malformed)?), after))),
        Some(b'$') => match usize::try_from(number(line).ok_or(Malformed)?) {
            Err(_) => Ok(Some((Value::Nil, after))),
            Ok(length) if length > ADMIN_REPLY_BYTES_MAX => Err(Malformed),
            Ok(length) => match bytes.get(after..after + length) {
                Some(text) if bytes.len() >= after + length + 2 => {
                    Ok(Some((Value::Text(text.to_vec()), after + length + 2)))
                }
                _ => Ok(None),
            },
        },
        Some(b'*') => {
            let Ok(count) = usize::try_from(number(line).ok_or(Malformed)?) else {
                return Ok(Some((Value::Nil, after)));
            };
            // Do not preallocate: the count is untrusted.
            let (mut values, mut at) = (Vec::new(), after);
            for _ in 0..count {
                match parse_at(bytes, at, depth + 1)? {
                    Some((value, after)) => {
                        values.push(value);
                        at = after;
                    }
                    None => return Ok(None),
                }
            }
            Ok(Some((Value::Array(values), at)))
        }
        _ => Err(Malformed),
    }
}

impl Value {
    /// Returns the value's text, if it is valid UTF-8.
    pub(crate) fn text(&self) -> Option<&str> {
        match self {
            Value::Text(text) => std::str::from_utf8(text).ok(),
            _ => None,
        }
    }

    /// Returns the elements of a list, or an empty slice for other values.
    pub(crate) fn items(&self) -> &[Value] {
        match self {
            Value::Array(items) => items,
            _ => &[],
        }
    }

    /// Looks up a member of a map, which RESP2 encodes as a list of names and values.
    pub(crate) fn member(&self, name: &str) -> Option<&Value> {
        let mut pairs = self.items().as_chunks().0.iter();
        pairs.find_map(|[key, value]| (key.text() == Some(name)).then_some(value))
    }
}

/// Encodes a reply that is an error or a simple string.
pub(crate) fn status(reply: &Value) -> Vec<u8> {
    match reply {
        Value::Error(text) => line('-', text),
        other => line('+', other.text().unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_read_once_they_are_whole() {
        let bytes = b"*4\r\n+OK\r\n:-7\r\n$5\r\na\r\nbc\r\n*2\r\n$-1\r\n-ERR x\r\n:1\r\n";
        let mut found = End::default();
        for end in 0..bytes.len() - 4 {
            assert_eq!(parse(&bytes[..end]), Ok(None), "{end}");
            assert_eq!(found.find(&bytes[..end]), Ok(None), "{end}");
        }
        assert_eq!(found.find(bytes), Ok(Some(bytes.len() - 4)));
        let (value, used) = parse(bytes).unwrap().unwrap();
        assert_eq!(used, bytes.len() - 4);
        let Value::Array(values) = value else {
            panic!()
        };
        assert_eq!(values[2], Value::Text(b"a\r\nbc".to_vec()));
        let last = Value::Array(vec![Value::Nil, Value::Error("ERR x".into())]);
        assert_eq!(values[3], last);
    }

    #[test]
    fn hostile_replies_take_no_memory_and_no_stack() {
        let end = |bytes: &[u8]| End::default().find(bytes);
        assert_eq!(end(b"*2147483647\r\n"), Ok(None));
        assert_eq!(end(b"$9223372036854775807\r\n"), Err(Malformed));
        assert_eq!(end(&b"*1\r\n".repeat(1_000_000)), Err(Malformed));
        assert_eq!(end(&[b'+'; LINE_BYTES_MAX]), Err(Malformed));
        assert_eq!(end(b"*0\r\n*0\r\n"), Ok(Some(4)));
        assert_eq!(parse(b"*2147483647\r\n"), Ok(None));
        assert_eq!(parse(b"$9223372036854775807\r\n"), Err(Malformed));
        assert_eq!(parse(&b"*1\r\n".repeat(1_000_000)), Err(Malformed));
        assert_eq!(parse(b"HTTP/1.1 400 Bad Request\r\n"), Err(Malformed));
        assert_eq!(parse(b":1x\r\n"), Err(Malformed));
        assert_eq!(
            parse(&vec![b'+'; ADMIN_REPLY_BYTES_MAX + 1]),
            Err(Malformed)
        );
    }

    #[test]
    fn commands_are_written_as_the_protocol_wants_them() {
        assert_eq!(
            command(&["SET", "k", ""]),
            b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$0\r\n\r\n"
        );
        assert_eq!(line('-', "ERR a\r\nb"), b"-ERR a  b\r\n");
    }
}
