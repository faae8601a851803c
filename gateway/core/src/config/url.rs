//! Detects a URL of a PostgreSQL, MySQL or Redis server that can be read in two ways.

pub use lockd_client::connection_string::Url;

/// The error for a URL that can be read in two ways.
pub const AMBIGUOUS: &str = "percent-encode the user, the password and the parameters: \
    write %40 for @, %2F for /, %23 for #, %3F for ? and %25 for %";

/// Fails if the user or the password contains one of these characters.
pub fn refuse_unencoded(url: &Url<'_>, signs: &[char]) -> Result<(), String> {
    match url.credentials.is_some_and(|it| it.contains(signs)) {
        true => Err(AMBIGUOUS.into()),
        false => Ok(()),
    }
}

/// Reads the text before the `@` as hosts, path and query, unless its ports are no numbers. In that
/// reading the URL has no credentials, and the `@` is part of a value.
pub fn other_reading<'a>(url: &Url<'a>) -> Option<Url<'a>> {
    let other = Url::new(url.scheme, None, url.credentials?);
    let is_port = |port: &str| port.is_empty() || port.parse::<u16>().is_ok();
    let has_ports = other.servers().all(|(_, port)| is_port(port));
    has_ports.then_some(other)
}
