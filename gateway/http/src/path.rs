//! Splits a request's path into the segments that guard rules are matched with. A path that some
//! server might read in another way is refused, since a protected path could be spelled so that no
//! rule names it. The exception is a segment with an encoded `/` or `%` in it, such as
//! `@acme%2fwidget`: the part of such a path that all servers read alike may be enough to show that
//! no rule applies.

use crate::limits::{PATH_BYTES_MAX, PATH_DECODINGS_MAX};

/// The error for a URL path that servers could interpret in different ways.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Ambiguous {
    #[error("it has to begin with '/'")]
    NotAbsolute,
    #[error("it has more than {PATH_BYTES_MAX} bytes")]
    TooLong,
    #[error("it has an empty segment ('//')")]
    EmptySegment,
    #[error("it has a segment '.' or '..', plain or encoded")]
    Dots,
    #[error("a '%' is not followed by two hexadecimal digits")]
    Escape,
    #[error("it has an encoded '/' or '%', which some servers decode and others do not")]
    Encoded,
    #[error("it has a '\\', which some servers take for '/'")]
    Backslash,
    #[error("it has a ';', after which some servers ignore the rest of the segment")]
    Parameters,
    #[error("it has a control character, or one that has to be percent-encoded")]
    Character,
    #[error("it is not UTF-8")]
    NotUtf8,
}

/// The result of parsing a URL path, which all servers may or may not interpret alike.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reading {
    /// The segments of a path that every HTTP server interprets alike.
    Clear(Vec<String>),
    /// A path that HTTP servers split into segments in different ways.
    Unclear(Unclear),
}

/// A path with an encoded `/` or `%` in it, as far as all servers read it alike.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Unclear {
    pub(crate) names: Vec<String>,
    /// The prefix of the first ambiguous path segment, which is the same in every interpretation of
    /// the path.
    pub(crate) beginning: String,
}

/// Parses the path of a write.
///
/// # Errors
/// [`Ambiguous`] if not even the beginning is the same for all servers: with `..` in one of the
/// readings, the path could lead anywhere.
pub(crate) fn read(path: &str) -> Result<Reading, Ambiguous> {
    match segments(path) {
        Ok(names) => Ok(Reading::Clear(names)),
        Err(Ambiguous::Encoded) => unclear(path).map(Reading::Unclear),
        Err(ambiguous) => Err(ambiguous),
    }
}

fn unclear(path: &str) -> Result<Unclear, Ambiguous> {
    // Check that the URL path is valid apart from its encoded `/` and `%` characters.
    let others = ["%2f", "%2F", "%25"].iter();
    segments(&others.fold(path.to_owned(), |path, encoded| path.replace(encoded, "x")))?;
    let inner = path.strip_prefix('/').ok_or(Ambiguous::NotAbsolute)?;
    let inner = inner.strip_suffix('/').unwrap_or(inner);
    stays_below(inner)?;
    let mut names = Vec::new();
    for encoded in inner.split('/') {
        match segment(encoded) {
            Ok(name) => names.push(name),
            Err(Ambiguous::Encoded) => {
                let beginning = before_encoded(encoded);
                return Ok(Unclear { names, beginning });
            }
            Err(ambiguous) => return Err(ambiguous),
        }
    }
    Err(Ambiguous::Encoded)
}

/// Checks that the path has no empty, dot or otherwise ambiguous segment after any number of rounds
/// of decoding.
fn stays_below(inner: &str) -> Result<(), Ambiguous> {
    let mut text = inner.as_bytes().to_vec();
    for _ in 0..PATH_DECODINGS_MAX {
        let decoded = decoded_once(&text);
        let read = std::str::from_utf8(&decoded).map_err(|_| Ambiguous::NotUtf8)?;
        for name in read.split('/') {
            match name {
                "" => return Err(Ambiguous::EmptySegment),
                "." | ".." => return Err(Ambiguous::Dots),
                _ if name.contains('\\') => return Err(Ambiguous::Backslash),
                _ if name.contains(';') => return Err(Ambiguous::Parameters),
                _ if name.chars().any(char::is_control) => return Err(Ambiguous::Character),
                _ => {}
            }
        }
        if decoded == text {
            return Ok(());
        }
        text = decoded;
    }
    Err(Ambiguous::Encoded)
}

