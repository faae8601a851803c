//! Finds the loopback address in a connection string. No I/O.
//!
//! A string counts only if it names exactly one host and one port. With several, the driver has a
//! choice, and it may take a missing port from its environment or a file.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use percent_encoding::percent_decode_str;

/// A TCP port on this machine's loopback interface.
#[derive(Clone, Copy, Debug)]
pub(super) struct Loopback {
    /// The address, or `None` for `localhost`.
    ip: Option<IpAddr>,
    port: u16,
}

impl Loopback {
    /// Reads a value in any of the forms that `--login` accepts.
    pub(super) fn named_by(value: &str) -> Option<Loopback> {
        let (mut hosts, mut ports) = (Vec::new(), Vec::new());
        let settings = settings(value.trim())?;
        for (key, text) in &settings {
            match &*key.replace([' ', '_'], "").to_ascii_lowercase() {
                "host" | "hostaddr" | "server" | "servername" | "datasource" | "address"
                | "addr" | "networkaddress" => {
                    let (host, port) = split_port(text);
                    hosts.extend((!host.is_empty()).then_some(host));
                    ports.extend(port);
                }
                "port" => ports.push(text.as_str()),
                "socket" | "unixsocket" | "localsocket" | "socketpath" | "socketfactory" => {
                    return None;
                }
                _ => {}
            }
        }
        let (&[host], &[port]) = (&hosts[..], &ports[..]) else {
            return None;
        };
        let ip = match host.eq_ignore_ascii_case("localhost") {
            true => None,
            false => Some(host.parse::<IpAddr>().ok()?.to_canonical()),
        };
        let port = port.parse().ok().filter(|port| *port != 0)?;
        let is_loopback = ip.is_none_or(|ip| ip.is_loopback());
        is_loopback.then_some(Loopback { ip, port })
    }

    /// Returns the addresses to which this port's listener may be bound, the most specific first.
    pub(super) fn bound_addresses(self) -> Vec<SocketAddr> {
        let (any_v4, any_v6) = (Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into());
        let (own_v4, own_v6) = (Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into());
        let ips = match self.ip {
            Some(ip @ IpAddr::V4(_)) => vec![ip, any_v4, any_v6],
            Some(ip @ IpAddr::V6(_)) => vec![ip, any_v6],
            None => vec![own_v4, own_v6, any_v4, any_v6],
        };
        Vec::from_iter(ips.into_iter().map(|ip| SocketAddr::new(ip, self.port)))
    }
}

impl fmt::Display for Loopback {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.ip {
            Some(ip) => SocketAddr::new(ip, self.port).fmt(f),
            None => write!(f, "localhost:{}", self.port),
        }
    }
}

/// Splits a value into keys and their decoded texts. The address of a URL or DSN has the key
/// `host`.
fn settings(value: &str) -> Option<Vec<(&str, String)>> {
    if let Some((_, rest)) = split_key(value) {
        // A password for libpq may contain a semicolon.
        let is_dotnet = (rest.split_once(';')).is_some_and(|(first, _)| !first.contains('='));
        let dotnet = is_dotnet.then(|| keywords(value, Dialect::Dotnet));
        dotnet.flatten().or_else(|| keywords(value, Dialect::Libpq))
    } else if let Some((_, rest)) = value.rsplit_once("@tcp(") {
        Some(vec![("host", rest.split_once(')')?.0.to_owned())])
    } else {
        in_url(value.split_once("://")?.1)
    }
}

/// Reads the text after a URL's `://`.
fn in_url(rest: &str) -> Option<Vec<(&str, String)>> {
    let head = rest.split(['/', '?']).next()?;
    let is_password = |text: &str| !text.bytes().all(|byte| byte.is_ascii_digit());
    let rest = match head.rfind('@') {
        Some(at) => &rest[at + 1..],
        // Some drivers accept `/` and `?` in a password.
        None if split_port(head).1.is_some_and(is_password) => rest.split_once('@')?.1,
        None => rest,
    };
    let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
    let parameters = query.split('&').filter_map(|it| it.split_once('='));
    let all = parameters.chain([("host", location.split('/').next()?)]);
    let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
    Some(all.map(|(key, text)| (key, decode(text))).collect())
}

#[derive(Clone, Copy, PartialEq)]
enum Dialect {
    /// `host=db password='a\'b'`
    Libpq,
    /// `Host=db;Password='a''b'`
    Dotnet,
}

