//! The parsers of HTTP requests, fed by fuzzers: see `gateway/fuzz`.

use gateway_core::fuzz_input::Target;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Uri};
use lockd_origin::TICKET_HEADER;

use super::addresses::OwnName;
use super::head::{self, Forwarding};
use crate::path::{self, Reading, Unclear};

/// The fuzz targets of this crate, each with its name.
pub const TARGETS: [Target; 2] = [("http_head", head), ("http_path", path)];

/// Fuzzes a request path. Decoding it before splitting, or twice, must give the same segments. If
/// it contains an encoded `/` or `%`, the leading segments must still agree.
fn path(input: &[u8]) {
    let Ok(text) = std::str::from_utf8(input) else {
        return;
    };
    let names = match path::read(text) {
        Ok(Reading::Clear(names)) => names,
        Ok(Reading::Unclear(unclear)) => return begins_alike(input, &unclear),
        Err(_) => return,
    };
    assert_eq!(
        read_otherwise(input),
        names,
        "decoded first, split afterwards"
    );
    let once: String = names.iter().map(|name| format!("/{name}")).collect();
    assert_eq!(read_otherwise(once.as_bytes()), names, "decoded twice");
}

fn begins_alike(input: &[u8], unclear: &Unclear) {
    let once = read_otherwise(input);
    let joined: String = once.iter().map(|name| format!("/{name}")).collect();
    for names in [read_otherwise(joined.as_bytes()), once] {
        assert!(names.starts_with(&unclear.names), "{names:?}, {unclear:?}");
        let next = names.get(unclear.names.len()).expect("there is another");
        assert!(
            next.starts_with(&unclear.beginning),
            "{next:?}, {unclear:?}"
        );
    }
}

/// Reads a path as a careless server might: decodes all valid escapes, treats `\` as `/`, strips
/// parameters, and resolves `.` and `..`.
fn read_otherwise(path: &[u8]) -> Vec<String> {
    let mut decoded = Vec::new();
    let mut rest = path;
    while let Some((&first, tail)) = rest.split_first() {
        let digits = tail.get(..2).and_then(|two| std::str::from_utf8(two).ok());
        let byte = digits.and_then(|two| u8::from_str_radix(two, 16).ok());
        match byte.filter(|_| first == b'%') {
            Some(byte) => {
                decoded.push(byte);
                rest = tail.get(2..).unwrap_or_default();
            }
            None => {
                decoded.push(first);
                rest = tail;
            }
        }
    }
    let mut names: Vec<String> = Vec::new();
    for name in decoded.split(|byte| b"/\\".contains(byte)) {
        let name = name.split(|&byte| byte == b';').next().unwrap_or_default();
        match name {
            b"" | b"." => {}
            b".." => drop(names.pop()),
            name => names.push(String::from_utf8_lossy(name).into_owned()),
        }
    }
    names
}

/// Fuzzes the head of a write, given as lines. The forwarded head must name the same paths that
/// were checked, and contain no headers meant for the gateway.
fn head(input: &[u8]) {
    let Some(mut parts) = request(input) else {
        return;
    };
    if head::check(&parts, true).is_err() {
        return;
    }
    let (Ok(written), Ok(_)) = (head::written(&parts), head::tickets(&parts.headers)) else {
        return;
    };
    let server = OwnName::new("http", HeaderValue::from_static("server"));
    let forwarding = Forwarding {
        server: &server,
        hosts: &["passed".to_owned()],
        tickets: false,
    };
    if forwarding.apply(&mut parts).is_err() {
        return;
    }
    head::check(&parts, true).expect("what is sent could be taken again");
    assert_eq!(head::written(&parts).ok(), Some(written));
    assert!(!parts.headers.contains_key(TICKET_HEADER));
    assert!(!parts.headers.contains_key(header::CONNECTION));
    let framing = [
        (header::TRANSFER_ENCODING, "chunked"),
        (header::CONTENT_LENGTH, "0"),
    ];
    let framing = framing.map(|(name, only)| {
        let said: Vec<_> = parts.headers.get_all(name).iter().collect();
        assert!(said.is_empty() || said == [only], "{said:?}");
        said.len()
    });
    assert_ne!(framing, [1, 1], "a body ends in one way");
    let hosts: Vec<_> = parts.headers.get_all(header::HOST).iter().collect();
    assert!(hosts == ["server"] || hosts == ["passed"], "{hosts:?}");
}

/// Parses a method and a target from the first line, and headers from the rest. Skips invalid ones.
fn request(input: &[u8]) -> Option<Parts> {
    let mut lines = input.split(|&byte| byte == b'\n');
    let (method, target) = split(lines.next()?, b' ')?;
    let mut request = Request::new(());
    *request.method_mut() = Method::from_bytes(method).ok()?;
    *request.uri_mut() = Uri::try_from(target).ok()?;
    for line in lines {
        let Some((name, value)) = split(line, b':') else {
            continue;
        };
        let (name, value) = (HeaderName::from_bytes(name), HeaderValue::from_bytes(value));
        if let (Ok(name), Ok(value)) = (name, value) {
            request.headers_mut().append(name, value);
        }
    }
    Some(request.into_parts().0)
}

fn split(line: &[u8], at: u8) -> Option<(&[u8], &[u8])> {
    let end = line.iter().position(|&byte| byte == at)?;
    Some((line.get(..end)?, line.get(end + 1..)?))
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_parser_survives_its_corpus_and_mutants_of_it() {
        lockd_testbed::fuzz::replay(&super::TARGETS);
    }
}
