//! Prepares the head of a request: refuses it if it is ambiguous, strips hop-by-hop headers, and
//! replaces the headers that the gateway vouches for.
//!
//! A server and its clients know the gateway and the server by different names, so `addresses`
//! translates the headers that contain absolute URLs.

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Uri, Version};
use lockd_fence::refusal::Refusal;
use lockd_origin::TICKET_HEADER;

use super::addresses::{self, OwnName};
use super::failure::NotDone;
use crate::path::{self, Reading, Unclear};

/// Hop-by-hop headers, which are regenerated for the next hop.
const ONE_HOP: [&str; 11] = [
    "connection",
    "content-length",
    "expect",
    "http2-settings",
    "keep-alive",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The values allowed in `Connection`.
const CONNECTION_OPTIONS: [&str; 6] = [
    "close",
    "keep-alive",
    "http2-settings",
    "te",
    "trailer",
    "upgrade",
];

/// Headers that make some servers act differently from the method and path. Apache treats `New-uri`
/// as a missing `Destination`, and `Destination-Account` makes Swift copy to another account.
/// Object stores rename the object in a header or all objects under the path's prefix, unpack an
/// archive next to itself, or assemble a file from separately named chunks.
const REROUTING: [&str; 16] = [
    "destination-account",
    "new-uri",
    "oc-chunked",
    "x-amz-meta-snowball-auto-extract",
    "x-amz-rename-source",
    "x-bce-rename-key",
    "x-cos-rename-source",
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
    "x-ms-file-rename-source",
    "x-ms-source-container-name",
    "x-original-url",
    "x-oss-rename-source",
    "x-rewrite-url",
    "x-wasabi-prefix",
];

/// The version segment in the paths of Swift-compatible object stores. It comes first, or after a
/// prefix.
const SWIFT_VERSIONS: [&str; 2] = ["v1", "v1.0"];

/// The header that names a second path that a WebDAV request writes.
const DESTINATION: HeaderName = HeaderName::from_static("destination");

/// The header with the source path of a rename in Azure Data Lake: `/files/a`, perhaps with a
/// signature after a `?`. Other rename headers are refused, because their meaning also depends on
/// the host.
const RENAME_SOURCE: HeaderName = HeaderName::from_static("x-ms-rename-source");

/// Headers that are refused when spelt with `_` for `-`, because only some servers equate the two.
const NO_UNDERSCORE: [&str; 6] = [
    TICKET_HEADER,
    "content-length",
    "destination",
    "host",
    "transfer-encoding",
    "x-ms-rename-source",
];

/// Refuses a request, read or write, that a server could interpret differently from the gateway.
pub(super) fn check(head: &Parts, writes: bool) -> Result<(), NotDone> {
    if head.method == Method::CONNECT {
        return Err(NotDone::bad_request(
            "the gateway does not support the method CONNECT",
        ));
    }
    if head.uri.authority().is_some() || !head.uri.path().starts_with('/') {
        return Err(NotDone::bad_request(
            "the request's target must be a path, as in /orders/42",
        ));
    }
    let hosts = head.headers.get_all(header::HOST).iter().count();
    if hosts > 1 || (hosts == 0 && head.version == Version::HTTP_11) {
        return Err(NotDone::bad_request(
            "the request must have exactly one Host header",
        ));
    }
    if writes && head.headers.contains_key(header::UPGRADE) {
        return Err(NotDone::bad_request(
            "a write must not have an Upgrade header; remove it",
        ));
    }
    let codings = head.headers.get_all(header::TRANSFER_ENCODING).iter();
    if !codings.eq(["chunked"]) && head.headers.contains_key(header::TRANSFER_ENCODING) {
        return Err(NotDone::bad_request(
            "the gateway supports only Transfer-Encoding: chunked",
        ));
    }
    for name in head.headers.keys() {
        let name = name.as_str();
        let read_as = name.replace('_', "-");
        if REROUTING.contains(&read_as.as_str()) {
            return Err(NotDone::bad_request(format!(
                "the header {name} is refused, because it can override the request's method or \
                 target; remove it"
            )));
        }
        if name.contains('_') && NO_UNDERSCORE.contains(&read_as.as_str()) {
            return Err(NotDone::bad_request(format!(
                "the header {name} is refused, because some servers read '_' as '-'; write it with \
                 '-'"
            )));
        }
    }
    for option in connection_options(&head.headers) {
        if !CONNECTION_OPTIONS.contains(&option.to_ascii_lowercase().as_str()) {
            return Err(NotDone::bad_request(format!(
                "the Connection header names {option:?}, which is not a hop-by-hop option; remove \
                 it there"
            )));
        }
    }
    Ok(())
}

fn connection_options(headers: &HeaderMap) -> impl Iterator<Item = String> {
    headers
        .get_all(header::CONNECTION)
        .iter()
        .flat_map(|value| {
            let text = String::from_utf8_lossy(value.as_bytes()).into_owned();
            let options: Vec<_> = text.split(',').map(|o| o.trim().to_owned()).collect();
            options
        })
        .filter(|option| !option.is_empty())
}

/// Returns the request's ticket header, if any. Refuses duplicates, because different readers could
/// pick different ones.
pub(super) fn tickets(headers: &HeaderMap) -> Result<Option<&HeaderValue>, Refusal> {
    let mut presented = headers.get_all(TICKET_HEADER).iter();
    match (presented.next(), presented.next()) {
        (_, Some(_)) => Err(Refusal::Misplaced(
            "the request has more than one Fencing-Token header",
        )),
        (value, None) => Ok(value.filter(|value| !value.is_empty())),
    }
}

/// Returns every path that a write changes: its own, WebDAV's `Destination`, and the source of a
/// rename.
pub(super) fn written(head: &Parts) -> Result<Vec<Reading>, NotDone> {
    let read = |what: &str, path: &str| {
        path::read(path).map_err(|error| {
            NotDone::bad_request(format!("the {what} {path:?} is ambiguous: {error}"))
        })
    };
    let own = read("path", head.uri.path())?;
    let destination = destination(head)?.map(|to| read("Destination", &to.path));
    let destination = destination.transpose()?;
    let mut written = match &destination {
        Some(to) if head.method.as_str() == "COPY" => in_account(&own, to),
        _ => Vec::new(),
    };
    written.push(own);
    written.extend(destination);
    for source in head.headers.get_all(&RENAME_SOURCE) {
        let source = String::from_utf8_lossy(source.as_bytes());
        let path = source.split('?').next().unwrap_or_default();
        written.push(read("x-ms-rename-source", path)?);
    }
    Ok(written)
}

/// Returns the paths that a Swift-compatible object store would write for a `COPY`. These stores
/// resolve `Destination` below the account: copying `/v1/shop/a` to `/b/c` writes `/v1/shop/b/c`,
/// or `/v1/b/c` if their paths have no account. A destination that begins like the request's own
/// path is treated as a full path.
fn in_account(own: &Reading, destination: &Reading) -> Vec<Reading> {
    let (own, beginning) = match own {
        Reading::Clear(names) => (names, None),
        Reading::Unclear(unclear) => (&unclear.names, Some(&unclear.beginning)),
    };
    let is_version = |name: &String| SWIFT_VERSIONS.contains(&name.as_str());
    let Some(version) = own.iter().position(is_version) else {
        return Vec::new();
    };
    let (Reading::Clear(names) | Reading::Unclear(Unclear { names, .. })) = destination;
    let beginning_of_own = own.get(..=version).unwrap_or(own);
    if names.starts_with(beginning_of_own) {
        return Vec::new();
    }
    let below = |account: usize| match (own.get(..account), beginning, destination) {
        (Some(account), _, Reading::Clear(names)) => {
            Some(Reading::Clear([account, names].concat()))
        }
        (Some(account), _, Reading::Unclear(Unclear { names, beginning })) => {
            Some(Reading::Unclear(Unclear {
                names: [account, names].concat(),
                beginning: beginning.clone(),
            }))
        }
        // The Swift account name in the request's own path is ambiguous, so the destination is
        // ambiguous too.
        (None, Some(beginning), _) => Some(Reading::Unclear(Unclear {
            names: own.clone(),
            beginning: beginning.clone(),
        })),
        (None, None, _) => None,
    };
    [version + 1, version + 2]
        .into_iter()
        .filter_map(below)
        .collect()
}

/// The target of a `COPY` or `MOVE`.
struct Destination {
    path: String,
    /// Whether the target was an absolute URL, as WebDAV requires.
    is_whole: bool,
}

/// Parses the `Destination` header, which must name this same server.
fn destination(head: &Parts) -> Result<Option<Destination>, NotDone> {
    let mut values = head.headers.get_all(&DESTINATION).iter();
    let (Some(value), None) = (values.next(), values.next()) else {
        return match head.headers.contains_key(&DESTINATION) {
            true => Err(NotDone::bad_request(
                "the request has more than one Destination header; send only one",
            )),
            false => Ok(None),
        };
    };
    let wrong = || {
        let what = "the Destination header must be a path on this server, without '?'";
        NotDone::bad_request(what)
    };
    let text = value.to_str().map_err(|_| wrong())?;
    if text.contains(['?', '#']) {
        return Err(wrong());
    }
    if text.starts_with('/') {
        return Ok(Some(Destination {
            path: text.to_owned(),
            is_whole: false,
        }));
    }
    let uri: Uri = text.parse().map_err(|_| wrong())?;
    let here = head.headers.get(header::HOST).map(HeaderValue::as_bytes);
    match uri.authority() {
        Some(authority) if Some(authority.as_str().as_bytes()) == here => Ok(Some(Destination {
            path: uri.path().to_owned(),
            is_whole: true,
        })),
        _ => Err(wrong()),
    }
}

/// The settings for rewriting a request for the server.
pub(super) struct Forwarding<'a> {
    /// The server's own host name, which replaces the client's `Host` header unless that one is
    /// forwarded unchanged.
    pub(super) server: &'a OwnName,
    /// Host names that are forwarded unchanged.
    pub(super) hosts: &'a [String],
    /// Whether the server checks tickets itself.
    pub(super) tickets: bool,
}

