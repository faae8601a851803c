//! Rewrites headers that contain absolute URLs. A server writes its own name there, which would
//! lead its clients past the gateway; a client writes the gateway's, which some servers take for
//! another server. Bodies are not looked at. Pure.

use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};

/// Conditions of WebDAV, which name resources: `If: <http://gateway/a> (<opaquelocktoken:..>)`.
const IF: HeaderName = HeaderName::from_static("if");

/// What a server calls itself.
#[derive(Clone, Debug)]
pub(super) struct OwnName {
    scheme: &'static str,
    authority: HeaderValue,
}

impl OwnName {
    /// A name for the header `Host`, and how the server is spoken to: `http` or `https`.
    pub(super) fn new(scheme: &'static str, authority: HeaderValue) -> OwnName {
        OwnName { scheme, authority }
    }

    /// For the header `Host`.
    pub(super) fn authority(&self) -> &HeaderValue {
        &self.authority
    }

    /// An address's part before its path, for a server that hears this `Host`.
    pub(super) fn origin(&self, host: &HeaderValue) -> Vec<u8> {
        [self.scheme.as_bytes(), b"://", host.as_bytes()].concat()
    }

    /// What follows the name in an address of this server. None if the address is another
    /// server's, or has no name in it.
    fn rest<'a>(&self, address: &'a str) -> Option<&'a str> {
        let own = Place::new(self.scheme, self.authority.to_str().ok()?);
        let (place, rest) = split(address, self.scheme)?;
        (place == own).then_some(rest)
    }
}

/// A host and a port, however they were written.
#[derive(Debug, PartialEq, Eq)]
struct Place {
    host: String,
    port: String,
}

impl Place {
    fn new(scheme: &str, authority: &str) -> Place {
        let named = authority.rsplit_once('@').map_or(authority, |(_, at)| at);
        // In `[::1]` the last colon is none of a port.
        let is_port = |(_, port): &(&str, &str)| port.bytes().all(|byte| byte.is_ascii_digit());
        let default = if scheme == "https" { "443" } else { "80" };
        let (host, port) = match named.rsplit_once(':').filter(is_port) {
            Some((host, "")) => (host, default),
            Some((host, port)) => (host, port),
            None => (named, default),
        };
        Place {
            host: host.to_ascii_lowercase(),
            port: port.to_owned(),
        }
    }
}

/// Takes an address with a server's name in it apart: `http://server/a`, or `//server/a` after an
/// address of this scheme.
fn split<'a>(address: &'a str, scheme: &str) -> Option<(Place, &'a str)> {
    let (scheme, behind) = match address.split_once("//")? {
        ("", behind) => (scheme, behind),
        (said, behind) if said.eq_ignore_ascii_case("http:") => ("http", behind),
        (said, behind) if said.eq_ignore_ascii_case("https:") => ("https", behind),
        _ => return None,
    };
    let end = behind.find(['/', '?', '#']).unwrap_or(behind.len());
    let (authority, rest) = behind.split_at_checked(end)?;
    Some((Place::new(scheme, authority), rest))
}

/// An answer's addresses of its server lead back to the gateway, by the name and the scheme under
/// which the client has asked: they become paths.
pub(super) fn to_client(headers: &mut HeaderMap, server: &OwnName) {
    let back = |address: &str| server.rest(address).map(as_reference);
    rewrite(headers, &header::LOCATION, back);
    rewrite(headers, &header::CONTENT_LOCATION, back);
    rewrite(headers, &header::LINK, |links| in_brackets(links, back));
}

/// A path by itself is a reference; one that begins with two slashes would name a server.
fn as_reference(rest: &str) -> String {
    match rest.as_bytes() {
        [b'/', b'/' | b'\\', ..] => format!("/.{rest}"),
        [b'/', ..] => rest.to_owned(),
        _ => format!("/{rest}"),
    }
}

/// What a request says of the gateway's resources, it says of the server's.
pub(super) fn to_server(headers: &mut HeaderMap, client_host: &HeaderValue, origin: &[u8]) {
    let (Ok(host), Ok(origin)) = (client_host.to_str(), std::str::from_utf8(origin)) else {
        return;
    };
    let there = |address: &str| {
        let (place, rest) = split(address, "http")?;
        let scheme = address.split_once(':').map_or("http", |(scheme, _)| scheme);
        (place == Place::new(scheme, host)).then(|| format!("{origin}{rest}"))
    };
    rewrite(headers, &IF, |conditions| in_brackets(conditions, there));
}

/// Puts something else in the place of each value of a header for which there is something.
fn rewrite(headers: &mut HeaderMap, name: &HeaderName, with: impl Fn(&str) -> Option<String>) {
    for (_, value) in headers.iter_mut().filter(|(of, _)| *of == name) {
        let other = value.to_str().ok().and_then(&with);
        // What comes of a header's text is a header's text.
        if let Some(Ok(other)) = other.map(HeaderValue::try_from) {
            *value = other;
        }
    }
}

/// The same for each address between `<` and `>`.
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
    fn an_address_of_the_server_leads_back_to_where_the_client_has_asked() {
        let location = |said| back("http", "files:9000", &header::LOCATION, said);
        for (said, told) in [
            ("http://files:9000/a/1?x=//y#z", "/a/1?x=//y#z"),
            ("HTTP://Files:9000/a", "/a"),
            ("https://files:9000/a", "/a"),
            ("http://me:x@files:9000/a", "/a"),
            ("//files:9000/a", "/a"),
            ("http://files:9000", "/"),
            ("http://files:9000?x", "/?x"),
            // Never an address of another server.
            ("http://files:9000//elsewhere/a", "/.//elsewhere/a"),
            ("http://files:9000/\\elsewhere/a", "/./\\elsewhere/a"),
        ] {
            assert_eq!(location(said), told, "{said}");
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
    fn a_port_that_need_not_be_written_is_the_same_port() {
        let location = |scheme, server, said| back(scheme, server, &header::LOCATION, said);
        assert_eq!(location("http", "files", "http://files:80/a"), "/a");
        assert_eq!(location("https", "files:443", "https://files/a"), "/a");
        assert_eq!(location("http", "[::1]", "http://[::1]:/a"), "/a");
        // Another port is another server, which the gateway is not in front of.
        let other = "https://files/a";
        assert_eq!(location("http", "files", other), other);
    }

    #[test]
    fn each_link_is_an_address_by_itself() {
        let links = "<http://files/a?page=2>; rel=\"next\", <http://other/b>; rel=x, <c>";
        assert_eq!(
            back("http", "files", &header::LINK, links),
            "</a?page=2>; rel=\"next\", <http://other/b>; rel=x, <c>"
        );
        let broken = "<http://files/a";
        assert_eq!(back("http", "files", &header::LINK, broken), broken);
    }

    #[test]
    fn conditions_on_the_gateways_resources_are_on_the_servers() {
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
