//! The few messages of PostgreSQL's protocol that the gateway builds or parses. All others are
//! relayed by length and never inspected.

use std::ops::Range;

use gateway_core::admission::login;
use gateway_core::telemetry;
use lockd_fence::refusal::Refusal;

/// Bytes of a message's type and length.
pub const HEADER_BYTES: usize = 5;

/// Longest name of a role, statement, portal or column, bytes. The server truncates longer ones.
pub(crate) const NAME_BYTES_MAX: usize = 63;

/// The types of a client's messages.
pub mod frontend {
    pub const BIND: u8 = b'B';
    pub const CLOSE: u8 = b'C';
    pub const COPY_DATA: u8 = b'd';
    pub const COPY_DONE: u8 = b'c';
    pub const COPY_FAIL: u8 = b'f';
    pub(crate) const DESCRIBE: u8 = b'D';
    pub const EXECUTE: u8 = b'E';
    pub(crate) const FLUSH: u8 = b'H';
    pub const FUNCTION_CALL: u8 = b'F';
    pub const PARSE: u8 = b'P';
    pub const QUERY: u8 = b'Q';
    pub const SYNC: u8 = b'S';
    pub(crate) const TERMINATE: u8 = b'X';
}

/// The types of a server's messages.
pub mod backend {
    pub(crate) const BACKEND_KEY: u8 = b'K';
    pub const BIND_COMPLETE: u8 = b'2';
    pub const CLOSE_COMPLETE: u8 = b'3';
    pub const COMMAND_COMPLETE: u8 = b'C';
    pub const COPY_IN: u8 = b'G';
    pub(crate) const DATA_ROW: u8 = b'D';
    pub const EMPTY_QUERY: u8 = b'I';
    pub const ERROR: u8 = b'E';
    pub(crate) const NO_DATA: u8 = b'n';
    pub(crate) const NOTICE: u8 = b'N';
    pub(crate) const NOTIFICATION: u8 = b'A';
    pub(crate) const PARAMETER_DESCRIPTION: u8 = b't';
    pub const PARAMETER_STATUS: u8 = b'S';
    pub const PARSE_COMPLETE: u8 = b'1';
    pub const PORTAL_SUSPENDED: u8 = b's';
    pub const READY_FOR_QUERY: u8 = b'Z';
    pub const ROW_DESCRIPTION: u8 = b'T';
}

/// A message's type and its whole length in bytes, header included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) kind: u8,
    pub(crate) total: usize,
}

/// The error for a header whose length field no valid message can have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a PostgreSQL protocol message of type {0} has an impossible length")]
pub(crate) struct BadLength(pub(crate) u8);

/// Reads the header at the beginning of `bytes`, if it is complete.
pub(crate) fn header(bytes: &[u8]) -> Result<Option<Header>, BadLength> {
    let Some(&[kind, a, b, c, d]) = bytes.first_chunk::<HEADER_BYTES>() else {
        return Ok(None);
    };
    let length = i32::from_be_bytes([a, b, c, d]);
    match usize::try_from(length) {
        Ok(length) if length >= 4 => Ok(Some(Header {
            kind,
            total: length + 1,
        })),
        _ => Err(BadLength(kind)),
    }
}

pub fn message(kind: u8, body: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_BYTES + body.len());
    bytes.push(kind);
    let length = u32::try_from(body.len() + 4).unwrap_or(u32::MAX);
    bytes.extend_from_slice(&length.to_be_bytes());
    bytes.extend_from_slice(body);
    bytes
}

/// Builds a ReadyForQuery message that reports no open transaction.
pub(crate) fn ready() -> Vec<u8> {
    message(backend::READY_FOR_QUERY, b"I")
}

pub(crate) fn command_complete(tag: &str) -> Vec<u8> {
    message(backend::COMMAND_COMPLETE, &[tag.as_bytes(), b"\0"].concat())
}

