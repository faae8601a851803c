//! Reads text files as editors save them, including with a byte order mark or in UTF-16. Errors
//! name the line and the field.
//!
//! lockd's own programs read their configurations with this module; it is not part of the SDK.

mod pem;
mod secrets;

use std::borrow::Cow;
use std::io::{Error, ErrorKind, Read as _};
use std::path::Path;

use serde::de::DeserializeOwned;

pub use self::pem::{certificates, private_key, revocation_lists};
pub use self::secrets::redact;
pub use self::secrets::{IDENTITY_PREFIX, has_key_material, shown};

/// Maximum size of a configuration or certificate file. A bundle of all public certificate
/// authorities has 256 KiB.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Reads a file.
///
/// # Errors
/// If the file cannot be read, or is larger than 4 MiB.
pub fn read_bytes(path: &Path) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let file = std::fs::File::open(path)?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    match bytes.len() as u64 {
        ..=FILE_BYTES_MAX => Ok(bytes),
        _ => {
            let error = format!(
                "it has more than {FILE_BYTES_MAX} bytes, too many for a configuration, key or \
                 certificate: check the path"
            );
            Err(Error::new(ErrorKind::FileTooLarge, error))
        }
    }
}

/// Reads a text file.
///
/// # Errors
/// As [`read_bytes`], or if the file is not text.
pub fn read(path: &Path) -> std::io::Result<String> {
    let decoded = decode(&read_bytes(path)?).map(Cow::into_owned);
    decoded.map_err(|error| Error::new(ErrorKind::InvalidData, error))
}

/// Reads a PEM file, without the indentation and byte order marks that strict parsers trip over.
///
/// # Errors
/// As [`read_bytes`], or if the file is binary.
pub fn read_pem(path: &Path) -> std::io::Result<String> {
    let text = pem::plain(&read_bytes(path)?);
    text.map_err(|problem| Error::new(ErrorKind::InvalidData, format!("it {problem}")))
}

/// Decodes text according to its byte order mark, or as UTF-8 without one.
///
/// # Errors
/// A message with the first line that is not valid in that encoding.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, String> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    match text
        .find(char::REPLACEMENT_CHARACTER)
        .filter(|_| has_errors)
    {
        None => Ok(text),
        Some(at) => Err(format!(
            "line {} is not text in {}: save the file as UTF-8",
            line_at(text.as_bytes(), at),
            encoding.name()
        )),
    }
}

/// Reads TOML.
///
/// # Errors
/// A message with the line, the field, the problem, and often a remedy. It omits the value of a
/// field that may be a secret.
pub fn parse<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    toml::from_str(text).map_err(|error| describe(text, &error))
}

/// Returns the message of [`parse`] for an error in any part of `text`.
#[must_use]
pub fn describe(text: &str, error: &toml::de::Error) -> String {
    redact(&explain(text, error))
}

fn explain(text: &str, error: &toml::de::Error) -> String {
    let message = error.message().trim().replace('\n', ", ");
    let Some(start) = error.span().map(|span| span.start.min(text.len())) else {
        return message;
    };
    // Report a missing top-level TOML field without a line number, because it belongs to no line.
    if start == 0 && message.starts_with("missing field") {
        return message;
    }
    let number = line_at(text.as_bytes(), start);
    let line = text.lines().nth(number - 1).unwrap_or_default();
    let key = key_of(line);
    let place = match key {
        Some(key) => format!("line {number}, `{key}`"),
        None => format!("line {number}"),
    };
    // Under any key, a value of the wrong type may be a URL, or a table with a password.
    let quotes_secret =
        message.starts_with("invalid ") && (line.contains("://") || is_secret(line));
    let hides_value = key.is_some_and(is_secret) || quotes_secret;
    let message = match message.rfind("expected") {
        Some(at) if hides_value => message[at..].to_owned(),
        None if hides_value => "its value cannot be read".to_owned(),
        _ => message,
    };
    match remedy(line, &message) {
        Some(remedy) => format!("{place}: {message}; {remedy}"),
        None => format!("{place}: {message}"),
    }
}

/// Returns the number of the line that contains the byte offset `at`, counted from 1.
pub fn line_at(text: &[u8], at: usize) -> usize {
    1 + text.iter().take(at).filter(|byte| **byte == b'\n').count()
}

/// Returns the line number of a top-level field in TOML text.
#[must_use]
pub fn line_of(text: &str, field: &str) -> Option<usize> {
    let top = text
        .lines()
        .take_while(|line| !line.trim_start().starts_with('['));
    let at = top.map(key_of).position(|key| key == Some(field));
    at.map(|at| at + 1)
}

/// Returns the string value of a top-level field in TOML text.
#[must_use]
pub fn value_of(text: &str, field: &str) -> Option<String> {
    let fields: toml::Table = toml::from_str(text).ok()?;
    fields.get(field)?.as_str().map(str::to_owned)
}

/// Returns the key that a line of TOML assigns.
fn key_of(line: &str) -> Option<&str> {
    let key = line.split_once('=')?.0.trim();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
    (!key.is_empty() && key.chars().all(is_plain)).then_some(key)
}

/// Returns whether a configuration field may hold a secret, so that its value must not appear in a
/// message.
fn is_secret(key: &str) -> bool {
    ["password", "secret", "token", "url", "key"]
        .iter()
        .any(|word| key.contains(word))
}