impl Forwarding<'_> {
    /// Rewrites a client's request head for the server.
    pub(super) fn apply(&self, head: &mut Parts) -> Result<(), NotDone> {
        let client = head.headers.get(header::HOST).cloned();
        let is_passed = |host: &HeaderValue| self.hosts.iter().any(|name| host == name.as_str());
        let passed = client.clone().filter(is_passed);
        let host = passed.unwrap_or_else(|| self.server.authority().clone());
        let origin = self.server.origin(&host);
        // Keep the client's form: WebDAV requires an absolute URL, an object store a path.
        if let Some(to) = destination(head)?.filter(|to| to.is_whole) {
            let value = HeaderValue::from_bytes(&[origin.as_slice(), to.path.as_bytes()].concat());
            let value = value
                .map_err(|_| NotDone::bad_request("the Destination header is not a valid path"))?;
            head.headers.insert(DESTINATION, value);
        }
        if let Some(client) = client {
            addresses::to_server(&mut head.headers, &client, &origin);
        }
        let framing = framing(&head.headers);
        for name in ONE_HOP {
            head.headers.remove(name);
        }
        head.headers.extend(framing);
        if !self.tickets {
            head.headers.remove(TICKET_HEADER);
        }
        head.headers.insert(header::HOST, host);
        head.version = Version::HTTP_11;
        Ok(())
    }
}

