//! Compares the server in `--admin` with the server of the configuration.
//!
//! `install` and `uninstall` always connect to the configured server, and take only the login from
//! the URL. A URL that names another server shows that the operator means that one, so they stop.

mod redis;

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs, UdpSocket};
use std::path::Path;

use gateway_core::config::{Upstream, Url, refuse_unencoded};
use gateway_core::net::upstream::InstallError;
use gateway_mysql::config::MysqlUrl;
use gateway_postgres::config::Parameters;
use percent_encoding::percent_decode_str;

/// The hosts and ports that the `--admin` URL names. An empty list matches any configuration.
#[derive(Debug, Default, PartialEq)]
struct Named {
    hosts: Vec<String>,
    ports: Vec<u16>,
}

/// Fails if the URL names another server than the configuration does.
pub(super) fn require_configured(
    url: Option<&str>,
    upstream: &Upstream,
) -> Result<(), InstallError> {
    match (url, upstream.get()) {
        (Some(url), Some(config)) => redis::require_node(url, config),
        (Some(url), None) => require_one_of(url, &configured(upstream)),
        (None, _) => Ok(()),
    }
}

/// Fails if the URL names a host or a port that none of these servers has. An empty list of servers
/// accepts any URL. Resolves names, and so may block.
pub(crate) fn require_one_of(url: &str, servers: &[(String, u16)]) -> Result<(), InstallError> {
    // Accept a malformed URL here: the backend's URL parser reports it later, without quoting parts
    // of its password.
    let Some(named) = Named::parse(url).filter(|_| !servers.is_empty()) else {
        return Ok(());
    };
    let has_port = |port: &u16| named.ports.is_empty() || named.ports.contains(port);
    let candidates: Vec<_> = servers.iter().filter(|(_, port)| has_port(port)).collect();
    let is_known = |host: &String| candidates.iter().any(|(own, _)| is_same_host(host, own));
    if !candidates.is_empty() && named.hosts.iter().all(is_known) {
        return Ok(());
    }
    let servers = servers.iter().map(|(host, port)| format!("{host}:{port}"));
    Err(InstallError::Url(format!(
        "the URL names another host or port than the configuration, which has {}. Nothing was \
         changed. Use the configuration of the server that you mean, or write its address in both",
        servers.collect::<Vec<_>>().join(", ")
    )))
}

/// Returns the host (or socket) and port of each SQL server in the gateway's configuration.
fn configured(upstream: &Upstream) -> Vec<(String, u16)> {
    let hosts = upstream
        .sql_server()
        .into_iter()
        .flat_map(|it| it.endpoints);
    hosts.map(|it| (it.host, it.port)).collect()
}

impl Named {
    /// Reads a URL, or libpq's `host=.. port=..`. The drivers' parsers are of no use here, because
    /// they fill in a default port.
    fn parse(url: &str) -> Option<Named> {
        let mut named = Named::default();
        if let Ok(parameters) = Parameters::parse(url) {
            let hosts = parameters.list("host").chain(parameters.list("hostaddr"));
            named.hosts = hosts.filter(|it| !it.is_empty()).map(Into::into).collect();
            for port in parameters.list("port") {
                named.add_port(port)?;
            }
            return Some(named);
        }
        let url = Url::split(url)?;
        // Resolve no host that may be the end of a password.
        let reserved: &[char] = match url.scheme {
            "redis" | "rediss" => &['@'],
            _ => &MysqlUrl::RESERVED,
        };
        refuse_unencoded(&url, reserved).ok()?;
        for (host, port) in url.servers() {
            named.add_host(host);
            named.add_port(port)?;
        }
        for parameter in url.parameters() {
            // A MySQL URL must name a host even if it has a `socket` parameter, so ignore the host
            // then.
            if let ("socket", Some(value)) = parameter {
                named.hosts.clear();
                named.add_host(value);
            }
        }
        Some(named)
    }

    fn add_host(&mut self, encoded: &str) {
        if !encoded.is_empty() {
            let host = percent_decode_str(encoded).decode_utf8_lossy();
            self.hosts.push(host.into_owned());
        }
    }

    fn add_port(&mut self, text: &str) -> Option<()> {
        if !text.is_empty() {
            self.ports.push(text.parse().ok()?);
        }
        Some(())
    }
}

