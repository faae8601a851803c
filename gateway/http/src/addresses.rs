//! Rewrites headers that contain absolute URLs. A server writes its own name there, which would
//! lead its clients past the gateway; a client writes the gateway's, which some servers take for
//! another server. Bodies are not inspected. No I/O.

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};

/// WebDAV's `If` header, which names resources: `If: <http://gateway/a> (<opaquelocktoken:..>)`.
const IF: HeaderName = HeaderName::from_static("if");

/// The scheme and authority that the upstream server uses in its own URLs.
#[derive(Clone, Debug)]
pub(super) struct OwnName {
    scheme: &'static str,
    authority: HeaderValue,
}

impl OwnName {
    /// Takes the server's scheme, `http` or `https`, and the value of its `Host` header.
    pub(super) fn new(scheme: &'static str, authority: HeaderValue) -> OwnName {
        OwnName { scheme, authority }
    }

    /// Returns the value for the `Host` header.
    pub(super) fn authority(&self) -> &HeaderValue {
        &self.authority
    }

    /// Returns the origin (`scheme://host`) for a request with this `Host` header.
    pub(super) fn origin(&self, host: &HeaderValue) -> Vec<u8> {
        [self.scheme.as_bytes(), b"://", host.as_bytes()].concat()
    }

    /// Returns the part of a URL after this server's authority. Returns `None` if the URL is
    /// relative or names another server.
    fn rest<'a>(&self, address: &'a str) -> Option<&'a str> {
        let own = HostAndPort::new(self.scheme, self.authority.to_str().ok()?);
        let (place, rest) = split(address, self.scheme)?;
        (place == own).then_some(rest)
    }
}

/// A normalised host and port.
#[derive(Debug, PartialEq, Eq)]
struct HostAndPort {
    host: String,
    port: String,
}

impl HostAndPort {
    fn new(scheme: &str, authority: &str) -> HostAndPort {
        let named = authority.rsplit_once('@').map_or(authority, |(_, at)| at);
        // In `[::1]` the last colon does not introduce a port.
        let is_port = |(_, port): &(&str, &str)| port.bytes().all(|byte| byte.is_ascii_digit());
        let default = if scheme == "https" { "443" } else { "80" };
        let (host, port) = match named.rsplit_once(':').filter(is_port) {
            Some((host, "")) => (host, default),
            Some((host, port)) => (host, port),
            None => (named, default),
        };
        HostAndPort {
            host: host.to_ascii_lowercase(),
            port: port.to_owned(),
        }
    }
}

/// Splits `http://server/a` or `//server/a` into its authority and the rest. `scheme` applies to
/// the second form.
fn split<'a>(address: &'a str, scheme: &str) -> Option<(HostAndPort, &'a str)> {
    let (scheme, behind) = match address.split_once("//")? {
        ("", behind) => (scheme, behind),
        (said, behind) if said.eq_ignore_ascii_case("http:") => ("http", behind),
        (said, behind) if said.eq_ignore_ascii_case("https:") => ("https", behind),
        _ => return None,
    };
    let end = behind.find(['/', '?', '#']).unwrap_or(behind.len());
    let (authority, rest) = behind.split_at_checked(end)?;
    Some((HostAndPort::new(scheme, authority), rest))
}

/// Rewrites the server's own URLs in a response to paths, so that they resolve to the gateway under
/// the name and scheme that the client used.
pub(super) fn to_client(headers: &mut HeaderMap, server: &OwnName) {
    let back = |address: &str| server.rest(address).map(as_reference);
    rewrite(headers, &header::LOCATION, back);
    rewrite(headers, &header::CONTENT_LOCATION, back);
    rewrite(headers, &header::LINK, |links| in_brackets(links, back));
}

/// Converts a path to a relative reference. Two leading slashes would name a server.
fn as_reference(rest: &str) -> String {
    match rest.as_bytes() {
        [b'/', b'/' | b'\\', ..] => format!("/.{rest}"),
        [b'/', ..] => rest.to_owned(),
        _ => format!("/{rest}"),
    }
}

/// Rewrites the gateway's URLs in a request's `If` header to the server's origin.
pub(super) fn to_server(headers: &mut HeaderMap, client_host: &HeaderValue, origin: &[u8]) {
    let (Ok(host), Ok(origin)) = (client_host.to_str(), std::str::from_utf8(origin)) else {
        return;
    };
    let there = |address: &str| {
        let (place, rest) = split(address, "http")?;
        let scheme = address.split_once(':').map_or("http", |(scheme, _)| scheme);
        (place == HostAndPort::new(scheme, host)).then(|| format!("{origin}{rest}"))
    };
    rewrite(headers, &IF, |conditions| in_brackets(conditions, there));
}