/// Returns the framing header for the cases in which hyper would send none: an empty body (some
/// servers require a length), and a `GET` with a body.
fn framing(headers: &HeaderMap) -> Option<(HeaderName, HeaderValue)> {
    if headers.contains_key(header::TRANSFER_ENCODING) {
        let chunked = HeaderValue::from_static("chunked");
        return Some((header::TRANSFER_ENCODING, chunked));
    }
    let length = headers.get(header::CONTENT_LENGTH)?;
    (length == "0").then(|| (header::CONTENT_LENGTH, length.clone()))
}

/// Removes hop-by-hop headers from a response, and rewrites its URLs to point at the gateway. Drops
/// `Content-Length` if the response was chunked (RFC 9112, section 6.3).
pub(super) fn clean_answer(headers: &mut HeaderMap, server: &OwnName) {
    addresses::to_client(headers, server);
    if headers.contains_key(header::TRANSFER_ENCODING) {
        headers.remove(header::CONTENT_LENGTH);
    }
    let named: Vec<_> = connection_options(headers).collect();
    for name in named {
        if !name.eq_ignore_ascii_case("content-length") {
            headers.remove(name.as_str());
        }
    }
    for name in ONE_HOP {
        if name != "content-length" {
            headers.remove(name);
        }
    }
}

#[cfg(test)]
mod tests {
    use hyper::Request;

    use super::*;

    fn head(method: &str, target: &str, headers: &[(&str, &str)]) -> Parts {
        let mut request = Request::builder().method(method).uri(target);
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        request.body(()).unwrap().into_parts().0
    }

    fn is_taken(method: &str, target: &str, headers: &[(&str, &str)]) -> bool {
        check(&head(method, target, headers), method != "GET").is_ok()
    }