fn keywords(mut rest: &str, dialect: Dialect) -> Option<Vec<(&str, String)>> {
    let is_dotnet = dialect == Dialect::Dotnet;
    let is_separator = |c: char| {
        if is_dotnet {
            c == ';'
        } else {
            c.is_whitespace()
        }
    };
    let mut settings = Vec::new();
    while !rest.chars().all(is_padding) {
        let (key, after) = split_key(rest)?;
        let first = after.chars().next();
        let quote = first.filter(|c| *c == '\'' || (is_dotnet && *c == '"'));
        let mut chars = after[usize::from(quote.is_some())..].chars();
        let mut text = String::new();
        while let Some(c) = chars.next() {
            let is_escape = match dialect {
                Dialect::Libpq => c == '\\',
                Dialect::Dotnet => Some(c) == quote && chars.as_str().starts_with(c),
            };
            if is_escape {
                text.push(chars.next()?);
            } else if quote.map_or(is_separator(c), |quote| c == quote) {
                break;
            } else {
                text.push(c);
            }
        }
        settings.push((key, text.trim_end().to_owned()));
        rest = chars.as_str();
    }
    Some(settings)
}

/// Splits `key = rest` into the key and the rest.
fn split_key(text: &str) -> Option<(&str, &str)> {
    let (key, rest) = text.split_once('=')?;
    let key = key.trim_matches(is_padding);
    let is_key = |c: char| c.is_ascii_alphanumeric() || " _-".contains(c);
    key.chars().all(is_key).then_some((key, rest.trim_start()))
}

fn is_padding(c: char) -> bool {
    c == ';' || c.is_whitespace()
}

/// Splits `host:port` or `[host]:port`. The port is optional, and so are the brackets without it.
fn split_port(address: &str) -> (&str, Option<&str>) {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => (host, Some(port)),
        _ => (address, None),
    };
    (host.trim_matches(['[', ']']), port)
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORMS: [&str; 15] = [
        "postgres://app:secret@HOST:6432/shop?sslmode=disable",
        "postgresql://app@HOST:6432",
        "mysql://app@server:s3c@r:e#t,=%@HOST:6432/shop",
        "mysql+pymysql://app:1s3c/r?et==@HOST:6432/shop",
        "postgresql:///shop?host=HOST&port=6432&user=app",
        "jdbc:postgresql://HOST:6432/shop?user=app&password=a@b&socketTimeout=5",
        "app:s3c@r/e:t =?@tcp(HOST:6432)/shop?parseTime=true",
        "mysql://app:secret@tcp(HOST:6432)/shop",
        "host=HOST port=6432 user=app password=s3c;port=1",
        " hostaddr = 'HOST' port = 6432 user=app password='a\\' host=db' ",
        "password=a;b://c host=HOST port=6432 user=app",
        "Host=HOST;Port=6432;Username=app;Password=a host=db",
        "Host=HOST:6432;Username=app;",
        " ;User ID=app; Password=\"a\"\";Port=1\" ; Data Source = HOST ; Port=6432",
        "Driver={PostgreSQL Unicode};Server=HOST;Port=6432;UID=app",
    ];

    fn named_by(value: &str) -> Option<String> {
        Loopback::named_by(value).map(|it| it.to_string())
    }

    #[test]
    fn one_loopback_address_is_found_in_each_form() {
        for form in FORMS {
            for host in ["127.0.0.1", "127.8.0.2", "localhost", "[::1]"] {
                let value = form.replace("HOST", host);
                assert_eq!(named_by(&value), Some(format!("{host}:6432")), "{value}");
            }
            for host in [
                "db",
                "10.0.0.1",
                "db,localhost",
                "localhost:1,[::1]",
                "/run",
            ] {
                assert_eq!(named_by(&form.replace("HOST", host)), None, "{form} {host}");
            }
        }
        assert_eq!(named_by("host=::1 port=1 user=app").unwrap(), "[::1]:1");
    }

    #[test]
    fn a_value_that_leaves_the_driver_a_choice_names_no_address() {
        for value in [
            "app",
            "app@localhost",
            "postgres://app@localhost/shop",
            "postgres://localhost:1@db/shop",
            "postgres://app@localhost:1/shop?host=/run",
            "postgres://app@localhost:1/shop?port=2",
            "mysql://app@localhost:1/shop?unix_socket=/run/gateway",
            "mysql://app@localhost:0/shop",
            "host=localhost hostaddr=10.0.0.1 port=1 user=app",
            "port=1 user=app",
            "app@unix(/run/gateway)/shop",
        ] {
            assert_eq!(named_by(value), None, "{value}");
        }
    }

    #[test]
    fn a_damaged_value_for_another_host_names_no_address() {
        for form in FORMS {
            for (front, back) in (0..form.len()).map(|at| form.split_at(at)) {
                for c in "ü@:/?&=%'\";\\ []".chars() {
                    assert_eq!(named_by(&format!("{front}{c}{back}")), None);
                    assert_eq!(named_by(&format!("{front}{c}")), None);
                }
            }
        }
    }
}