fn remedy(line: &str, message: &str) -> Option<&'static str> {
    const TYPESET: &str = "\u{201c}\u{201d}\u{201e}\u{2018}\u{2019}\u{ab}\u{bb}";
    let value = line.split_once('=').map_or(line, |(_, value)| value).trim();
    if line.contains('\r') {
        Some("a line ends with a carriage return alone: save the file with Unix line ends")
    } else if value.starts_with(|c| TYPESET.contains(c)) {
        Some("write straight quotation marks, as in \"...\"")
    } else if line.contains('\u{a0}') {
        Some("there is a no-break space: write a plain one")
    } else if message.contains("escape") {
        Some("write a backslash twice, or single quotes around the value")
    } else {
        None
    }
}

/// The kind of a configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The file is a `client.toml`, the configuration of a client or an operator.
    Client,
    /// The file is a `node.toml`, the configuration of a node.
    Node,
    /// A gateway's configuration.
    Gateway,
}

impl Kind {
    /// Detects whether a configuration file is a client's, a node's or a gateway's, from the fields
    /// that are unique to each. A file with a syntax error is judged by its single lines.
    #[must_use]
    pub fn of(text: &str) -> Option<Kind> {
        // TOML does not allow a carriage return alone as a line's end.
        let text = &text.replace('\r', "\n");
        let fields = toml::from_str::<toml::Table>(text);
        let has = |field| match &fields {
            Ok(fields) => fields.contains_key(field),
            Err(_) => line_of(text, field).is_some() || text.contains(&format!("\n[[{field}]]")),
        };
        match (has("nodes"), has("member") || has("data"), has("listen")) {
            (true, false, false) => Some(Kind::Client),
            (false, true, _) => Some(Kind::Node),
            (false, false, true) => Some(Kind::Gateway),
            _ => None,
        }
    }
}

impl std::fmt::Display for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Kind::Client => "a client's configuration",
            Kind::Node => "a node's configuration",
            Kind::Gateway => "a gateway's configuration",
        })
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    const TEXT: &str = "name = \"Zoë\"\n";

    #[test]
    fn text_is_decoded_by_its_byte_order_mark() {
        let wide = |write: fn(u16) -> [u8; 2], mark: [u8; 2]| {
            let units = TEXT.encode_utf16().flat_map(write);
            mark.into_iter().chain(units).collect::<Vec<u8>>()
        };
        for bytes in [
            TEXT.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", TEXT.as_bytes()].concat(),
            wide(u16::to_le_bytes, [0xff, 0xfe]),
            wide(u16::to_be_bytes, [0xfe, 0xff]),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(TEXT));
        }
        let latin = decode(b"a = 1\nname = \"Zo\xeb\"\n");
        assert!(latin.is_err_and(|error| error.contains("line 2")));
        assert!(decode(b"\xff\xfea").is_err_and(|error| error.contains("UTF-16")));
    }

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct File {
        ca: String,
        password: Option<String>,
        port: Option<u16>,
    }

    fn problem(text: &str) -> String {
        let file: Result<File, String> = parse(text);
        file.map(|file| (file.ca, file.password, file.port))
            .expect_err("not good")
    }

    #[test]
    fn parse_error_names_line_field_and_remedy() {
        for (text, named) in [
            ("port = 1\nca = \"ca.pem\n", "line 2, `ca`"),
            ("\nca = \"C:\\certs\\ca.pem\"\n", "line 2, `ca`"),
            ("ca = \"C:\\certs\\ca.pem\"\n", "single quotes"),
            ("ca = \u{201c}ca.pem\u{201d}\n", "straight quotation marks"),
            ("ca =\u{a0}\"ca.pem\"\n", "no-break space"),
            ("ca = \"a\"\nport = \"x\"\n", "line 2, `port`"),
            ("ca = \"a\"\ncolour = 3\n", "line 2, `colour`"),
            ("port = 1\rca = \"a\"\r", "Unix line ends"),
            ("port = 3\n", "missing field `ca`"),
        ] {
            let problem = problem(text);
            assert!(problem.contains(named), "{text}: {problem}");
            assert!(!problem.contains('\n'), "{problem}");
        }
    }

    #[test]
    fn a_secret_is_not_repeated() {
        for text in [
            "ca = \"a\"\npassword = 4711\n",
            "ca = \"a\"\npassword = \"4711\\q\"\n",
            "ca = \"a\"\npassword = '4711\n",
        ] {
            let problem = problem(text);
            assert!(problem.contains("line 2, `password`"), "{problem}");
            assert!(!problem.contains("4711"), "{problem}");
        }
    }

    #[test]
    fn files_are_told_apart_by_their_fields() {
        assert_eq!(Kind::of("nodes = []\nca = \"a\""), Some(Kind::Client));
        assert_eq!(
            Kind::of("data = \"d\"\n[[member]]\nid = 1"),
            Some(Kind::Node)
        );
        assert_eq!(Kind::of("listen = \"x\"\n[cell]"), Some(Kind::Gateway));
        assert_eq!(Kind::of("ca = 1"), None);
    }

    #[test]
    fn kind_is_detected_despite_a_syntax_error() {
        for (text, kind) in [
            ("metrics = 127.0.0.1:9188\ndata = \"d\"", Kind::Node),
            ("listen = \"x\"\ndata: d\n[[member]]", Kind::Node),
            ("node = 1\rdata = \"d\"\r", Kind::Node),
            ("nodes = [a:1]", Kind::Client),
            ("listen = x\n[store]\ndata = \"d\"", Kind::Gateway),
        ] {
            assert_eq!(Kind::of(text), Some(kind), "{text}");
        }
    }
}
