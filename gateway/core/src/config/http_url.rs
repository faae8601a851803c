//! The address of an HTTP server, as a URL without a path or query.

use hyper::Uri;
use hyper::header::HeaderValue;

/// Host and port of an HTTP server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HttpUrl {
    /// The server's host name or address, without the brackets of an IPv6 address.
    pub host: String,
    pub port: u16,
    /// Host and port, as in the `Host` header.
    pub authority: HeaderValue,
    /// Whether the scheme is `https`.
    pub encrypted: bool,
}

impl HttpUrl {
    /// Reads `http://host:port` or `https://host:port`.
    pub fn parse(url: &str) -> Result<HttpUrl, &'static str> {
        const REASON: &str = "write http://host:port or https://host, without user, path or query";
        let uri: Uri = url.parse().map_err(|_| REASON)?;
        let encrypted = match uri.scheme_str() {
            Some("http") => false,
            Some("https") => true,
            _ => return Err(REASON),
        };
        let is_bare = uri.path_and_query().is_none_or(|target| target == "/");
        let authority = uri.authority().filter(|_| is_bare).ok_or(REASON)?;
        if authority.as_str().contains('@') {
            return Err(REASON);
        }
        Ok(HttpUrl {
            host: authority.host().trim_matches(['[', ']']).to_owned(),
            port: authority
                .port_u16()
                .unwrap_or(if encrypted { 443 } else { 80 }),
            authority: HeaderValue::from_str(authority.as_str()).map_err(|_| REASON)?,
            encrypted,
        })
    }
}