/// Encodes the ErrorResponse with which the gateway ends a session. The server raises all other
/// errors, so that its transaction fails too.
pub(crate) fn fatal(code: &str, text: &str, detail: Option<&str>, hint: Option<&str>) -> Vec<u8> {
    let fields = [
        (b'S', Some("FATAL")),
        (b'V', Some("FATAL")),
        (b'C', Some(code)),
        (b'M', Some(text)),
        (b'D', detail),
        (b'H', hint),
        (b'R', Some("gateway")),
    ];
    let mut body = Vec::with_capacity(256);
    for (field, value) in fields {
        let Some(value) = value else { continue };
        body.push(field);
        body.extend(value.bytes().filter(|&b| b != 0));
        body.push(0);
    }
    body.push(0);
    message(backend::ERROR, &body)
}

/// Encodes a refusal of the fence as an ErrorResponse.
pub(crate) fn refusal(refusal: &Refusal) -> Vec<u8> {
    fatal(
        refusal.code(),
        &refusal.with_code(),
        refusal.detail().as_deref(),
        Some(refusal.hint()),
    )
}

/// Encodes the refusal of a login under a lock.
pub(crate) fn login_refusal(refusal: &Refusal) -> Vec<u8> {
    let (code, (text, hint)) = (refusal.code(), login::explain(refusal));
    let (text, detail) = (format!("{text} ({code})"), refusal.detail());
    fatal(code, &text, detail.as_deref(), Some(hint))
}

/// Returns whether the fields of an ErrorResponse announce the end of the session.
pub(crate) fn is_fatal(fields: &[u8]) -> bool {
    // A server may translate the severity in `S`, and a pooler may omit the untranslated `V`.
    let mut fields = fields.split(|&b| b == 0);
    fields.any(|field| matches!(field, b"VFATAL" | b"VPANIC" | b"SFATAL" | b"SPANIC"))
}

/// Returns one field of an ErrorResponse, or nothing if it is missing.
pub fn error_field(fields: &[u8], name: u8) -> &[u8] {
    let mut fields = fields.split(|&b| b == 0);
    fields
        .find_map(|it| it.strip_prefix(&[name]))
        .unwrap_or_default()
}

/// A refusal of the fence that the server has sent to a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Refused {
    code: String,
    resource: String,
    lock: String,
    text: String,
}

impl Refused {
    /// Reads the fields of an ErrorResponse, if it is one of the fence's.
    pub(crate) fn read(mut fields: &[u8]) -> Option<Refused> {
        let mut refused = Refused::default();
        while let Some((field, rest)) = c_string(fields).filter(|(field, _)| !field.is_empty()) {
            fields = rest;
            let (kind, value) = field.split_first()?;
            if *kind == b'C' && !value.starts_with(b"FN") {
                return None;
            }
            let text = || String::from_utf8_lossy(value).into_owned();
            match kind {
                b'C' => refused.code = text(),
                b'M' => refused.text = text(),
                b'D' => refused.lock = lock_in(&text()),
                b's' => refused.resource = text() + ".",
                b't' => refused.resource += &text(),
                _ => {}
            }
        }
        Some(refused).filter(|refused| !refused.code.is_empty())
    }

    pub(crate) fn as_refusal(&self) -> telemetry::Refused<'_> {
        telemetry::Refused {
            code: &self.code,
            resource: &self.resource,
            lock: &self.lock,
            text: &self.text,
        }
    }
}

/// Extracts the lock from a refusal's detail: see [`Refusal::detail`].
fn lock_in(detail: &str) -> String {
    let rest = detail.strip_prefix("lock=").unwrap_or_default();
    let end = rest.rfind(" token_shown=").unwrap_or(rest.len());
    rest.get(..end).unwrap_or_default().to_owned()
}

/// Builds the replacement for a refused statement. The server raises the refusal itself, so that
/// its transaction state and the number of its answers match the client's expectations.
pub(crate) fn raising(code: &str, text: &str, detail: Option<&str>, hint: &str) -> String {
    do_block(&raise(code, text, detail, hint))
}