    #[test]
    fn a_head_that_could_be_another_request_is_refused() {
        let host = ("host", "g");
        assert!(is_taken("PUT", "/a", &[host, ("connection", "close, TE")]));
        assert!(!is_taken("PUT", "/a", &[]));
        assert!(!is_taken("PUT", "/a", &[host, host]));
        assert!(!is_taken("PUT", "http://g/a", &[host]));
        assert!(!is_taken("CONNECT", "g:80", &[host]));
        assert!(!is_taken("OPTIONS", "*", &[host]));
        for (name, value) in [
            ("connection", "fencing-token"),
            ("connection", "close, Fencing-Token"),
            ("connection", "if-match"),
            ("upgrade", "h2c"),
            ("x-http-method-override", "DELETE"),
            ("x-original-url", "/orders/42"),
            ("new-uri", "/orders/42"),
            ("destination-account", "orders"),
            ("oc-chunked", "1"),
            ("x-amz-meta-snowball-auto-extract", "true"),
            ("x-amz-rename-source", "orders/42"),
            ("x-bce-rename-key", "orders/42"),
            ("x-cos-rename-source", "/orders/42"),
            ("x-ms-file-rename-source", "http://g/orders/42"),
            ("x-ms-source-container-name", "orders"),
            ("x-oss-rename-source", "orders/42"),
            ("x-wasabi-prefix", "true"),
            ("fencing_token", "lk1.x"),
            ("transfer_encoding", "chunked"),
            ("x_original_url", "/orders/42"),
            ("x_http_method", "DELETE"),
            ("transfer-encoding", "gzip, chunked"),
        ] {
            assert!(
                !is_taken("PUT", "/a", &[host, (name, value)]),
                "{name}: {value}"
            );
        }
        // A read request may have an `Upgrade` header, which the gateway does not forward.
        assert!(is_taken("GET", "/a", &[host, ("upgrade", "h2c")]));
    }

    #[test]
    fn duplicate_ticket_headers_are_refused() {
        let one = head("PUT", "/a", &[("fencing-token", "a b")]);
        assert_eq!(tickets(&one.headers).unwrap().unwrap(), "a b");
        let two = head(
            "PUT",
            "/a",
            &[("fencing-token", "a"), ("Fencing-Token", "b")],
        );
        assert_eq!(tickets(&two.headers).unwrap_err().code(), "FN005");
        assert_eq!(
            tickets(&head("PUT", "/a", &[("fencing-token", "")]).headers),
            Ok(None)
        );
    }

    #[test]
    fn a_destination_counts_as_a_written_path() {
        let to = |destination: &str| {
            let headers = [("host", "g:80"), ("destination", destination)];
            written(&head("MOVE", "/a", &headers))
        };
        let clear = |names: &[&str]| {
            let names = names.iter().map(|&name| name.to_owned());
            Reading::Clear(names.collect())
        };
        assert_eq!(to("/b/c").unwrap(), [clear(&["a"]), clear(&["b", "c"])]);
        assert_eq!(to("http://g:80/b").unwrap(), [clear(&["a"]), clear(&["b"])]);
        for other in [
            "http://h/b",
            "/x/../b",
            "b",
            "/b?c",
            "//b",
            "http://g:80/b#c",
            "/\u{e9}",
        ] {
            assert!(to(other).is_err(), "{other}");
        }
        let copied = |from: &str, to: &str| {
            let head = head("COPY", from, &[("host", "g"), ("destination", to)]);
            let written = written(&head).unwrap();
            let in_words = |reading: &Reading| match reading {
                Reading::Clear(names) => names.join("/"),
                Reading::Unclear(of) => format!("{}/{}..", of.names.join("/"), of.beginning),
            };
            written.iter().map(in_words).collect::<Vec<_>>()
        };
        assert_eq!(copied("/a", "/b/c"), ["a", "b/c"]);
        assert_eq!(
            copied("/v1/shop/a", "/b/c"),
            ["v1/b/c", "v1/shop/b/c", "v1/shop/a", "b/c"]
        );
        assert_eq!(copied("/v1/a", "/v1/b"), ["v1/a", "v1/b"]);
        assert_eq!(copied("/dav/v1/a", "/dav/v1/b"), ["dav/v1/a", "dav/v1/b"]);
        // A segment `v1` in a copy's destination is not taken for Swift's API version.
        assert_eq!(
            copied("/v1/shop/a", "/b/v1"),
            ["v1/b/v1", "v1/shop/b/v1", "v1/shop/a", "b/v1"]
        );
        assert_eq!(
            copied("/v1.0/shop/a", "/v1/c"),
            ["v1.0/v1/c", "v1.0/shop/v1/c", "v1.0/shop/a", "v1/c"]
        );
        assert_eq!(
            copied("/v1/shop%2fa/x", "/b%25/c"),
            ["v1/b..", "v1/shop..", "v1/shop..", "/b.."]
        );
        let twice = [("host", "g"), ("destination", "/b"), ("destination", "/c")];
        assert!(written(&head("COPY", "/a", &twice)).is_err());
    }