/// Percent-decodes once. A `%` without two hexadecimal digits stays unchanged.
fn decoded_once(text: &[u8]) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some((&first, tail)) = rest.split_first() {
        let escape = tail.split_first_chunk::<2>().filter(|_| first == b'%');
        match escape.and_then(|(digits, tail)| Some((byte_of(*digits)?, tail))) {
            Some((byte, tail)) => {
                decoded.push(byte);
                rest = tail;
            }
            None => {
                decoded.push(first);
                rest = tail;
            }
        }
    }
    decoded
}

/// Returns the decoded text before the first encoded `/` or `%`.
fn before_encoded(encoded: &str) -> String {
    let is_encoded = |at: &usize| {
        let escape = encoded.get(*at..*at + 3).unwrap_or_default();
        escape.eq_ignore_ascii_case("%2f") || escape == "%25"
    };
    let end = (0..encoded.len()).find(is_encoded).unwrap_or(0);
    let beginning = encoded.get(..end).unwrap_or_default();
    // If the prefix ends in the middle of a UTF-8 character, treat it as unknown.
    String::from_utf8(decoded_once(beginning.as_bytes())).unwrap_or_default()
}

/// Returns a path's decoded segments. One trailing `/` is ignored; the root has no segments.
///
/// # Errors
/// [`Ambiguous`] names the part that servers could read differently.
pub(crate) fn segments(path: &str) -> Result<Vec<String>, Ambiguous> {
    if path.len() > PATH_BYTES_MAX {
        return Err(Ambiguous::TooLong);
    }
    let inner = path.strip_prefix('/').ok_or(Ambiguous::NotAbsolute)?;
    if inner.is_empty() {
        return Ok(Vec::new());
    }
    let inner = inner.strip_suffix('/').unwrap_or(inner);
    inner.split('/').map(segment).collect()
}

fn segment(encoded: &str) -> Result<String, Ambiguous> {
    let mut bytes = Vec::with_capacity(encoded.len());
    let mut rest = encoded.as_bytes();
    while let Some((&first, tail)) = rest.split_first() {
        if first != b'%' {
            plain(first)?;
            bytes.push(first);
            rest = tail;
            continue;
        }
        let (digits, tail) = tail.split_first_chunk::<2>().ok_or(Ambiguous::Escape)?;
        let byte = byte_of(*digits).ok_or(Ambiguous::Escape)?;
        match byte {
            b'/' | b'%' => return Err(Ambiguous::Encoded),
            b'\\' => return Err(Ambiguous::Backslash),
            b';' => return Err(Ambiguous::Parameters),
            0..=31 | 127 => return Err(Ambiguous::Character),
            _ => bytes.push(byte),
        }
        rest = tail;
    }
    let name = String::from_utf8(bytes).map_err(|_| Ambiguous::NotUtf8)?;
    match name.as_str() {
        "" => Err(Ambiguous::EmptySegment),
        "." | ".." => Err(Ambiguous::Dots),
        _ if name.chars().any(char::is_control) => Err(Ambiguous::Character),
        _ => Ok(name),
    }
}

/// Decodes two hexadecimal digits.
fn byte_of(digits: [u8; 2]) -> Option<u8> {
    let [high, low] = digits.map(|digit| char::from(digit).to_digit(16));
    u8::try_from(high? * 16 + low?).ok()
}