/// Builds a PL/pgSQL `RAISE` statement.
pub(crate) fn raise(code: &str, text: &str, detail: Option<&str>, hint: &str) -> String {
    let mut body = format!("RAISE EXCEPTION USING ERRCODE = {}", literal(code));
    for (option, value) in [
        ("MESSAGE", Some(text)),
        ("DETAIL", detail),
        ("HINT", Some(hint)),
    ] {
        if let Some(value) = value {
            body.push_str(&format!(", {option} = {}", literal(value)));
        }
    }
    body
}

fn do_block(statement: &str) -> String {
    let body = format!("BEGIN {statement}; END");
    let mut tag = "$gateway$".to_owned();
    while body.contains(&tag) {
        tag.insert(1, 'x');
    }
    format!("DO {tag}{body}{tag}")
}

/// Builds a statement that raises a refusal of the fence.
pub(crate) fn raising_refusal(refusal: &Refusal) -> String {
    do_block(&raise_refusal(refusal))
}

/// Builds a statement that runs a PL/pgSQL `RAISE` if an SQL condition holds.
pub(crate) fn raising_if(condition: &str, raise: &str) -> String {
    do_block(&format!("IF {condition} THEN {raise}; END IF"))
}

/// Builds the PL/pgSQL `RAISE` statement for a refusal of the fence.
pub(crate) fn raise_refusal(refusal: &Refusal) -> String {
    raise(
        refusal.code(),
        &refusal.with_code(),
        refusal.detail().as_deref(),
        refusal.hint(),
    )
}

/// Quotes a string constant so that no session setting changes its meaning.
fn literal(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 8);
    quoted.push_str("E'");
    for character in text.chars().filter(|&c| c != '\0') {
        match character {
            '\'' => quoted.push_str("''"),
            '\\' => quoted.push_str("\\\\"),
            other => quoted.push(other),
        }
    }
    quoted.push('\'');
    quoted
}

pub(crate) fn query(text: &str) -> Vec<u8> {
    let mut body = Vec::with_capacity(text.len() + 1);
    body.extend_from_slice(text.as_bytes());
    body.push(0);
    message(frontend::QUERY, &body)
}

/// Builds a Parse that declares no parameter types.
pub fn parse(name: &[u8], text: &[u8]) -> Vec<u8> {
    message(frontend::PARSE, &[name, b"\0", text, &[0; 3]].concat())
}

/// Builds a Bind with parameters and results in the text format.
pub fn bind(portal: &[u8], statement: &[u8], values: &[&str]) -> Vec<u8> {
    let mut body = [portal, b"\0", statement, &[0; 3]].concat();
    body.extend(
        u16::try_from(values.len())
            .unwrap_or(u16::MAX)
            .to_be_bytes(),
    );
    for value in values {
        body.extend(u32::try_from(value.len()).unwrap_or(u32::MAX).to_be_bytes());
        body.extend(value.as_bytes());
    }
    body.extend([0; 2]);
    message(frontend::BIND, &body)
}

/// Builds an Execute without a row limit.
pub fn execute(portal: &[u8]) -> Vec<u8> {
    message(frontend::EXECUTE, &[portal, &[0; 5]].concat())
}

/// Builds a Close for a prepared statement, which need not exist.
pub fn close_statement(name: &[u8]) -> Vec<u8> {
    message(frontend::CLOSE, &[b"S", name, b"\0"].concat())
}

/// Builds a Close for a portal, which need not exist.
pub fn close_portal(name: &[u8]) -> Vec<u8> {
    message(frontend::CLOSE, &[b"P", name, b"\0"].concat())
}

/// Returns the complete values in the body of a Bind. A null is returned as an empty value.
pub fn bound_values(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    bound_ranges(body).filter_map(|range| body.get(range))
}