/// Replaces each value of a header for which `with` returns a replacement.
fn rewrite(headers: &mut HeaderMap, name: &HeaderName, with: impl Fn(&str) -> Option<String>) {
    for (_, value) in headers.iter_mut().filter(|(of, _)| *of == name) {
        let other = value.to_str().ok().and_then(&with);
        // Text derived from a valid header value is valid too.
        if let Some(Ok(other)) = other.map(HeaderValue::try_from) {
            *value = other;
        }
    }
}

/// Replaces each URL between `<` and `>` for which `with` returns a replacement.
fn in_brackets(text: &str, with: impl Fn(&str) -> Option<String>) -> Option<String> {
    let mut parts = text.split('<');
    let mut out = parts.next()?.to_owned();
    for part in parts {
        let (address, behind) = part.split_at_checked(part.find('>')?)?;
        out.push('<');
        out += &with(address).unwrap_or_else(|| address.to_owned());
        out += behind;
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn back(scheme: &'static str, server: &'static str, header: &HeaderName, said: &str) -> String {
        let server = OwnName::new(scheme, HeaderValue::from_static(server));
        let mut headers = HeaderMap::new();
        headers.insert(header, HeaderValue::try_from(said).unwrap());
        to_client(&mut headers, &server);
        headers[header].to_str().unwrap().to_owned()
    }

    #[test]
    fn server_urls_become_relative_references() {
        let location = |said| back("http", "files:9000", &header::LOCATION, said);
        for (said, rewritten) in [
            ("http://files:9000/a/1?x=//y#z", "/a/1?x=//y#z"),
            ("HTTP://Files:9000/a", "/a"),
            ("https://files:9000/a", "/a"),
            ("http://me:x@files:9000/a", "/a"),
            ("//files:9000/a", "/a"),
            ("http://files:9000", "/"),
            ("http://files:9000?x", "/?x"),
            // A rewritten URL must never name another server.
            ("http://files:9000//elsewhere/a", "/.//elsewhere/a"),
            ("http://files:9000/\\elsewhere/a", "/./\\elsewhere/a"),
        ] {
            assert_eq!(location(said), rewritten, "{said}");
        }
        for other in [
            "/a",
            "a//b",
            "http://files/a",
            "http://files:90001/a",
            "http://gateway:9000/a",
            "http://files:9000.example/a",
            "ftp://files:9000/a",
            "mailto:a@files:9000",
        ] {
            assert_eq!(location(other), other);
        }
    }

    #[test]
    fn a_default_port_equals_an_omitted_one() {
        let location = |scheme, server, said| back(scheme, server, &header::LOCATION, said);
        assert_eq!(location("http", "files", "http://files:80/a"), "/a");
        assert_eq!(location("https", "files:443", "https://files/a"), "/a");
        assert_eq!(location("http", "[::1]", "http://[::1]:/a"), "/a");
        // A different port is a different server, which is not behind the gateway.
        let other = "https://files/a";
        assert_eq!(location("http", "files", other), other);
    }

    #[test]
    fn each_link_is_rewritten_separately() {
        let links = "<http://files/a?page=2>; rel=\"next\", <http://other/b>; rel=x, <c>";
        assert_eq!(
            back("http", "files", &header::LINK, links),
            "</a?page=2>; rel=\"next\", <http://other/b>; rel=x, <c>"
        );
        let broken = "<http://files/a";
        assert_eq!(back("http", "files", &header::LINK, broken), broken);
    }

    #[test]
    fn gateway_urls_in_the_if_header_are_rewritten() {
        let client = HeaderValue::from_static("gateway:6543");
        let mut headers = HeaderMap::new();
        let said = "<http://gateway:6543/a> (<opaquelocktoken:1> [\"e\"]) <http://x/b> (<y>)";
        headers.insert(IF, HeaderValue::from_static(said));
        to_server(&mut headers, &client, b"https://files");
        assert_eq!(
            headers[IF],
            "<https://files/a> (<opaquelocktoken:1> [\"e\"]) <http://x/b> (<y>)"
        );
    }
}