    #[test]
    fn a_rename_source_counts_as_a_written_path() {
        let renamed = |sources: &[&str]| {
            let sources = sources.iter().map(|from| ("x-ms-rename-source", *from));
            let headers: Vec<_> = [("host", "g")].into_iter().chain(sources).collect();
            written(&head("PUT", "/files/b", &headers)).map_err(|error| format!("{error:?}"))
        };
        let clear = |name: &str| Reading::Clear(vec!["files".into(), name.into()]);
        assert_eq!(renamed(&["/files/a"]).unwrap(), [clear("b"), clear("a")]);
        let both = renamed(&["/files/a%20b?sig=x%2Fy", "/files/c"]);
        assert_eq!(both.unwrap(), [clear("b"), clear("a b"), clear("c")]);
        for wrong in [
            "files/a",
            "http://g/files/a",
            "/x/../files/a",
            "/\u{e9}",
            "",
        ] {
            assert!(renamed(&[wrong]).is_err(), "{wrong}");
        }
        // The signature in a signed URL must not leak into an error, and from there into a log.
        let error = renamed(&["files/a?sig=secret"]).unwrap_err();
        assert!(!error.contains("secret"), "{error}");
    }

    #[test]
    fn hop_by_hop_headers_and_tickets_are_stripped() {
        let headers = [
            ("host", "g"),
            ("connection", "close, te"),
            ("te", "trailers"),
            ("transfer-encoding", "chunked"),
            ("content-length", "3"),
            ("fencing-token", "lk1.x"),
            ("if-match", "\"1\""),
            ("destination", "http://g/b"),
        ];
        let server = OwnName::new("http", HeaderValue::from_static("server:9000"));
        let apply = |hosts: &[String], tickets| {
            let mut head = head("COPY", "/a?x=1", &headers);
            let forwarding = Forwarding {
                server: &server,
                hosts,
                tickets,
            };
            forwarding.apply(&mut head).unwrap();
            head.headers
        };
        let sent = apply(&[], false);
        assert_eq!(sent.len(), 4, "{sent:?}");
        assert_eq!(sent["transfer-encoding"], "chunked");
        assert_eq!(sent["host"], "server:9000");
        assert_eq!(
            (&sent["if-match"], &sent["destination"]),
            (
                &HeaderValue::from_static("\"1\""),
                &HeaderValue::from_static("http://server:9000/b"),
            )
        );
        let sent = apply(&["g".into()], true);
        assert_eq!(sent["destination"], "http://g/b");
        assert_eq!((sent["host"].as_bytes(), sent.len()), (&b"g"[..], 5));
    }

    #[test]
    fn a_zero_content_length_is_forwarded() {
        let framing = |name, value| {
            let head = head("PUT", "/a", &[(name, value)]);
            super::framing(&head.headers).map(|(name, _)| name)
        };
        let length = "content-length";
        assert_eq!(framing(length, "0"), Some(header::CONTENT_LENGTH));
        assert_eq!(framing(length, "3"), None);
    }

    #[test]
    fn hop_by_hop_response_headers_are_stripped() {
        let left = |encoding: &'static str| {
            let mut headers = HeaderMap::new();
            for (name, value) in [
                ("connection", "x-internal, content-length"),
                ("x-internal", "1"),
                (encoding, "chunked"),
                ("content-length", "3"),
                ("etag", "\"1\""),
            ] {
                headers.insert(name, HeaderValue::from_static(value));
            }
            let server = OwnName::new("http", HeaderValue::from_static("server"));
            clean_answer(&mut headers, &server);
            let mut left: Vec<_> = headers.keys().map(ToString::to_string).collect();
            left.sort_unstable();
            left
        };
        assert_eq!(left("te"), ["content-length", "etag"]);
        assert_eq!(left("transfer-encoding"), ["etag"]);
    }
}
