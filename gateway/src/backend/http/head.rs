//! Prepares the head of a request: refuses it if it is ambiguous, strips hop-by-hop headers, and
//! replaces the headers that the gateway vouches for.
//!
//! A server and its clients know the gateway and the server by different names, so `addresses`
//! translates the headers that contain absolute URLs.

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Uri, Version};
use lockd_origin::TICKET_HEADER;

use super::addresses::{self, OwnName};
use super::failure::NotDone;
use crate::fence::refusal::Refusal;
use crate::rules::path::{self, Reading, Unclear};

/// Headers for one hop only. What they say is said anew on the next one.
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

/// What may stand in `Connection`.
const CONNECTION_OPTIONS: [&str; 6] = [
    "close",
    "keep-alive",
    "http2-settings",
    "te",
    "trailer",
    "upgrade",
];

/// By these, some servers do something else than method and path say. `New-uri` is to Apache what
/// `Destination` is, if there is none; `Destination-Account` has Swift copy to another account.
/// Object stores rename what a header names or all that begins like the path, unpack an archive
/// beside itself, or make a file of pieces with names of their own.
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

/// What the paths of object stores with the interface of Swift begin with, or go on with behind a
/// prefix.
const SWIFT_VERSIONS: [&str; 2] = ["v1", "v1.0"];

/// Where a request of WebDAV writes besides its own path.
const DESTINATION: HeaderName = HeaderName::from_static("destination");

/// What Azure Data Lake renames to the request's own path: `/files/a`, perhaps with a signature
/// behind a `?`. The other headers for that are refused, because what they name depends on the
/// host, too.
const RENAME_SOURCE: HeaderName = HeaderName::from_static("x-ms-rename-source");

/// Whose head is the same for every server.
const NO_UNDERSCORE: [&str; 6] = [
    TICKET_HEADER,
    "content-length",
    "destination",
    "host",
    "transfer-encoding",
    "x-ms-rename-source",
];