/// Checks that a byte may appear in a path without encoding.
fn plain(byte: u8) -> Result<(), Ambiguous> {
    match byte {
        b'\\' => Err(Ambiguous::Backslash),
        b';' => Err(Ambiguous::Parameters),
        b'"' | b'<' | b'>' | b'^' | b'`' | b'{' | b'|' | b'}' | b'#' | b'?' => {
            Err(Ambiguous::Character)
        }
        0..=32 | 127.. => Err(Ambiguous::Character),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_is_its_decoded_names() {
        assert_eq!(segments("/orders/42").unwrap(), ["orders", "42"]);
        assert_eq!(segments("/orders/42/").unwrap(), ["orders", "42"]);
        assert_eq!(
            segments("/%6frders/a%20b%C3%A9").unwrap(),
            ["orders", "a bé"]
        );
        assert_eq!(
            segments("/.well-known/...").unwrap(),
            [".well-known", "..."]
        );
        assert!(segments("/").unwrap().is_empty());
    }

    #[test]
    fn ambiguous_paths_are_refused() {
        for (path, why) in [
            ("orders", Ambiguous::NotAbsolute),
            ("//orders", Ambiguous::EmptySegment),
            ("/orders//42", Ambiguous::EmptySegment),
            ("/orders/42//", Ambiguous::EmptySegment),
            ("//", Ambiguous::EmptySegment),
            ("/x/../orders/42", Ambiguous::Dots),
            ("/./orders", Ambiguous::Dots),
            ("/x/%2e%2E/orders", Ambiguous::Dots),
            ("/x/.%2e/orders", Ambiguous::Dots),
            ("/orders%2f42", Ambiguous::Encoded),
            ("/orders%5C42", Ambiguous::Backslash),
            ("/orders/%2564", Ambiguous::Encoded),
            ("/orders\\42", Ambiguous::Backslash),
            ("/orders;v=1/42", Ambiguous::Parameters),
            ("/orders%3bv=1/42", Ambiguous::Parameters),
            ("/orders/4%2", Ambiguous::Escape),
            ("/orders/%zz", Ambiguous::Escape),
            ("/orders/%+1", Ambiguous::Escape),
            ("/orders/%00", Ambiguous::Character),
            ("/orders/%0d%0a", Ambiguous::Character),
            ("/orders/%C2%85", Ambiguous::Character),
            ("/orders/é", Ambiguous::Character),
            ("/orders/#42", Ambiguous::Character),
            ("/orders/%ff", Ambiguous::NotUtf8),
            // An overlong UTF-8 encoding of '/' must be refused.
            ("/orders%c0%af42", Ambiguous::NotUtf8),
        ] {
            assert_eq!(segments(path), Err(why), "{path}");
        }
        let long = format!("/{}", "x".repeat(PATH_BYTES_MAX));
        assert_eq!(segments(&long), Err(Ambiguous::TooLong));
    }

    #[test]
    fn the_prefix_before_an_encoded_slash_is_known() {
        let unclear = |path: &str| match read(path).unwrap() {
            Reading::Unclear(Unclear { names, beginning }) => names.join("/") + "|" + &beginning,
            Reading::Clear(names) => panic!("{names:?}"),
        };
        assert_eq!(unclear("/@acme%2fwidget"), "|@acme");
        assert_eq!(unclear("/%40acme%2Fwidget/-/x%2fy"), "|@acme");
        assert_eq!(unclear("/files/50%25%20off.pdf"), "files|50");
        assert_eq!(unclear("/files/%25"), "files|");
        let plain = Reading::Clear(vec!["a".into()]);
        assert_eq!(read("/a"), Ok(plain));
    }

    #[test]
    fn a_path_that_leads_up_in_one_of_its_readings_is_refused() {
        for (path, why) in [
            ("/free%2f..%2forders", Ambiguous::Dots),
            ("/free%2f..", Ambiguous::Dots),
            ("/free/%252e%252e/orders", Ambiguous::Dots),
            ("/free/%25252e./orders", Ambiguous::Dots),
            ("/a%2fb/../c", Ambiguous::Dots),
            ("/a%2f%2fb", Ambiguous::EmptySegment),
            ("/%2forders", Ambiguous::EmptySegment),
            ("/a%2f", Ambiguous::EmptySegment),
            ("/a%2fb%255cc", Ambiguous::Backslash),
            ("/a%2fb%253bc", Ambiguous::Parameters),
            ("/a%2500", Ambiguous::Character),
            ("/a%2fb%zz", Ambiguous::Escape),
            ("/a%25ff", Ambiguous::NotUtf8),
            ("/a%252525252525252541", Ambiguous::Encoded),
        ] {
            assert_eq!(read(path), Err(why), "{path}");
        }
    }
}