/// Returns the positions of the values in the body of a Bind, as far as they are complete.
pub(crate) fn bound_ranges(body: &[u8]) -> impl Iterator<Item = Range<usize>> {
    let count = |bytes: &[u8]| {
        let number = bytes.first_chunk::<2>().copied();
        number.map_or(0, |number| usize::from(u16::from_be_bytes(number)))
    };
    let named = c_string(body).and_then(|(_portal, rest)| c_string(rest));
    let formats = named.map_or(&[][..], |(_statement, rest)| rest);
    let values = formats.get(2 + 2 * count(formats)..).unwrap_or_default();
    let mut rest = values.get(2..).unwrap_or_default();
    let next = move |_| {
        let (length, after) = rest.split_first_chunk::<4>()?;
        // A null parameter value has the length -1 and no data.
        let length = usize::try_from(i32::from_be_bytes(*length)).unwrap_or(0);
        let start = body.len() - after.len();
        rest = after.get(length..)?;
        Some(start..start + length)
    };
    (0..count(values)).map_while(next)
}

/// Returns the part of a name that the server uses.
pub fn significant(name: &[u8]) -> &[u8] {
    name.get(..NAME_BYTES_MAX).unwrap_or(name)
}

/// Splits off the text before the next zero byte.
pub fn c_string(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let end = memchr::memchr(0, bytes)?;
    Some((bytes.get(..end)?, bytes.get(end + 1..)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_must_be_complete_with_a_valid_length() {
        assert_eq!(header(b"Q\0\0\0"), Ok(None));
        assert_eq!(
            header(b"Q\0\0\0\x04rest"),
            Ok(Some(Header {
                kind: b'Q',
                total: 5
            }))
        );
        assert!(header(b"Q\0\0\0\x03").is_err());
        assert!(header(b"Q\xff\xff\xff\xff").is_err());
        assert!(header(b"Q\x7f\xff\xff\xff").is_ok());
    }

    #[test]
    fn a_truncated_bind_yields_its_complete_values() {
        let whole = b"portal\0name\0\0\x01\0\0\0\x03\0\0\0\x02ab\xff\xff\xff\xff\0\0\0\x01c\0\0";
        let values: Vec<_> = bound_values(whole).collect();
        assert_eq!(values, [&b"ab"[..], b"", b"c"]);
        for end in 0..whole.len() {
            assert!(bound_values(&whole[..end]).count() <= 3);
        }
        assert_eq!(
            bound_values(b"\0\0\0\0\xff\xff\x7f\xff\xff\xffx").count(),
            0
        );
    }

    #[test]
    fn refusals_are_distinguished_from_other_errors() {
        let stale = Refusal::Stale {
            lock: lockd_protocol::types::LockName::new("a token_shown=b").unwrap(),
            presented: lockd_protocol::types::Token(5),
            needed: None,
        };
        let message = refusal(&stale);
        let read = Refused::read(&message[HEADER_BYTES..]).unwrap();
        assert_eq!(
            (read.code.as_str(), read.lock.as_str()),
            ("FN001", "a token_shown=b")
        );
        assert!(read.text.contains("shown with token 5"));
        let fields = b"SERROR\0CFN002\0Mno\0spublic\0torders\0\0";
        assert_eq!(Refused::read(fields).unwrap().resource, "public.orders");
        for other in [
            &b"SERROR\0C40001\0MFN001\0\0"[..],
            b"SERROR\0Mx",
            b"\0",
            b"",
        ] {
            assert_eq!(Refused::read(other), None);
        }
    }

    #[test]
    fn fatal_errors_are_recognized_in_any_language() {
        assert!(is_fatal(b"SSCHWERWIEGEND\0VFATAL\0C57P01\0\0"));
        assert!(is_fatal(b"SFATAL\0C08P01\0\0"));
        assert!(is_fatal(b"SPANIC\0VPANIC\0\0"));
        assert!(!is_fatal(b"SERROR\0VERROR\0MFATAL\0\0"));
    }

    #[test]
    fn refusal_text_cannot_escape_its_quotes() {
        let text = raising("FN001", "lock \"$gateway$'\\\"", None, "it's");
        assert!(text.starts_with("DO $xgateway$BEGIN RAISE"));
        assert!(text.ends_with("$xgateway$") && text.contains("E'lock \"$gateway$''\\\\\"'"));
    }
}