/// Checks what holds for every request. `writes` or not, a server must not find another request in
/// it than the gateway does.
pub(super) fn check(head: &Parts, writes: bool) -> Result<(), NotDone> {
    if head.method == Method::CONNECT {
        return Err(NotDone::bad_request("CONNECT is not for this gateway"));
    }
    if head.uri.authority().is_some() || !head.uri.path().starts_with('/') {
        return Err(NotDone::bad_request(
            "write the target as a path, as in /orders/42",
        ));
    }
    let hosts = head.headers.get_all(header::HOST).iter().count();
    if hosts > 1 || (hosts == 0 && head.version == Version::HTTP_11) {
        return Err(NotDone::bad_request("there has to be one header Host"));
    }
    if writes && head.headers.contains_key(header::UPGRADE) {
        return Err(NotDone::bad_request(
            "a write cannot ask for another protocol",
        ));
    }
    let codings = head.headers.get_all(header::TRANSFER_ENCODING).iter();
    if !codings.eq(["chunked"]) && head.headers.contains_key(header::TRANSFER_ENCODING) {
        return Err(NotDone::bad_request(
            "the only Transfer-Encoding that is taken is chunked",
        ));
    }
    for name in head.headers.keys() {
        let name = name.as_str();
        let read_as = name.replace('_', "-");
        if REROUTING.contains(&read_as.as_str()) {
            return Err(NotDone::bad_request(format!(
                "the header {name} is not taken: it makes another request of this one"
            )));
        }
        if name.contains('_') && NO_UNDERSCORE.contains(&read_as.as_str()) {
            return Err(NotDone::bad_request(format!(
                "the header {name} is not taken: some servers read '_' as '-'"
            )));
        }
    }
    for option in connection_options(&head.headers) {
        if !CONNECTION_OPTIONS.contains(&option.to_ascii_lowercase().as_str()) {
            return Err(NotDone::bad_request(format!(
                "the header Connection names {option:?}, which is not for one hop only"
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

/// What the request shows, if it shows anything. There can only be one header: of two, each reader
/// may take another.
pub(super) fn tickets(headers: &HeaderMap) -> Result<Option<&HeaderValue>, Refusal> {
    let mut shown = headers.get_all(TICKET_HEADER).iter();
    match (shown.next(), shown.next()) {
        (_, Some(_)) => Err(Refusal::Misplaced("there are two headers Fencing-Token")),
        (value, None) => Ok(value.filter(|value| !value.is_empty())),
    }
}

/// Every path that a write writes to: its own, the `Destination` of WebDAV, and what a rename takes
/// away.
pub(super) fn written(head: &Parts) -> Result<Vec<Reading>, NotDone> {
    let read = |what: &str, path: &str| {
        path::read(path).map_err(|error| {
            NotDone::bad_request(format!(
                "the {what} {path:?} could mean two things: {error}"
            ))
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

/// Object stores with the interface of Swift read the `Destination` of a `COPY` below the account:
/// with `/v1/shop/a` copied to `/b/c`, they write `/v1/shop/b/c`; or `/v1/b/c`, if accounts are not
/// part of their paths. One that begins as the request's own path does is taken for a whole path.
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
        // The account's own name is not clear.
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

/// Where a `COPY` or `MOVE` leads.
struct Destination {
    path: String,
    /// Whether it was written with the server's name, as WebDAV wants it.
    is_whole: bool,
}

/// The `Destination`, which has to be on this same server.
fn destination(head: &Parts) -> Result<Option<Destination>, NotDone> {
    let mut values = head.headers.get_all(&DESTINATION).iter();
    let (Some(value), None) = (values.next(), values.next()) else {
        return match head.headers.contains_key(&DESTINATION) {
            true => Err(NotDone::bad_request("there are two headers Destination")),
            false => Ok(None),
        };
    };
    let wrong = || {
        let what = "Destination has to be a path of this server, without '?'";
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

/// What the server is sent.
pub(super) struct Forwarding<'a> {
    /// The server's own name, unless the client's is passed on.
    pub(super) server: &'a OwnName,
    /// Names that are passed on as clients wrote them.
    pub(super) hosts: &'a [String],
    /// Whether the server checks tickets itself.
    pub(super) tickets: bool,
}

impl Forwarding<'_> {
    /// Makes a client's head into the gateway's.
    pub(super) fn apply(&self, head: &mut Parts) -> Result<(), NotDone> {
        let client = head.headers.get(header::HOST).cloned();
        let is_passed = |host: &HeaderValue| self.hosts.iter().any(|name| host == name.as_str());
        let passed = client.clone().filter(is_passed);
        let host = passed.unwrap_or_else(|| self.server.authority().clone());
        let origin = self.server.origin(&host);
        // In the form that the client has chosen: WebDAV wants a whole address, an object store a
        // path.
        if let Some(to) = destination(head)?.filter(|to| to.is_whole) {
            let value = HeaderValue::from_bytes(&[origin.as_slice(), to.path.as_bytes()].concat());
            let value = value.map_err(|_| NotDone::bad_request("the Destination is no path"))?;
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

/// How the end of a body has to be said on the next hop where hyper, which otherwise does, would
/// say nothing: that there is none (some servers want to hear that), and that a `GET` has one.
fn framing(headers: &HeaderMap) -> Option<(HeaderName, HeaderValue)> {
    if headers.contains_key(header::TRANSFER_ENCODING) {
        let chunked = HeaderValue::from_static("chunked");
        return Some((header::TRANSFER_ENCODING, chunked));
    }
    let length = headers.get(header::CONTENT_LENGTH)?;
    (length == "0").then(|| (header::CONTENT_LENGTH, length.clone()))
}

/// Takes what is for one hop only out of an answer, and leads its addresses back here. Its length
/// is none if it came in chunks (RFC 9112, section 6.3).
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
            request = request.header(*name, *value);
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
        // A read may ask for an upgrade; the header is not forwarded.
        assert!(is_taken("GET", "/a", &[host, ("upgrade", "h2c")]));
    }

    #[test]
    fn two_headers_of_tickets_are_none() {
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
    fn a_destination_is_written_as_well_and_is_on_this_server() {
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
        // A name like that of a version is one as any other.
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
    fn what_a_rename_takes_away_is_written_as_well() {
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
        // No signature gets into an error, and so into a log.
        let error = renamed(&["files/a?sig=secret"]).unwrap_err();
        assert!(!error.contains("secret"), "{error}");
    }

    #[test]
    fn what_is_for_one_hop_and_the_ticket_stay_here() {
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
    fn that_there_is_no_body_is_passed_on() {
        let framing = |name, value| {
            let head = head("PUT", "/a", &[(name, value)]);
            super::framing(&head.headers).map(|(name, _)| name)
        };
        let length = "content-length";
        assert_eq!(framing(length, "0"), Some(header::CONTENT_LENGTH));
        assert_eq!(framing(length, "3"), None);
    }

    #[test]
    fn an_answer_loses_what_is_for_one_hop() {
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