/// Whether two host names, addresses or paths of sockets lead to the same place.
fn is_same_host(one: &str, other: &str) -> bool {
    let real = |path: &str| Path::new(path).canonicalize().ok();
    match (one.starts_with('/'), other.starts_with('/')) {
        (true, true) => {
            Path::new(one) == Path::new(other)
                || real(one).is_some_and(|path| Some(path) == real(other))
        }
        (true, false) => is_this_machine(other),
        (false, true) => is_this_machine(one),
        (false, false) if one.eq_ignore_ascii_case(other) => true,
        (false, false) => {
            let others = addresses(other);
            addresses(one)
                .iter()
                .any(|address| others.contains(address))
        }
    }
}

/// Whether the host is local, tested by binding its addresses. Sends nothing.
fn is_this_machine(host: &str) -> bool {
    let can_bind = |address: IpAddr| UdpSocket::bind((address, 0)).is_ok();
    addresses(host).into_iter().any(can_bind)
}

/// Resolves a name. The loopback address of IPv6 counts as that of IPv4.
fn addresses(host: &str) -> Vec<IpAddr> {
    let resolved = (host, 0).to_socket_addrs().into_iter().flatten();
    let canonical = |address: IpAddr| match address.to_canonical() {
        IpAddr::V6(address) if address.is_loopback() => Ipv4Addr::LOCALHOST.into(),
        address => address,
    };
    resolved.map(|address| canonical(address.ip())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn accepts(url: &str, host: &str) -> bool {
        require_one_of(url, &[(host.to_owned(), 5433)]).is_ok()
    }

    #[test]
    fn other_spellings_of_the_server_are_accepted() {
        for url in [
            "postgres://boss:p%40w@127.0.0.1:5433/shop",
            "postgres://boss:se/c#r?e:t@localhost/shop?sslmode=require",
            "postgres://boss@[::1]:5433",
            "postgres://boss@[::1]",
            "postgres://boss@/shop",
            "postgres://boss@%2Frun%2Fpostgresql/shop",
            "postgres:///shop?host=/run/postgresql&port=5433&user=boss",
            "mysql://boss@localhost?socket=%2Frun%2Fmysqld.sock",
            "redis://boss:pw@LOCALHOST",
            "host=localhost user=boss",
            "user=boss",
        ] {
            assert!(accepts(url, "127.0.0.1"), "{url}");
            assert!(accepts(url, "localhost"), "{url}");
        }
        assert!(accepts("postgres://boss@localhost", "/run/postgresql"));
        assert!(accepts("host=/run/postgresql/", "/run/postgresql"));
    }

    #[test]
    fn another_host_port_or_socket_is_refused() {
        for url in [
            "postgres://boss@127.0.0.1:5432/shop",
            "postgres://boss@127.0.0.2:5433/shop",
            "postgres://boss@127.0.0.1,127.0.0.2/shop",
            "postgres://boss@/shop?port=5432",
            "postgres://boss@/shop?host=127.0.0.2",
            "redis://boss:pw@127.0.0.1:6379",
            "host=127.0.0.2 user=boss",
            "hostaddr=127.0.0.2 user=boss",
            "port=5432 user=boss",
            "host=127.0.0.2 sslmode=verify-full",
            "postgres://boss@127.0.0.1:5432 ",
        ] {
            assert!(!accepts(url, "127.0.0.1"), "{url}");
        }
        assert!(!accepts("host=/run/staging", "/run/production"));
    }

    #[test]
    fn the_end_of_a_password_is_not_compared_as_a_host() {
        for scheme in ["postgres", "mysql"] {
            let url = format!("{scheme}://127.0.0.1:5433/shop?password=pa@127.0.0.2");
            assert_eq!(Named::parse(&url), None);
        }
    }

    #[test]
    fn the_refusal_quotes_nothing_of_the_url() {
        let servers = [("127.0.0.1".to_owned(), 5433)];
        let refusal = require_one_of("redis://boss:secret@127.0.0.2:7", &servers);
        let text = refusal.unwrap_err().to_string();
        assert!(text.contains("127.0.0.1:5433"), "{text}");
        assert!(!text.contains("secret") && !text.contains("127.0.0.2"));
    }
}
